//! Applies those transactions around MySQL's snapshot that the dump lacks.
//!
//! The dump has the first ones, and nothing shows how many. So all run in one transaction. A duplicate or missing row
//! proves that the dump has the present one and all before it, and these are rolled back. A repeat that meets no such
//! row has written the rows that were there already.

use std::{collections::BTreeSet, ops::Range};

use mysql_async::prelude::Queryable as _;

use super::{
    Server, has_code,
    log_files::{LogFiles, Place},
    log_text::Change,
};
use crate::point::error::{Context as _, Result};

/// A row is missing, is there already, or is so on the other side of a foreign key.
const PROOFS: [u16; 7] = [1032, 1062, 1451, 1452, 1586, 1761, 1762];
const ROWS_START: &[u8] = b"BINLOG '";
const ROWS_END: &[u8] = b"'/*!*/;";

/// The transactions that committed so close to the snapshot that the dump may or may not have them.
#[derive(Debug, Default)]
pub(super) struct Overlap {
    /// The events of each, in the order of the commits.
    transactions: Vec<Range<Place>>,
    pub(super) changes: BTreeSet<Change>,
}

impl Overlap {
    pub(super) fn add(&mut self, events: Range<Place>, changes: BTreeSet<Change>) {
        if !changes.is_empty() {
            self.transactions.push(events);
            self.changes.extend(changes);
        }
    }

    /// Describes the changes whose repeat would go unnoticed, and give other rows.
    pub(super) fn find_unrepeatable(&self, keyed: &BTreeSet<String>) -> Vec<String> {
        let describe = |change: &Change| match change {
            Change::Rows(table) if keyed.contains(table) => None,
            Change::Rows(table) => Some(format!("a change of {table}, which has no primary key or no transactions")),
            Change::Search(_) => None,
            Change::PartOfJson => Some("a partial update of JSON".to_owned()),
            Change::Statement => Some("a statement".to_owned()),
        };
        self.changes.iter().filter_map(describe).collect()
    }

    /// The database has the dump.
    pub(super) async fn apply(&self, server: &mut Server, files: &LogFiles) -> Result<()> {
        let filter = format!("--database={}", server.schema);
        let failure = "cannot apply the transactions around the dump's snapshot";
        for (number, events) in self.transactions.iter().enumerate() {
            let mut statements = read_row_statements(files, events, &filter).await?.into_iter();
            // The server takes the format only outside of a transaction, and then expects a GTID.
            if let Some(format) = statements.next().filter(|_| number == 0) {
                server.session.query_drop(format).await.context(failure)?;
                server.session.query_drop("SET gtid_next = 'AUTOMATIC'").await.context(failure)?;
                server.session.query_drop("BEGIN").await.context(failure)?;
            }
            for statement in statements {
                match server.session.query_drop(statement).await {
                    Err(error) if PROOFS.iter().any(|code| has_code(&error, *code)) => {
                        server.session.query_drop("ROLLBACK AND CHAIN").await.context(failure)?;
                        break;
                    }
                    result => result.context(failure)?,
                }
            }
        }
        server.session.query_drop("COMMIT").await.context(failure)
    }
}

/// The statements `BINLOG '…'`. The first one describes the format of the others.
async fn read_row_statements(files: &LogFiles, events: &Range<Place>, filter: &str) -> Result<Vec<Vec<u8>>> {
    let mut printed = files.print(events, &[filter])?;
    let mut statements = Vec::new();
    let mut open: Option<Vec<u8>> = None;
    while let Some(line) = printed.next_line().await? {
        if line == ROWS_START {
            open = Some(line);
        } else if line == ROWS_END {
            statements.extend(open.take().map(|text| [text, b"'".to_vec()].concat()));
        } else if let Some(text) = &mut open {
            text.push(b'\n');
            text.extend(line);
        }
    }
    Ok(statements)
}
