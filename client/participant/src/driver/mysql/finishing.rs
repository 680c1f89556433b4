//! Ends a prepared branch, and the session that holds it.
//!
//! ```text
//!   in XA RECOVER? ─ no ─▶ not prepared: verdict_branches shows how it ended
//!        └ yes ─▶ does its session run? ─ yes ─▶ KILL if it is idle, and wait until it is gone
//!                        └ no ─▶ XA COMMIT
//! ```
//!
//! On MariaDB, only the session that prepared a branch can end it until that session has disconnected. An XA COMMIT of
//! another session that arrives *while* it disconnects gets the reply OK, but commits nothing: the transaction keeps its
//! locks, and XA RECOVER lists it only after a restart of the server (seen on 10.11). So the agent waits until the server
//! no longer lists the session. With `xa_detach_on_prepare` MySQL detaches a branch when it is prepared.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use verdict_client::NotAnswered;
use verdict_types::{BranchId, ClusterId, Outcome, ResourceName};

use super::{
    Driver,
    errors::{BACKUP_ADVICE, unavailable},
    evidence::{EvidenceTable, Holder, RowStatus, uptime},
    name::{XaName, branch_of},
    statements::{XaReply, end_branch, ending_settings, ending_state, is_active, is_connected, kill_session},
};
use crate::{
    driver::{Connection as _, Row},
    xa::{BranchName, Finished, XaOutcome},
};

/// The format, the lengths of gtrid and bqual, and both.
pub(crate) type RecoveredRow = (u64, usize, usize, Vec<u8>);

/// Time limit of one call, including the wait for a connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const NOT_LISTED: &str = "can't list prepared branches";

/// A killed session disappears within milliseconds, unless the server is busy.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// If the call times out, the driver closes its connection instead of returning it to the pool.
pub(crate) async fn with_timeout<T>(call: impl Future<Output = Result<T, NotAnswered>>) -> Result<T, NotAnswered> {
    timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| {
        Err(NotAnswered::unavailable(format!("the database did not answer within {CALL_TIMEOUT:?}")))
    })
}

/// Works on other connections than a branch's own: for the agent, and for an application whose session has failed.
pub(crate) struct Finisher<'a, D> {
    pub(crate) resource: &'a ResourceName,
    pub(crate) driver: &'a D,
}

