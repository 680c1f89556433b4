//! Row-level security hides rows without an error, so that a full outbox would look empty.

use tokio_postgres::{GenericClient, Row};

use crate::Error;

/// For each table whose policies apply to this role, and each command of a relay: the conditions of its policies. A
/// condition that reads a column may hide rows, and counts as false.
const CONDITIONS: &str = "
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

/// Fails unless this role sees all rows of the outbox's tables, and may change them.
pub(super) async fn check_visibility(client: &impl GenericClient) -> Result<(), Error> {
    for row in client.query_typed(CONDITIONS, &[]).await? {
        let [table, role, permitted, restricted]: [&str; 4] = std::array::from_fn(|column| row.get(column));
        let allows_all = format!("SELECT (({permitted}) AND ({restricted})) IS TRUE");
        if !client.query_typed(&allows_all, &[]).await?.first().is_some_and(|row: &Row| row.get(0)) {
            return Err(format!(
                "row-level security may hide rows of {table} from the role {role:?}: run \
                 CREATE POLICY relay ON {table} TO {role:?} USING (true), or give the role BYPASSRLS"
            )
            .into());
        }
    }
    Ok(())
}
