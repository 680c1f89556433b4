//! What the leader does with the prepared branches that a sweep has found.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use verdict_client::{Instruction, with_causes};
use verdict_participant::{
    Inquirer, InquiryError, ResourceManager, Settle, Settled, Sweep, settle,
    xa::{BranchName, XaDatabase},
};
use verdict_protocol::{
    self as protocol, BranchId, Command, Outcome, Phase, Reply, Request, ResourceName, Settlement, State, Xid,
};
use verdict_raft_log::Replica;

use super::agents::{is_unrecorded, must_wait, recall};
use crate::{History, group::Group, millis};

/// When a branch without an outcome is looked up again.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// A leader counts the time before it first saw a branch only after this long. The application may have waited for an election.
const LEAST_GRACE: Duration = Duration::from_secs(10);
/// How long after the decision a sweep leaves a branch to its application at most: the default of `settle_after`.
const CLIENTS_TURN_MS: u64 = 2_000;
const LEAST_PAUSE: Duration = Duration::from_millis(50);

/// Answers the sweep's questions from this node's own ledger instead of with a call to the cluster.
pub(super) struct LocalInquirer {
    resource: ResourceName,
    pub(super) group: Arc<Group>,
    pub(super) replica: Replica,
    pub(super) history: Option<Arc<dyn History>>,
    random: Mutex<StdRng>,
    /// None for an `xa` resource.
    database: Option<Arc<dyn XaDatabase>>,
    /// How long old branches had been prepared when this leader first saw them.
    unseen: Mutex<BTreeMap<BranchId, Duration>>,
    /// Why prepared branches could not be ended, and how often in a row.
    refusals: Mutex<BTreeMap<BranchId, (u32, String)>>,
    /// What the history has about the branches of expired transactions.
    recalled: Mutex<BTreeMap<BranchId, Option<Outcome>>>,
}

impl LocalInquirer {
    pub(super) fn new(
        resource: ResourceName,
        (group, replica): (&Arc<Group>, &Replica),
        random: StdRng,
        database: Option<Arc<dyn XaDatabase>>,
    ) -> Self {
        let group = Arc::clone(group);
        let replica = replica.clone();
        Self {
            resource,
            group,
            replica,
            history: None,
            random: Mutex::new(random),
            database,
            unseen: Mutex::default(),
            refusals: Mutex::default(),
            recalled: Mutex::default(),
        }
    }

    /// Returns the pause until the next sweep. It ends early when a branch's application will have been silent for too long.
    pub(super) fn finish_sweep(&self, sweep: &Sweep, every: Duration) -> Duration {
        let prepared: BTreeSet<BranchId> = sweep.held().map(|(branch, _)| branch).collect();
        self.unseen.lock().retain(|branch, _| prepared.contains(branch));
        self.refusals.lock().retain(|branch, _| prepared.contains(branch));
        self.recalled.lock().retain(|branch, _| prepared.contains(branch));
        if prepared.is_empty() && sweep.error().is_none() && self.group.leads() {
            return every;
        }
        let left = prepared.into_iter().filter_map(|branch| self.group.until_abandoned(&self.resource, branch));
        left.filter(|left| !left.is_zero()).map(|left| left.max(LEAST_PAUSE)).fold(self.jitter(every), Duration::min)
    }

    /// Why the oldest branch that has failed repeatedly could not be ended.
    pub(super) fn refusal(&self) -> Option<String> {
        self.refusals.lock().values().find(|(count, _)| *count > 1).map(|(_, why)| why.clone())
    }

    pub(super) fn unseen(&self, branch: BranchId) -> Option<Duration> {
        self.unseen.lock().get(&branch).copied()
    }

