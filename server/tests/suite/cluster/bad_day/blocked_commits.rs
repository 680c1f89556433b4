//! A database that can be read, but lets no branch end.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use verdict_client::Outcome;
use verdict_testkit::database_server::Product;

use super::*;
use crate::support::{commit, stderr};

const BRANCHES: usize = 12;

/// Checks the budgets for over two of the agent's timeouts, or in the full run for a minute.
async fn watch_budgets(cluster: &Cluster, mut count_sessions: impl AsyncFnMut() -> usize) {
    let until =
        Instant::now() + Duration::from_secs(if std::env::var_os("VERDICT_TEST_FULL").is_some() { 60 } else { 12 });
    let (verdict, mut counts) = (cluster.client(), Vec::new());
    while Instant::now() < until {
        counts.push(count_sessions().await);
        assert_eq!(commit(verdict.transaction(), &["seats", "wallet"], "work").await.outcome, Outcome::Committed);
        sleep(Duration::from_millis(250)).await;
    }
    // Followers log in for a moment.
    assert!(counts.windows(4).all(|counts| counts.iter().any(|count| *count <= CONNECTIONS)), "{counts:?}");
    assert_no_handover(cluster);
}

async fn decide(cluster: &Cluster, xids: &[Xid]) {
    let verdict = cluster.client();
    for xid in xids {
        assert_eq!(commit(verdict.resume(*xid), &["bank", "seats"], "").await.outcome, Outcome::Committed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn a_backups_lock_in_mariadb_costs_no_session_and_no_leader() {
    lock_for_a_backup(Product::Mariadb).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MySQL"]
async fn a_backups_lock_in_mysql_costs_no_session_and_no_leader() {
    lock_for_a_backup(Product::Mysql).await;
}

async fn lock_for_a_backup(product: Product) {
    let server = MariaDb::start_as(product, &[], |_| {}).await;
    let mut root = server.root("bank").await;
    root.query_drop("CREATE USER agent; GRANT ALL ON *.* TO agent").await.unwrap();
    std::fs::write(server.file("dsn"), server.url("agent", "bank")).unwrap();
    let cluster = start_cluster("mysql", server.file("dsn").into()).await;
    let (xids, mut sessions): (Vec<_>, _) = ((0..=BRANCHES).map(|_| cluster.client().new_xid()).collect(), Vec::new());
    for (account, xid) in (10..).zip(&xids) {
        sessions.push(prepare_in_mysql(&cluster, &server, *xid, account).await);
    }
    // Three applications live, and commit in their own sessions.
    sessions.truncate(3);
    root.query_drop("FLUSH TABLES WITH READ LOCK").await.unwrap();
    let commit_itself = |(mut session, name): (Conn, String)| {
        tokio::spawn(async move { session.query_drop(format!("XA COMMIT {name}")).await.and(session.ping().await) })
    };
    let healthy: Vec<_> = sessions.into_iter().map(commit_itself).collect();
    decide(&cluster, &xids[..BRANCHES]).await;

    let of_nodes = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'agent'";
    let repeated = "SELECT 1 FROM information_schema.PROCESSLIST WHERE INFO LIKE 'XA COMMIT%' \
                    GROUP BY UPPER(REPLACE(INFO, ' ', '')) HAVING COUNT(*) > 1";
    watch_budgets(&cluster, async || {
        assert_eq!(root.query_first::<u8, _>(repeated).await.unwrap(), None, "two statements for one branch");
        root.query_first(of_nodes).await.unwrap().unwrap()
    })
    .await;
    let report = wait_for_doctor(&cluster, "a backup's lock").await;
    assert!(!report.contains("cannot be read") && !report.contains("that prepared it"), "{report}");
    let cancelled = cluster.run(1, &["tx", "cancel", &xids[BRANCHES].to_string()]);
    assert!(cancelled.status.success(), "{}", stderr(&cancelled));

    root.query_drop("UNLOCK TABLES").await.unwrap();
    for session in healthy {
        session.await.unwrap().unwrap();
    }
    server.wait_for_prepared(0).await;
    assert_eq!(root.query_first("SELECT COUNT(*) FROM accounts").await.unwrap(), Some(2 + BRANCHES));
    wait_for_doctor(&cluster, "no problems found").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_missing_synchronous_standby_costs_no_session_and_no_leader() {
    let server = start_postgres(&[]).await;
    let (cluster, admin) = (start_cluster("postgres", server.dsn_file("bank")).await, server.superuser("bank").await);
    let xids: Vec<_> = (0..BRANCHES).map(|_| cluster.client().new_xid()).collect();
    for (account, xid) in (10..).zip(&xids) {
        prepare_in_postgres(&cluster, &server, *xid, account).await;
    }
    let wait_for_standbys = async |names: &str| {
        admin.batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await.unwrap();
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        server.wait_for_row(&format!("SELECT 1 WHERE current_setting('synchronous_standby_names') = '{names}'")).await;
    };
    wait_for_standbys("*").await;
    // Without the evidence that an SDK sends, the agent needs that of its own list.
    let listed = async || cluster.client().list_resources().await.unwrap()[0].prepared.len();
    cluster.wait_until("all are listed", async || listed().await == BRANCHES).await;
    decide(&cluster, &xids).await;
    watch_budgets(&cluster, async || sessions_of_nodes(&server).await).await;
    wait_for_doctor(&cluster, "synchronous standby").await;

    wait_for_standbys("").await;
    cluster.wait_until("all have ended", async || server.prepared().await.is_empty()).await;
    assert_eq!(server.balances("bank").await.len(), 2 + BRANCHES);
    cluster.wait_until("the pool shrinks", async || sessions_of_nodes(&server).await == 1).await;
    cluster
        .wait_until("all are settled", async || cluster.client().list_resources().await.unwrap()[0].unsettled == 0)
        .await;
    wait_for_doctor(&cluster, "no problems found").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn doctor_names_a_missing_standby_before_any_branch_is_prepared() {
    let server = start_postgres(&[]).await;
    let (cluster, admin) = (start_cluster("postgres", server.dsn_file("bank")).await, server.superuser("bank").await);
    for (names, expected) in [("gone", r#"the synchronous standby is "missing""#), ("", "no problems found")] {
        admin.batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await.unwrap();
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        wait_for_doctor(&cluster, expected).await;
    }
}
