//! The statements and judgements of database sessions, for any driver. Only for Verdict's own crates: any release may
//! change this module.
#![cfg_attr(not(all(feature = "mysql", feature = "postgres")), allow(dead_code, reason = "the agents use the rest"))]

pub mod mysql;
pub mod postgres;

use std::{error::Error, str::FromStr};

pub use tonic::async_trait;

/// Runs statements as text: several in one round trip, and through a connection pooler.
#[async_trait]
pub trait Connection: Send {
    type Error: DriverError;

    /// Runs the statements in one packet, up to the first that fails, and returns all their rows.
    async fn rows(&mut self, statements: &str) -> Result<Vec<Row>, Self::Error>;

    async fn run(&mut self, statements: &str) -> Result<(), Self::Error> {
        self.rows(statements).await.map(drop)
    }
}

pub trait DriverError: Error + Send + Sync + 'static {
    /// `None` for errors of the driver or the network.
    fn server_error(&self) -> Option<ServerError>;
}

#[derive(Debug)]
pub struct ServerError {
    /// 0 in PostgreSQL.
    pub code: u16,
    /// The SQLSTATE.
    pub state: String,
    pub message: String,
}

impl ServerError {
    /// What a driver's own error for a broken connection stands for.
    #[must_use]
    pub fn lost_connection() -> Self {
        Self { code: 0, state: "08006".to_owned(), message: "the connection was lost".to_owned() }
    }
}

/// The values of a row, as the server has written them.
#[derive(Debug)]
pub struct Row(pub Vec<Option<Vec<u8>>>);

impl Row {
    fn bytes(&self, column: usize) -> Option<&[u8]> {
        self.0.get(column)?.as_deref()
    }

    fn get(&self, column: usize) -> Option<&str> {
        str::from_utf8(self.bytes(column)?).ok()
    }

    #[must_use]
    pub fn parse<T: FromStr>(&self, column: usize) -> Option<T> {
        self.get(column)?.parse().ok()
    }
}
