//! How the branch of a called service leaves its session at PREPARE, so that the connection can return to its pool.
//!
//! Where it cannot, the connection is closed instead.

use super::{
    evidence::{DETACHED, EvidenceTable},
    name::XaName,
    settings::Settings,
};
use crate::driver::Row;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    /// MariaDB releases it in the mode that replays a binary log.
    PseudoSlaveMode,
    /// MySQL with `xa_detach_on_prepare`.
    ByItself,
}

impl Release {
    pub(super) fn of(settings: &Settings) -> Option<Self> {
        if settings.version().is_mariadb {
            return Some(Self::PseudoSlaveMode);
        }
        (settings.get("xa_detach_on_prepare") == "ON").then_some(Self::ByItself)
    }

    /// They prepare the branch, and end with a query for [`Self::has_happened`].
    pub(super) fn statements(self, EvidenceTable(table): &EvidenceTable, name: &XaName) -> String {
        let XaName { gtrid, bqual } = name;
        match self {
            // An agent would kill the session that the row names.
            Self::PseudoSlaveMode => format!(
                "UPDATE {table} SET connection_id = {DETACHED} WHERE gtrid = X'{gtrid}' AND bqual = X'{bqual}'; \
                 XA END {name}; SET STATEMENT pseudo_slave_mode = 1 FOR XA PREPARE {name}; SELECT NOT @@in_transaction"
            ),
            Self::ByItself => format!("XA END {name}; XA PREPARE {name}; SELECT @@xa_detach_on_prepare"),
        }
    }

    /// One more row follows those of the statements.
    pub(super) fn has_happened(rows: &[Row]) -> bool {
        rows.iter().nth_back(1).and_then(|row| row.get(0)) == Some("1")
    }
}
