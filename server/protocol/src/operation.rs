//! Rare changes of the ledger that have an entry of their own. They need cluster version 5.

use serde::{Deserialize, Serialize};

use crate::{Fingerprint, OperatorNote, Resolution, RestoreStage, Thaw, Xid};

/// The log stores variants by position: add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
    /// An operator's decision about a transaction in the state `seen`. In any other state it is refused with
    /// [`Refusal::Mismatch`](crate::Refusal::Mismatch). A repeat of a decision that took effect succeeds.
    Resolve { xid: Xid, resolution: Resolution, note: OperatorNote, force: bool, seen: Fingerprint },
    /// Takes a restore to its next stage. [`Ledger::check_stage`](crate::Ledger::check_stage) explains a refusal.
    AdvanceRestore { stage: RestoreStage, note: OperatorNote, summary: String },
    /// Decides a frozen transaction. [`Ledger::check_thaw`](crate::Ledger::check_thaw) explains a refusal.
    Thaw(Thaw),
}
