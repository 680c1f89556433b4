//! The agent of a database: commits or rolls back what applications left prepared, as the cluster decides.
//!
//! ```text
//!   Recover ──▶ list prepared branches, then probe ──▶ another database?   yes: only recorded outcomes end branches
//!   outcome ──▶ finish ──▶ not prepared? how did it end, by the evidence from the list or the payload? ──▶ settlement
//! ```
//!
//! Nothing is stored on disk. After a start the first message sets the fence, so only the nodes of the agent's own
//! cluster may send it messages.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_types::{BranchId, BranchNumber, ClusterId, Conclusion, Outcome, Reason, Xid};

use super::{
    BranchName, Finished, Identity, XaDatabase, XaOutcome,
    endings::{Endings, Turn},
    settlement_after_finish, settlement_from_evidence,
};
use crate::{Fence, NotAnswered, OnePhase, Prepare, Purpose, ResourceManager, Settle, Settled, Stamp, Voted};

/// Longer than the coordinator pauses between two attempts.
const KEEP_EVIDENCE: Duration = Duration::from_secs(120);

/// Ends the prepared branches of one cluster in one database, and does not see those of others. It does no work itself:
/// it refuses a branch that its application has not prepared.
///
/// Databases keep no tombstones. If a branch is prepared after its rollback, the next sweep finds it and asks the
/// cluster about it.
#[derive(Debug)]
pub struct Agent<D: ?Sized> {
    state: Mutex<AgentState>,
    endings: Endings,
    database: Arc<D>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnBehalfOf {
    Application,
    Cluster,
}

#[derive(Debug, Default)]
struct AgentState {
    fence: Fence,
    /// The branches that the last scan found prepared, with their evidence. It shows how a branch ended if something
    /// else ends it.
    prepared: Arc<BTreeMap<BranchId, Bytes>>,
    /// The same for commits that have no evidence of their own, with the time when each was last listed. A statement may
    /// end its branch after the caller has left.
    attempted: BTreeMap<BranchId, (Bytes, Instant)>,
    /// The expected database, as [`Identity`] is displayed.
    expected: Option<String>,
    /// The identity that an operator has confirmed. It takes the place of `expected`.
    confirmed: Option<String>,
    /// The database that the last probe found.
    found: Option<Identity>,
    /// The same, as earlier releases named it. Configurations and confirmations may have that name.
    found_as_released: Option<Identity>,
    /// Whether no identity is trusted.
    is_doubted: bool,
    /// Whether the leader finds out by itself what another identity has lost, and reports that.
    is_reviewed: bool,
}

impl AgentState {
    fn is_expected_database(&self) -> bool {
        let trusted = self.confirmed.as_ref().or(self.expected.as_ref());
        !self.is_doubted && (self.found.is_none() || trusted.is_some_and(|trusted| self.has_found(trusted)))
    }

    fn listed_evidence(&mut self, request: &Settle, outcome: Outcome) -> Bytes {
        let Some(listed) = self.prepared.get(&request.branch) else {
            return self.attempted.get(&request.branch).map(|(listed, _)| listed.clone()).unwrap_or_default();
        };
        if outcome == Outcome::Committed && request.payload.is_empty() {
            self.attempted.insert(request.branch, (listed.clone(), Instant::now()));
        }
        listed.clone()
    }

    fn has_found(&self, identity: &str) -> bool {
        self.found.iter().chain(&self.found_as_released).any(|found| found.to_string() == identity)
    }
}

impl<D: XaDatabase + ?Sized> Agent<D> {
    /// An agent for one cluster. With `None` it is the one that sends the first message. The agent expects the database
    /// that it finds first, unless [`Agent::with_expected_identity`] names one.
    #[must_use]
    pub fn new(database: Arc<D>, cluster: Option<ClusterId>) -> Self {
        let fence = Fence { cluster, ..Fence::default() };
        let endings = Endings::new(database.connections());
        Self { state: Mutex::new(AgentState { fence, ..AgentState::default() }), endings, database }
    }

    /// Sets the expected database, as its [`Identity`] is displayed. Nothing is presumed aborted in any other.
    #[must_use]
    pub fn with_expected_identity(self, identity: impl Into<String>) -> Self {
        self.state.lock().expected = Some(identity.into());
        self
    }

    /// Sets the identity that an operator has confirmed after a failover. While there is one, no other is trusted.
    pub fn set_confirmed_identity(&self, identity: Option<String>) {
        self.state.lock().confirmed = identity;
    }

    /// For a node, whose ledger remembers a failover: while this is set, no identity is trusted.
    #[doc(hidden)]
    pub fn set_doubted(&self, is_doubted: bool) {
        self.state.lock().is_doubted = is_doubted;
    }

