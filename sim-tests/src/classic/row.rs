//! The only row of a participant: transactions queue for its lock, and each forced write takes [`FSYNC`].

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as Lock, OwnedMutexGuard},
    time::sleep,
};

use super::{
    FSYNC,
    observed::{Observation, Observed},
};

/// Transactions are identified by `K`. Clones share the row.
#[derive(Clone, Debug)]
pub(super) struct Row<K> {
    participant: usize,
    observed: Observed,
    lock: Arc<Lock<()>>,
    holders: Arc<Mutex<BTreeMap<K, OwnedMutexGuard<()>>>>,
}

impl<K: Copy + Ord> Row<K> {
    pub(super) fn new(participant: usize, observed: Observed) -> Self {
        Self { participant, observed, lock: Arc::default(), holders: Arc::default() }
    }

    fn holders<T>(&self, with: impl FnOnce(&mut BTreeMap<K, OwnedMutexGuard<()>>) -> T) -> T {
        with(&mut self.holders.lock())
    }

    async fn force(&self) {
        sleep(FSYNC).await;
        self.observed.add(Observation::Forced);
    }

    /// Locks the row and forces PREPARED. With a NO, unlocks it at once. A repeated request does nothing.
    pub(super) async fn prepare(&self, transaction: K, yes: bool) {
        if self.holders(|holders| holders.contains_key(&transaction)) {
            return;
        }
        let guard = Arc::clone(&self.lock).lock_owned().await;
        self.observed.add(Observation::Locked(self.participant));
        if yes {
            self.holders(|holders| holders.insert(transaction, guard));
            self.force().await;
        } else {
            drop(guard);
            self.observed.add(Observation::Unlocked(self.participant));
        }
    }

    /// Forces the outcome and unlocks the row. A repeated request does nothing.
    pub(super) async fn settle(&self, transaction: K) {
        if !self.holders(|holders| holders.contains_key(&transaction)) {
            return;
        }
        self.force().await;
        if self.holders(|holders| holders.remove(&transaction)).is_some() {
            self.observed.add(Observation::Unlocked(self.participant));
        }
    }
}
