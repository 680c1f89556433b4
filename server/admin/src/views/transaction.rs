//! Transactions and their branches.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{
    BranchStatus, CallError, Decision, ErrorKind, Reason, Settlement, State, StepKind, TransactionPage,
    TransactionStatus, Verdict, Vote, wire::millis,
};
use verdict_protocol::{NEVER_SENT, Skip};

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "TransactionList")]
pub struct ListView {
    pub transactions: Vec<TransactionView>,
    pub more: bool,
}

impl From<TransactionPage> for ListView {
    fn from(page: TransactionPage) -> Self {
        Self { transactions: page.transactions.into_iter().map(view).collect(), more: page.more }
    }
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Transaction")]
pub struct TransactionView {
    pub xid: String,
    pub state: &'static str,
    pub outcome: Option<&'static str>,
    pub reason: Option<ReasonView>,
    pub log_index: Option<u64>,
    pub age_ms: u64,
    pub saga: bool,
    pub branches: Vec<BranchView>,
    /// What the steps of a saga have returned, by their number.
    pub results: BTreeMap<u32, String>,
    /// The steps returned results, but these were too long to keep. Set only where one transaction is looked up.
    pub results_dropped: bool,
    pub operator_notes: Vec<NoteView>,
    #[serde(skip)]
    pub is_frozen: bool,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "OperatorNote")]
