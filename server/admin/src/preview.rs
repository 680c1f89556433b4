//! What an operator's decision would do to a transaction, or to all transactions that wait for a lost participant.

use std::{collections::BTreeMap, pin::pin};

use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{
    BranchNumber, BranchStatus, CallError, ListQuery, OperatorNote, Outcome, RefusalCode, Resolution, ResourceName,
    Settlement, State, TransactionStatus, Verdict, Vote, Xid,
};
use verdict_protocol::Fingerprint;

/// Transactions in one request of a list.
const PAGE: u32 = 1_000;
/// Decisions that are made side by side.
const PARALLEL: usize = 64;

/// What a decision would do.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Preview")]
pub struct PreviewView {
    pub xid: String,
    /// Changes with the transaction. Send it with the decision: if the transaction has moved on, nothing happens.
    pub state: String,
    /// Why the decision is not possible.
    pub refused: Option<String>,
    /// Whether the decision can break atomicity, and needs `force`.
    pub needs_force: bool,
    pub branches: Vec<BranchPreview>,
}

#[derive(Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct BranchPreview {
    pub number: u32,
    pub resource: String,
    pub now: String,
    pub after: String,
    /// Whether the data of the branch may contradict the outcome afterwards.
    pub may_differ: bool,
}

/// Identifies what has happened to a transaction so far.
pub(crate) fn fingerprint(status: &TransactionStatus) -> String {
    format!("{:016x}", fingerprint_number(status))
}

fn fingerprint_number(status: &TransactionStatus) -> u64 {
    let branches = status.branches.iter().map(|branch| (branch.number, branch.vote, branch.settlement, branch.by_hand));
    Fingerprint::new(status.state, status.decision.as_ref().map(|it| it.outcome), branches).into()
}

/// Carries out an operator's decision, unless the transaction has left the `state` of a preview. The ledger
/// compares it again as it decides.
pub async fn decide(
    cluster: &Verdict,
    xid: Xid,
    resolution: Resolution,
    note: OperatorNote,
    force: bool,
    state: Option<String>,
) -> Result<TransactionStatus, CallError> {
    if let Some(state) = state {
        let status = cluster.get(xid).await?;
        if fingerprint(&status) != state {
            let text = "the transaction has changed since the preview: look at it again, then decide".to_owned();
            return Err(CallError::Refused { code: RefusalCode::Outdated, text });
        }
        return cluster.resolve_unchanged(xid, resolution, note, force, fingerprint_number(&status)).await;
    }
    cluster.resolve(xid, resolution, note, force).await
}

pub fn preview(status: &TransactionStatus, resolution: Resolution) -> PreviewView {
    let outcome = status.decision.as_ref().map(|decision| decision.outcome);
    let resolution = match (resolution, outcome) {
        (Resolution::Settle { number, settlement }, Some(outcome)) => {
            Resolution::Settle { number, settlement: settlement.given(outcome) }
        }
        _ => resolution,
    };
    let refused = match (resolution, outcome) {
        _ if matches!(status.state, State::Unknown | State::Expired | State::Ended) => {
            Some("there is nothing to decide: the transaction is not open".to_owned())
        }
        (Resolution::Decide(wanted), Some(outcome)) if wanted != outcome => {
            Some(format!("the transaction is {} already, and an outcome never changes", outcome.name()))
        }
        (Resolution::Decide(_), Some(_)) => Some("the transaction has this outcome already".to_owned()),
        (Resolution::Decide(Outcome::Committed), None) if status.state != State::Delegated => {
            Some("not all branches have prepared, so it can only be aborted".to_owned())
        }
        (Resolution::Settle { .. }, None) => Some("the transaction has no outcome yet: decide it first".to_owned()),
        (Resolution::Settle { number, .. }, Some(_)) => {
            let branch = status.branches.iter().find(|branch| branch.number == number);
            match branch.map(|branch| branch.settlement) {
                None => Some(format!("there is no branch {number}")),
                Some(Some(_)) => Some(format!("branch {number} is settled already")),
                Some(None) => None,
            }
        }
        (Resolution::Decide(_), None) => None,
    };
    let needs_force = match resolution {
        Resolution::Decide(_) => status.state == State::Delegated,
        Resolution::Settle { settlement, .. } => settlement != Settlement::Done,
    };
    let is_possible = refused.is_none();
    let branches = status.branches.iter().map(|branch| {
        let now = describe(branch, outcome);
        let after = if is_possible { expect(branch, resolution, outcome) } else { None };
        let (after, may_differ) = after.unwrap_or_else(|| (now.clone(), false));
        BranchPreview { number: branch.number, resource: branch.resource.to_string(), now, after, may_differ }
    });
    let xid = status.xid.to_string();
    let state = fingerprint(status);
    PreviewView { xid, state, needs_force: needs_force && is_possible, branches: branches.collect(), refused }
}

