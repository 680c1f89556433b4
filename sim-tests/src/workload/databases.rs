//! Clients that use XA databases. They prepare branches in sessions of their own, commit with the votes and their
//! evidence, and settle the branches. They may die, take long or give up at any point.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use rand::RngExt as _;
use verdict_client::{Branch, LocalBranch, Verdict};
use verdict_participant::{NotAnswered, Settled, Voted, xa::BranchName};
use verdict_protocol::{BranchId, Outcome, Reason, Xid};

use super::Worker;
use crate::{
    addresses::participant_of,
    history::{EventKind, now},
    plan::{HOLD, Host},
    situations,
    xa_database::Connection,
};

/// A session in which one branch has been prepared.
#[derive(Debug)]
struct DatabaseSession {
    worker: Worker,
    connection: Arc<Connection>,
    name: BranchName,
    /// Or why its answer is missing.
    voted: Result<Voted, String>,
    has_evidence: bool,
}

impl Worker {
    /// Runs a transaction whose participants may be databases and others.
    pub(super) async fn use_databases(&self) {
        let plan = &self.shared.plan;
        if self.with_probability(0.03) {
            return self.freeze_before_commit().await;
        }
        // As released SDKs do.
        let verdict = if self.with_probability(0.25) { self.verdict.without_holds() } else { self.verdict.clone() };
        let begun = if self.with_probability(0.2) { verdict.begin(Duration::ZERO).await.ok() } else { None };
        let transaction = begun.unwrap_or_else(|| verdict.transaction());
        let xid = self.add_branches_at(transaction, plan.participants + plan.databases).xid();
        self.history().record(self.host, EventKind::Holding { xid, holds: true });
        // Holds matter most if they cannot go straight to the leader.
        let is_cut = self.shared.leader().is_some_and(|node| self.shared.network.is_cut(self.host, Host::Node(node)));
        let is_slow = self.with_probability(if is_cut { 0.6 } else { 0.08 });
        self.prepare_and_commit(&self.verdict, xid, is_slow).await;
        self.history().record(self.host, EventKind::Holding { xid, holds: false });
    }

    /// The xid promises holds, but none come. The commit races with the abort.
    async fn freeze_before_commit(&self) {
        let (plan, frozen) = (&self.shared.plan, self.verdict.without_holds());
        let transaction = frozen.resume(frozen.transaction().xid().marked());
        let xid = self.add_branches_at(transaction, plan.participants + plan.databases).xid();
        for holds in [true, false] {
            self.history().record(self.host, EventKind::Holding { xid, holds });
        }
        self.prepare_and_commit(&frozen, xid, true).await;
    }

    async fn prepare_and_commit(&self, verdict: &Verdict, xid: Xid, is_slow: bool) {
        // Who resumes the transaction must list the same branches, with their evidence.
        self.shared.registry.withhold(xid);
        let branches = self.shared.registry.branches(xid);
        let sessions = join_all(branches.iter().map(|branch| self.prepare_in_database(xid, branch))).await;
        let mut transaction = verdict.resume(xid);
        let mut listed = Vec::new();
        for (branch, session) in branches.into_iter().zip(sessions) {
            let (number, evidence) = (branch.number, session.as_ref().map(|(_, evidence)| evidence.clone()));
            let branch = Branch { payload: evidence.unwrap_or_else(|| branch.payload.clone()), ..branch };
            transaction.add_branch(branch.clone()).expect("the numbers differ");
            match session {
                Some((session, _)) => transaction.drive_locally(number, Arc::new(session)).expect("it was just added"),
                None => self.drive_branch(&mut transaction, &branch),
            }
            listed.push(branch);
        }
        if is_slow {
            let (since, pause_ms) = (now(), self.random().random_range(1_000..4_000));
            self.pause(pause_ms).await;
            if xid.is_marked() && now() - since > HOLD {
                self.history().record(self.host, EventKind::Reached(situations::LONG_HOLD));
            }
        }
        self.shared.registry.set_listed(xid, listed.clone());
        if self.with_probability(0.08) {
            for branch in listed.iter().filter(|_| self.with_probability(0.3)).collect::<Vec<_>>() {
                self.enlist_one(&mut transaction, branch).await;
            }
            return;
        }
        if self.with_probability(0.06) {
            return self.rollback(&transaction).await;
        }
        self.commit(&transaction).await;
    }

    /// Returns `None` if the participant is no database.
    async fn prepare_in_database(&self, xid: Xid, branch: &Branch) -> Option<(DatabaseSession, Bytes)> {
        let database = self.shared.databases.get(&participant_of(&branch.resource))?;
        let connection = Connection::open(database);
        let id = BranchId { xid, number: branch.number };
        let Some(cluster) = self.shared.cluster() else {
            let voted = Ok(Voted::refused(Reason::refused("the cluster has no name yet", "", true)));
            let name = BranchName { cluster: verdict_protocol::ClusterId([0; 16]), branch: id };
            return Some((
                DatabaseSession { worker: self.clone(), connection, name, voted, has_evidence: false },
                Bytes::new(),
            ));
        };
        let name = BranchName { cluster, branch: id };
        let prepared = connection.prepare(&self.shared.network, name, branch.payload.clone()).await;
        let (voted, evidence) = match prepared {
            Ok((voted, evidence)) => (Ok(voted), evidence),
            Err(error) => (Err(error.to_string()), Bytes::new()),
        };
        Some((
            DatabaseSession { worker: self.clone(), connection, name, voted, has_evidence: !evidence.is_empty() },
            evidence,
        ))
    }
}

#[tonic::async_trait]
impl LocalBranch for DatabaseSession {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        self.voted.clone().map_err(NotAnswered::unavailable)
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        self.connection.finish(&self.worker.shared.network, self.name, outcome).await?;
        self.worker.history().record(self.worker.host, EventKind::SettledByClient { branch });
        if !self.has_evidence {
            // The agent then has only the name to find out how the branch ended.
            return Err(NotAnswered::unavailable("the reply of the database was lost"));
        }
        Ok(Settled::DONE)
    }
}
