//! Runs the same cases on each database. `tests/test_sqlx.py` starts the servers.
#![allow(clippy::unwrap_used, reason = "tests")]
#![allow(clippy::duplicate_mod, reason = "the cases need concrete types, as applications have")]

mod postgres_dialect {
    pub(crate) use sqlx::{PgConnection as DbConnection, Postgres as Db};
    pub(crate) use verdict_sqlx::{PgResource as Resource, outbox::PgOutbox as Outbox};

    pub(crate) const SET_UP: &str = "SET ROLE clerk; SET app.tenant = 'seven'";
    pub(crate) const HAS_SET_UP: &str =
        "SELECT 1 WHERE current_user = 'clerk' AND current_setting('app.tenant') = 'seven'";
    pub(crate) const SESSION: &str = "SELECT pg_backend_pid()";
    pub(crate) const KILL: &str = "SELECT pg_terminate_backend(?, 30000)";
    pub(crate) const PREPARED: &str = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
    pub(crate) const SLEEP: &str = "SELECT pg_sleep(0.02)";

    pub(crate) async fn add(connection: &mut DbConnection, id: i32, amount: i64) -> sqlx::Result<()> {
        let update = sqlx::query!("UPDATE account SET balance = balance + $1 WHERE id = $2", amount, id);
        update.execute(connection).await.map(drop)
    }
}

mod mysql_dialect {
    pub(crate) use sqlx::{MySql as Db, MySqlConnection as DbConnection};
    pub(crate) use verdict_sqlx::{MySqlResource as Resource, outbox::MySqlOutbox as Outbox};

    pub(crate) const SET_UP: &str = "SET @tenant = 7";
    pub(crate) const HAS_SET_UP: &str = "SELECT 1 FROM DUAL WHERE @tenant = 7";
    pub(crate) const SESSION: &str = "SELECT CONNECTION_ID()";
    pub(crate) const KILL: &str = "KILL ?";
    pub(crate) const PREPARED: &str = "XA RECOVER";
    pub(crate) const SLEEP: &str = "SELECT SLEEP(0.02)";

    pub(crate) async fn add(connection: &mut DbConnection, id: i32, amount: i64) -> sqlx::Result<()> {
        let update = sqlx::query!("UPDATE account SET balance = balance + ? WHERE id = ?", amount, id);
        update.execute(connection).await.map(drop)
    }
}

#[path = "."]
mod postgres {
    use super::postgres_dialect::*;

    const NAME: &str = "postgres";
    /// Its row in the second database.
    const ACCOUNT: i32 = 1;

    mod cases;
}

#[path = "."]
mod mariadb {
    use super::mysql_dialect::*;

    const NAME: &str = "mariadb";
    /// Its row in the second database.
    const ACCOUNT: i32 = 2;

    mod cases;
}

#[path = "."]
mod mysql {
    use super::mysql_dialect::*;

    const NAME: &str = "mysql";
    /// Its row in the second database.
    const ACCOUNT: i32 = 3;

    mod cases;
}
