//! Which database a connection has reached.

use mysql_async::{Conn, Result, Row, from_row_opt, prelude::Queryable};

use super::evidence::EvidenceTable;
use crate::xa::Location;

/// The `server` of a [`Location`]. All SDKs have this text. Only newer versions of MariaDB have a variable with an id, but
/// the last part of a UUID is the same for the life of every server.
const SERVER: &str = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))";

/// `before` are statements for the same packet, each with its semicolon.
pub(super) async fn locate(connection: &mut Conn, before: &str) -> Result<Location> {
    let mut results = connection.query_iter(format!("{before}SELECT {SERVER}, @@lower_case_table_names != 0")).await?;
    let mut last = None;
    while !results.is_empty() {
        last = results.collect::<Row>().await?.pop();
    }
    let (server, ignores_case) = last.and_then(|row| from_row_opt(row).ok()).unwrap_or_default();
    let database = EvidenceTable::database(connection).unwrap_or_default().to_owned();
    Ok(Location { database, server, ignores_case })
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_sdks_describe_a_server_alike() {
        let vectors: serde_json::Value =
            serde_json::from_str(include_str!("../../../../sdk/vectors.json")).expect("the vectors are valid");
        assert_eq!(vectors["database_servers"]["mysql"], super::SERVER);
    }
}
