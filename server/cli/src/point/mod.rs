//! `verdict point`: backups of several databases that have the same transactions, and the way back to them.
//!
//! ```text
//!   take.rs      checks everything, pauses the commits, lets each database capture the point, and writes the manifest
//!   restore.rs   checks everything, and brings each database to a point
//!   postgres/, mysql/    what these two mean for each product
//! ```

mod database;
mod error;
mod folder;
mod manifest;
mod mysql;
mod pause;
mod postgres;
mod programs;
mod restore;
mod take;

use std::process::ExitCode;

use clap::Subcommand;
use verdict_support::{
    escape::one_line,
    shutdown::{INTERRUPTED, StopSignals},
    stderr,
};

pub(crate) use self::error::PointError;
use self::error::{Context as _, Result};

#[derive(Debug, Subcommand)]
pub(crate) enum Point {
    /// Dump several databases at a moment at which they have the same transactions.
    ///
    /// Runs pg_dump, mariadb-dump or mysqldump in parallel. Commits in these databases wait until each dump has its
    /// snapshot. The folder appears only when all dumps are complete.
    Dump(take::Dump),
    /// Record a point to which the databases can be recovered from their logs.
    ///
    /// Creates a restore point in PostgreSQL, and reads the position of the binary log in MariaDB and MySQL.
    Create(take::Create),
    /// Run a program on snapshots of PostgreSQL databases that have the same transactions.
    ///
    /// The snapshot of the resource `bank` is in the variable SNAPSHOT_BANK. Exits with the program's code.
    Run(take::Run),
    /// Bring databases back to a point. Needs no cluster.
    ///
    /// Loads dumps into empty databases, replays binary logs, and ends the recovery of PostgreSQL. Neither nodes nor
    /// applications may use these databases before it has finished.
    Restore(restore::Restore),
}

impl Point {
    pub(crate) async fn run(self) -> Result<ExitCode> {
        let mut signals = StopSignals::listen().context("cannot listen for signals")?;
        let work = Box::pin(async {
            match self {
                Self::Dump(dump) => dump.run().await.map(|()| ExitCode::SUCCESS),
                Self::Create(create) => create.run().await.map(|()| ExitCode::SUCCESS),
                Self::Run(run) => run.run().await,
                Self::Restore(restore) => restore.run().await.map(|()| ExitCode::SUCCESS),
            }
        });
        // Dropping the work stops its programs, and removes an unfinished folder.
        tokio::select! {
            biased;
            signal = signals.received() => {
                report(&format!("stopped by {signal} before the end"));
                Ok(ExitCode::from(INTERRUPTED))
            }
            result = work => result,
        }
    }
}

/// Progress and warnings go to the standard error, so that the output stays one JSON document.
fn report(line: &str) {
    stderr::write(one_line(line) + "\n");
}
