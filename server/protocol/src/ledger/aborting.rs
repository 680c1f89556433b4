//! Aborts that a client asks for, or that the leader proposes.

use super::{
    Change, Ledger,
    transition::{Action, Admission, Input, TxnState, next_action},
};
use crate::{Answer, BranchId, ClusterVersion, Outcome, Reason, ReasonCode, Xid};

/// Stored with the outcome, so another text needs another cluster version.
const ABANDONED: &str = "the application was silent after it had prepared a branch, for longer than timeouts.hold";

/// Whether the transaction of this prepared branch is aborted unless its application sends holds.
#[must_use]
pub fn needs_holds(ledger: &Ledger, BranchId { xid, number }: BranchId) -> bool {
    let awaits_commit = || match ledger.txn_state(xid) {
        TxnState::Unknown(admission) => admission != Admission::Expired,
        // A registered branch may belong to another program than the one that holds.
        TxnState::Active => ledger.transaction(xid).is_some_and(|open| !open.branches.contains_key(&number)),
        TxnState::Voting | TxnState::Delegated | TxnState::Decided(_) | TxnState::Ended(_) => false,
    };
    xid.is_marked() && ledger.version >= ClusterVersion::V6 && !ledger.is_held(xid) && awaits_commit()
}

impl Ledger {
    pub(super) fn abort(&mut self, xid: Xid, input: Input, reason: Reason, changes: &mut Vec<Change>) -> Answer {
        match next_action(self.txn_state(xid), input) {
            Action::Abort => {
                self.decide(xid, Outcome::Aborted, Some(reason), changes);
                Ok(())
            }
            other => other.into_answer(),
        }
    }

    pub(super) fn abort_abandoned(&mut self, branch: BranchId, changes: &mut Vec<Change>) -> Answer {
        if !needs_holds(self, branch) {
            return Ok(());
        }
        self.abort(branch.xid, Input::Abort, Reason::new(ReasonCode::Presumed, ABANDONED), changes)
    }
}
