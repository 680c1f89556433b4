//! `verdict resource list` and `verdict resource check`.

use std::{fs, time::Duration};

use crate::support::{Cluster, database_tables, stderr, stdout, verdict};
use tokio::time::{Instant, sleep};
use verdict_testkit::postgres::PostgresServer;

fn list(cluster: &Cluster, options: &[&str]) -> String {
    let nodes = cluster.nodes.values().flat_map(|address| ["--node", address]);
    let output = verdict(["resource", "list"]).args(options).args(nodes).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    stdout(&output)
}

/// Lists the resources until `condition` holds of the bank.
async fn wait_for_bank(cluster: &Cluster, condition: impl Fn(&serde_json::Value) -> bool) -> serde_json::Value {
    let by = Instant::now() + Duration::from_secs(10);
    loop {
        let listed: serde_json::Value = serde_json::from_str(&list(cluster, &["-o", "json"])).unwrap();
        let bank = listed.as_array().unwrap().iter().find(|resource| resource["resource"] == "bank").unwrap().clone();
        if condition(&bank) {
            return bank;
        }
        assert!(Instant::now() < by, "{listed}; see {}", cluster.logs());
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn list_shows_a_branch_that_a_dead_application_left_and_when_it_is_presumed_aborted() {
    let mut server = PostgresServer::start(&["max_prepared_transactions=20"]).await;
    server.database("bank").await;
    let tables = database_tables(&[("bank", "postgres", server.dsn_file("bank"))], "sweep = \"200ms\"\n");
    let cluster = Cluster::start_with_config(&tables).await;
    assert_eq!(wait_for_bank(&cluster, |bank| bank["reached"] == true).await["prepared_count"], 0);

    let xid = cluster.client().new_xid();
    let gid = cluster.postgres_gid(xid).await;
    let xid = xid.to_string();
    let pay = "UPDATE account SET balance = balance - 5 WHERE id = 1";
    server.client("bank").await.batch_execute(&format!("BEGIN; {pay}; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    let held = wait_for_bank(&cluster, |bank| bank["prepared_count"] == 1).await["prepared"][0].clone();
    assert_eq!((held["xid"].as_str(), held["branch"].as_u64()), (Some(&*xid), Some(1)));
    assert_eq!((held["state"].as_str(), held["outcome"].as_str()), (Some("UNKNOWN"), None));
    let left = held["presumed_aborted_in_ms"].as_u64().unwrap();
    assert_eq!((left + held["held_ms"].as_u64().unwrap()).div_ceil(1_000), 90, "timeouts.grace: {held}");
    let text = list(&cluster, &[]);
    assert!(text.contains(&xid) && text.contains("presumed aborted in 1 min"), "{text}");

    // While the database is down, the list keeps what it held and adds the error.
    server.kill();
    // The first error may come from the connection that broke, the next from the attempt to connect again.
    let is_down = |error: &str| error.contains("no connection to PostgreSQL");
    let down = wait_for_bank(&cluster, |bank| bank["error"].as_str().is_some_and(is_down)).await;
    assert!(down["reached"] == false && down["prepared_count"] == 1, "{down}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn check_reports_the_settings_that_make_a_database_unsafe() {
    let mut good = PostgresServer::start(&["max_prepared_transactions=100"]).await;
    let bad = PostgresServer::start(&["max_prepared_transactions=0", "synchronous_commit=off"]).await;
    good.database("bank").await;
    bad.database("shop").await;
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("node.toml");
    let databases = [("bank", "postgres", good.dsn_file("bank")), ("shop", "postgres", bad.dsn_file("shop"))];
    let head = "cluster = \"test\"\nnode = 1\ndata = \"data\"\n[nodes]\n1 = \"127.0.0.1:1\"\n[resources]\n";
    fs::write(&config, format!("{head}{}", database_tables(&databases, ""))).unwrap();
    let check = |arguments: &[&str]| {
        let output = verdict(["resource", "check", "--config"]).arg(&config).args(arguments).output().unwrap();
        (output.status.code(), stdout(&output), stderr(&output))
    };
    let (code, table, _) = check(&["bank"]);
    assert_eq!(code, Some(0), "{table}");
    for line in ["max_prepared_transactions", "version", "lock_timeout", "SET lock_timeout = '5s'", "fsync"] {
        assert!(table.contains(line), "{line} in {table}");
    }
    let (code, table, _) = check(&["--all"]);
    assert_eq!(code, Some(1), "{table}");
    assert!(table.contains("write max_prepared_transactions = 60 in postgresql.conf"), "{table}");
    assert!(table.contains("a crash loses votes that were given"), "{table}");
    let (code, json, _) = check(&["shop", "-o", "json"]);
    let found: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((code, found[0]["resource"].as_str()), (Some(1), Some("shop")));
    assert_eq!(found[0]["settings"][2]["grade"], "ERROR", "{json}");
    let (code, _, error) = check(&["nobody"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("in the configuration, which has bank, shop"), "{error}");
    good.kill();
    let (code, table, _) = check(&["bank"]);
    assert_eq!(code, Some(1), "{table}");
    assert!(table.contains("bank: ERROR: bank: no connection to PostgreSQL"), "{table}");
    assert!(!folder.path().join("data").exists());
}