    /// For a node that reviews the commits after a failover: another identity is then no error by itself.
    #[doc(hidden)]
    pub fn set_reviewed(&self, is_reviewed: bool) {
        self.state.lock().is_reviewed = is_reviewed;
    }

    /// The identity that the last probe found, followed by the name that earlier releases have for it.
    #[doc(hidden)]
    #[must_use]
    pub fn found_identities(&self) -> Vec<String> {
        let state = self.state.lock();
        state.found.iter().chain(&state.found_as_released).map(Identity::to_string).collect()
    }

    /// The identity that the last probe found, if it is not the trusted one.
    #[must_use]
    pub fn unconfirmed_identity(&self) -> Option<Identity> {
        let state = self.state.lock();
        state.found.clone().filter(|_| !state.is_expected_database())
    }

    #[must_use]
    pub fn database(&self) -> &Arc<D> {
        &self.database
    }

    /// Sets the cluster before the first message arrives.
    ///
    /// # Errors
    /// [`NotAnswered::WrongCluster`] if the agent belongs to another.
    pub fn bind_to_cluster(&self, cluster: ClusterId) -> Result<(), NotAnswered> {
        match *self.state.lock().fence.cluster.get_or_insert(cluster) {
            own if own == cluster => Ok(()),
            own => Err(NotAnswered::WrongCluster { own, other: cluster }),
        }
    }

    /// Checks whether it is still the expected database.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable.
    pub async fn probe(&self) -> Result<(), NotAnswered> {
        self.record_identity(self.database.probe().await?).await
    }

    /// Reads how the branches of a transaction have ended, and changes nothing. `known` are branches with their payloads.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable.
    pub async fn inspect(
        &self,
        cluster: ClusterId,
        xid: Xid,
        known: &[(BranchNumber, Bytes)],
    ) -> Result<BTreeMap<BranchNumber, XaOutcome>, NotAnswered> {
        let mut ended = BTreeMap::new();
        for (number, payload) in known {
            let name = BranchName { cluster, branch: BranchId { xid, number: *number } };
            ended.insert(*number, self.how_it_ended(name, [&Bytes::new(), payload]).await?);
        }
        let committed = self.database.committed_branches(cluster, xid).await?;
        ended.extend(committed.into_iter().map(|number| (number, XaOutcome::Committed)));
        Ok(ended)
    }

    /// Ends a branch in the place of the application that has just sent its vote with Commit.
    ///
    /// The application would act on the same reply, whichever incarnation of the cluster it comes from. So this does not
    /// read the incarnation.
    #[doc(hidden)]
    pub async fn settle_for_application(&self, request: Settle, outcome: Outcome) -> Result<Settled, NotAnswered> {
        self.settle(request, outcome, OnBehalfOf::Application).await
    }

    fn admit(&self, stamp: &Stamp, branch: BranchId, purpose: Purpose) -> Result<BranchName, NotAnswered> {
        self.state.lock().fence.admit(stamp, purpose)?;
        Ok(BranchName { cluster: stamp.cluster, branch })
    }

    /// A cluster from before a restore knows nothing of the new one's branches, and would roll them back.
    async fn check_incarnation(&self, stamp: &Stamp) -> Result<(), NotAnswered> {
        let message = stamp.incarnation;
        let seen = self.database.incarnation(stamp.cluster).await?;
        if message < seen { Err(NotAnswered::StaleIncarnation { message, seen }) } else { Ok(()) }
    }

    async fn finish(
        &self,
        turn: &Arc<Turn>,
        name: BranchName,
        outcome: Outcome,
        evidence: &Bytes,
    ) -> Result<Finished, NotAnswered> {
        let database = Arc::clone(&self.database);
        let evidence = evidence.clone();
        self.endings.run(turn, Box::pin(async move { database.finish(name, outcome, &evidence).await })).await
    }

    async fn settle(&self, request: Settle, outcome: Outcome, behalf: OnBehalfOf) -> Result<Settled, NotAnswered> {
        let name = self.admit(&request.stamp, request.branch, Purpose::Outcome)?;
        let listed = self.state.lock().listed_evidence(&request, outcome);
        let turn = self.endings.take_turn(request.branch).await?;
        if behalf == OnBehalfOf::Cluster {
            self.check_incarnation(&request.stamp).await?;
        }
        let evidence = if request.payload.is_empty() { &listed } else { &request.payload };
        let finished = self.finish(&turn, name, outcome, evidence).await?;
        match settlement_after_finish(name, outcome, finished) {
            Some(settled) => settled,
            None => {
                let mut ended = self.how_it_ended(name, [&listed, &request.payload]).await?;
                // A database may have recorded a commit by the name of the branch, which proves it without evidence.
                if (ended, outcome) == (XaOutcome::Unknown, Outcome::Committed) {
                    let by_name = self.database.xa_outcome(name, &[]).await?;
                    ended = if by_name == XaOutcome::Aborted { ended } else { by_name };
                }
                let seems_stray = (ended, outcome) == (XaOutcome::Committed, Outcome::Aborted);
                if seems_stray && self.database.has_lost_writes(name, &request.payload).await? {
                    ended = XaOutcome::Aborted;
                }
                settlement_from_evidence(name, outcome, ended)
            }
        }
    }

