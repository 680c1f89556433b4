//! Compares what an operator has seen of a transaction with its state at the decision.

use serde::{Deserialize, Serialize};

use super::Ledger;
use crate::{
    Answer, BranchNumber, OperatorNote, Outcome, Refusal, Resolution, Resolved, Settlement, State, Vote, Xid,
    formats::digest::{FNV_OFFSET, fnv},
};

/// Identifies what has happened to a transaction so far. The log stores it, so its computation never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// `branches` come in the order of their numbers. The flag tells whether a step was done or undone by hand.
    #[must_use]
    pub fn new(
        state: State,
        outcome: Option<Outcome>,
        branches: impl Iterator<Item = (BranchNumber, Option<Vote>, Option<Settlement>, bool)>,
    ) -> Self {
        let parts = (state as u8, outcome, branches.collect::<Vec<_>>());
        Self(fnv(FNV_OFFSET, &postcard::to_vec(&parts).expect("the parts have no unserializable value")))
    }
}

impl From<u64> for Fingerprint {
    fn from(value: u64) -> Self {
        Self(value)
    }
}

impl From<Fingerprint> for u64 {
    fn from(fingerprint: Fingerprint) -> Self {
        fingerprint.0
    }
}

impl Ledger {
    #[must_use]
    pub fn fingerprint(&self, xid: Xid) -> Fingerprint {
        let status = self.status(xid);
        let saga = status.transaction.and_then(|open| open.saga.as_ref());
        let branches = status.transaction.into_iter().flat_map(|open| &open.branches).map(|(number, branch)| {
            (*number, branch.vote, branch.settlement, saga.is_some_and(|saga| saga.is_by_hand(*number)))
        });
        Fingerprint::new(status.state, status.outcome.map(|outcome| outcome.value()), branches)
    }

    /// The answer to a decision whose transaction has changed. If the reply was lost, the decision itself changed it.
    pub(crate) fn answer_outdated(&self, xid: Xid, resolution: Resolution, note: &OperatorNote) -> Answer {
        let Some(outcome) = self.outcome(xid).map(|outcome| outcome.value()) else { return Err(Refusal::Mismatch) };
        let what = match resolution {
            Resolution::Decide(wanted) if wanted == outcome => Resolved::Outcome,
            Resolution::Decide(_) => return Err(Refusal::Mismatch),
            Resolution::Settle { number, settlement } => {
                Resolved::Branch { number, settlement: settlement.given(outcome) }
            }
        };
        if self.facts().has_resolved(xid, what, note) { Ok(()) } else { Err(Refusal::Mismatch) }
    }
}
