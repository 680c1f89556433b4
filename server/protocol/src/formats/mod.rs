//! What nodes store and compare: the layouts of entries and snapshots, the digests, and the cluster version that
//! selects among them. A released layout never changes.

mod canonical_json;
pub(crate) mod codec;
pub(crate) mod digest;
mod format1;
pub(crate) mod layout;
mod losses;
pub(crate) mod pieces;
pub(crate) mod snapshot;
pub(crate) mod upgrade;
pub(crate) mod version;
