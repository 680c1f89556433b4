//! [`Lease`]: a lane that a relay holds, and what it has recorded there.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use super::{
    End,
    holder::Holder,
    store::{Advance, LaneState, Store, StoredEvent},
};
use crate::Error;

/// A lane is free if its number has not changed for this long.
const EXPIRY: Duration = Duration::from_secs(3);
/// How often a relay changes the number of its lane at least.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);
/// How long the database may take for a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a relay looks at the lane of another one.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Lease<S> {
    pub(super) store: S,
    pub(super) source: Uuid,
    /// The number of the lane after our last change.
    n: i64,
    holder: Holder,
    batch: Batch,
    last_change: Instant,
}

/// The recorded batch.
#[derive(Clone, Debug, Default)]
pub(super) struct Batch {
    /// The position of the first event.
    pub(super) position: i64,
    /// The numbers of the events, in ascending order.
    pub(super) numbers: Vec<i64>,
}

/// What else changes when a batch is recorded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Moves<'a> {
    pub(super) park: &'a [(i64, String)],
    pub(super) redrive: &'a [String],
}

/// Waits until no other relay works on the lane.
pub(super) async fn wait_until_free<S: Store>(store: &mut S, mut stands_by: impl FnMut()) -> Result<LaneState, End> {
    let mut last: Option<i64> = None;
    let mut changed = Instant::now();
    loop {
        let mut state = limited(store.state()).await?.ok_or("the lane is gone from verdict_relay")?;
        state.holder = Holder::parse(&state.holder).name;
        if last != Some(state.n) {
            changed = Instant::now();
        }
        if state.holder.is_empty() || changed.elapsed() >= EXPIRY {
            return Ok(state);
        }
        // A lane that does not move may be this relay's own, from before an error.
        if last.is_some_and(|last| last != state.n) {
            stands_by();
        }
        last = Some(state.n);
        sleep(WATCH_INTERVAL).await;
    }
}

/// Records why this relay cannot take the lane, unless another one works on it. The lane stays free. `seen` is its number
/// at earlier calls, and since when it has had that number.
pub(super) async fn leave_problem(
    mut store: impl Store,
    problem: String,
    seen: &mut Option<(i64, Instant)>,
) -> Result<(), End> {
    let Some(state) = limited(store.state()).await? else { return Ok(()) };
    seen.take_if(|(n, _)| *n != state.n);
    let is_quiet = seen.get_or_insert((state.n, Instant::now())).1.elapsed() >= EXPIRY;
    let holder = Holder { name: String::new(), problem: Some(problem) };
    if (is_quiet || state.holder.is_empty()) && state.holder != holder.to_column() {
        Lease::take(store, &state, holder).await?;
    }
    Ok(())
}

impl<S: Store> Lease<S> {
    /// Takes the lane, unless it has changed since it was in this state.
    pub(super) async fn take(store: S, state: &LaneState, holder: Holder) -> Result<Self, End> {
        let batch = Batch { position: state.position, numbers: state.batch.clone() };
        let mut lease = Self { store, source: state.source, n: state.n, holder, batch, last_change: Instant::now() };
        lease.renew().await?;
        Ok(lease)
    }

    pub(super) fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Why the lane stands still. The next change records it.
    pub(super) fn problem(&mut self) -> &mut Option<String> {
        &mut self.holder.problem
    }

    /// When the lease has to be renewed.
    pub(super) fn renew_at(&self) -> Instant {
        self.last_change + HEARTBEAT
    }

    /// Shows other relays that this one is alive, and checks that the lane is still its own.
    pub(super) async fn renew(&mut self) -> Result<(), End> {
        self.advance(&[], Moves::default()).await
    }

    /// Runs `work`, and renews the lease while that lasts.
    pub(super) async fn renew_during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, End> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                () = sleep_until(self.renew_at()) => self.renew().await?,
            }
        }
    }

    /// Reads the next events.
    pub(super) async fn read(&mut self, limit: usize) -> Result<Vec<StoredEvent>, End> {
        limited(self.store.read(&self.batch.numbers, limit)).await
    }

    /// Records the next batch, and deletes the events of the one before, which must be published.
    pub(super) async fn record(&mut self, next: Batch, moves: Moves<'_>) -> Result<(), End> {
        let published = std::mem::replace(&mut self.batch, next).numbers;
        self.advance(&published, moves).await
    }

    /// Records that the batch's events get higher positions.
    pub(super) async fn move_batch(&mut self, position: i64) -> Result<(), End> {
        self.batch.position = position;
        self.renew().await
    }

    /// Parks events of the recorded batch. Their numbers stay in it, so that the others keep their positions.
    pub(super) async fn park(&mut self, park: &[(i64, String)]) -> Result<(), End> {
        self.advance(&[], Moves { park, ..Moves::default() }).await
    }

    /// Makes the lane free. The next relay publishes the recorded batch again.
    pub(super) async fn release(&mut self) -> Result<(), End> {
        self.release_with(None).await
    }

    /// The same, and leaves a problem that the next relay will have too.
    pub(super) async fn release_with(&mut self, problem: Option<String>) -> Result<(), End> {
        self.holder = Holder { name: String::new(), problem };
        self.renew().await
    }

    async fn advance(&mut self, published: &[i64], moves: Moves<'_>) -> Result<(), End> {
        let holder = self.holder.to_column();
        let change = Advance {
            position: self.batch.position,
            batch: &self.batch.numbers,
            holder: &holder,
            published,
            park: moves.park,
            redrive: moves.redrive,
        };
        self.last_change = Instant::now();
        if !limited(self.store.advance(self.n, &change)).await? {
            return Err(End::TakenOver);
        }
        self.n += 1;
        Ok(())
    }
}

/// Ends a call that the database does not answer.
pub(super) async fn limited<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, End> {
    match timeout(CALL_TIMEOUT, call).await {
        Ok(result) => Ok(result?),
        Err(_) => Err("the database does not answer".into()),
    }
}