    /// Whether the branch has an outcome, but the sweep must leave it alone for now.
    fn is_settled_by_others(&self, branch: BranchId) -> bool {
        let now = self.group.now();
        self.group.read(|ledger, _| {
            let Some(open) = ledger.transaction(branch.xid) else { return false };
            let (Phase::Decided { at, .. }, Some(record)) = (&open.phase, open.branches.get(&branch.number)) else {
                return false;
            };
            // On MariaDB the agent would kill the session of a healthy application that was slow to prepare.
            let is_clients_turn = record.client_settles
                && now.since(*at) < ledger.settings().timeouts.settle_grace_ms.min(CLIENTS_TURN_MS);
            // The coordinator needs the first answer of an `xa` resource, which has no record of ended branches.
            record.awaits_settling() && (is_clients_turn || self.database.is_none())
        })
    }

    /// The outcome of a branch that a restore has brought back after its transaction had expired.
    async fn recall(&self, branch: BranchId) -> Option<Outcome> {
        let is_forgotten = |ledger: &protocol::Ledger, _: &_| {
            ledger.status(branch.xid).state == State::Expired
                && ledger.instruction(branch) == protocol::Instruction::RollbackUnlisted
        };
        let history = self.history.as_deref().filter(|_| self.group.read(is_forgotten))?;
        // Once the branch has ended, only the record of the new server shows that the copy has had it.
        let found = self.database.as_ref().and_then(|database| database.failovers()?.last_mark());
        if self.group.read(|ledger, _| is_unrecorded(ledger, &self.resource, found.as_ref())) {
            return None;
        }
        if let Some(known) = self.recalled.lock().get(&branch) {
            return *known;
        }
        // After an error, the next inquiry tries again.
        let outcome = recall(history, &self.group, &self.resource, branch).await.ok()?;
        self.recalled.lock().insert(branch, outcome);
        outcome
    }

    fn must_wait(&self, branch: BranchId) -> bool {
        let found = self.database.as_ref().and_then(|database| database.failovers()?.last_mark());
        self.group.read(|ledger, _| must_wait(ledger, &self.resource, found.as_ref(), branch))
    }

    async fn prefetch(&self, xid: Xid) -> Result<protocol::Prefetch, InquiryError> {
        let blocks = self.group.prefetch(|prefetch, ledger| prefetch.add(ledger, Some(xid), None)).await;
        blocks.map_err(|error| InquiryError::Refused(error.to_string()))
    }

    /// Asks the database once, so that a new leader does not begin the grace period again.
    async fn age(&self, branch: BranchId, seen_for: Duration) -> Duration {
        let cluster_if_unknown = |ledger: &protocol::Ledger, _: &_| {
            ledger.cluster().filter(|_| ledger.status(branch.xid).state == State::Unknown)
        };
        if seen_for >= LEAST_GRACE
            && self.unseen(branch).is_none()
            && let Some((database, cluster)) = self.database.as_ref().zip(self.group.read(cluster_if_unknown))
        {
            let asked_at = tokio::time::Instant::now();
            if let Ok(age) = database.prepared_for(BranchName { cluster, branch }).await {
                self.unseen
                    .lock()
                    .insert(branch, age.unwrap_or_default().saturating_sub(seen_for + asked_at.elapsed()));
            }
        }
        seen_for + self.unseen(branch).unwrap_or_default()
    }
}

