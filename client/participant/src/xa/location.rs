//! Checks that a connection leads to the database of its resource. Nobody would settle a branch in another one.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_client::{AgentPlace, DatabaseCheck, Transaction, Verdict};
use verdict_types::{ResourceName, Xid};

use super::{ClusterError, Location};

/// When the cluster is asked again about a database that it could not check.
const ASK_AGAIN: Duration = Duration::from_secs(10);
/// Each restart of the database makes a new location.
const MAX_ANSWERS: usize = 8;

/// Remembers the cluster's answers for one resource.
#[derive(Debug)]
pub(crate) struct LocationCheck {
    verdict: Verdict,
    resource: ResourceName,
    agent: AgentPlace,
    /// The locations that may be used, each with the time to ask again if the cluster could not check it.
    answers: Mutex<VecDeque<(Location, Option<Instant>)>>,
    /// Whether the agent is in the nodes. One in a participant may be of a release that knows no names.
    has_agent_in_nodes: AtomicBool,
}

#[derive(Debug)]
pub(crate) enum LocationError {
    /// With a text that names both databases.
    Mismatch(String),
    Cluster(ClusterError),
}

impl LocationCheck {
    pub(crate) fn new(verdict: &Verdict, resource: &ResourceName, agent: AgentPlace) -> Self {
        Self {
            verdict: verdict.clone(),
            resource: resource.clone(),
            agent,
            answers: Mutex::default(),
            has_agent_in_nodes: AtomicBool::new(false),
        }
    }

    /// The xid by which the next branch names itself in the database, if it should.
    pub(crate) fn name_for(&self, transaction: &Transaction) -> Option<Xid> {
        (transaction.names_branches() && self.has_agent_in_nodes.load(Relaxed)).then(|| transaction.next_branch().xid)
    }

    /// Whether the cluster need not be asked.
    pub(crate) fn is_trusted(&self, location: &Location) -> bool {
        let is_valid = |again: &Option<Instant>| again.is_none_or(|again| Instant::now() < again);
        self.answers.lock().iter().any(|(known, again)| known == location && is_valid(again))
    }

    pub(crate) async fn check(&self, location: &Location) -> Result<(), LocationError> {
        if self.is_trusted(location) {
            return Ok(());
        }
        let was_allowed = self.answers.lock().iter().any(|(known, _)| known == location);
        let ask_again = match self
            .verdict
            .check_database(&self.resource, &location.database, &location.server, &location.login, self.agent)
            .await
        {
            Ok(DatabaseCheck::Same) => {
                self.has_agent_in_nodes.store(true, Relaxed);
                None
            }
            Ok(DatabaseCheck::Mismatch(text)) => return Err(LocationError::Mismatch(text)),
            Ok(DatabaseCheck::Unchecked(why)) => {
                if !was_allowed {
                    tracing::warn!(resource = %self.resource, %location, why, "could not check the connection's database");
                }
                Some(Instant::now() + ASK_AGAIN)
            }
            // An outage of the cluster should not stop work that it has allowed before.
            Err(_) if was_allowed => Some(Instant::now() + ASK_AGAIN),
            Err(error) => return Err(LocationError::Cluster(ClusterError::Unreachable(error))),
        };
        let mut answers = self.answers.lock();
        answers.retain(|(known, _)| known != location);
        answers.push_front((location.clone(), ask_again));
        answers.truncate(MAX_ANSWERS);
        Ok(())
    }
}
