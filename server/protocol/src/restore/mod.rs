//! Backups, and a cluster that was restored from one.
//!
//! [`ledger`] freezes what the lost cluster may have decided, [`frozen`] holds back the calls for it, and [`thaw`] gives it
//! an outcome.

pub(crate) mod backup;
mod frozen;
pub(crate) mod ledger;
pub(crate) mod thaw;