    /// Evidence from the agent's own list takes precedence over the payload.
    async fn how_it_ended(&self, name: BranchName, evidence: [&Bytes; 2]) -> Result<XaOutcome, NotAnswered> {
        let ended = self.read_evidence(name, evidence).await?;
        // After a failover or restore, the evidence still proves later commits. What it does not show may have been
        // lost.
        let is_proven = ended == XaOutcome::Committed || self.state.lock().is_expected_database();
        Ok(if is_proven { ended } else { XaOutcome::Unknown })
    }

    async fn read_evidence(&self, name: BranchName, evidence: [&Bytes; 2]) -> Result<XaOutcome, NotAnswered> {
        for evidence in evidence {
            if !evidence.is_empty() {
                let ended = self.database.xa_outcome(name, evidence).await?;
                if self.database.is_ambiguous_evidence(evidence) {
                    self.probe().await?;
                    if !self.state.lock().is_expected_database() {
                        continue;
                    }
                }
                if ended != XaOutcome::Unknown {
                    return Ok(ended);
                }
            }
        }
        Ok(XaOutcome::Unknown)
    }

    async fn record_identity(&self, found: Identity) -> Result<(), NotAnswered> {
        if self.state.lock().found.as_ref() == Some(&found) {
            return Ok(());
        }
        let released = self.database.released_system().await?;
        let mut state = self.state.lock();
        state.found_as_released = released.map(|system| Identity { system, ..found.clone() });
        state.found = Some(found.clone());
        // An empty database has no timeline yet, and nothing to lose.
        state.expected.take_if(|expected| expected.strip_suffix('/') == Some(&found.system));
        let expected = state.expected.get_or_insert_with(|| found.to_string()).clone();
        let expected = state.confirmed.clone().unwrap_or(expected);
        if state.has_found(&expected) {
            tracing::info!(database = ?self.database, identity = %found, "connected to the expected database");
        } else if state.is_reviewed {
            tracing::info!(database = ?self.database, %expected, %found, "the database has another identity");
        } else {
            tracing::error!(
                database = ?self.database, %expected, %found,
                "the database is another one, or was failed over or restored, and may have lost acknowledged transactions. \
                 Branches without a recorded outcome stay prepared there until an operator sets the new identity: see `verdict doctor`"
            );
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl<D: XaDatabase + ?Sized> ResourceManager for Agent<D> {
    /// Asks a branch whose application prepared it but did not send its vote. A late or repeated message gets the
    /// current state: REFUSED once the branch has ended, which no longer matters.
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let name = self.admit(&request.stamp, request.branch, Purpose::Promise)?;
        if self.database.is_prepared(name).await? {
            return Ok(Voted::PREPARED);
        }
        Ok(Voted::refused(Reason::refused("its application has not prepared it", "", true)))
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle(request, Outcome::Committed, OnBehalfOf::Cluster).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle(request, Outcome::Aborted, OnBehalfOf::Cluster).await
    }

    /// Never commits, because an agent has no work to do.
    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let name = self.admit(&request.stamp, request.branch, Purpose::Outcome)?;
        let turn = self.endings.take_turn(request.branch).await?;
        self.check_incarnation(&request.stamp).await?;
        if self.finish(&turn, name, Outcome::Aborted, &request.payload).await? == Finished::HeldBySession {
            return Err(NotAnswered::unavailable(format!("{name} can't be ended until its session disconnects")));
        }
        let why = "a branch that its application prepares can't be the last resource";
        Ok(Conclusion::Fenced(Some(Reason::refused(why, "", false))))
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        let Some(cluster) = self.state.lock().fence.cluster else {
            return Err(NotAnswered::unavailable("the agent does not know its cluster yet"));
        };
        let (prepared, found) = self.database.scan(cluster, limit).await?;
        self.record_identity(found).await?;
        let mut state = self.state.lock();
        let now = Instant::now();
        state.prepared = Arc::new(prepared.iter().map(|listed| (listed.branch, listed.evidence.clone())).collect());
        let AgentState { prepared: listed, attempted, .. } = &mut *state;
        attempted.retain(|branch, (_, seen_at)| {
            *seen_at = if listed.contains_key(branch) { now } else { *seen_at };
            now - *seen_at < KEEP_EVIDENCE
        });
        Ok(prepared.into_iter().map(|listed| listed.branch).collect())
    }

    fn allows_presumed_abort(&self) -> bool {
        self.state.lock().is_expected_database()
    }
}

#[cfg(test)]
mod tests;
