//! The leader stands in for applications whose own statements do not reach the database in time.
//!
//! PREPARE returns a connection to a pooler such as PgBouncer. If its pool is full, the next client takes the connection
//! and waits for the prepared rows, and COMMIT PREPARED queues behind that client.
//!
//! ```text
//!   a decided branch still blocks a session ──▶ settle it
//!   so does one that was decided after that ──▶ for a while, settle each branch before the reply to its Commit
//! ```
//!
//! The branches of one application that has died are all decided before the first of them is found, so they do not start
//! such a period. An application may still settle any branch itself, and then finds it missing.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use verdict_participant::{Settle, settle, xa::sessions::Reading};
use verdict_protocol::{
    BranchId, BranchNumber, Instruction, Ledger, Outcome, Phase, ResourceName, Settlement, Xid, internal::Request,
};

use super::{Agents, Database};
use crate::{group::Group, panics::catch_in_driver};

/// An application that reaches its database has settled a branch this long after the decision.
const LATE: Duration = Duration::from_millis(100);
const PERIOD: Duration = Duration::from_secs(10);
/// The longest delay of a reply. A slower agent would hold up all applications, so that also ends the period.
const TIME_LIMIT: Duration = Duration::from_millis(250);

/// What the leader has seen of late branches in one database.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    last_found: Option<Instant>,
    stands_in_until: Option<Instant>,
}

impl Lateness {
    /// Records a late branch that was decided `age` ago. Returns whether it starts a period after a longer pause.
    fn record(&mut self, now: Instant, age: Duration) -> bool {
        let since_last = self.last_found.replace(now).map(|last| now - last);
        if !since_last.is_some_and(|since| age <= since && since < PERIOD * 2) {
            return false;
        }
        self.stands_in_until.replace(now + PERIOD).is_none_or(|until| now > until + PERIOD)
    }

    fn stands_in(&self, now: Instant) -> bool {
        self.stands_in_until.is_some_and(|until| now < until)
    }

    fn end_period(&mut self, now: Instant) {
        self.stands_in_until = self.stands_in_until.map(|until| until.min(now));
    }
}

/// The databases in which the leader settles a transaction's branches before it replies.
#[derive(Debug)]
pub(crate) struct StandIn(Vec<Arc<Database>>);

impl Agents {
    /// `None` if the applications of all these resources settle their branches in time.
    pub(crate) fn stand_in<'a>(&self, resources: impl Iterator<Item = &'a ResourceName>) -> Option<StandIn> {
        let now = Instant::now();
        let mut databases: Vec<Arc<Database>> = Vec::new();
        for database in resources.filter_map(|name| self.0.get(name)) {
            if database.lateness.lock().stands_in(now) && !databases.iter().any(|it| it.name == database.name) {
                databases.push(Arc::clone(database));
            }
        }
        (!databases.is_empty()).then_some(StandIn(databases))
    }
}

impl StandIn {
    /// Returns the branches that have ended as decided.
    pub(crate) async fn settle(&self, group: &Arc<Group>, xid: Xid) -> Vec<BranchNumber> {
        let settles: Vec<_> = self.0.iter().map(|database| database.settle_for_client(group, xid)).collect();
        join_all(settles).await.concat()
    }
}

impl Database {
    /// Settles the late branches for which sessions of this reading wait.
    pub(super) async fn settle_late_blockers(&self, group: &Arc<Group>, reading: &Reading) {
        if !self.agent.database().sessions().is_some_and(|sessions| sessions.frees_connection_at_prepare()) {
            return;
        }
        let prepared = reading.sessions.iter().filter(|session| session.id == 0);
        let blockers: BTreeSet<Xid> = prepared.filter_map(|session| session.xid).collect();
        let settles: Vec<_> = blockers.into_iter().map(|xid| self.settle_if_late(group, xid)).collect();
        join_all(settles).await;
    }

    async fn settle_if_late(&self, group: &Arc<Group>, xid: Xid) {
        let decided_at = group.read(|ledger, _| match ledger.transaction(xid)?.phase {
            Phase::Decided { at, .. } => Some(at),
            _ => None,
        });
        let age = || decided_at.map_or(Duration::ZERO, |at| Duration::from_millis(group.now().since(at)));
        if age() < LATE || self.settle_for_client(group, xid).await.is_empty() {
            return;
        }
        let age = age();
        if self.lateness.lock().record(Instant::now(), age) {
            tracing::info!(
                resource = %self.name,
                "applications settle their branches late, as behind a full pooler, so the leader does it for them"
            );
        }
    }

    /// Returns the branches that have ended as decided. The others are left to the client, and then to the coordinator.
    async fn settle_for_client(&self, group: &Arc<Group>, xid: Xid) -> Vec<BranchNumber> {
        let Some(stamp) = group.stamp() else { return Vec::new() };
        let due = group.read(|ledger, _| self.due_branches(ledger, xid));
        let settle_one = async |(branch, payload, outcome): (BranchId, Bytes, Outcome)| {
            let request = Settle { stamp, branch, resource: self.name.clone(), payload };
            let Ok(settled) = timeout(TIME_LIMIT, catch_in_driver(settle(&*self.agent, request, outcome))).await else {
                self.lateness.lock().end_period(Instant::now());
                return None;
            };
            settled.is_ok_and(|it| it.settlement == Settlement::Done).then_some(branch.number)
        };
        let settles: Vec<_> = due.into_iter().map(settle_one).collect();
        let done: Vec<_> = join_all(settles).await.into_iter().flatten().collect();
        if !done.is_empty() {
            // If this is lost, the coordinator sends the outcome, and the branch's evidence answers it.
            let branches = done.iter().map(|number| (*number, Settlement::Done)).collect();
            drop(group.request(Request::ReportSettled { xid, branches }).await);
        }
        done
    }

    /// The branches that a client has prepared here and that have an outcome, with their evidence.
    fn due_branches(&self, ledger: &Ledger, xid: Xid) -> Vec<(BranchId, Bytes, Outcome)> {
        let branches = ledger.transaction(xid).into_iter().flat_map(|open| &open.branches);
        let due = branches.filter(|(_, it)| it.resource == self.name && it.client_settles && it.is_in_doubt());
        due.filter_map(|(number, record)| {
            let branch = BranchId { xid, number: *number };
            match ledger.instruction(branch) {
                Instruction::Commit(outcome) | Instruction::Rollback(outcome) => {
                    Some((branch, record.payload.clone(), outcome.value()))
                }
                Instruction::Wait | Instruction::RollbackUnlisted => None,
            }
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_branch_that_was_decided_after_the_last_late_one_starts_a_period() {
        let (mut lateness, start) = (Lateness::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        // Three branches of an application that has died.
        for found_at in [200, 200, 450] {
            lateness.record(at(found_at), Duration::from_millis(found_at));
            assert!(!lateness.stands_in(at(found_at)));
        }
        assert!(lateness.record(at(700), LATE));
        assert!(lateness.stands_in(at(10_699)) && !lateness.stands_in(at(10_700)));

        // One is enough right after a period, but not much later.
        assert!(!lateness.record(at(11_000), LATE));
        assert!(lateness.stands_in(at(11_000)));
        lateness.end_period(at(12_000));
        assert!(!lateness.stands_in(at(12_000)));
        lateness.record(at(60_000), LATE);
        assert!(!lateness.stands_in(at(60_000)));
    }
}
