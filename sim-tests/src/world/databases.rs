//! The connection between a node's agent and a database. It can be cut, and it records what the database answers.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;
use verdict_engine::Databases;
use verdict_participant::{
    NotAnswered,
    xa::{BranchName, CheckResult, Finished, Identity, PreparedBranch, XaDatabase, XaOutcome},
};
use verdict_protocol::{BranchId, ClusterId, Outcome, Settlement};

use super::links::LOST_CALL_TIMEOUT;
use crate::{
    addresses::resource_name,
    history::{EventKind, now},
    plan::{ELECTION_MOST, Host},
    shared::{Shared, Subject, Timeline},
    xa_database::SimDatabase,
};

/// The databases as this node's agents reach them.
pub(super) fn connect_all(node: u64, shared: &Arc<Shared>) -> Databases {
    let with_agent = shared.databases.keys().filter(|number| shared.plan.xa_participant() != Some(**number));
    with_agent.map(|number| (resource_name(*number), connect(Host::Node(node), *number, shared))).collect()
}

pub(super) fn connect(from: Host, participant: usize, shared: &Arc<Shared>) -> Arc<dyn XaDatabase> {
    Arc::new(DatabaseLink {
        node: from,
        host: Host::Participant(participant),
        database: shared.databases[&participant].clone(),
        shared: Arc::clone(shared),
        listed: Mutex::default(),
        known: Mutex::default(),
    })
}

struct DatabaseLink {
    node: Host,
    host: Host,
    database: SimDatabase,
    shared: Arc<Shared>,
    /// The branches of the last listing.
    listed: Mutex<BTreeSet<BranchId>>,
    /// The same, once a probe has followed: only then may the agent trust a listing.
    known: Mutex<BTreeSet<BranchId>>,
}

impl DatabaseLink {
    /// Fails if the database is down or the link is cut in either direction.
    async fn check_link(&self) -> Result<(), NotAnswered> {
        let Self { node, host, database, shared, .. } = self;
        if !database.is_up() {
            return Err(NotAnswered::unavailable("the database is down"));
        }
        if shared.network.is_cut_either_way(*node, *host) {
            sleep(LOST_CALL_TIMEOUT).await;
            return Err(NotAnswered::unavailable("the database does not answer"));
        }
        Ok(())
    }

    /// Waits for a reply. If it takes longer than any election timeout, the timeline records it, even if the agent
    /// gives up.
    async fn record_time<T>(&self, subject: Subject, reply: impl Future<Output = T>) -> T {
        let _slow = SlowReply { host: self.host, since: now(), subject, timeline: &self.shared.timeline };
        reply.await
    }

    fn listing(&self) -> Subject {
        Subject::Listing { known: self.known.lock().clone() }
    }

    /// The agent may take the reply for an acknowledgement of the outcome.
    fn record_settled(&self, name: BranchName, outcome: Outcome) {
        let settled = EventKind::Settled { branch: name.branch, outcome, settlement: Settlement::Done };
        self.shared.history.record(self.host, settled);
    }
}

struct SlowReply<'a> {
    host: Host,
    since: Duration,
    subject: Subject,
    timeline: &'a Timeline,
}

impl Drop for SlowReply<'_> {
    fn drop(&mut self) {
        if now() - self.since > ELECTION_MOST {
            self.timeline.record_slow_reply(self.host, (self.since, now()), self.subject.clone());
        }
    }
}

#[tonic::async_trait]
impl XaDatabase for DatabaseLink {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        self.check_link().await?;
        let identity = self.record_time(self.listing(), self.database.probe()).await?;
        self.known.lock().clone_from(&self.listed.lock());
        Ok(identity)
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        self.database.check().await
    }

    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        self.check_link().await?;
        let listed = self.record_time(self.listing(), self.database.list_prepared(cluster, limit)).await?;
        *self.listed.lock() = listed.iter().map(|prepared| prepared.branch).collect();
        Ok(listed)
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        self.check_link().await?;
        self.record_time(Subject::Branch(name.branch), self.database.is_prepared(name)).await
    }

    async fn finish(&self, name: BranchName, outcome: Outcome, evidence: &[u8]) -> Result<Finished, NotAnswered> {
        self.check_link().await?;
        let finished =
            self.record_time(Subject::Branch(name.branch), self.database.finish(name, outcome, evidence)).await?;
        match (finished, outcome) {
            (Finished::Done, outcome) => {
                self.shared.history.record(self.host, EventKind::SettledByAgent { branch: name.branch });
                self.record_settled(name, outcome);
            }
            (Finished::NotPrepared, Outcome::Aborted) => self.record_settled(name, outcome),
            (Finished::NotPrepared | Finished::HeldBySession | Finished::RolledBack, _) => {}
        }
        Ok(finished)
    }

    async fn xa_outcome(&self, name: BranchName, evidence: &[u8]) -> Result<XaOutcome, NotAnswered> {
        self.check_link().await?;
        let xa_outcome =
            self.record_time(Subject::Branch(name.branch), self.database.xa_outcome(name, evidence)).await?;
        if xa_outcome == XaOutcome::Committed {
            if evidence.is_empty() {
                self.shared.history.record(self.host, EventKind::FoundByName { branch: name.branch });
            }
            self.record_settled(name, Outcome::Committed);
        }
        Ok(xa_outcome)
    }
}

impl fmt::Debug for DatabaseLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseLink")
            .field("node", &self.node)
            .field("database", &self.database)
            .finish_non_exhaustive()
    }
}
