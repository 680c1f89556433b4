//! Which database a connection has reached.

use super::MysqlConnection;
use crate::{driver::Row, xa::Location};

/// The `server` of a [`Location`]. All SDKs have this text. Only newer versions of MariaDB have a variable with an id, but
/// the last part of a UUID is the same for the life of every server.
pub(crate) const SERVER: &str = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))";

pub(crate) async fn locate<C: MysqlConnection>(connection: &mut C) -> Result<Location, C::Error> {
    Ok(locate_after(connection, "").await?.0)
}

/// `before` are statements for the same packet, each with its semicolon. Also returns their rows.
pub(crate) async fn locate_after<C: MysqlConnection>(
    connection: &mut C,
    before: &str,
) -> Result<(Location, Vec<Row>), C::Error> {
    let mut rows = connection.rows(&format!("{before}SELECT {SERVER}, @@lower_case_table_names != 0")).await?;
    let (server, ignores_case) =
        rows.pop().and_then(|row| Some((row.parse(0)?, row.get(1)? == "1"))).unwrap_or_default();
    let database = connection.database().unwrap_or_default().to_owned();
    Ok((Location { database, server, ignores_case, login: String::new() }, rows))
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_sdks_describe_a_server_alike() {
        let vectors: serde_json::Value =
            serde_json::from_str(include_str!("../../../../../sdk/vectors.json")).expect("the vectors are valid");
        assert_eq!(vectors["database_servers"]["mysql"], super::SERVER);
    }
}
