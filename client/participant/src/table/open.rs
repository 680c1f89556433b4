//! Checks before a branch table is opened, for all databases.

use std::error::Error;

use thiserror::Error as ThisError;
use verdict_types::ClusterId;

use super::{FORMAT, advise, is_known_format};
use crate::{
    Fence,
    xa::{CheckResult, Severity},
};

/// Why a branch table can't be opened.
#[derive(Debug, ThisError)]
pub enum OpenError {
    #[error("no connection to the database")]
    Connect(#[source] Box<dyn Error + Send + Sync>),
    #[error("can't prepare the branch table: {}", schema_advice(.0.as_ref()))]
    Schema(#[source] Box<dyn Error + Send + Sync>),
    /// With this setting the database can lose votes.
    #[error("{setting} is {value}: {advice}")]
    UnsafeSetting { setting: &'static str, value: String, advice: String },
    #[error("the pool's URL names no database: add one")]
    NoDatabase,
    #[error("the branch table is damaged: restore it")]
    Damaged,
    #[error("the branch table has format {found}, this program needs {known}: {}", advise(*found, *known))]
    Format { found: i64, known: i64 },
    #[error("the branch table belongs to cluster {found:?}, the options name {wanted:?}")]
    Cluster { found: ClusterId, wanted: ClusterId },
}

#[derive(Debug, ThisError)]
#[error("the migration from format 1 failed")]
struct MigrationError {
    sql: String,
    source: Box<dyn Error + Send + Sync>,
}

fn schema_advice(error: &(dyn Error + Send + Sync + 'static)) -> String {
    match error.downcast_ref() {
        Some(MigrationError { sql, .. }) => format!("have its owner run:\n{sql};\n"),
        None => {
            "have an administrator run this crate's schema file for the database, and grant SELECT, INSERT, UPDATE \
                 and DELETE"
                .to_owned()
        }
    }
}

impl OpenError {
    pub(crate) fn migration(statements: &[String], error: impl Error + Send + Sync + 'static) -> Self {
        Self::schema(MigrationError { sql: statements.join(";\n"), source: Box::new(error) })
    }

    pub(crate) fn connect(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Connect(Box::new(error))
    }

    pub(crate) fn schema(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Schema(Box::new(error))
    }
}

/// The row of the table `verdict_stamp`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StampRow {
    pub(crate) format: i64,
    /// Without a term or a horizon.
    pub(crate) fence: Fence,
}

pub(crate) fn reject_unknown_format(found: i64) -> Result<(), OpenError> {
    if is_known_format(found) { Ok(()) } else { Err(OpenError::Format { found, known: FORMAT }) }
}

/// The cluster that has to be written into the table, if any.
pub(crate) fn cluster_to_save(found: StampRow, wanted: Option<ClusterId>) -> Result<Option<ClusterId>, OpenError> {
    reject_unknown_format(found.format)?;
    match (found.fence.cluster, wanted) {
        (Some(found), Some(wanted)) if found != wanted => Err(OpenError::Cluster { found, wanted }),
        (None, Some(wanted)) => Ok(Some(wanted)),
        (Some(_), _) | (None, None) => Ok(None),
    }
}

/// Whether `open` has nothing to write. Then it does not lock the stamp: that would wait for the slow steps of other
/// processes, and all their new calls would wait behind it.
pub(crate) fn is_up_to_date(found: StampRow, wanted: Option<ClusterId>) -> Result<bool, OpenError> {
    Ok(cluster_to_save(found, wanted)?.is_none() && found.format == FORMAT)
}

/// Fails if one of the settings in `required` has an error: with it a commit is not durable.
pub(crate) fn reject_unsafe_settings(findings: Vec<CheckResult>, required: &[&str]) -> Result<(), OpenError> {
    let wrong =
        findings.into_iter().find(|found| found.severity == Severity::Error && required.contains(&found.setting));
    match wrong {
        Some(CheckResult { setting, value, advice, .. }) => Err(OpenError::UnsafeSetting { setting, value, advice }),
        None => Ok(()),
    }
}
