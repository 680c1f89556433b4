//! The leader settles branches in the place of their applications, before it replies to Commit.
//!
//! It always does so for the branches that called services have prepared and forgotten. It also does so while the
//! applications' own statements do not reach the database in time.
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
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use verdict_participant::{Settle, settle, xa::sessions::Reading};
use verdict_protocol::{
    BranchId, BranchNumber, Instruction, Ledger, ListedBranch, Outcome, Phase, Request, Settlement, Xid,
};

use super::{Agents, Database};
use crate::{group::Group, panics::catch_in_driver, tasks::Tasks};

/// An application that reaches its database has settled a branch this long after the decision.
const LATE: Duration = Duration::from_millis(100);
const PERIOD: Duration = Duration::from_secs(10);
/// The longest delay of a reply. A slower agent would hold up all applications, so that also ends the period.
const TIME_LIMIT: Duration = Duration::from_millis(250);
/// The same for forgotten branches. After half a second a caller would give up its attempt, and repeat it at each node while
/// its own branches keep their locks. Without the settlements in the reply, it polls for them.
const FORGOTTEN_LIMIT: Duration = Duration::from_millis(400);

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

/// The branches of one Commit that the leader settles before it replies.
#[derive(Debug)]
pub(crate) struct StandIn(Vec<Task>);

#[derive(Debug)]
struct Task {
    database: Arc<Database>,
    number: BranchNumber,
    payload: Bytes,
    is_forgotten: bool,
}

impl Agents {
    /// `None` if the applications settle all these branches in time.
    pub(crate) fn stand_in(&self, branches: &[ListedBranch], forgotten: &BTreeSet<BranchNumber>) -> Option<StandIn> {
        let now = Instant::now();
        let task = |ListedBranch { branch, vote }: &ListedBranch| {
            let database = self.0.get(&branch.resource).filter(|_| vote.is_some())?;
            let is_forgotten = forgotten.contains(&branch.number);
            let is_needed = is_forgotten || database.lateness.lock().stands_in(now);
            is_needed.then(|| Task {
                database: Arc::clone(database),
                number: branch.number,
                payload: branch.payload.clone(),
                is_forgotten,
            })
        };
        let tasks: Vec<_> = branches.iter().filter_map(task).collect();
        (!tasks.is_empty()).then_some(StandIn(tasks))
    }
}

impl StandIn {
    /// Returns the branches that have ended as decided, if all have done so in time for the reply.
    ///
    /// In a burst of commits, branches that gave up their places in the queue would come back as slower work of the
    /// coordinator. So the work goes on after the reply.
    pub(crate) async fn settle_before_reply(self, group: &Arc<Group>, xid: Xid, tasks: &Tasks) -> Vec<BranchNumber> {
        let (send, done) = oneshot::channel();
        let group = Arc::clone(group);
        tasks.spawn(async move { drop(send.send(self.settle(&group, xid).await)) });
        timeout(FORGOTTEN_LIMIT, done).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Returns the branches that have ended as decided.
    async fn settle(&self, group: &Arc<Group>, xid: Xid) -> Vec<BranchNumber> {
        let settles: Vec<_> = self.0.iter().map(|task| task.run(group, xid)).collect();
        let done: Vec<_> = join_all(settles).await.into_iter().flatten().collect();
        if !done.is_empty() {
            // If this is lost, the coordinator sends the outcome, and the branch's evidence answers it.
            let branches = done.iter().map(|number| (*number, Settlement::Done)).collect();
            drop(group.request(Request::ReportSettled { xid, branches }).await);
        }
        done
    }
}

impl Task {
    /// Returns the number if the branch has ended as decided. Otherwise it is left to the client and the coordinator.
    async fn run(&self, group: &Group, xid: Xid) -> Option<BranchNumber> {
        let branch = BranchId { xid, number: self.number };
        let outcome = group.read(|ledger, _| self.due_outcome(ledger, branch))?;
        let resource = self.database.name.clone();
        let request = Settle { stamp: group.stamp()?, branch, resource, payload: self.payload.clone() };
        let agent = &self.database.agent;
        let settled = if self.is_forgotten {
            Ok(catch_in_driver(agent.settle_for_application(request, outcome)).await)
        } else {
            timeout(TIME_LIMIT, catch_in_driver(settle(&**agent, request, outcome))).await
        };
        if settled.is_err() {
            self.database.lateness.lock().end_period(Instant::now());
        }
        (settled.ok()?.ok()?.settlement == Settlement::Done).then_some(self.number)
    }

    /// Only the ledger says what becomes of a branch: the call may be late, or list other branches than an earlier one.
    fn due_outcome(&self, ledger: &Ledger, branch: BranchId) -> Option<Outcome> {
        let (Instruction::Commit(outcome) | Instruction::Rollback(outcome)) = ledger.instruction(branch) else {
            return None;
        };
        let outcome = outcome.value();
        let is_due = match ledger.transaction(branch.xid).and_then(|open| open.branches.get(&branch.number)) {
            Some(record) => record.resource == self.database.name && record.client_settles && record.awaits_settling(),
            // A transaction that was aborted before its Commit lists nothing.
            None => self.is_forgotten && outcome == Outcome::Aborted,
        };
        is_due.then_some(outcome)
    }
}

impl Database {
    /// Settles the late branches for which sessions of this reading wait.
    pub(super) async fn settle_late_blockers(self: &Arc<Self>, group: &Arc<Group>, reading: &Reading) {
        if !self.agent.database().sessions().is_some_and(|sessions| sessions.frees_connection_at_prepare()) {
            return;
        }
        let prepared = reading.sessions.iter().filter(|session| session.id == 0);
        let blockers: BTreeSet<Xid> = prepared.filter_map(|session| session.xid).collect();
        let settles: Vec<_> = blockers.into_iter().map(|xid| self.settle_if_late(group, xid)).collect();
        join_all(settles).await;
    }

    async fn settle_if_late(self: &Arc<Self>, group: &Arc<Group>, xid: Xid) {
        let decided_at = group.read(|ledger, _| match ledger.transaction(xid)?.phase {
            Phase::Decided { at, .. } => Some(at),
            _ => None,
        });
        let age = || decided_at.map_or(Duration::ZERO, |at| Duration::from_millis(group.now().since(at)));
        if age() < LATE {
            return;
        }
        let stand_in = group.read(|ledger, _| self.branches_in_doubt(ledger, xid));
        if stand_in.settle(group, xid).await.is_empty() {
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

    /// The branches that clients have prepared here, and that are in doubt.
    fn branches_in_doubt(self: &Arc<Self>, ledger: &Ledger, xid: Xid) -> StandIn {
        let branches = ledger.transaction(xid).into_iter().flat_map(|open| &open.branches);
        let in_doubt = branches.filter(|(_, it)| it.resource == self.name && it.is_in_doubt());
        let tasks = in_doubt.map(|(number, record)| Task {
            database: Arc::clone(self),
            number: *number,
            payload: record.payload.clone(),
            is_forgotten: false,
        });
        StandIn(tasks.collect())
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