/// The state of a branch in words.
fn describe(branch: &BranchStatus, outcome: Option<Outcome>) -> String {
    match (branch.settlement, branch.vote, outcome) {
        (Some(Settlement::Done), _, Some(Outcome::Committed)) => "committed",
        (Some(Settlement::Done), _, _) => "rolled back",
        (Some(Settlement::HeuristicCommit), ..) => "committed against the decision",
        (Some(Settlement::HeuristicRollback), ..) => "rolled back against the decision",
        (Some(Settlement::HeuristicMixed), ..) => "partly committed",
        (Some(Settlement::HeuristicHazard), ..) => "ended in an unknown way",
        (None, Some(Vote::ReadOnly), _) => "read only, ended",
        (None, Some(Vote::Refused), _) => "refused and rolled back",
        (None, Some(Vote::Prepared), None) => "prepared, waits for the decision",
        (None, Some(Vote::Prepared), Some(Outcome::Committed)) => "prepared, has to commit",
        (None, _, Some(Outcome::Aborted)) => "has to roll back",
        (None, None, _) => "has not voted",
    }
    .to_owned()
}

/// What becomes of a branch that the decision affects, and whether its data may contradict the outcome.
fn expect(branch: &BranchStatus, resolution: Resolution, outcome: Option<Outcome>) -> Option<(String, bool)> {
    match resolution {
        Resolution::Settle { number, settlement } if number == branch.number => {
            let settled = BranchStatus { settlement: Some(settlement), ..branch.clone() };
            Some((
                format!("recorded as {}; not asked to do it again", describe(&settled, outcome)),
                settlement != Settlement::Done,
            ))
        }
        Resolution::Settle { .. } => None,
        Resolution::Decide(_) if matches!(branch.vote, Some(Vote::ReadOnly | Vote::Refused)) => None,
        // The branch that decides. It may have done so already.
        Resolution::Decide(outcome) if branch.vote.is_none() && outcome == Outcome::Committed => {
            Some(("told to commit; it may have refused".to_owned(), true))
        }
        Resolution::Decide(Outcome::Committed) => Some(("committed".to_owned(), false)),
        Resolution::Decide(Outcome::Aborted) => {
            Some(("rolled back".to_owned(), branch.vote.is_none() && branch.called))
        }
    }
}

/// The transactions that wait for a participant which will never answer.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Backlog")]
pub struct BacklogView {
    pub resource: String,
    /// How many decided transactions wait for it, by outcome.
    pub decided: BTreeMap<&'static str, u64>,
    /// Transactions without an outcome. They are aborted at their deadline, and can be settled then.
    pub undecided: u64,
    /// The index of the latest of these outcomes in the log. Send it with your decision, which then concerns no later ones.
    pub last: Option<u64>,
}

/// What happened to the transactions that waited for a participant.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "SettledAll")]
pub struct SettledAllView {
    /// How many branches are now recorded as settled.
    pub settled: u64,
    /// Why others are not, each reason with its number.
    pub failed: BTreeMap<String, u64>,
}

