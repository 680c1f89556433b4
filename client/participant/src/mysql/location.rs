//! Which database a connection has reached.

use mysql_async::{Conn, Result, Row, prelude::Queryable};

use super::evidence::EvidenceTable;
use crate::xa::Location;

/// The `server` of a [`Location`]. All SDKs have this text. Only newer versions of MariaDB have a variable with an id, but
/// the last part of a UUID is the same for the life of every server.
const SERVER: &str = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))";

/// `before` are statements for the same packet, each with its semicolon.
pub(super) async fn locate(connection: &mut Conn, before: &str) -> Result<Location> {
    let mut results = connection.query_iter(format!("{before}SELECT {SERVER}")).await?;
    let mut server = None;
    while !results.is_empty() {
        server = results.collect::<Row>().await?.pop().and_then(|mut row| row.take_opt::<String, _>(0)?.ok());
    }
    let database = EvidenceTable::database(connection).unwrap_or_default().to_owned();
    Ok(Location { database, server: server.unwrap_or_default() })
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
