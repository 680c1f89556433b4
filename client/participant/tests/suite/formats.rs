//! What release 0.1.0 has left in databases. `tests/0.1.0` has its schemas.

#![cfg(all(feature = "mysql", feature = "postgres", feature = "sqlite"))]

use futures_util::future::join_all;
use verdict_client::{Settlement, Vote};
use verdict_participant::{ResourceManager, mysql, postgres, sqlite};
use verdict_testkit::mariadb::MariaDb;

use crate::{
    common::{
        postgres_bank,
        postgres_seats::{dsn, start_server},
        seats_service::{Server, Session},
        tables::{NOW, branch, hex, prepare, refused, settle, vote},
    },
    steps,
};

const FORMAT: &str = "SELECT format FROM verdict_stamp";
const CHARGE: &str = r#"{"taka": 850}"#;

struct OldTable {
    schema: &'static str,
    /// How a literal of bytes begins.
    literal: &'static str,
    bytes_type: &'static str,
}

impl OldTable {
    /// Branch `n` has state `n`.
    async fn create(&self, database: &mut dyn Session) {
        for table in ["verdict_branch", "verdict_stamp", "verdict_horizon", "wallets"] {
            database.run(&format!("DROP TABLE IF EXISTS {table}")).await;
        }
        database.run(steps::TABLES).await;
        database.run(self.schema).await;
        let x = self.literal;
        database.run(&format!("UPDATE verdict_stamp SET cluster = {x}{}', incarnation = 2", "07".repeat(16))).await;
        for n in 0..5 {
            let payload = hex::encode(if n == 0 { CHARGE } else { "" });
            let reason = if n == 2 { "'too low', 'LOW', FALSE" } else { "NULL, NULL, NULL" };
            let row = format!("{x}{}', 1, {n}, {x}{payload}', {reason}, {}", hex(n), NOW + n);
            database.run(&format!("INSERT INTO verdict_branch VALUES ({row})")).await;
        }
    }

    async fn add_column(&self, database: &mut dyn Session) {
        database.run(&format!("ALTER TABLE verdict_branch ADD COLUMN result {}", self.bytes_type)).await;
    }

    async fn assert_migrates<T: ResourceManager>(
        &self,
        database: &mut dyn Session,
        open: impl AsyncFn() -> Result<T, String>,
    ) {
        for was_interrupted in [false, true] {
            self.create(database).await;
            if was_interrupted {
                self.add_column(database).await;
            }
            let tables: Vec<_> = join_all((0..4).map(|_| open())).await.into_iter().map(Result::unwrap).collect();
            assert_whole(&tables[0], database).await;
        }
        self.create(database).await;
        database.run("UPDATE verdict_stamp SET format = 3; DROP TABLE verdict_branch").await;
        let error = open().await.err().unwrap();
        assert!(error.ends_with("run a newer program"), "{error}");
        assert_eq!(database.count(FORMAT).await, 3);
        // Fails if `open` has created it.
        database.run("CREATE TABLE verdict_branch (id INT)").await;
    }

    async fn assert_prints_the_sql<T: ResourceManager>(
        &self,
        owner: &mut dyn Session,
        grant: &str,
        open: impl AsyncFn() -> Result<T, String>,
    ) {
        // Once the column exists, the service can set the format itself.
        for statements in [1, 2] {
            self.create(owner).await;
            owner.run(grant).await;
            let error = open().await.err().unwrap();
            assert_eq!((owner.count(FORMAT).await, error.lines().count()), (1, 3), "{error}");
            for statement in error.lines().skip(1).take(statements) {
                owner.run(statement).await;
            }
            assert_whole(&open().await.unwrap(), owner).await;
        }
    }
}

