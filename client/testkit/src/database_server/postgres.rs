//! What is special about a PostgreSQL server.

use std::fs;

use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow};
use verdict_connect::postgres::Connector;

use super::{Access, DatabaseServer, QueryError, ServerError};

pub(super) const SUPERUSER: &str = "postgres";

pub(super) async fn init(server: &DatabaseServer) -> Result<(), ServerError> {
    // --no-sync: only what transactions write must be durable, and the server itself syncs that.
    let arguments = ["--no-sync", "--locale=C", "-E", "UTF8", "-U", SUPERUSER, "-D"].map(str::to_owned);
    let mut arguments = arguments.to_vec();
    arguments.push(server.data_folder().display().to_string());
    let Some(password) = server.password() else {
        arguments.extend(["-A", "trust"].map(str::to_owned));
        return server.run_as.run(&server.programs.init, arguments).await;
    };
    let file = server.folder.join("password");
    server.run_as.write_file(&file, password)?;
    arguments.extend(["-A".to_owned(), "scram-sha-256".to_owned(), format!("--pwfile={}", file.display())]);
    server.run_as.run(&server.programs.init, arguments).await?;
    fs::remove_file(&file).map_err(|source| ServerError::Write { path: file, source })
}

pub(super) fn arguments(server: &DatabaseServer) -> Vec<String> {
    let mut arguments = vec!["-D".to_owned(), server.data_folder().display().to_string()];
    let own = [
        "listen_addresses=127.0.0.1".to_owned(),
        format!("port={}", server.port),
        // No socket: its path may be too long.
        "unix_socket_directories=".to_owned(),
    ];
    for setting in own.into_iter().chain(server.settings.iter().cloned()) {
        arguments.extend(["-c".to_owned(), setting]);
    }
    arguments
}

pub(crate) async fn connect(url: &str) -> Result<Client, QueryError> {
    Ok(Connector::new(url)?.connect().await?)
}

pub(super) async fn ping(server: &DatabaseServer) -> Result<(), QueryError> {
    query(&server.url_of(SUPERUSER, SUPERUSER), "SELECT 1").await.map(drop)
}

/// Creates a role for the application, without further privileges, and a database that it owns.
pub(super) async fn create_database(server: &DatabaseServer) -> Result<(), QueryError> {
    let Access::Login { user, password, database } = &server.access else { return Ok(()) };
    let client = connect(&server.url_of(SUPERUSER, SUPERUSER)).await?;
    client.batch_execute(&format!("CREATE ROLE {user} LOGIN PASSWORD '{password}'")).await?;
    Ok(client.batch_execute(&format!("CREATE DATABASE {database} OWNER {user}")).await?)
}

pub(super) async fn query(url: &str, sql: &str) -> Result<Vec<Vec<String>>, QueryError> {
    let messages = connect(url).await?.simple_query(sql).await?;
    let texts = |row: SimpleQueryRow| (0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect();
    let row = |message| match message {
        SimpleQueryMessage::Row(row) => Some(texts(row)),
        // The row count and the column names.
        _ => None,
    };
    Ok(messages.into_iter().filter_map(row).collect())
}
