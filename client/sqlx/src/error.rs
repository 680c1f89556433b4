//! The crate's error, and sqlx's errors as the shared sessions read them.

use sqlx::error::DatabaseError;
use verdict_client::{CallError, ResourceName};
use verdict_participant::{
    driver::{self, DriverError, ServerError, mysql::MAX_RESOURCE},
    xa::ClusterError,
};

/// Why a database can't be used now.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("{resource}: the name is longer than {MAX_RESOURCE} bytes, the maximum in an XA name")]
    NameTooLong { resource: ResourceName },
    #[error("{resource}: this cluster can't coordinate it")]
    Cluster { resource: ResourceName, source: ClusterError },
    #[error("{resource}: no connection: all of the pool's are in use, or the server is unreachable")]
    Connect { resource: ResourceName, source: sqlx::Error },
    #[error("{resource}: the server reported an error")]
    Database { resource: ResourceName, source: sqlx::Error },
    #[error("{resource}: the server does not answer: check that it runs and is reachable")]
    Timeout { resource: ResourceName },
    #[error("{resource}: the pool's URL names no database: add it as its path")]
    NoDatabase { resource: ResourceName },
    /// With this setting the database can lose votes, or can't prepare branches. Or it is not that of the resource.
    #[error("{resource}: {setting} is {value}: {advice}")]
    UnsafeSetting { resource: ResourceName, setting: &'static str, value: String, advice: String },
    #[error(
        "{resource}: verdict_branches is missing and can't be created: have an administrator create it, or grant CREATE"
    )]
    Evidence { resource: ResourceName, source: sqlx::Error },
    #[error("the branch can't be added")]
    Enlist(#[source] CallError),
    /// Also after a `begin` in the branch has failed or was cancelled: sqlx then rolls back the outer transaction.
    #[error("{resource}: commit or rollback was requested, so the session accepts no more work")]
    SessionEnded { resource: ResourceName },
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct Failure(#[from] pub(crate) sqlx::Error);

impl DriverError for Failure {
    fn server_error(&self) -> Option<ServerError> {
        convert(self.0.as_database_error()?)
    }
}

/// Looks for the source of a `sqlx::Error`: a transparent error of the application hides the `sqlx::Error` itself.
pub(crate) fn downcast(cause: &(dyn std::error::Error + 'static)) -> Option<ServerError> {
    if matches!(cause.downcast_ref(), Some(sqlx::Error::Io(_))) {
        return Some(ServerError::lost_connection());
    }
    convert(&**cause.downcast_ref::<Box<dyn DatabaseError>>()?)
}

fn convert(error: &dyn DatabaseError) -> Option<ServerError> {
    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        return Some(driver::postgres::server_error(error.code(), error.message(), error.detail(), error.hint()));
    }
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        let state = error.code().unwrap_or("HY000").to_owned();
        let message = error.message().to_owned();
        return Some(driver::ServerError { code: error.number(), state, message });
    }
    None
}
