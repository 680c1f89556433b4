//! Checks with one query whether a PostgreSQL database supports two-phase commit safely.

use crate::{
    driver::{Connection, Row},
    xa::{CheckResult, Severity},
};

/// The oldest version with `pg_current_xact_id` and `pg_xact_status`.
pub(crate) const OLDEST: u32 = 130_000;

/// In the order of [`findings`].
const SETTINGS: &str = "SELECT current_setting('server_version'), current_setting('server_version_num'), \
    pg_is_in_recovery(), current_setting('max_prepared_transactions'), current_setting('max_connections'), \
    current_user, (SELECT rolsuper FROM pg_roles WHERE rolname = current_user), \
    has_function_privilege('pg_control_system()', 'execute') AND has_function_privilege('pg_walfile_name(pg_lsn)', 'execute') \
        AND has_function_privilege('pg_control_checkpoint()', 'execute'), \
    (SELECT string_agg(DISTINCT owner::text, ', ') FROM pg_prepared_xacts WHERE database = current_database() \
        AND owner <> current_user AND starts_with(gid, 'verdict:')), \
    current_setting('fsync'), current_setting('full_page_writes'), current_setting('synchronous_commit'), \
    current_setting('default_transaction_isolation'), current_setting('lock_timeout'), \
    current_setting('idle_in_transaction_session_timeout'), current_setting('synchronous_standby_names'), \
    (SELECT count(*) FROM pg_stat_replication WHERE pid NOT IN (SELECT active_pid FROM pg_replication_slots \
        WHERE slot_type = 'logical' AND active)), \
    current_setting('verdict.durable_storage', true) = 'on' OR current_setting('neon.timeline_id', true) <> '' \
        OR to_regproc('aurora_version') IS NOT NULL";

pub(crate) async fn check<C: Connection>(client: &mut C) -> Result<Vec<CheckResult>, C::Error> {
    Ok(client.rows(SETTINGS).await?.first().map(findings).unwrap_or_default())
}

/// A role sees only the waits of its own sessions, but it can count all standbys.
pub(crate) async fn find_missing_standby<C: Connection>(client: &mut C) -> Result<Option<CheckResult>, C::Error> {
    const BLOCKING: &str = "SELECT names FROM current_setting('synchronous_standby_names') names WHERE names <> '' AND ( \
        current_setting('synchronous_commit') NOT IN ('off', 'local') AND NOT EXISTS (SELECT FROM pg_stat_replication) \
        OR EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%PREPARE%' \
            AND query_start < now() - interval '3 seconds'))";
    Ok(client.rows(BLOCKING).await?.first().map(|row| CheckResult {
        setting: "the synchronous standby",
        value: "missing".to_owned(),
        severity: Severity::Error,
        advice: format!(
            "commits wait for it: start it, or change synchronous_standby_names, which is {:?}",
            row.get(0).unwrap_or_default()
        ),
    }))
}

/// Also ends what an interrupted check has left.
pub(crate) async fn try_prepare<C: Connection>(client: &mut C) -> Result<(), C::Error> {
    const LEFT: &str = "SELECT gid FROM pg_prepared_xacts WHERE gid ~ '^verdict-check-[0-9]+$' AND owner = current_user \
                        AND database = current_database() AND prepared < now() - interval '5 seconds'";
    for row in client.rows(LEFT).await? {
        client.run(&format!("ROLLBACK PREPARED '{}'", row.get(0).unwrap_or_default())).await?;
    }
    let rows = client.rows("SELECT pg_current_xact_id()").await?;
    let gid = format!("'verdict-check-{}'", rows.first().and_then(|row| row.get(0)).unwrap_or_default());
    // A wait for a standby would outlast the check, and leave the transaction prepared.
    client.run(&format!("BEGIN; SET LOCAL synchronous_commit = local; PREPARE TRANSACTION {gid}")).await?;
    client.run(&format!("COMMIT PREPARED {gid}")).await
}

fn findings(row: &Row) -> Vec<CheckResult> {
    let text = |column: usize| row.get(column).unwrap_or_default();
    let number = |column: usize| text(column).parse::<u64>().unwrap_or_default();
    let is = |column: usize, value: &str| text(column) == value;
    let finding = |setting, value: &str, wrong: Option<(Severity, String)>| {
        let (severity, advice) = wrong.unwrap_or((Severity::Fine, String::new()));
        CheckResult { setting, value: value.to_owned(), severity, advice }
    };
    let error = |wrong: bool, advice: &str| wrong.then(|| (Severity::Error, advice.to_owned()));
    let warning = |wrong: bool, advice: &str| wrong.then(|| (Severity::Warning, advice.to_owned()));
    let needs_storage = |column: usize, harm: &str| {
        let advice =
            format!("a crash {harm}: set it to on, or verdict.durable_storage if the storage is safe without it");
        error(is(column, "off") && !is(17, "t"), &advice)
    };
    let prepares = number(3);
    let connections = number(4);
    let others = text(8);
    let has_standby = number(16) > 0 || !is(15, "");
    vec![
        finding("version", text(0), error(number(1) < u64::from(OLDEST), "13 or newer is needed")),
        finding(
            "primary",
            if is(2, "t") { "no, a standby" } else { "yes" },
            error(is(2, "t"), "a standby is read-only: name the primary in the connection string"),
        ),
        finding(
            "max_prepared_transactions",
            text(3),
            error(
                prepares == 0,
                &format!(
                    "nothing can be prepared: write max_prepared_transactions = {connections} in postgresql.conf and \
                     restart the server"
                ),
            )
            .or_else(|| {
                let few = format!(
                    "below max_connections, which is {connections}: some transactions are refused if more than this run \
                     concurrently"
                );
                warning(prepares < connections, &few)
            }),
        ),
        finding(
            "role",
            &format!("{}{}", text(5), if is(6, "t") { ", a superuser" } else { "" }),
            // Not an error: other transactions can still be prepared and ended.
            warning(
                !others.is_empty() && !is(6, "t"),
                &format!(
                    "there are prepared transactions that this role can't end, and they hold locks: only their owners ({others}) \
                     or a superuser can. SELECT gid, owner FROM pg_prepared_xacts shows them. Let applications and agent \
                     log in as the same role"
                ),
            ),
        ),
        finding(
            "identity",
            if is(7, "t") { "can be read" } else { "can't be read" },
            error(
                !is(7, "t"),
                "GRANT EXECUTE ON FUNCTION pg_control_system(), pg_control_checkpoint(), pg_walfile_name(pg_lsn) to this \
                 role: without it a failover is not noticed",
            ),
        ),
        finding("fsync", text(9), needs_storage(9, "loses votes")),
        finding("full_page_writes", text(10), needs_storage(10, "damages data")),
        finding(
            "synchronous_commit",
            text(11),
            error(is(11, "off"), "a crash loses votes that were given: set it to on, for the applications' role too").or_else(|| warning(has_standby && is(11, "local"), "votes do not wait for the standby, so a failover can lose them: set it to on")),
        ),
        finding("default_transaction_isolation", text(12), None),
        finding(
            "lock_timeout",
            text(13),
            warning(
                is(13, "0"),
                "only this timeout ends waits that deadlock detection cannot see: ALTER ROLE … SET lock_timeout = '5s' for the applications",
            ),
        ),
        finding("idle_in_transaction_session_timeout", text(14), None),
        finding("synchronous_standby_names", text(15), warning(has_standby && is(15, ""), "the standbys are asynchronous, so a failover can lose votes: name those that may be promoted")),
    ]
}
