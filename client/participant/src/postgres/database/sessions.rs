//! Reads the lock waits from `pg_stat_activity`, and interrupts named sessions.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use tokio_postgres::SimpleQueryRow;
use verdict_types::{ClusterId, Xid};

use super::{Database, query_rows};
use crate::{
    NotAnswered,
    postgres::{
        gid::branch_of,
        session_name::{self, PATTERN},
    },
    xa::sessions::{Interruption, NamedTimeout, Reading, Session, Sessions, Wait},
};

/// A role sees only the name of another role's session.
fn is_notable() -> String {
    format!(
        "datname = current_database() AND (wait_event_type = 'Lock' AND query_start < now() - interval '10 ms' \
         OR (state IS NULL OR xact_start < now() - interval '200 ms') AND application_name ~ '{PATTERN}')"
    )
}

/// A column for the scan, so that an idle database gets no further statement.
pub(super) fn hint() -> String {
    format!("EXISTS (SELECT FROM pg_stat_activity WHERE {})", is_notable())
}

/// In the order of [`Row`]. A prepared transaction blocks with the process number 0. The waits of other roles'
/// sessions are `hidden` in `pg_stat_activity`, so they come from `pg_locks`.
fn select_sessions() -> String {
    format!(
        "WITH awaited AS MATERIALIZED (SELECT pid, locktype, transactionid, \
            concat_ws(' ', locktype, virtualtransaction, transactionid, relation, page, tuple, objid) AS lock \
            FROM pg_locks WHERE NOT granted), \
         hidden AS MATERIALIZED (SELECT pid, (SELECT min(lock) FROM awaited WHERE awaited.pid = activity.pid) AS lock \
            FROM pg_stat_activity activity WHERE datname = current_database() AND state IS NULL), \
         notable AS MATERIALIZED (SELECT pid, lock, \
            CASE WHEN wait_event_type = 'Lock' OR lock IS NOT NULL THEN pg_blocking_pids(pid) END blockers \
            FROM pg_stat_activity LEFT JOIN hidden USING (pid) WHERE lock IS NOT NULL OR {}), \
         prepared AS MATERIALIZED (SELECT pid, gid FROM awaited JOIN pg_prepared_xacts ON transaction = transactionid) \
         SELECT pid, concat(pid, ' ', xact_start), CASE WHEN datname = current_database() THEN application_name END, \
            (extract(epoch FROM now() - xact_start) * 1000)::int8, coalesce(query_start::text, lock), \
            (extract(epoch FROM now() - query_start) * 1000)::int8, array_to_string(blockers, ' '), \
            coalesce(wait_event, split_part(lock, ' ', 1)) = 'tuple', \
            CASE WHEN 0 = ANY (blockers) THEN (SELECT min(gid) FROM prepared WHERE prepared.pid = notable.pid) END, \
            CASE WHEN state IS NULL THEN format('GRANT %s TO %I', quote_ident(usename), current_user) END \
         FROM pg_stat_activity LEFT JOIN notable USING (pid) \
         WHERE notable.pid IS NOT NULL OR pid IN (SELECT unnest(blockers) FROM notable)",
        is_notable()
    )
}

struct Row<'a> {
    pid: u64,
    transaction: &'a str,
    name: &'a str,
    age: Duration,
    statement: &'a str,
    lasted: Duration,
    blockers: &'a str,
    /// Only the first session that waits for a row waits for its holder. The others wait for that session.
    is_queued: bool,
    prepared_blocker: Option<&'a str>,
    missing_grant: Option<&'a str>,
}

impl<'a> Row<'a> {
    fn read(row: &'a SimpleQueryRow) -> Self {
        let text = |column| row.get(column).unwrap_or_default();
        let number = |column: usize| text(column).parse().unwrap_or_default();
        Self {
            pid: number(0),
            transaction: text(1),
            name: text(2),
            age: Duration::from_millis(number(3)),
            statement: text(4),
            lasted: Duration::from_millis(number(5)),
            blockers: text(6),
            is_queued: text(7) == "t",
            prepared_blocker: row.get(8),
            missing_grant: row.get(9),
        }
    }

    fn wait(&self, rows: &BTreeMap<u64, Self>) -> Wait {
        let mut wait = Wait { statement: self.statement.to_owned(), lasted: self.lasted, ..Wait::default() };
        let blockers = self.blockers.split(' ').filter_map(|pid| rows.get(&pid.parse().ok()?));
        if self.is_queued {
            wait.queued_behind = blockers.min_by_key(|it| it.is_queued).map(|it| it.transaction.to_owned());
        } else {
            wait.holders = blockers.map(|it| it.transaction).chain(self.prepared_blocker).map(str::to_owned).collect();
        }
        wait
    }
}

#[tonic::async_trait]
impl Sessions for Database {
    fn take_hint(&self) -> Option<bool> {
        Some(self.has_notable_sessions.swap(false, Relaxed))
    }

    fn frees_connection_at_prepare(&self) -> bool {
        true
    }

    async fn read(&self, cluster: ClusterId, _: u64) -> Result<Reading, NotAnswered> {
        let what = || "can't read its lock waits".to_owned();
        let rows = self.ask(what, async |client| query_rows(client, &select_sessions()).await).await?;
        let rows: BTreeMap<u64, Row<'_>> = rows.iter().map(Row::read).map(|row| (row.pid, row)).collect();
        let mut reading = Reading::default();
        for row in rows.values() {
            let mut name = session_name::parse(cluster, row.name);
            if let Some(grant) = row.missing_grant
                && name.take().is_some()
            {
                reading.problem = Some(format!("the agent cannot see an application's sessions: {grant}"));
            }
            reading.sessions.push(Session {
                id: row.pid,
                transaction: row.transaction.to_owned(),
                xid: name.map(|(xid, _)| xid),
                timeout: match name.and_then(|(_, seconds)| seconds) {
                    None => NamedTimeout::Missing,
                    Some(seconds) if row.age.as_secs() < seconds => NamedTimeout::Running,
                    Some(_) => NamedTimeout::Passed,
                },
                wait: (!row.blockers.is_empty()).then(|| row.wait(&rows)),
            });
            reading.sessions.extend(row.prepared_blocker.map(|gid| Session {
                transaction: gid.to_owned(),
                xid: branch_of(cluster, gid).map(|branch| branch.xid),
                ..Session::default()
            }));
        }
        Ok(reading)
    }

    /// One statement looks and signals, so that the connection's next user is not hit.
    async fn interrupt(&self, cluster: ClusterId, xid: Xid, id: u64, how: Interruption) -> Result<bool, NotAnswered> {
        let (function, or_without_wait) = match how {
            Interruption::Cancel => ("pg_cancel_backend", "false"),
            // Its application would not learn how a commit has ended.
            Interruption::Disconnect => {
                ("pg_terminate_backend", "state <> 'active' OR query !~ 'COMMIT|PREPARE TRANSACTION'")
            }
        };
        let signal = format!(
            "SELECT {function}(pid) FROM pg_stat_activity WHERE pid = {id} AND datname = current_database() \
             AND strpos(application_name, '{}') > 0 AND (wait_event_type = 'Lock' OR {or_without_wait})",
            session_name::token(cluster, xid)
        );
        let what =
            || format!("can't interrupt session {id} (for another role's: GRANT pg_signal_backend to the agent)");
        Ok(!self.ask(what, async |client| query_rows(client, &signal).await).await?.is_empty())
    }
}
