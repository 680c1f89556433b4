//! The statements of writers and consumers in PostgreSQL.

use std::fmt::Write as _;

use crate::Event;

/// The number of lanes, from the end of the index: a count would walk over the old versions of all rows.
const CURRENT_LANES: &str = "SELECT lane + 1 FROM verdict_relay ORDER BY lane DESC, n DESC LIMIT 1";

pub const COUNT_LANES: &str = "SELECT count(DISTINCT lane) FROM verdict_relay";

/// At SERIALIZABLE a read of the relay's row can fail the transaction.
pub const MAY_READ_LANES: &str = "SELECT has_table_privilege('verdict_relay', 'SELECT') \
    AND current_setting('transaction_isolation') <> 'serializable'";

/// Returns the statement and its first parameter.
#[must_use]
pub fn insert_event(event: &Event, may_read_lanes: bool, known_lanes: u16) -> (String, i64) {
    let lanes = if may_read_lanes { CURRENT_LANES.to_owned() } else { known_lanes.to_string() };
    let insert = format!(
        "INSERT INTO verdict_outbox (lane, id, topic, key, version, payload, headers, xid) \
         VALUES ($1 % ({lanes}), $2::uuid, $3, $4, $5, $6, $7, $8)"
    );
    (insert, event.key_hash().into())
}

pub const LOCK_EXISTING_KEY: &str =
    "ON CONFLICT (consumer, event_key) DO UPDATE SET version = verdict_inbox_key.version";

/// Writes `$1`, `$2` … for each `?`.
pub fn numbered(sql: &str) -> String {
    let mut parts = sql.split('?');
    let mut numbered = parts.next().unwrap_or_default().to_owned();
    for (number, part) in parts.enumerate() {
        // Writing to a string can't fail.
        let _ = write!(numbered, "${}{part}", number + 1);
    }
    numbered
}

pub fn unless_present(insert: &str) -> String {
    format!("{insert} ON CONFLICT DO NOTHING")
}

/// For each table whose policies apply to this role, and each command of a relay: the conditions of its policies. A
/// condition that reads a column may hide rows, and counts as false.
pub const CONDITIONS: &str = "
    SELECT name, current_user::text,
        coalesce(string_agg(condition, ' OR ') FILTER (WHERE polpermissive), 'false'),
        coalesce(string_agg(condition, ' AND ') FILTER (WHERE NOT polpermissive), 'true')
    FROM (VALUES ('verdict_outbox', 'r'), ('verdict_outbox', 'd'), ('verdict_parked', 'r'), ('verdict_parked', 'w'),
        ('verdict_parked', 'd'), ('verdict_relay', 'r'), ('verdict_relay', 'w')) AS needed (name, command)
    LEFT JOIN LATERAL (
        SELECT polpermissive,
            CASE WHEN polqual::text LIKE '%{VAR %' THEN 'false' ELSE '(' || pg_get_expr(polqual, polrelid) || ')' END
        FROM pg_policy WHERE polrelid = to_regclass(name) AND polcmd::text IN ('*', command)
        AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE CASE WHEN role = 0 THEN true ELSE pg_has_role(role, 'USAGE') END)
    ) AS policy (polpermissive, condition) ON true
    WHERE row_security_active(to_regclass(name)) GROUP BY name, command ORDER BY name";

/// For a row of [`CONDITIONS`]: a query whether they allow all rows, and the error's text if they do not.
pub fn visibility_test([table, role, permitted, restricted]: [&str; 4]) -> (String, String) {
    let advice = format!(
        "row-level security may hide rows of {table} from the role {role:?}: run \
         CREATE POLICY relay ON {table} TO {role:?} USING (true), or give the role BYPASSRLS"
    );
    (format!("SELECT (({permitted}) AND ({restricted})) IS TRUE"), advice)
}

/// Fails outside of a transaction, and changes nothing in one.
pub const PROBE_TRANSACTION: &str = "SAVEPOINT verdict_probe; RELEASE SAVEPOINT verdict_probe";
/// The drivers have no error for a text of ours, so the server raises it.
pub const REFUSE_AUTOCOMMIT: &str = "DO $$ BEGIN RAISE no_active_sql_transaction \
    USING MESSAGE = 'an outbox or inbox needs an open transaction: begin one on this connection'; END $$";