pub async fn backlog(cluster: &Verdict, resource: &ResourceName) -> Result<BacklogView, CallError> {
    let waiting = waiting_for(cluster, resource).await?;
    let mut decided = BTreeMap::new();
    for outcome in waiting.iter().filter_map(|status| status.decision.as_ref()).map(|it| it.outcome.name()) {
        *decided.entry(outcome).or_default() += 1;
    }
    let undecided = waiting.iter().filter(|status| status.decision.is_none()).count() as u64;
    let last = waiting.iter().filter_map(decided_at).max();
    Ok(BacklogView { resource: resource.to_string(), decided, undecided, last })
}

/// Records how the branches at a participant ended that wait to apply an outcome, up to that at the index `last`.
pub async fn settle_all(
    cluster: &Verdict,
    resource: &ResourceName,
    settlement: Settlement,
    last: u64,
    note: &OperatorNote,
    force: bool,
) -> Result<SettledAllView, CallError> {
    let branches = unsettled_at(resource, last, &waiting_for(cluster, resource).await?);
    let settle = |(xid, number)| {
        let note = note.clone();
        let resolution = Resolution::Settle { number, settlement };
        async move { cluster.resolve(xid, resolution, note, force).await }
    };
    run_all(branches.into_iter().map(settle)).await
}

/// Removes the settled transactions that are kept because a branch ended against the decision, up to that at the index `last`.
pub async fn forget_all(cluster: &Verdict, last: u64, note: &OperatorNote) -> Result<SettledAllView, CallError> {
    let kept = list_all(cluster, ListQuery { heuristic: true, ..ListQuery::default() }).await?;
    let kept = kept.into_iter().filter(|status| decided_at(status).is_some_and(|index| index <= last));
    let forget = |status: TransactionStatus| {
        let note = note.clone();
        async move { cluster.forget(status.xid, note, false).await }
    };
    run_all(kept.map(forget)).await
}

/// Makes calls side by side, and counts their results. Fails if the caller may make none of them.
async fn run_all<T>(
    calls: impl Iterator<Item: Future<Output = Result<T, CallError>>>,
) -> Result<SettledAllView, CallError> {
    let mut results = pin!(stream::iter(calls).buffer_unordered(PARALLEL));
    let mut view = SettledAllView { settled: 0, failed: BTreeMap::new() };
    let mut last_error = None;
    let mut is_all_forbidden = true;
    while let Some(result) = results.next().await {
        is_all_forbidden &= result.as_ref().is_err_and(|error| error.code() == Some(RefusalCode::Forbidden));
        match result {
            Ok(_) => view.settled += 1,
            Err(error) => {
                *view.failed.entry(error.to_string()).or_default() += 1;
                last_error = Some(error);
            }
        }
    }
    last_error.filter(|_| is_all_forbidden).map_or(Ok(view), Err)
}

/// The index of the outcome in the log.
fn decided_at(status: &TransactionStatus) -> Option<u64> {
    status.decision.as_ref().map(|decision| decision.log_index)
}

/// The branches at a resource that wait to apply an outcome, up to that at the index `last`.
fn unsettled_at(resource: &ResourceName, last: u64, waiting: &[TransactionStatus]) -> Vec<(Xid, BranchNumber)> {
    let decided = waiting.iter().filter(|status| decided_at(status).is_some_and(|index| index <= last));
    let branches = decided.flat_map(|status| status.branches.iter().map(|branch| (status.xid, branch)));
    let waits = |branch: &BranchStatus| branch.resource == *resource && branch.awaits_settling();
    branches.filter(|(_, branch)| waits(branch)).map(|(xid, branch)| (xid, branch.number)).collect()
}

async fn waiting_for(cluster: &Verdict, resource: &ResourceName) -> Result<Vec<TransactionStatus>, CallError> {
    list_all(cluster, ListQuery { waits_for: Some(resource.clone()), ..ListQuery::default() }).await
}