pub struct NoteView {
    pub at_ms: u64,
    pub who: String,
    pub why: String,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Branch")]
pub struct BranchView {
    pub number: u32,
    pub resource: String,
    /// In a saga: `STEP`, `PIVOT` or `RETRIABLE`.
    pub kind: Option<&'static str>,
    /// In a saga: its state there.
    pub step: Option<&'static str>,
    pub vote: Option<&'static str>,
    pub reason: Option<ReasonView>,
    pub settlement: Option<&'static str>,
    /// The last failure; none if no attempt has failed.
    pub blocker: Option<BlockerView>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Blocker")]
pub struct BlockerView {
    pub last_error: String,
    #[serde(skip)]
    pub kind: ErrorKind,
    pub failed_attempts: u32,
    pub next_attempt_ms: u64,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Reason")]
pub struct ReasonView {
    pub code: String,
    pub text: String,
    pub source_code: Option<String>,
    pub retryable: bool,
}

/// Like [`view`], and asks the cluster whether the results of an ended transaction were dropped.
pub async fn complete_view(cluster: &Verdict, status: TransactionStatus) -> Result<TransactionView, CallError> {
    let lacks_results = status.state == State::Ended && status.results.is_empty();
    let results_dropped = lacks_results && cluster.results(status.xid).await?.are_dropped();
    let xid = status.xid;
    let has_ended = status.state == State::Ended;
    let mut view = TransactionView { results_dropped, ..view(status) };
    // It fails for other transactions, and once the history has dropped the saga.
    if let Some(reason) = view.reason.as_mut().filter(|_| has_ended)
        && let Ok(saga) = cluster.saga_details(xid).await
    {
        for call in super::saga_calls::calls(&saga).iter().filter(|call| call.state == Skip::MayHaveHappened.name()) {
            reason.text = format!("{}: step {} ({}); {}", call.state, call.step, call.resource, reason.text);
        }
    }
    Ok(view)
}

pub fn view(status: TransactionStatus) -> TransactionView {
    let (outcome, reason, log_index) = match status.decision {
        Some(decision) => {
            (Some(decision.outcome.name()), decision.reason, Some(decision.log_index).filter(|index| *index > 0))
        }
        None => (None, None, None),
    };
    let is_saga = status.is_saga;
    let result = |(number, value): (u32, Vec<u8>)| (number, String::from_utf8_lossy(&value).into_owned());
    let operator_notes: Vec<NoteView> = status
        .notes
        .into_iter()
        .map(|(at, note)| NoteView { at_ms: at.as_millis(), who: note.who, why: note.why })
        .collect();
    TransactionView {
        xid: status.xid.to_string(),
        saga: is_saga,
        results_dropped: false,
        results: status.results.into_iter().map(result).collect(),
        state: state_name(status.state),
        outcome,
        reason: reason.map(reason_view),
        log_index,
        age_ms: millis(status.age),
        branches: status
            .branches
            .into_iter()
            .map(|branch| BranchView {
                kind: is_saga.then(|| kind_name(branch.kind)),
                step: is_saga.then(|| step_state(&branch, outcome)),
                number: branch.number,
                resource: branch.resource.into(),
                vote: branch.vote.map(vote_name),
                reason: branch.reason.map(reason_view),
                settlement: branch.settlement.map(Settlement::name),
                blocker: Some(branch.last_error).filter(|error| !error.is_empty()).map(|last_error| BlockerView {
                    last_error,
                    kind: branch.error_kind,
                    failed_attempts: branch.failed_attempts,
                    next_attempt_ms: millis(branch.next_attempt),
                }),
            })
            .collect(),
        is_frozen: status.is_frozen,
        operator_notes,
    }
}

pub fn reason_view(reason: Reason) -> ReasonView {
    ReasonView {
        code: reason.code.to_string(),
        text: reason.text,
        source_code: Some(reason.source_code).filter(|code| !code.is_empty()),
        retryable: reason.retryable,
    }
}

/// The state of a saga's step.
fn step_state(branch: &BranchStatus, outcome: Option<&str>) -> &'static str {
    let is_aborted = outcome == Some("ABORTED");
    if let Some(skip) = Skip::from_error_kind(branch.error_kind) {
        return skip.name();
    }
    match (branch.settlement, branch.vote) {
        (_, Some(Vote::Refused)) if branch.reason.as_ref().is_some_and(|it| it.source_code == NEVER_SENT) => {
            Skip::NeverSent.name()
        }
        (_, Some(Vote::Refused)) => "refused",
        (None, _) if branch.error_kind == ErrorKind::Parked => "parked",
        (Some(Settlement::Done), Some(_)) if is_aborted => "undone",
        // Undone, or it never ran: the votes of the last moments before an abort are not recorded.
        (Some(Settlement::Done), None) if is_aborted => "no effect",
        (Some(Settlement::Done), _) => "done",
        (Some(Settlement::HeuristicCommit), _) => "not undone",
        (Some(Settlement::HeuristicRollback), _) => "not done",
        (Some(Settlement::HeuristicMixed), _) => "done twice, or in part",
        (Some(Settlement::HeuristicHazard), _) => "unknown",
        (None, _) if branch.by_hand => "done by hand",
        (None, _) if is_aborted => {
            if branch.called {
                "undoing"
            } else {
                "to undo"
            }
        }
        (None, Some(_)) if outcome.is_some() => "confirming",
        (None, Some(_)) => "done",
        (None, None) if branch.called => "running",
        (None, None) => "waiting",
    }
}

/// What keeps the transaction open because of this branch.
pub fn waiting_for(branch: &BranchView) -> Option<String> {
    let ended = match branch.settlement {
        None => return branch.blocker.as_ref().map(|blocker| format!("{}: {}", branch.resource, blocker.last_error)),
        Some("HEURISTIC_COMMIT") => "was committed",
        Some("HEURISTIC_ROLLBACK") => "was rolled back",
        Some("HEURISTIC_MIXED") => "was partly committed, or finished twice",
        Some("HEURISTIC_HAZARD") => "ended in an unknown way",
        Some(_) => return None,
    };
    Some(format!("an operator: branch {} ({}) {ended}; see `verdict tx show`", branch.number, branch.resource))
}

pub fn reason_text(reason: &ReasonView) -> String {
    let source = reason.source_code.as_ref().map_or(String::new(), |code| format!(" ({code})"));
    verdict_support::escape::one_line(&format!("{}: {}{source}", reason.code, reason.text))
}

pub fn state_name(state: State) -> &'static str {
    match state {
        State::Active => "ACTIVE",
        State::Voting => "VOTING",
        State::Delegated => "DELEGATED",
        State::Decided => "DECIDED",
        State::Ended => "ENDED",
        State::Expired => "EXPIRED",
        State::Unknown => "UNKNOWN",
    }
}

fn kind_name(kind: StepKind) -> &'static str {
    match kind {
        StepKind::Step => "STEP",
        StepKind::Pivot => "PIVOT",
        StepKind::Retriable => "RETRIABLE",
    }
}

fn vote_name(vote: Vote) -> &'static str {
    match vote {
        Vote::Prepared => "PREPARED",
        Vote::ReadOnly => "READ_ONLY",
        Vote::Refused => "REFUSED",
    }
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Decision")]
pub struct DecisionView {
    pub xid: String,
    pub outcome: &'static str,
    pub reason: Option<ReasonView>,
    pub log_index: u64,
    /// True if a branch is known to have ended against the outcome: check the data. Absent if the lookup has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heuristic: Option<bool>,
}

impl From<Decision> for DecisionView {
    fn from(decision: Decision) -> Self {
        Self {
            xid: decision.xid.to_string(),
            outcome: decision.outcome.name(),
            reason: decision.reason.map(reason_view),
            log_index: decision.log_index,
            heuristic: None,
        }
    }
}
