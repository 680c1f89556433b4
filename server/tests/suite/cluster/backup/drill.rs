//! The drill: transfers and sagas go on after a backup, all nodes are lost, and the documented steps leave the data whole.
//!
//! Proxies hold back outcomes, so that the loss finds one transfer committed only in PostgreSQL, one only in MariaDB, and
//! one in neither.

use std::{collections::BTreeSet, fs};

use serde_json::Value;
use verdict_client::{Options, Outcome, SagaOutcome, State, Transaction, Verdict};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable as _},
    postgres::{self, Postgres},
};
use verdict_testkit::{
    database_proxy::{CommitMessage, DatabaseProxy},
    mariadb::MariaDb,
    postgres::{APP, PostgresServer, texts},
};

use super::{assert_refused, succeeded};
use crate::{
    sagas::basics::two_steps,
    support::{Cluster, database_tables, name},
};

const TABLES: &str = "CREATE TABLE moves (xid VARCHAR(36) PRIMARY KEY); \
                      CREATE TABLE purses (id INT PRIMARY KEY, balance INT NOT NULL); \
                      INSERT INTO purses VALUES (0, 100), (1, 100), (2, 100)";

fn connection_strings([postgres, mariadb]: [u16; 2]) -> [String; 2] {
    [
        format!("host=127.0.0.1 port={postgres} user={APP} dbname=shop"),
        format!("mysql://root@127.0.0.1:{mariadb}/bank?prefer_socket=false"),
    ]
}

/// Moves 1 from PostgreSQL to MariaDB, and writes its xid into both. It is not committed yet.
async fn transfer(verdict: &Verdict, ports: [u16; 2], purse: usize) -> Transaction {
    let [dsn, url] = connection_strings(ports);
    let accounts = Postgres::open(verdict, name("accounts"), postgres::pool(&dsn, 2).unwrap()).await.unwrap();
    let ledger = Mysql::open(verdict, name("ledger"), mysql::pool(&url, 2).unwrap()).await.unwrap();
    let mut transfer = verdict.transaction();
    let (from, to) = (accounts.enlist(&mut transfer).await.unwrap(), ledger.enlist(&mut transfer).await.unwrap());
    let xid = transfer.xid();
    let work = |sign| {
        [
            format!("UPDATE purses SET balance = balance {sign} 1 WHERE id = {purse}"),
            format!("INSERT INTO moves VALUES ('{xid}')"),
        ]
    };
    for (debit, credit) in work('-').into_iter().zip(work('+')) {
        from.connection().await.unwrap().execute(debit.as_str(), &[]).await.unwrap();
        to.connection().await.unwrap().query_drop(credit).await.unwrap();
    }
    transfer
}