async fn assert_whole(table: &dyn ResourceManager, database: &mut dyn Session) {
    assert_eq!(database.count(FORMAT).await, 2);
    assert_eq!(table.recover(9).await.unwrap(), [branch(0)]);
    assert_eq!(vote(table, 1, CHARGE).await, Vote::ReadOnly);
    assert_eq!(refused(table.prepare(prepare(2, CHARGE)).await), ("LOW".to_owned(), false));
    assert_eq!(table.rollback(settle(3)).await.unwrap().settlement, Settlement::HeuristicCommit);
    assert_eq!(vote(table, 4, CHARGE).await, Vote::Refused);
    // Refunds what the stored payload names.
    assert_eq!(table.rollback(settle(0)).await.unwrap().settlement, Settlement::Done);
    for _ in 0..2 {
        assert_eq!(table.prepare(prepare(5, r#"{"taka": 1}"#)).await.unwrap().output.result, b"5849");
    }
}

#[tokio::test]
async fn format_1_is_migrated_in_sqlite() {
    use sqlite::{BranchTable, Steps, TableOptions};
    let old = OldTable { schema: include_str!("../0.1.0/sqlite.sql"), literal: "X'", bytes_type: "BLOB" };
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("wallets.db");
    let mut database = rusqlite::Connection::open(&path).unwrap();
    database.run("PRAGMA journal_mode = WAL").await;
    let open = async || {
        let path = path.clone();
        let open = || BranchTable::open(path, Steps(steps::sqlite::Wallet), TableOptions::default());
        tokio::task::spawn_blocking(open).await.unwrap().map_err(|error| error.to_string())
    };
    old.assert_migrates(&mut database, open).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn format_1_is_migrated_in_postgres() {
    use postgres::table::{BranchTable, Steps, TableOptions};
    let old = OldTable { schema: include_str!("../0.1.0/postgres.sql"), literal: "'\\x", bytes_type: "bytea" };
    let server = start_server().await;
    server.create_schema("first").await;
    let mut owner = server.connect("first").await;
    let open = async |dsn: &str| {
        let pool = postgres::pool(dsn, 1).unwrap();
        BranchTable::open(pool, Steps(steps::postgres::Wallet), TableOptions::default())
            .await
            .map_err(|error| error.to_string())
    };
    old.assert_migrates(&mut *owner, async || open(&dsn(&server, "first")).await).await;
    server.superuser("bank").await.run("CREATE ROLE guest LOGIN; ALTER ROLE guest SET search_path = first").await;
    let grant = "GRANT USAGE ON SCHEMA first TO guest; \
                 GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA first TO guest";
    old.assert_prints_the_sql(&mut *owner, grant, async || open(&server.dsn("guest", "bank")).await).await;
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn format_1_is_migrated_in_mariadb() {
    use mysql::table::{BranchTable, Steps, TableOptions};
    let old = OldTable { schema: include_str!("../0.1.0/mysql.sql"), literal: "X'", bytes_type: "BLOB" };
    let server = MariaDb::start().await;
    server.create_schema("shop").await;
    let mut owner = server.connect("shop").await;
    let open = async |user: &str| {
        let pool = mysql::pool(&server.url(user, "shop"), 1).unwrap();
        BranchTable::open(pool, Steps(steps::mysql::Wallet), TableOptions::default())
            .await
            .map_err(|error| error.to_string())
    };
    old.assert_migrates(&mut *owner, async || open("root").await).await;
    owner.run("CREATE USER guest").await;
    let grant = "GRANT SELECT, INSERT, UPDATE, DELETE ON shop.* TO guest";
    old.assert_prints_the_sql(&mut *owner, grant, async || open("guest").await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn evidence_without_a_system_shows_how_a_branch_ended() {
    let bank = postgres_bank::Bank::open(postgres_bank::PREPARES).await;
    let (mut client, agent) = (bank.server.client("bank").await, postgres_bank::agent(&bank.server));
    for (n, end, timeline, expected) in [
        (1, "COMMIT", 1, Settlement::Done),
        (2, "ROLLBACK", 1, Settlement::HeuristicRollback),
        (3, "COMMIT", 2, Settlement::HeuristicHazard),
    ] {
        client.run("BEGIN").await;
        let number = client.count("SELECT txid_current()").await;
        client.run(end).await;
        let request = postgres_bank::settle(branch(n), &format!("{number}@{timeline}"));
        let elsewhere = postgres_bank::agent(&bank.server).with_expected_identity("1/1");
        assert_eq!(elsewhere.commit(request.clone()).await.unwrap().settlement, Settlement::HeuristicHazard, "{n}");
        assert_eq!(agent.commit(request).await.unwrap().settlement, expected, "{n}");
    }
}
