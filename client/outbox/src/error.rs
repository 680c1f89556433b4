use thiserror::Error;

use crate::Error;

/// Why an outbox or an inbox can't be used.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error("the database reported an error")]
    Database(#[source] Error),
    #[error("the database has no outbox: run `verdict outbox init`")]
    Missing,
    #[error(
        "the outbox has {existing} lanes and holds events, so it can't have {lanes} now: stop its writers, let the relay \
         publish all events, and try again"
    )]
    LanesInUse { existing: u16, lanes: u16 },
}

#[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
impl OpenError {
    pub(crate) fn database(source: impl Into<Error>) -> Self {
        Self::Database(source.into())
    }
}
