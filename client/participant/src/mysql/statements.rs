//! The agent's own statements.

use mysql_async::{
    Conn, Error, Row,
    prelude::{FromRow, Queryable},
};

use super::{evidence::EvidenceTable, identity, name::XaName};
use crate::driver::mysql::{evidence::uptime, location::locate};

/// Runs the statements in one packet, and returns all their rows. Leaves no transaction or isolation level behind.
pub(super) async fn all_rows<T: FromRow>(connection: &mut Conn, statements: String) -> Result<Vec<T>, Error> {
    let read = async {
        let mut results = connection.query_iter(statements).await?;
        let mut rows = Vec::new();
        while !results.is_empty() {
            rows.extend(results.collect::<Row>().await?);
        }
        results.drop_result().await.map(|()| rows)
    };
    let rows = read.await;
    if rows.is_err() {
        connection.query_drop("ROLLBACK").await?;
    }
    rows?.into_iter().map(|row| T::from_row_opt(row).map_err(|error| Error::Other(error.into()))).collect()
}

/// Runs the statements of the agent, and an empty branch up to its PREPARE. Managed services refuse some whatever the
/// privileges.
pub(super) async fn try_statements(connection: &mut Conn, table: &EvidenceTable) -> Result<(), Error> {
    let name = XaName { gtrid: format!("{:064X}", connection.id()), bqual: "00".to_owned() };
    locate(connection).await?;
    uptime(connection).await?;
    identity::read(connection).await?;
    table.holder(connection, &name).await?;
    table.row_status(connection, &name, 0).await?;
    connection.query_drop(format!("XA START X'{0}'; XA END X'{0}'; XA ROLLBACK X'{0}'", name.gtrid)).await
}

/// In one packet, so that the server goes on if the check is interrupted.
pub(super) async fn try_prepare(connection: &mut Conn) -> Result<(), Error> {
    let id = connection.id();
    let statements = ["START", "END", "PREPARE", "COMMIT"].map(|verb| format!("XA {verb} 'verdict-check-{id}'"));
    connection.query_drop(statements.join("; ")).await
}