/// All pages of a list.
async fn list_all(cluster: &Verdict, query: ListQuery) -> Result<Vec<TransactionStatus>, CallError> {
    let mut all: Vec<TransactionStatus> = Vec::new();
    loop {
        let after = all.last().map(|status| status.xid);
        let page = cluster.list(ListQuery { limit: PAGE, after, ..query.clone() }).await?;
        let is_last = !page.more || page.transactions.is_empty();
        all.extend(page.transactions);
        if is_last {
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::time::Duration;

    use verdict_client::{Decision, LogTime, StepKind};

    use super::*;

    fn branch(number: u32, vote: Option<Vote>) -> BranchStatus {
        BranchStatus {
            number,
            resource: "wallet".to_owned().try_into().unwrap(),
            vote,
            reason: None,
            settlement: None,
            last_error: String::new(),
            error_kind: Default::default(),
            failed_attempts: 0,
            next_attempt: Duration::ZERO,
            kind: StepKind::Step,
            called: false,
            by_hand: false,
        }
    }

    fn status(state: State, outcome: Option<Outcome>) -> TransactionStatus {
        let xid = Xid::new(LogTime::from_millis(1), 0, 7);
        TransactionStatus {
            is_frozen: false,
            xid,
            state,
            decision: outcome.map(|outcome| Decision { xid, outcome, reason: None, log_index: 5 }),
            branches: vec![branch(1, Some(Vote::Prepared)), branch(2, None)],
            age: Duration::ZERO,
            notes: Vec::new(),
            is_saga: false,
            results: Vec::new(),
        }
    }

    #[test]
    fn a_delegated_decision_needs_force_and_shows_which_branch_may_differ() {
        let view = preview(&status(State::Delegated, None), Resolution::Decide(Outcome::Committed));
        assert!(view.refused.is_none() && view.needs_force, "{view:?}");
        assert_eq!(view.branches.iter().map(|branch| branch.may_differ).collect::<Vec<_>>(), [false, true]);
        assert_eq!(view.branches[0].after, "committed");
    }

    #[test]
    fn a_branch_that_ended_as_decided_is_done() {
        let ended = |settlement| {
            preview(&status(State::Decided, Some(Outcome::Committed)), Resolution::Settle { number: 1, settlement })
        };
        assert!(
            !ended(Settlement::HeuristicCommit).needs_force
                && !ended(Settlement::HeuristicCommit).branches[0].may_differ
        );
        assert!(
            ended(Settlement::HeuristicRollback).needs_force
                && ended(Settlement::HeuristicRollback).branches[0].may_differ
        );
    }

    /// The second transaction had no outcome when somebody looked at the first.
    #[test]
    fn a_decision_for_all_concerns_no_later_outcome() {
        let mut later = status(State::Decided, Some(Outcome::Committed));
        later.decision.as_mut().unwrap().log_index = 6;
        let waiting = [status(State::Decided, Some(Outcome::Committed)), later];
        let wallet = "wallet".to_owned().try_into().unwrap();
        assert_eq!([5, 6].map(|last| unsettled_at(&wallet, last, &waiting).len()), [2, 4]);
    }

    #[test]
    fn an_impossible_decision_is_explained_and_changes_nothing() {
        let cases = [
            (status(State::Voting, None), Resolution::Decide(Outcome::Committed)),
            (status(State::Decided, Some(Outcome::Committed)), Resolution::Decide(Outcome::Aborted)),
            (status(State::Voting, None), Resolution::Settle { number: 1, settlement: Settlement::Done }),
            (
                status(State::Decided, Some(Outcome::Committed)),
                Resolution::Settle { number: 9, settlement: Settlement::Done },
            ),
        ];
        for (status, resolution) in cases {
            let view = preview(&status, resolution);
            assert!(view.refused.is_some() && !view.needs_force, "{view:?}");
            assert!(view.branches.iter().all(|branch| branch.now == branch.after), "{view:?}");
        }
    }

    #[test]
    fn the_state_changes_with_a_vote_or_an_outcome_and_not_with_time() {
        let before = status(State::Voting, None);
        let mut later = before.clone();
        later.age = Duration::from_secs(9);
        later.branches[1].last_error = "connection refused".to_owned();
        assert_eq!(fingerprint(&before), fingerprint(&later));
        later.branches[1].vote = Some(Vote::Prepared);
        assert_ne!(fingerprint(&before), fingerprint(&later));
        assert_ne!(fingerprint(&before), fingerprint(&status(State::Decided, Some(Outcome::Aborted))));
    }
}
