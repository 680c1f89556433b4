//! Waits until PostgreSQL has archived a restore point. No recovery could reach it otherwise.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use verdict_protocol::ResourceName;

use super::{Session, number};
use crate::point::{
    error::{Result, failed},
    report,
};

/// The archiver tries a segment this often, and then rests for a minute.
const MAX_FAILURES: u64 = 3;
/// The longest time in which no segment reaches the archive. It includes that rest.
const MAX_STANDSTILL: Duration = Duration::from_secs(120);
const REPORT_AFTER: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Archiver {
    has_segment: bool,
    successes: u64,
    failures: u64,
}

/// Without an archive, a standby or `pg_receivewal` may keep the log, so that is no error.
pub(super) async fn wait_for(session: &Session, resource: &ResourceName, lsn: &str) -> Result<()> {
    if session.is_true("current_setting('archive_mode') = 'off'").await? {
        return Ok(());
    }
    let [segment] = session.row(&format!("SELECT pg_walfile_name('{lsn}')")).await?;
    let mut at_progress = read_archiver(session, &segment).await?;
    // Only a complete segment reaches the archive.
    session.run("SELECT pg_switch_wal()").await?;
    let mut progressed_at = Instant::now();
    let mut report_at = Some(progressed_at + REPORT_AFTER);
    loop {
        let archiver = read_archiver(session, &segment).await?;
        if archiver.has_segment {
            return Ok(());
        }
        if archiver.successes != at_progress.successes {
            (at_progress, progressed_at) = (archiver, Instant::now());
        } else if archiver.failures >= at_progress.failures + MAX_FAILURES {
            return Err(failed(format!(
                "the archive fails, so it lacks the point's segment {segment}: see the server's log"
            )));
        } else if progressed_at.elapsed() >= MAX_STANDSTILL {
            return Err(failed(format!(
                "the archive has got nothing for {MAX_STANDSTILL:?}, and lacks the point's segment {segment}: check \
                 archive_command"
            )));
        }
        if report_at.take_if(|at| *at <= Instant::now()).is_some() {
            report(&format!("{resource}: waiting until the archive has the segment {segment}; commits go on"));
        }
        sleep(LOOK_AGAIN).await;
    }
}

/// Segments are archived in their order. Other files, whose names have a dot, may come before their turn.
async fn read_archiver(session: &Session, segment: &str) -> Result<Archiver> {
    let read = format!(
        "SELECT last_archived_wal NOT LIKE '%.%' AND last_archived_wal COLLATE \"C\" >= '{segment}', archived_count, \
         failed_count FROM pg_stat_archiver"
    );
    let [has_segment, successes, failures] = session.row(&read).await?;
    Ok(Archiver { has_segment: has_segment == "t", successes: number(&successes)?, failures: number(&failures)? })
}
