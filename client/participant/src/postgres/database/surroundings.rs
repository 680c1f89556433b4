//! Checks of what stands around the server: a pooler in front of it, and the extension `pg_stat_statements`.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{CALL_TIMEOUT, Database, Lease, query_rows};
use crate::{
    NotAnswered,
    xa::{CheckResult, Severity},
};

/// Without a pooler, a session ends this soon after its connection, also on a busy server.
const SESSION_ENDS_WITHIN: Duration = Duration::from_millis(700);
const POLL: Duration = Duration::from_millis(10);

impl Database {
    pub(super) async fn check_surroundings(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        let warning = |setting, value: &str, advice: &str| CheckResult {
            setting,
            value: value.to_owned(),
            severity: Severity::Warning,
            advice: advice.to_owned(),
        };
        let mut findings = Vec::new();
        if self.is_behind_pooler().await? {
            let advice = "let the nodes connect to the server itself: behind a full pool, such as PgBouncer's, they can \
                          neither settle branches nor end deadlocks";
            findings.push(warning("connection", "through a pooler", advice));
        }
        // From version 18 on, statements that differ only in their values share an entry.
        let tracks = "SELECT WHERE current_setting('pg_stat_statements.track_utility', true) = 'on' \
                      AND current_setting('server_version_num')::int < 180000";
        if self.has_rows(tracks).await? {
            let advice =
                "turn it off: each branch adds entries to pg_stat_statements, which push those of your queries out";
            findings.push(warning("pg_stat_statements.track_utility", "on", advice));
        }
        Ok(findings)
    }

    /// # Errors
    /// [`NotAnswered`] if the server does not answer.
    #[doc(hidden)]
    pub async fn is_behind_pooler(&self) -> Result<bool, NotAnswered> {
        self.is_pooled.get_or_try_init(|| self.outlives_connection()).await.copied()
    }

    /// Closes a connection, and looks whether its session stays. A pooler keeps it for its next client.
    async fn outlives_connection(&self) -> Result<bool, NotAnswered> {
        let Ok(Some(session)) = timeout(CALL_TIMEOUT, self.use_and_close()).await else {
            return Err(NotAnswered::unavailable(format!("{}: can't read the number of a session", self.resource)));
        };
        let closed_at = Instant::now();
        let look = format!("SELECT FROM pg_stat_get_backend_idset() id WHERE pg_stat_get_backend_pid(id) = {session}");
        loop {
            let is_late = closed_at.elapsed() >= SESSION_ENDS_WITHIN;
            let is_there = self.has_rows(&look).await?;
            if is_late || !is_there {
                return Ok(is_there);
            }
            sleep(POLL).await;
        }
    }

    /// Returns the number of the session. A lease that is not marked clean closes its connection.
    async fn use_and_close(&self) -> Option<u32> {
        let lease = Lease::take(&self.pool).await.ok()?;
        query_rows(&lease, "SELECT pg_backend_pid()").await.ok()?.first()?.get(0)?.parse().ok()
    }

    async fn has_rows(&self, query: &str) -> Result<bool, NotAnswered> {
        let what = || "can't read its settings".to_owned();
        Ok(!self.ask(what, async |client| query_rows(client, query).await).await?.is_empty())
    }
}
