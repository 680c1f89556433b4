//! [`Driver`], which sends requests to the participant under test and checks the answers.

use std::{fmt::Debug, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use verdict_client::wire::ToWire as _;
use verdict_types::{BranchId, ClusterId, Conclusion, LogTime, ResourceName, Settlement, Vote, Xid};

use super::{Effects, Subject};
use crate::{NotAnswered, OnePhase, Prepare, Settle, Settled, Stamp, Voted};

/// The start time of the suite's transactions, which is in the past.
pub(super) const START: LogTime = LogTime::from_millis(1_700_000_000_000);

const DAY_MS: u64 = 86_400_000;

pub(super) type CheckResult = Result<(), String>;

pub(super) struct Driver<'a> {
    subject: &'a mut dyn Subject,
    /// The stamp of the next request.
    pub(super) stamp: Stamp,
    /// How many transactions were started.
    transactions: u64,
}

/// Fails the case unless both values are equal.
pub(super) fn expect<T: Debug + PartialEq>(what: &str, actual: T, expected: T) -> CheckResult {
    if actual == expected { Ok(()) } else { Err(format!("{what}: expected {expected:?}, got {actual:?}")) }
}

pub(super) fn expect_text(what: &str, actual: &str, expected: &str) -> CheckResult {
    if actual == expected { Ok(()) } else { Err(format!("{what}: expected {expected}, got {actual}")) }
}

impl<'a> Driver<'a> {
    pub(super) fn new(subject: &'a mut dyn Subject) -> Self {
        let stamp = Stamp { cluster: ClusterId([7; 16]), incarnation: 2, term: 5, horizon: START.minus(DAY_MS) };
        Self { subject, stamp, transactions: 0 }
    }

    /// A branch of a new transaction.
    pub(super) fn branch(&mut self) -> BranchId {
        self.transactions += 1;
        BranchId { xid: Xid::new(START.plus(self.transactions), 0, self.transactions), number: 1 }
    }

    /// The time this many days after [`START`].
    pub(super) fn days_later(&self, days: u64) -> LogTime {
        START.plus(days * DAY_MS)
    }

    pub(super) async fn restart(&mut self) {
        self.subject.restart().await;
    }

    fn resource(&self) -> ResourceName {
        self.subject.resource()
    }

    pub(super) fn payload(&self, vote: Vote) -> Option<Bytes> {
        self.subject.payload(vote)
    }

    fn prepared_payload(&self) -> Bytes {
        self.payload(Vote::Prepared).expect("the subject has a payload for PREPARED")
    }

    pub(super) async fn try_prepare(&self, branch: BranchId, payload: Bytes) -> Result<Voted, NotAnswered> {
        let vote_timeout = Duration::from_secs(60);
        let request = Prepare {
            stamp: self.stamp,
            branch,
            resource: self.resource(),
            payload,
            vote_timeout,
            credential: None,
            step: None,
        };
        self.subject.manager().prepare(request).await
    }

    pub(super) async fn try_commit(&self, branch: BranchId, payload: Bytes) -> Result<Settled, NotAnswered> {
        let request = Settle { stamp: self.stamp, branch, resource: self.resource(), payload };
        self.subject.manager().commit(request).await
    }

    pub(super) async fn try_rollback(&self, branch: BranchId, payload: Bytes) -> Result<Settled, NotAnswered> {
        let request = Settle { stamp: self.stamp, branch, resource: self.resource(), payload };
        self.subject.manager().rollback(request).await
    }

    /// Sends prepare with the payload for PREPARED and expects this vote.
    pub(super) async fn prepare(&self, branch: BranchId, expected: Vote) -> CheckResult {
        self.prepare_with(branch, self.prepared_payload(), expected).await
    }

    pub(super) async fn prepare_with(&self, branch: BranchId, payload: Bytes, expected: Vote) -> CheckResult {
        let voted = self.try_prepare(branch, payload).await.map_err(|error| format!("prepare: {error}"))?;
        expect_text("vote", voted.vote.to_wire().as_str_name(), expected.to_wire().as_str_name())?;
        expect_reason(expected.to_wire().as_str_name(), voted.reason.is_some(), expected == Vote::Refused)
    }

    pub(super) async fn commit(&self, branch: BranchId, expected: Settlement) -> CheckResult {
        let settled =
            self.try_commit(branch, self.prepared_payload()).await.map_err(|error| format!("commit: {error}"))?;
        settled_as("commit", &settled, expected)
    }

    pub(super) async fn rollback(&self, branch: BranchId, expected: Settlement) -> CheckResult {
        let settled =
            self.try_rollback(branch, self.prepared_payload()).await.map_err(|error| format!("rollback: {error}"))?;
        settled_as("rollback", &settled, expected)
    }

