//! Doubts that reach the cluster after it has presumed their branch done, as after an outage of the instance's network.
//!
//! An ended transaction cannot keep a hazard, so the ledger keeps it as a fact. The history, a finding and a gauge show it.

use verdict_protocol::{
    BranchId, BranchNumber, EndedTransaction, Fact, Ledger, LogTime, OperatorNote, Reason, Request, shorten,
};

/// How long a late doubt asks for attention.
const RECENT_MS: u64 = 24 * 3_600_000;

/// Describes those of the last day.
pub(crate) fn recent(ledger: &Ledger, now: LogTime) -> Vec<String> {
    let facts = ledger.facts();
    let recent = facts.late_doubts().values().filter(|doubt| now.since(doubt.at) < RECENT_MS);
    recent.map(|doubt| doubt.text.clone()).collect()
}

pub(crate) fn record(branch: BranchId, resource: &str, error: &str) -> Request {
    let BranchId { xid, number } = branch;
    Request::Audit {
        note: OperatorNote { who: "a late XA error".to_owned(), why: format!("{xid}, branch {number}") },
        action: format!("hazard: branch {number} ({resource}) of {xid} may have ended against the decision: {error:?}"),
        fact: Some(Fact::LateDoubt(branch)),
    }
}

/// Puts the hazards in front of the reasons.
pub(crate) fn correct_history(ledger: &Ledger, transactions: &mut [EndedTransaction]) {
    let facts = ledger.facts();
    for EndedTransaction { xid, reason, .. } in transactions {
        let Some(reason) = reason else { continue };
        let branches = BranchId { xid: *xid, number: 0 }..=BranchId { xid: *xid, number: BranchNumber::MAX };
        for (_, doubt) in facts.late_doubts().range(branches) {
            let text = format!("{}; before that arrived: {}", doubt.text, reason.text);
            reason.text = shorten(&text, Reason::MAX_TEXT).to_string();
        }
    }
}
