//! Lets a follower that commits do not wait for take its entries in batches.
//!
//! An append costs both nodes far more than an entry in it, and a commit needs only a majority. So a follower rests after an
//! append if its entries were committed without it, and if it would not have been clearly faster. It is woken when an entry
//! takes unusually long. If it then replies first, another follower rests.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::NodeId;

/// From one append to the next.
const REST: Duration = Duration::from_millis(20);
/// A follower whose append takes less than this share of a usual commit would speed commits up.
const CLEARLY_FASTER: f64 = 0.8;
/// An entry that takes this many times as long as usual wakes the followers.
const OVERDUE: u32 = 2;
/// The share of the latest commit in the usual time.
const WEIGHT: f64 = 0.125;

#[derive(Clone, Debug, Default)]
pub(crate) struct SpareFollowers(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    needed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The index of the last proposal that was committed.
    committed: u64,
    usual: Option<Duration>,
    overdue_entries: usize,
    rests_until: BTreeMap<NodeId, Instant>,
}

/// No follower rests while it exists.
struct Overdue<'a>(&'a SpareFollowers);

impl SpareFollowers {
    /// Waits for a proposal. `index` reads its place in the log, if it is committed.
    pub(super) async fn watch<T>(&self, proposal: impl Future<Output = T>, index: impl FnOnce(&T) -> Option<u64>) -> T {
        let (began, mut proposal) = (Instant::now(), pin!(proposal));
        let usual = self.0.state.lock().usual;
        let result = match timeout(usual.unwrap_or_default() * OVERDUE, &mut proposal).await {
            Ok(result) => result,
            Err(_) => {
                let _overdue = Overdue::new(self);
                proposal.await
            }
        };
        if let Some(index) = index(&result) {
            // One stall must not make the next one look usual.
            let (mut state, took) = (self.0.state.lock(), began.elapsed().min(REST));
            state.committed = state.committed.max(index);
            state.usual = Some(state.usual.map_or(took, |usual| usual.mul_f64(1.0 - WEIGHT) + took.mul_f64(WEIGHT)));
        }
        result
    }

    /// The follower has stored the whole log as it was at `sent`, up to `index`.
    pub(super) fn record_reply(&self, follower: NodeId, index: u64, sent: Instant) {
        let mut state = self.0.state.lock();
        let is_fast = state.usual.is_none_or(|usual| sent.elapsed() < usual.mul_f64(CLEARLY_FASTER));
        if index <= state.committed && !is_fast && state.overdue_entries == 0 {
            state.rests_until.insert(follower, sent + REST);
        }
    }

    /// Returns when the follower should get its next append, and whether it has rested.
    pub(super) async fn rest(&self, follower: NodeId) -> bool {
        let needed = self.0.needed.notified();
        let until = self.0.state.lock().rests_until.remove(&follower);
        let Some(left) = until.and_then(|until| until.checked_duration_since(Instant::now())) else { return false };
        let _has_ended = timeout(left, needed).await;
        true
    }

    /// Something waits until a certain follower has the whole log.
    pub(super) fn wake(&self) {
        self.0.state.lock().rests_until.clear();
        self.0.needed.notify_waiters();
    }
}

impl<'a> Overdue<'a> {
    fn new(followers: &'a SpareFollowers) -> Self {
        followers.0.state.lock().overdue_entries += 1;
        followers.wake();
        Self(followers)
    }
}

impl Drop for Overdue<'_> {
    fn drop(&mut self) {
        self.0.0.state.lock().overdue_entries -= 1;
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const FOLLOWER: NodeId = NodeId(3);
    const USUAL_MS: u64 = 3;

    async fn commit(followers: &SpareFollowers, index: u64, millis: u64) {
        followers.watch(sleep(Duration::from_millis(millis)), |()| Some(index)).await;
    }

    /// After entry 1 was committed. Returns the milliseconds from the append to the next one.
    async fn next_append(index: u64, reply_ms: u64, meanwhile: impl AsyncFnOnce(&SpareFollowers)) -> u128 {
        let followers = SpareFollowers::default();
        commit(&followers, 1, USUAL_MS).await;
        let sent = Instant::now();
        let appends = async {
            sleep(Duration::from_millis(reply_ms)).await;
            followers.record_reply(FOLLOWER, index, sent);
            followers.rest(FOLLOWER).await;
            sent.elapsed().as_millis()
        };
        tokio::join!(appends, meanwhile(&followers)).0
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_follower_that_is_neither_needed_nor_faster_rests() {
        assert_eq!(next_append(1, 4, async |followers| commit(followers, 2, USUAL_MS).await).await, 20);
        assert_eq!(next_append(2, 4, async |_| {}).await, 4, "the commit waits for it");
        assert_eq!(next_append(1, 2, async |_| {}).await, 2, "it is faster");
        assert_eq!(next_append(1, 30, async |_| {}).await, 30, "its appends are batches already");
    }

    #[tokio::test(start_paused = true)]
    async fn an_overdue_entry_ends_the_rest_or_prevents_it() {
        assert_eq!(next_append(1, 4, async |followers| commit(followers, 2, 100).await).await, 6);
        assert_eq!(next_append(1, 8, async |followers| commit(followers, 2, 100).await).await, 8);
    }
}
