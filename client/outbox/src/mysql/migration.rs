//! Updates tables of earlier releases, whose collation `utf8mb4_bin` ignores trailing spaces.

use mysql_async::{Conn, Error, prelude::Queryable as _};

/// Still text, so that drivers return strings as before.
const EXACT: &str =
    "VARCHAR(255) CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80017 utf8mb4_0900_bin */ NOT NULL";

/// No query compares the keys of `verdict_outbox`, so its writers need not wait for a migration.
const OUTDATED: &str = "
    SELECT table_name, column_name, character_maximum_length FROM information_schema.columns
    WHERE table_schema = DATABASE() AND collation_name = 'utf8mb4_bin' AND data_type = 'varchar'
    AND table_name IN ('verdict_parked', 'verdict_inbox', 'verdict_inbox_key', 'verdict_inbox_log', 'verdict_inbox_parked')
    AND column_name IN ('key', 'consumer', 'event_key', 'log') ORDER BY table_name";

/// Each table changes at once or not at all, and a second run finishes an interrupted one.
pub(super) async fn migrate(connection: &mut Conn) -> Result<(), Error> {
    let columns: Vec<(String, String, u32)> = connection.query(OUTDATED).await?;
    for table in columns.chunk_by(|one, next| one.0 == next.0) {
        let change = |(_, column, length): &(_, String, u32)| {
            format!("MODIFY `{column}` {}", EXACT.replace("255", &length.to_string()))
        };
        let changes = table.iter().map(change).collect::<Vec<_>>().join(", ");
        // While ALTER waits for an open transaction, all others wait behind it.
        connection.query_drop("SET @verdict_wait = @@lock_wait_timeout, lock_wait_timeout = 10").await?;
        let altered = connection.query_drop(format!("ALTER TABLE {} {changes}", table[0].0)).await;
        connection.query_drop("SET lock_wait_timeout = @verdict_wait").await?;
        match altered {
            // Applications that call `init` at each start may lack the privilege ALTER.
            Err(Error::Server(error)) if super::ACCESS_DENIED.contains(&error.code) => {
                tracing::warn!(%error, "keys still ignore trailing spaces: run `verdict outbox init` with ALTER");
            }
            altered => altered?,
        }
    }
    Ok(())
}