#[tonic::async_trait]
impl Inquirer for LocalInquirer {
    async fn inquire(&self, branch: BranchId, held: Duration) -> Result<Instruction, InquiryError> {
        let unreachable = |text: &str| InquiryError::Unreachable(text.to_owned());
        if self.is_settled_by_others(branch) {
            return Ok(Instruction::Wait { retry_after: RETRY_AFTER });
        }
        let _blocks = self.prefetch(branch.xid).await?;
        let stamp = || self.group.stamp().ok_or_else(|| unreachable("the cluster is not initialized"));
        match self.recall(branch).await {
            Some(Outcome::Committed) => return Ok(Instruction::Commit(stamp()?)),
            Some(Outcome::Aborted) => return Ok(Instruction::Rollback(stamp()?)),
            None if self.must_wait(branch) => return Ok(Instruction::Wait { retry_after: RETRY_AFTER }),
            None => {}
        }
        // A node that is no longer leader must not answer "wait".
        if self.group.read(|ledger, _| ledger.instruction(branch)) == protocol::Instruction::Wait {
            self.replica.read_barrier().await.map_err(|error| InquiryError::Unreachable(error.to_string()))?;
        }
        if self.is_urgent(branch) {
            // The ledger tells below what has come of it. The next sweep repeats a proposal that got lost.
            self.group.propose_alone(&self.replica, Command::AbortAbandoned { branch }).await;
        }
        let held = self.age(branch, held).await;
        let order = match self.group.request(Request::Inquire { branch, held_ms: millis(held) }).await.ok() {
            Some(Reply::Instruction { order, .. }) => order,
            Some(Reply::Refused(refusal)) => return Err(InquiryError::Refused(refusal.to_string())),
            // The leadership was lost, and the next leader sweeps.
            Some(_) => protocol::Instruction::Wait,
            None => return Err(unreachable("this node has too many calls")),
        };
        let stamp = stamp()?;
        Ok(match order {
            // The decision may have come while this task waited.
            _ if self.is_settled_by_others(branch) => Instruction::Wait { retry_after: RETRY_AFTER },
            protocol::Instruction::Wait => Instruction::Wait { retry_after: RETRY_AFTER },
            protocol::Instruction::Commit(_) => Instruction::Commit(stamp),
            protocol::Instruction::Rollback(_) | protocol::Instruction::RollbackUnlisted => {
                Instruction::Rollback(stamp)
            }
        })
    }

    async fn is_decided(&self, xid: Xid) -> Result<bool, InquiryError> {
        let _blocks = self.prefetch(xid).await?;
        Ok(self.group.read(|ledger, _| ledger.outcome(xid).is_some()))
    }

    /// The leader may still record a presumed abort: the ledger would know a commit of a transaction that has not expired.
    async fn inquire_recorded(&self, branch: BranchId, held: Duration) -> Result<Option<Instruction>, InquiryError> {
        let instruction = self.inquire(branch, held).await?;
        let may_follow = matches!(instruction, Instruction::Wait { .. })
            || self.is_decided(branch.xid).await?
            || self.recall(branch).await.is_some();
        Ok(may_follow.then_some(instruction))
    }

    fn is_left_over(&self, branch: BranchId) -> bool {
        self.group.read(|ledger, _| ledger.is_left_over(branch))
    }

    fn is_urgent(&self, branch: BranchId) -> bool {
        self.group.until_abandoned(&self.resource, branch).is_some_and(|left| left.is_zero())
    }

    async fn settle(
        &self,
        manager: &Arc<dyn ResourceManager>,
        request: Settle,
        outcome: Outcome,
    ) -> Result<Settled, String> {
        let BranchId { xid, number } = request.branch;
        let settled = settle(&**manager, request, outcome).await.map_err(|error| {
            let why = with_causes(&error);
            let mut refusals = self.refusals.lock();
            let refusal = refusals.entry(BranchId { xid, number }).or_default();
            *refusal = (refusal.0.saturating_add(1), why.clone());
            why
        })?;
        let lacks_evidence = |ledger: &protocol::Ledger, _: &_| {
            let branch = ledger.transaction(xid).and_then(|open| open.branches.get(&number));
            branch.is_some_and(|branch| {
                branch.resource == self.resource && branch.awaits_settling() && branch.payload.is_empty()
            })
        };
        // The coordinator would ask again when the branch is gone, and could not prove how it has ended.
        if outcome == Outcome::Committed && settled.settlement == Settlement::Done && self.group.read(lacks_evidence) {
            drop(self.group.request(Request::ReportSettled { xid, branches: vec![(number, Settlement::Done)] }).await);
        }
        Ok(settled)
    }

    /// Returns between half of the pause and all of it.
    fn jitter(&self, pause: Duration) -> Duration {
        pause.mul_f64(self.random.lock().random_range(0.5..=1.0))
    }
}