    pub(super) async fn try_one_phase(
        &self,
        branch: BranchId,
        payload: Bytes,
        fence: bool,
    ) -> Result<Conclusion, NotAnswered> {
        let request = OnePhase { stamp: self.stamp, branch, resource: self.resource(), payload, fence, step: None };
        self.subject.manager().commit_one_phase(request).await
    }

    /// Asks the branch to commit in one phase, or fences it, and checks whether it is committed.
    pub(super) async fn one_phase(&self, branch: BranchId, fence: bool, committed: bool) -> CheckResult {
        let conclusion = self.try_one_phase(branch, self.prepared_payload(), fence).await;
        let conclusion = conclusion.map_err(|error| format!("commit in one phase: {error}"))?;
        if (conclusion == Conclusion::COMMITTED) == committed {
            return Ok(());
        }
        let expected = if committed { "COMMITTED without a result" } else { "FENCED" };
        Err(format!("commit in one phase: expected {expected}, got {conclusion:?}"))
    }

    pub(super) async fn one_phase_concurrently(&self, branch: BranchId, count: usize) -> CheckResult {
        join_all((0..count).map(|_| self.one_phase(branch, false, true))).await.into_iter().collect()
    }

    /// Prepare, commit and rollback must give no answer.
    pub(super) async fn expect_no_answers(&self, branch: BranchId) -> CheckResult {
        let payload = self.prepared_payload();
        let answered = [
            ("prepare", self.try_prepare(branch, payload.clone()).await.is_ok()),
            ("commit", self.try_commit(branch, payload.clone()).await.is_ok()),
            ("rollback", self.try_rollback(branch, payload).await.is_ok()),
        ];
        match answered.into_iter().find(|(_, is_answered)| *is_answered) {
            None => Ok(()),
            Some((request, _)) => Err(format!("{request}: expected an error, got an answer")),
        }
    }

    /// Prepare must give no answer.
    pub(super) async fn expect_no_vote(&self, branch: BranchId) -> CheckResult {
        match self.try_prepare(branch, self.prepared_payload()).await {
            Err(_) => Ok(()),
            Ok(voted) => Err(format!("prepare: expected an error, got {}", voted.vote.to_wire().as_str_name())),
        }
    }

    /// Commit must be answered, and not with DONE.
    pub(super) async fn expect_commit_not_done(&self, branch: BranchId) -> CheckResult {
        let settled =
            self.try_commit(branch, self.prepared_payload()).await.map_err(|error| format!("commit: {error}"))?;
        expect("commit is DONE", settled.settlement == Settlement::Done, false)
    }

    pub(super) async fn prepare_concurrently(&self, branch: BranchId, count: usize) -> CheckResult {
        join_all((0..count).map(|_| self.prepare(branch, Vote::Prepared))).await.into_iter().collect()
    }

    pub(super) async fn commit_concurrently(&self, branch: BranchId, count: usize) -> CheckResult {
        join_all((0..count).map(|_| self.commit(branch, Settlement::Done))).await.into_iter().collect()
    }

    pub(super) async fn rollback_concurrently(&self, branch: BranchId, count: usize) -> CheckResult {
        join_all((0..count).map(|_| self.rollback(branch, Settlement::Done))).await.into_iter().collect()
    }

    pub(super) async fn expect_effects(&mut self, reserved: u64, confirmed: u64) -> CheckResult {
        match self.subject.effects().await {
            Some(effects) => {
                let text = |Effects { reserved, confirmed }| format!("{reserved} reserved and {confirmed} confirmed");
                expect_text("the participant's data", &text(effects), &text(Effects { reserved, confirmed }))
            }
            None => Ok(()),
        }
    }

    pub(super) async fn expect_records_at_most(&mut self, max: u64) -> CheckResult {
        match self.subject.records().await {
            Some(records) if records > max => Err(format!("expected at most {max} records, got {records}")),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that exactly these branches are prepared, and that they are listed in this order.
    pub(super) async fn expect_recover(&self, expected: &[BranchId]) -> CheckResult {
        let prepared = self.recover(usize::MAX).await?;
        expect("recover, sorted by xid", prepared.as_slice(), expected)
    }

    pub(super) async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, String> {
        self.subject.manager().recover(limit).await.map_err(|error| format!("recover: {error}"))
    }
}

fn expect_reason(reply: &str, has_reason: bool, needs_reason: bool) -> CheckResult {
    match (has_reason, needs_reason) {
        (false, true) => Err(format!("the reply {reply} must have a reason")),
        (true, false) => Err(format!("the reply {reply} must have no reason, not even an empty one")),
        _ => Ok(()),
    }
}

fn settled_as(what: &str, settled: &Settled, expected: Settlement) -> CheckResult {
    expect_text(what, settled.settlement.name(), expected.name())?;
    expect_reason(expected.name(), settled.reason.is_some(), expected != Settlement::Done)
}
