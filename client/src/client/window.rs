//! Paces new transactions, so that an overloaded cluster spends its time on work and not on refusals.
//!
//! A call takes a slot of a window until it returns, but at most for [`SLOT`]. The window shrinks with each call that is
//! refused as overloaded, and grows while calls wait for it and succeed. Calls that need other participants have another
//! window.

use std::{
    any::Any,
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};
use verdict_proto::v1;

const SLOT: Duration = Duration::from_millis(250);
const FIRST_SLOTS: usize = 128;
const MIN_SLOTS: usize = 32;
/// The successes that earn one more slot.
const GROWTH: usize = 16;
/// Unused windows are dropped when there are more.
const MAX_WINDOWS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Windows(Mutex<BTreeMap<u64, Arc<Window>>>);

impl Windows {
    /// None for a request that starts no work.
    pub(super) fn of(&self, request: &dyn Any) -> Option<Arc<Window>> {
        let mut key = DefaultHasher::new();
        if let Some(commit) = request.downcast_ref::<v1::CommitRequest>() {
            commit.branches.iter().for_each(|branch| branch.resource.hash(&mut key));
        } else if let Some(saga) = request.downcast_ref::<v1::RunSagaRequest>() {
            saga.steps.iter().for_each(|step| (step.kind, &step.resource).hash(&mut key));
        } else if !request.is::<v1::BeginRequest>() {
            return None;
        }
        let mut windows = self.0.lock();
        if windows.len() > MAX_WINDOWS {
            windows.retain(|_, window| Arc::strong_count(window) > 1);
        }
        Some(Arc::clone(windows.entry(key.finish()).or_default()))
    }
}

#[derive(Debug, Default)]
pub(super) struct Window {
    state: Mutex<State>,
    /// Held by the call that has waited longest.
    turn: tokio::sync::Mutex<()>,
    freed: Notify,
}

#[derive(Debug)]
struct State {
    /// The number of slots, times [`GROWTH`].
    size: usize,
    /// When each slot was taken, by its number.
    taken: BTreeMap<u64, Instant>,
    last: u64,
}

impl Default for State {
    fn default() -> Self {
        Self { size: FIRST_SLOTS * GROWTH, taken: BTreeMap::new(), last: 0 }
    }
}

pub(super) struct Slot {
    window: Arc<Window>,
    number: u64,
    has_waited: bool,
}

impl Window {
    /// Waits for a slot, for at most `patience`.
    pub(super) async fn enter(self: Arc<Self>, patience: Duration) -> Option<Slot> {
        let at_once = self.turn.try_lock().ok().and_then(|_turn| self.take().ok());
        let number = match at_once {
            Some(number) => number,
            None => timeout(patience, self.wait()).await.ok()?,
        };
        Some(Slot { window: self, number, has_waited: at_once.is_none() })
    }

    async fn wait(&self) -> u64 {
        let _turn = self.turn.lock().await;
        loop {
            match self.take() {
                Ok(number) => return number,
                Err(wait) => drop(timeout(wait, self.freed.notified()).await),
            }
        }
    }

    /// Returns the number of the slot, or the time until one is free at the latest.
    fn take(&self) -> Result<u64, Duration> {
        let state = &mut *self.state.lock();
        let now = Instant::now();
        while state.taken.len() >= state.size / GROWTH
            && let Some(oldest) = state.taken.first_entry()
        {
            if now < *oldest.get() + SLOT {
                return Err(*oldest.get() + SLOT - now);
            }
            oldest.remove();
        }
        state.last += 1;
        state.taken.insert(state.last, now);
        Ok(state.last)
    }
}

impl Slot {
    pub(super) fn record_success(&self) {
        self.window.state.lock().size += usize::from(self.has_waited);
    }

    pub(super) fn record_overload(&self) {
        let size = &mut self.window.state.lock().size;
        *size = (*size - GROWTH).max(MIN_SLOTS * GROWTH);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.window.state.lock().taken.remove(&self.number);
        self.window.freed.notify_one();
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_pace_only_the_calls_for_the_same_participants() {
        let (windows, mut slots) = (Windows::default(), Vec::new());
        let enter = async |resource: &str, patience| {
            let branches = vec![v1::Branch { resource: resource.to_owned(), ..Default::default() }];
            windows.of(&v1::CommitRequest { branches, ..Default::default() })?.enter(patience).await
        };
        for expected in [FIRST_SLOTS, MIN_SLOTS] {
            slots.clear();
            while let Some(slot) = enter("seats", SLOT / 10).await {
                slots.push(slot);
            }
            assert_eq!(slots.len(), expected);
            slots.iter().for_each(Slot::record_overload);
        }
        assert!(enter("wallet", Duration::ZERO).await.is_some());
        assert!(enter("seats", SLOT).await.is_some(), "calls that hang give their slots back");
        assert!(windows.of(&v1::RollbackRequest::default()).is_none());
    }
}
