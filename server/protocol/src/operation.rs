//! Rare changes of the ledger that have an entry of their own. They need cluster version 5.

use serde::{Deserialize, Serialize};

use crate::{Fingerprint, OperatorNote, Resolution, Xid};

/// The log stores variants by position: add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
    /// An operator's decision about a transaction in the state `seen`. In any other state it is refused with
    /// [`Refusal::Mismatch`](crate::Refusal::Mismatch). A repeat of a decision that took effect succeeds.
    Resolve { xid: Xid, resolution: Resolution, note: OperatorNote, force: bool, seen: Fingerprint },
}
