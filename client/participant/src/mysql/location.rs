//! Which database a connection has reached.

use mysql_async::{Conn, Result, Row, from_row_opt};

use super::{evidence::EvidenceTable, statements::last_rows};
use crate::xa::Location;

/// The `server` of a [`Location`]. All SDKs have this text. Only newer versions of MariaDB have a variable with an id, but
/// the last part of a UUID is the same for the life of every server.
const SERVER: &str = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))";

pub(super) async fn locate(connection: &mut Conn) -> Result<Location> {
    Ok(locate_after(connection, "").await?.0)
}

/// `before` are statements for the same packet, each with its semicolon. Also returns their last rows.
pub(super) async fn locate_after(connection: &mut Conn, before: &str) -> Result<(Location, Vec<Row>)> {
    let mut rows = last_rows(connection, format!("{before}SELECT {SERVER}, @@lower_case_table_names != 0")).await?;
    let (server, ignores_case) = rows.pop().and_then(|row| from_row_opt(row).ok()).unwrap_or_default();
    let database = EvidenceTable::database(connection).unwrap_or_default().to_owned();
    Ok((Location { database, server, ignores_case }, rows))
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
