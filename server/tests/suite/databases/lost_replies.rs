//! Databases that have prepared or committed a branch while the cluster does not know it.

use std::time::Duration;

use crate::support::{Cluster, database_tables, name};
use tokio::time::{Instant, sleep};
use verdict_client::{Options, Outcome, Settlement, State, TransactionStatus, Verdict, Xid};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable as _},
    postgres::{Postgres, pool},
};
use verdict_testkit::{
    database_proxy::{CommitMessage, DatabaseProxy},
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

/// How long a branch may stay prepared. The periodic sweep alone, as configured here, would need a minute.
const BOUND: Duration = Duration::from_secs(5);

const PAY: &str = "UPDATE account SET balance = balance - 5 WHERE id = 1";

async fn start_cluster(server: &PostgresServer) -> Cluster {
    let keys = "sweep = \"200ms\"\nsettle_after = \"60s\"\n";
    let tables = database_tables(&[("bank", "postgres", server.dsn_file("bank"))], keys);
    Cluster::start_with_config(&format!("{tables}[timeouts]\nsettle_grace = \"300ms\"\n")).await
}

async fn check_nothing_stays_prepared(server: &PostgresServer, cluster: &Cluster) {
    let by = Instant::now() + BOUND;
    while !server.prepared().await.is_empty() {
        assert!(Instant::now() < by, "{:?} is still prepared; see {}", server.prepared().await, cluster.logs());
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_whose_prepared_reply_was_lost_is_rolled_back_when_its_database_is_up_again() {
    let mut server = PostgresServer::start(&["max_prepared_transactions=20"]).await;
    server.database("bank").await;
    let mut cluster = start_cluster(&server).await;
    let mut proxy = DatabaseProxy::start(server.port).await;
    proxy.hold(&[CommitMessage::Prepared]);
    let dsn = server.dsn(APP, "bank").replace(&server.port.to_string(), &proxy.port.to_string());
    let verdict = cluster.client().with_deadline(Duration::from_secs(1));
    let bank = Postgres::open(&verdict, name("bank"), pool(&dsn, 2).unwrap()).await.unwrap();
    let mut payment = verdict.transaction();
    let xid = payment.xid();
    let session = bank.enlist(&mut payment).await.unwrap();
    session.connection().await.unwrap().batch_execute(PAY).await.unwrap();

    let committing = tokio::spawn(async move { payment.commit().await });
    proxy.wait_for(CommitMessage::Prepared).await;
    server.kill();
    proxy.release(false);
    assert_eq!(committing.await.unwrap().unwrap().outcome, Outcome::Aborted);
    let status = cluster.client().get(xid).await.unwrap();
    assert_eq!(status.state, State::Decided, "{status:?}");
    assert_eq!((status.branches[0].vote, status.branches[0].settlement), (None, None));

    // The next leader also knows that the branch may be prepared.
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.leader().await;
    server.start_again().await;
    check_nothing_stays_prepared(&server, &cluster).await;
    assert_eq!(server.balances("bank").await[0], "100");
    cluster.wait_for_state(xid, State::Ended).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_that_is_prepared_after_the_end_of_its_transaction_is_rolled_back_at_once() {
    let server = PostgresServer::start(&["max_prepared_transactions=20"]).await;
    server.database("bank").await;
    let cluster = start_cluster(&server).await;
    let payment = cluster.client().transaction();
    assert_eq!(payment.rollback("it takes too long").await.unwrap().outcome, Outcome::Aborted);
    let gid = cluster.postgres_gid(payment.xid()).await;
    server.client("bank").await.batch_execute(&format!("BEGIN; {PAY}; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    check_nothing_stays_prepared(&server, &cluster).await;
}

/// Moves 5 from PostgreSQL to MariaDB.
async fn transfer(nodes: Vec<String>, dsn: String, url: String) -> (Xid, Outcome) {
    let verdict = Verdict::new(Options::new(nodes)).unwrap();
    let accounts = Postgres::open(&verdict, name("accounts"), pool(&dsn, 1).unwrap()).await.unwrap();
    let ledger = Mysql::open(&verdict, name("ledger"), mysql::pool(&url, 1).unwrap()).await.unwrap();
    let mut transfer = verdict.transaction();
    let (from, to) = (accounts.enlist(&mut transfer).await.unwrap(), ledger.enlist(&mut transfer).await.unwrap());
    from.connection().await.unwrap().batch_execute(PAY).await.unwrap();
    to.connection().await.unwrap().query_drop("UPDATE accounts SET balance = balance + 5 WHERE id = 1").await.unwrap();
    (transfer.xid(), transfer.commit().await.unwrap().outcome)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_transaction_whose_branches_were_committed_before_all_nodes_died_ends_without_a_warning() {
    let postgres = PostgresServer::start(&["max_prepared_transactions=20"]).await;
    postgres.database("bank").await;
    let mariadb = MariaDb::start().await;
    let databases = [("accounts", "postgres", postgres.dsn_file("bank")), ("ledger", "mariadb", mariadb.url_file())];
    // The cluster leaves the branches to the application for longer than it takes to kill all nodes.
    let config = format!("{}[timeouts]\nsettle_grace = \"3s\"\n", database_tables(&databases, ""));
    let mut cluster = Cluster::start_with_config(&config).await;
    let mut proxies = [DatabaseProxy::start(postgres.port).await, DatabaseProxy::start(mariadb.port).await];
    proxies.iter_mut().for_each(|proxy| proxy.hold(&[CommitMessage::Settle]));
    let dsn = postgres.dsn(APP, "bank").replace(&postgres.port.to_string(), &proxies[0].port.to_string());
    let url = mariadb.url("root", "bank").replace(&mariadb.port.to_string(), &proxies[1].port.to_string());

    // The application has a runtime of its own. Its shutdown also stops the reports that the client still sends.
    let application = tokio::runtime::Runtime::new().unwrap();
    let committing = application.spawn(transfer(cluster.nodes.values().cloned().collect(), dsn, url));
    for proxy in &mut proxies {
        proxy.wait_for(CommitMessage::Settle).await;
    }
    cluster.kill_nodes();
    proxies.iter_mut().for_each(|proxy| proxy.release(true));
    let (xid, outcome) = committing.await.unwrap();
    application.shutdown_background();
    assert_eq!(outcome, Outcome::Committed);
    assert_eq!((postgres.prepared().await.len(), mariadb.prepared().await), (0, 0));
    assert_eq!((&*postgres.balances("bank").await[0], mariadb.balances().await[0]), ("95", 105));

    cluster.start_nodes();
    cluster.leader().await;
    let restarted = cluster.client().get(xid).await.unwrap();
    assert_eq!(restarted.state, State::Decided, "no settlement was logged");
    assert!(restarted.branches.iter().all(|branch| branch.settlement.is_none()), "{restarted:?}");
    let has_ended = |status: &TransactionStatus| {
        for branch in &status.branches {
            assert!(matches!(branch.settlement, None | Some(Settlement::Done)), "{branch:?}");
            assert_eq!(branch.last_error, "");
        }
        status.state == State::Ended
    };
    cluster.wait_for_status(xid, "ended", has_ended).await;
    for node in cluster.nodes.keys() {
        let log = cluster.log(*node);
        let warns = |line: &&str| line.contains(&xid.to_string()) && (line.contains("WARN") || line.contains("ERROR"));
        assert_eq!(log.lines().filter(warns).collect::<Vec<_>>(), [""; 0], "node {node}");
    }
    assert_eq!((&*postgres.balances("bank").await[0], mariadb.balances().await[0]), ("95", 105), "settled once");
}