/// The rows of a query with one column of text, in each database.
async fn read(postgres: &PostgresServer, mariadb: &MariaDb, query: &str) -> [BTreeSet<String>; 2] {
    let in_mariadb: Vec<String> = mariadb.root("bank").await.query(query).await.unwrap();
    let in_postgres = texts(&postgres.client("shop").await, query).await;
    [in_postgres.into_iter().flatten().collect(), in_mariadb.into_iter().collect()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn the_balances_add_up_after_all_nodes_were_lost() {
    let (postgres, mariadb) = (PostgresServer::start(&["max_prepared_transactions=20"]).await, MariaDb::start().await);
    postgres.database("shop").await;
    postgres.client("shop").await.batch_execute(TABLES).await.unwrap();
    mariadb.root("bank").await.query_drop(TABLES).await.unwrap();
    let moves = async || read(&postgres, &mariadb, "SELECT xid FROM moves").await;
    let prepared = async || [postgres.prepared().await.len(), mariadb.prepared().await];
    let mut proxies = [DatabaseProxy::start(postgres.port).await, DatabaseProxy::start(mariadb.port).await];
    let (direct, proxied) = ([postgres.port, mariadb.port], [proxies[0].port, proxies[1].port]);
    let databases = [("accounts", "postgres", postgres.dsn_file("shop")), ("ledger", "mariadb", mariadb.url_file())];
    let point_nodes_at = |ports| {
        for ((_, _, file), text) in databases.iter().zip(connection_strings(ports)) {
            fs::write(file, text).unwrap();
        }
    };
    point_nodes_at(proxied);
    let mut cluster = Cluster::start_with_config(&database_tables(&databases, "")).await;
    let verdict = cluster.client();
    assert_eq!(transfer(&verdict, direct, 0).await.commit().await.unwrap().outcome, Outcome::Committed);

    // One saga is in the backup and commits after it. Another begins after it, and gets halfway.
    cluster.control("wallet").set_down(true);
    let (known, lost) = (two_steps(&verdict, "known"), two_steps(&verdict, "lost"));
    known.submit().await.unwrap();
    succeeded(&cluster.admin_command(&format!("backup {}", cluster.backup_file())));
    cluster.control("wallet").set_down(false);
    cluster.wait_for_state(known.xid(), State::Ended).await;
    cluster.control("wallet").set_down(true);
    lost.submit().await.unwrap();
    let (known, lost) = (known.xid(), lost.xid());
    cluster.wait_for("the first step", |it| it.runs("seats", lost, 1) == (1, 0)).await;
    assert_eq!(transfer(&verdict, direct, 0).await.commit().await.unwrap().outcome, Outcome::Committed);

    let mut transfers = Vec::new();
    for (purse, ports) in [[direct[0], proxied[1]], [proxied[0], direct[1]], proxied].into_iter().enumerate() {
        transfers.push(transfer(&verdict, ports, purse).await);
    }
    proxies.iter_mut().for_each(|proxy| proxy.hold(&[CommitMessage::Settle]));
    let applications: Vec<_> = transfers.into_iter().map(|it| tokio::spawn(async move { it.commit().await })).collect();
    let are_half_done = async || moves().await.map(|rows| rows.len()) == [3, 3] && prepared().await == [2, 2];
    cluster.wait_until("the transfers are half done", are_half_done).await;
    cluster.kill_nodes();
    for application in applications {
        application.abort();
        drop(application.await);
    }
    for node in cluster.nodes.keys() {
        fs::remove_dir_all(cluster.data_folder(*node)).unwrap();
    }
    proxies.iter_mut().for_each(|proxy| proxy.release(false));
    point_nodes_at(direct);

    cluster.start_restored().await;
    cluster.control("wallet").set_down(false);
    assert_eq!(prepared().await, [2, 2]);
    let list: Value = serde_json::from_str(&succeeded(&cluster.admin_command("tx thaw -o json"))).unwrap();
    let frozen = list["transactions"].as_array().unwrap();
    assert_eq!((frozen.len(), frozen.iter().filter(|it| it["proven"][0] == "COMMITTED").count()), (4, 1), "{list}");
    for transfer in frozen.iter().filter(|it| it["saga"] == false) {
        let xid = transfer["xid"].as_str().unwrap();
        let thaw = |outcome| cluster.admin_command(&format!("tx thaw {xid} --outcome {outcome} --force"));
        if transfer["proven"][0] == "COMMITTED" {
            assert_refused(&thaw("aborted"), "an outcome never changes");
        }
        let is_visible = moves().await.iter().any(|rows| rows.contains(xid));
        succeeded(&thaw(if is_visible { "committed" } else { "aborted" }));
    }
    succeeded(&cluster.admin_command(&format!("tx thaw {known} --outcome committed --finished 1,2 --force")));
    succeeded(&cluster.admin_command("restore release --force"));
    assert_refused(&cluster.admin_command("restore close"), &format!("{lost}, which has left 1=seats:done"));
    succeeded(&cluster.admin_command(&format!("tx thaw {lost} --outcome aborted --branch 1=seats --force")));
    succeeded(&cluster.admin_command("restore close"));
    cluster.wait_until("nothing is prepared", async || prepared().await == [0, 0]).await;
    cluster.wait_for("the lost saga is undone", |it| it.runs("seats", lost, 1) == (1, 1)).await;

    // None of these clients has heard of the restore.
    let new_client = || Verdict::new(Options::new(cluster.nodes.values().cloned())).unwrap();
    let verdict = new_client();
    assert!(new_client().begin_once("new", Default::default()).await.is_ok());
    assert!(matches!(two_steps(&new_client(), "known").run().await, Ok(SagaOutcome::Committed(_))));
    assert!(new_client().transaction().rollback("unwanted").await.unwrap_err().is_misdated());
    let mut early = verdict.transaction();
    let known_to_application = early.xid();
    let pool = postgres::pool(&connection_strings(direct)[0], 2).unwrap();
    let session = Postgres::open(&verdict, name("accounts"), pool).await.unwrap().enlist(&mut early).await.unwrap();
    session.connection().await.unwrap().execute("DELETE FROM purses", &[]).await.unwrap();
    assert!(early.commit().await.unwrap_err().is_misdated());
    assert_eq!(early.xid(), known_to_application);
    assert_eq!(prepared().await, [0, 0]);
    assert_eq!(transfer(&verdict, direct, 0).await.commit().await.unwrap().outcome, Outcome::Committed);
    assert!(matches!(two_steps(&verdict, "known").run().await, Ok(SagaOutcome::Committed(_))));
    assert_eq!(cluster.effects("wallet").reserved.len(), 1, "the key of the known saga prevents a second run");
    assert_eq!([cluster.runs("seats", known, 1), cluster.runs("wallet", known, 2)], [(1, 0); 2]);
    let [debited, credited] = moves().await;
    assert_eq!(debited, credited);
    let sums = read(&postgres, &mariadb, "SELECT CONCAT(SUM(balance)) FROM purses").await;
    assert_eq!(sums, ["295", "305"].map(|sum| BTreeSet::from([sum.to_owned()])));
}
