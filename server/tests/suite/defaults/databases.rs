//! No lock is held for ever, and no vote counts that a crash could lose.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use verdict_client::{Decision, Outcome, ReasonCode, Transaction, Verdict};
use verdict_participant::{
    mysql::{
        self, Mysql,
        mysql_async::{self, prelude::Queryable as _},
    },
    postgres::{self, Postgres},
};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

use crate::support::{Cluster, MAX_WAIT, database_tables, name};

struct Test {
    cluster: Cluster,
    verdict: Verdict,
    accounts: Postgres,
    ledger: Mysql,
    shop: PostgresServer,
    bank: MariaDb,
}

impl Test {
    async fn start(config: &str) -> Self {
        let (shop, bank) = tokio::join!(PostgresServer::start(&["max_prepared_transactions=10"]), MariaDb::start());
        shop.database("shop").await;
        let databases = [("accounts", "postgres", shop.dsn_file("shop")), ("ledger", "mariadb", bank.url_file())];
        let cluster = Cluster::start_with_config(&(database_tables(&databases, "") + config)).await;
        let verdict = cluster.client();
        let pool = postgres::pool(&shop.dsn(APP, "shop"), 4).unwrap();
        let accounts = Postgres::open(&verdict, name("accounts"), pool).await.unwrap();
        let ledger =
            Mysql::open(&verdict, name("ledger"), mysql::pool(&bank.url("root", "bank"), 4).unwrap()).await.unwrap();
        Self { cluster, verdict, accounts, ledger, shop, bank }
    }

    async fn debit(&self, transaction: &mut Transaction) {
        let session = self.accounts.enlist(transaction).await.unwrap();
        session.connection().await.unwrap().batch_execute("UPDATE account SET balance = balance - 1").await.unwrap();
    }

    async fn credit(&self, transaction: &mut Transaction) {
        let session = self.ledger.enlist(transaction).await.unwrap();
        session.connection().await.unwrap().query_drop("UPDATE accounts SET balance = balance + 1").await.unwrap();
    }

    async fn transfer(&self) -> Decision {
        let mut transfer = self.verdict.transaction();
        self.debit(&mut transfer).await;
        self.credit(&mut transfer).await;
        transfer.commit().await.unwrap()
    }

    async fn wait_for_refusal(&self, setting: &str) {
        self.cluster.wait_until(setting, async || self.transfer().await.outcome == Outcome::Aborted).await;
        let reason = self.transfer().await.reason.unwrap();
        assert!(
            reason.source_code == "NOT_DURABLE" && !reason.retryable && reason.text.contains(setting),
            "{reason:?}"
        );
    }

    async fn wait_for_commit(&self) {
        self.cluster.wait_until("a commit", async || self.transfer().await.outcome == Outcome::Committed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_hung_transaction_without_a_timeout_gets_that_of_the_cluster() {
    let limit = Duration::from_secs(2);
    let test = Test::start("[timeouts]\ntransaction = '2s'\n").await;
    for is_in_postgres in [true, false] {
        let began = Instant::now();
        let mut hung = test.verdict.transaction();
        let mut patient = test.verdict.begin(Duration::from_secs(60)).await.unwrap();
        for transaction in [&mut hung, &mut patient] {
            let work =
                async { if is_in_postgres { test.debit(transaction).await } else { test.credit(transaction).await } };
            timeout(MAX_WAIT, work).await.expect("the rows become free");
        }
        assert!(began.elapsed() >= limit);
        let reason = hung.commit().await.unwrap().reason.unwrap();
        assert!(reason.code == ReasonCode::Timeout && reason.text.contains("timeouts.transaction"), "{reason:?}");
        // It has been open for longer than the cluster's timeout.
        assert_eq!(patient.commit().await.unwrap().outcome, Outcome::Committed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn commits_are_refused_while_a_crash_could_lose_their_votes() {
    let test = Test::start("").await;
    // Transfers commit until the leader has read a setting, and a fast machine would empty the account.
    test.shop.superuser("shop").await.batch_execute("UPDATE account SET balance = 1000000").await.unwrap();
    assert_eq!(test.transfer().await.outcome, Outcome::Committed);

    let mut root = mysql_async::Conn::from_url(test.bank.url("root", "bank")).await.unwrap();
    root.query_drop("SET GLOBAL innodb_flush_log_at_trx_commit = 0").await.unwrap();
    test.wait_for_refusal("innodb_flush_log_at_trx_commit").await;
    root.query_drop("SET GLOBAL innodb_flush_log_at_trx_commit = 1").await.unwrap();
    test.wait_for_commit().await;

    let pool = postgres::pool(&test.shop.dsn("postgres", "shop"), 1).unwrap();
    let superuser = pool.get().await.unwrap();
    let alter = async |setting: &str| {
        superuser.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await.unwrap();
        superuser.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    };
    alter("fsync = off").await;
    test.wait_for_refusal("fsync").await;
    superuser.batch_execute("SET verdict.durable_storage = off").await.unwrap();
    alter("verdict.durable_storage = 'on'").await;
    test.wait_for_commit().await;
    assert_eq!(test.shop.prepared().await.len() + test.bank.prepared().await, 0);
}