impl<D: Driver> Finisher<'_, D> {
    async fn working_connection(&self) -> Result<(D::Connection, EvidenceTable), NotAnswered> {
        let connection = self.driver.take_spare().await?;
        let table = EvidenceTable::of(&connection)
            .ok_or_else(|| NotAnswered::unavailable(format!("{}: its URL names no database", self.resource)))?;
        Ok((connection, table))
    }

    pub(crate) async fn recover(
        &self,
        connection: &mut D::Connection,
        cluster: ClusterId,
    ) -> Result<Vec<BranchId>, NotAnswered> {
        let rows = connection.rows("XA RECOVER").await.map_err(|error| unavailable(NOT_LISTED, error))?;
        let read = |row: &Row| Some((row.parse(0)?, row.parse(1)?, row.parse(2)?, row.bytes(3)?.to_vec()));
        Ok(self.own_branches(cluster, &rows.iter().filter_map(read).collect::<Vec<_>>()))
    }

    pub(crate) fn own_branches(&self, cluster: ClusterId, rows: &[RecoveredRow]) -> Vec<BranchId> {
        let mut prepared: Vec<_> = rows.iter().filter_map(|row| branch_of(self.resource, cluster, row)).collect();
        prepared.sort_unstable();
        prepared
    }

    pub(crate) async fn xa_outcome(&self, name: BranchName) -> Result<XaOutcome, NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            // In this order: a branch that ends in between has a visible row.
            if self.recover(&mut connection, name.cluster).await?.contains(&name.branch) {
                return Ok(XaOutcome::Open);
            }
            let xa_name = XaName::new(self.resource, name);
            let birth = name.branch.xid.created_at().as_millis();
            let unreadable = |error| unavailable("can't read how the branch ended", error);
            Ok(match table.row_status(&mut connection, &xa_name, birth).await.map_err(unreadable)? {
                RowStatus::Committed => XaOutcome::Committed,
                // Its uncommitted row exists, so its session may be about to prepare it.
                RowStatus::NotCommitted
                    if table.holder(&mut connection, &xa_name).await.map_err(unreadable)?.is_some() =>
                {
                    XaOutcome::Open
                }
                RowStatus::NotCommitted => XaOutcome::Aborted,
                RowStatus::Expired => XaOutcome::Unknown,
            })
        })
        .await
    }

    /// Kills an idle session that has held the branch for at least `hung_after`. With zero, it need not be idle.
    pub(crate) async fn finish_branch(
        &self,
        name: BranchName,
        outcome: Outcome,
        hung_after: Duration,
    ) -> Result<Finished, NotAnswered> {
        let xa_name = XaName::new(self.resource, name);
        let (mut connection, table) = self.working_connection().await?;
        let connection = &mut connection;
        if !self.recover(connection, name.cluster).await?.contains(&name.branch) {
            return Ok(Finished::NotPrepared);
        }
        // MySQL lets a second statement wait behind the first, whatever its lock timeout. MariaDB lists a branch
        // before XA PREPARE has released it from its session, which is as dangerous as a disconnect.
        if let Some(state) = ending_state(connection, &xa_name).await? {
            return Err(NotAnswered::unavailable(format!(
                "a session is preparing or ending it, in the state {state:?}{BACKUP_ADVICE}"
            )));
        }
        let settings = ending_settings(connection).await?;
        // MySQL ends a branch despite `read_only`. The new primary ends it too, and the former one stops replicating at that
        // statement. So the branch waits for a server that takes writes.
        if settings.is_read_only {
            return Err(NotAnswered::unavailable(format!("{}: the server is read_only", self.resource)));
        }
        if !settings.detaches {
            let unreadable = |error| unavailable("can't read which session holds it", error);
            let holder = table.holder(connection, &xa_name).await.map_err(unreadable)?;
            if let Some(Holder { connection: id, held, is_current: true, .. }) = holder {
                let is_hung = hung_after.is_zero()
                    || held >= hung_after && !is_active(connection, id).await.map_err(unreadable)?;
                let is_held = if is_hung {
                    self.kill_hung_session(connection, name, id).await?
                } else {
                    is_connected(connection, id).await.map_err(unreadable)?
                };
                if is_held {
                    return Ok(Finished::HeldBySession);
                }
            }
        }
        match end_branch(connection, &xa_name, outcome).await? {
            XaReply::Done => Ok(Finished::Done),
            // Its own session has ended it in the meantime, or another session holds it.
            XaReply::NotFound if self.recover(connection, name.cluster).await?.contains(&name.branch) => {
                Ok(Finished::HeldBySession)
            }
            XaReply::NotFound => Ok(Finished::NotPrepared),
        }
    }

    /// Kills the session that holds a branch, if it still runs. Returns whether it is still there after a second.
    async fn kill_hung_session(
        &self,
        connection: &mut D::Connection,
        name: BranchName,
        id: u64,
    ) -> Result<bool, NotAnswered> {
        let begun = Instant::now();
        while kill_session(connection, id).await? {
            if begun.elapsed() >= KILL_TIMEOUT {
                return Ok(true);
            }
            tracing::warn!(resource = %self.resource, branch = %name, connection = id, "killed a hung session");
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Kills a session of this application and waits until it is gone. The server may still run its last statement, and
    /// must not prepare the branch later.
    pub(crate) async fn kill_own_session(&self, session: u32, begun: Instant) -> Result<(), NotAnswered> {
        with_timeout(async {
            let (mut connection, _) = self.working_connection().await?;
            let unreadable = |error| unavailable("can't read whether the session is gone", error);
            // If the server was restarted since, the number may belong to another session.
            if uptime(&mut connection).await.map_err(unreadable)? <= begun.elapsed() {
                return Ok(());
            }
            kill_session(&mut connection, session.into()).await?;
            while is_connected(&mut connection, session.into()).await.map_err(unreadable)? {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await
    }

    /// Whether a session is ending the branch.
    pub(crate) async fn is_ending(&self, name: BranchName) -> Result<bool, NotAnswered> {
        let (mut connection, _) = self.working_connection().await?;
        Ok(ending_state(&mut connection, &XaName::new(self.resource, name)).await?.is_some())
    }
}
