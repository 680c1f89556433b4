//! The end of a transaction's work, in a called service and in the first caller.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use verdict_proto::v1;
use verdict_types::{BranchNumber, Outcome, Settlement, State, Vote, Xid};

use super::votes::{Failure, FailureKind, Prepared};
use crate::{
    Branch, CallError, Transaction,
    client::{local::DrivenBranch, with_causes},
    wire::ToWire as _,
};

/// Long enough for the coordinator to repeat an outcome.
const SETTLE_LIMIT: Duration = Duration::from_secs(3);
const LONGEST_POLL_PAUSE: Duration = Duration::from_millis(100);

impl Transaction {
    /// Prepares the branches of a request. They stay prepared when this handle is dropped.
    pub(super) async fn prepare_for_caller(mut self) -> Result<Prepared, Failure> {
        self.take_parts();
        let failure = match self.prepare_own().await {
            Ok(own) => {
                let mut prepared = self.scope.state.lock().calls.prepared.clone();
                prepared.branches.extend(own);
                return Ok(prepared);
            }
            Err(failure) => failure,
        };
        // This needs no recorded abort: no vote has left this process, so no Commit can list the branches.
        self.roll_back_unlisted().await;
        let is_committed = self.driven.values().any(|driven| driven.branch.may_be_committed());
        Err(match self.find_damage() {
            Some(damage) => Failure { kind: FailureKind::Mixed, text: with_causes(&damage) },
            None if is_committed => Failure { kind: FailureKind::Mixed, ..failure },
            None => failure,
        })
    }

    async fn prepare_own(&self) -> Result<Vec<v1::Branch>, Failure> {
        if let Some(failure) = self.scope.state.lock().calls.close() {
            return Err(failure);
        }
        if self.driven.is_empty() {
            return Ok(Vec::new());
        }
        self.check_connections_are_free().map_err(|error| Failure::refused(with_causes(&error)))?;
        self.scope.check_is_open().await?;
        self.prepare_driven().await;
        let mut prepared = Vec::new();
        for (number, driven) in &self.driven {
            let voted = driven.voted().expect("a branch without an answer counts as refused");
            if let (Vote::Refused, reason) = (voted.vote, &voted.reason) {
                let is_conflict = reason.as_ref().is_some_and(|reason| reason.retryable);
                let kind = if is_conflict { FailureKind::Conflict } else { FailureKind::Refused };
                return Err(Failure { kind, text: reason.as_ref().map(|it| it.text.clone()).unwrap_or_default() });
            }
            if voted.vote == Vote::Prepared {
                let payload = DrivenBranch::payload(driven).unwrap_or_default();
                let branch = Branch { payload, vote: Some(voted), ..Branch::clone(&self.branches[number]) };
                prepared.push(v1::Branch { forgotten: true, ..branch.to_wire() });
            }
        }
        self.end_read_only(Outcome::Committed).await;
        Ok(prepared)
    }

    /// Call it before the decision.
    pub(in crate::client) async fn commit_receipts(&self) -> Result<(), Failure> {
        let receipts = self.scope.state.lock().calls.prepared.receipts.clone();
        let commit = async |receipt: Xid| {
            let request = v1::CommitRequest { xid: receipt.to_wire(), ..Default::default() };
            let reply = self.verdict.commit(&self.verdict.resume(receipt), request).await;
            reply.is_ok_and(|reply| reply.decision.outcome == Outcome::Committed)
        };
        let commits: Vec<_> = receipts.into_iter().map(commit).collect();
        let are_committed = join_all(commits).await.into_iter().all(|is_committed| is_committed);
        if are_committed { Ok(()) } else { Err(Failure::refused("could not record the reply of a called service")) }
    }

    /// Has the leader roll back the services' branches now. Call it only after ABORTED. If it fails, a sweep finds them.
    pub(in crate::client) async fn release_services(&self) {
        let branches = self.scope.state.lock().calls.prepared.branches.clone();
        if !branches.is_empty() {
            let request = v1::CommitRequest { xid: self.id().to_wire(), branches, ..Default::default() };
            drop(timeout(SETTLE_LIMIT, self.verdict.commit(self, request)).await);
        }
    }

    /// Waits until the services' rows are visible. Call it only after COMMITTED.
    pub(in crate::client) async fn await_services(&self) -> Result<(), CallError> {
        let mut unsettled: BTreeSet<BranchNumber> = {
            let state = self.scope.state.lock();
            let numbers = state.calls.prepared.branches.iter().map(|branch| branch.number);
            numbers.filter(|number| !state.settled.contains(number)).collect()
        };
        if unsettled.is_empty() {
            return Ok(());
        }
        timeout(SETTLE_LIMIT, self.poll_settlements(&mut unsettled)).await.unwrap_or_else(|_| {
            tracing::warn!(xid = %self.id(), ?unsettled, "stopped waiting for called services, which the cluster settles");
            Ok(())
        })
    }

    async fn poll_settlements(&self, unsettled: &mut BTreeSet<BranchNumber>) -> Result<(), CallError> {
        let xid = self.id();
        let mut pause = Duration::from_millis(2);
        while !unsettled.is_empty() {
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_POLL_PAUSE);
            let Ok(status) = self.verdict.get(xid).await else { continue };
            for branch in &status.branches {
                let Some(settlement) = branch.settlement else { continue };
                if unsettled.remove(&branch.number) && settlement != Settlement::Done {
                    return Err(CallError::heuristic(&format!(
                        "transaction {xid} is committed, but a service's branch in {} ended as {settlement:?}. Check the data",
                        branch.resource
                    )));
                }
            }
            if status.state == State::Ended {
                break;
            }
        }
        Ok(())
    }
}
