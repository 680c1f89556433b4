//! A participant: its data, and what a test does to delay or fail its replies.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::{sync::Notify, time::timeout};
use verdict_client::{BranchId, Conclusion, Reason, StepOutput, StepResult};
use verdict_participant::{
    NotAnswered, OnePhase, Prepare, Reservation, ResourceManager, Settle, Settled, Voted, memory::MemoryService,
};

use super::MAX_WAIT;

/// A participant's data: how often each branch was reserved, confirmed and cancelled.
#[derive(Clone, Debug, Default)]
pub(crate) struct Effects {
    pub(crate) reserved: BTreeMap<BranchId, u32>,
    pub(crate) confirmed: BTreeMap<BranchId, u32>,
    pub(crate) cancelled: BTreeMap<BranchId, u32>,
}

impl MemoryService for Effects {
    /// The payload "no" is refused and "read" reserves nothing. "count" is not recorded: `Memory` copies this data at each
    /// call.
    fn reserve(&mut self, branch: BranchId, payload: &[u8]) -> Reservation {
        match payload {
            b"no" => Reservation::Refused(Reason::refused("refused by the test", "E42", false)),
            b"read" => Reservation::ReadOnly,
            b"count" => Reservation::Reserved,
            _ => {
                *self.reserved.entry(branch).or_default() += 1;
                Reservation::Reserved
            }
        }
    }

    /// The payload "step" takes effect at once. Its result is the number of results that it received.
    fn run_step(&mut self, branch: BranchId, payload: &[u8], results: &[StepResult]) -> Reservation {
        match payload {
            b"step" => {}
            // Not recorded, like "count".
            b"quick step" => return Reservation::Done(StepOutput { no_confirm: true, ..StepOutput::NONE }),
            _ => return self.reserve(branch, payload),
        }
        *self.reserved.entry(branch).or_default() += 1;
        Reservation::Done(StepOutput { result: results.len().to_string().into_bytes(), no_confirm: true })
    }

    fn confirm(&mut self, branch: BranchId, payload: &[u8]) {
        if payload != b"count" {
            *self.confirmed.entry(branch).or_default() += 1;
        }
    }

    fn cancel(&mut self, branch: BranchId, payload: &[u8]) {
        if payload != b"count" {
            *self.cancelled.entry(branch).or_default() += 1;
        }
    }
}

#[derive(Default)]
pub(crate) struct Control {
    pub(crate) prepare: Gate,
    pub(crate) commit: Gate,
    pub(crate) rollback: Gate,
    pub(crate) commit_one_phase: Gate,
    /// Only for the payload "hang". The payload "fail" always fails, and "free" leaves no record.
    pub(crate) hanging: Gate,
    failing_prepares: AtomicUsize,
    failing_commits: AtomicBool,
    is_down: AtomicBool,
    forgets_branches: AtomicBool,
}

impl Control {
    pub(crate) fn fail_prepares(&self, times: usize) {
        self.failing_prepares.store(times, SeqCst);
    }

    pub(crate) fn fail_commits(&self, fail: bool) {
        self.failing_commits.store(fail, SeqCst);
    }

    /// While it is down, it does nothing and replies with errors.
    pub(crate) fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, SeqCst);
    }

    fn check_up(&self) -> Result<(), NotAnswered> {
        if self.is_down.load(SeqCst) { Err(failing_over()) } else { Ok(()) }
    }

    /// From now on the participant votes PREPARED without preparing anything.
    pub(crate) fn forget_branches(&self) {
        self.forgets_branches.store(true, SeqCst);
    }
}

/// Counts calls, and holds them back while it is closed. Open at first.
#[derive(Default)]
pub(crate) struct Gate {
    closed: AtomicBool,
    calls: AtomicUsize,
    changed: Notify,
    opened: Notify,
}

impl Gate {
    pub(crate) fn close(&self) {
        self.closed.store(true, SeqCst);
    }

    pub(crate) fn open(&self) {
        self.closed.store(false, SeqCst);
        self.opened.notify_waiters();
    }

    /// How many calls have arrived, including those that are held back.
    pub(crate) fn calls(&self) -> usize {
        self.calls.load(SeqCst)
    }

    pub(crate) async fn wait_for_calls(&self, count: usize) {
        let arrived = self.wait_until(|gate| gate.calls() >= count);
        timeout(MAX_WAIT, arrived).await.unwrap_or_else(|_| panic!("{} of {count} calls arrived", self.calls()));
    }

    async fn pass(&self) {
        self.calls.fetch_add(1, SeqCst);
        self.changed.notify_waiters();
        loop {
            let opened = self.opened.notified();
            if !self.closed.load(SeqCst) {
                return;
            }
            opened.await;
        }
    }

    async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }
}

/// A participant under a test's control.
pub(super) struct Controlled {
    pub(super) inner: Arc<dyn ResourceManager>,
    pub(super) control: Arc<Control>,
}

impl fmt::Debug for Controlled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Controlled").finish_non_exhaustive()
    }
}

fn failing_over() -> NotAnswered {
    NotAnswered::unavailable("the database is failing over to its standby")
}

#[tonic::async_trait]
impl ResourceManager for Controlled {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.control.prepare.pass().await;
        match &*request.payload {
            b"fail" => return Err(NotAnswered::unavailable("one provider is down")),
            b"hang" => self.control.hanging.pass().await,
            b"free" => return Ok(Voted::PREPARED),
            _ => {}
        }
        self.control.check_up()?;
        if self.control.failing_prepares.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Err(failing_over());
        }
        if self.control.forgets_branches.load(SeqCst) {
            return Ok(Voted::PREPARED);
        }
        self.inner.prepare(request).await
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.control.commit.pass().await;
        if request.payload == "free" {
            return Ok(Settled::DONE);
        }
        if self.control.failing_commits.load(SeqCst) {
            return Err(failing_over());
        }
        self.inner.commit(request).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.control.rollback.pass().await;
        self.control.check_up()?;
        self.inner.rollback(request).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.control.commit_one_phase.pass().await;
        self.control.check_up()?;
        self.inner.commit_one_phase(request).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.inner.recover(limit).await
    }
}
