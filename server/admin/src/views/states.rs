//! The words in which the console and the commands show people a state. JSON has the names of the protocol instead.

use verdict_client::{Verdict, Xid, wire::ToWire as _};
use verdict_proto::v1::{ListSagasRequest, ListedSaga, listed_saga::Stage};

use super::transaction::TransactionView;

pub const STAGES: [(Stage, &str); 6] = [
    (Stage::Running, "running"),
    (Stage::AwaitsSignal, "waiting for approval"),
    (Stage::AwaitsTimer, "waiting for a timer"),
    (Stage::Finishing, "finishing"),
    (Stage::Undoing, "undoing"),
    (Stage::NeedsOperator, "needs an operator"),
];
/// Shown beside the stage of a saga whose current step has an error.
pub const FAILING: &str = "failing";
/// For a cancel that got no outcome while the saga is `DELEGATED`.
pub const PIVOT_IS_DECIDING: &str = "the pivot is deciding: it was sent and has no final answer, so the saga commits if \
                                     the pivot succeeds, and is undone if it refuses";

pub fn stage_name(stage: Stage) -> &'static str {
    STAGES.iter().find(|(it, _)| *it == stage).map_or("unknown", |(_, name)| name)
}

/// The state of any transaction. For an open saga, the stage from [`listed_saga`] is more exact.
pub fn state_words(transaction: &TransactionView) -> &'static str {
    let needs_operator = transaction.is_frozen
        || transaction.branches.iter().any(|branch| {
            branch.step == Some("parked") || branch.settlement.is_some_and(|how| how.starts_with("HEURISTIC"))
        });
    match (transaction.state, transaction.outcome) {
        ("ENDED", Some(outcome)) => outcome,
        ("EXPIRED", _) => "expired",
        ("UNKNOWN" | "ENDED", _) => "unknown",
        _ if needs_operator => stage_name(Stage::NeedsOperator),
        (_, Some("COMMITTED")) => stage_name(Stage::Finishing),
        (_, Some(_)) => stage_name(Stage::Undoing),
        (_, None) => stage_name(Stage::Running),
    }
}

/// An open saga with its stage and deadline. None if it has ended, or if the leader cannot list sagas.
pub async fn listed_saga(cluster: &Verdict, xid: Xid) -> Option<ListedSaga> {
    let list = cluster.list_sagas(ListSagasRequest { text: xid.to_string(), ..ListSagasRequest::default() }).await;
    // The key of another saga may contain this xid.
    list.ok()?.sagas.into_iter().find(|saga| saga.xid == xid.to_wire())
}
