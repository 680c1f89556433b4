//! Ordinary events in production, with default timeouts: the nodes keep their budgets, and `doctor` names the cause.

mod blocked_commits;
mod idle;
mod routine_changes;
mod slow_disks;

use std::path::PathBuf;

use verdict_client::Xid;
use verdict_participant::mysql::mysql_async::{Conn, prelude::Queryable as _};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{PostgresServer, texts},
};

use crate::support::{Cluster, STEADY_LEADER, database_tables, stdout};

/// The default of `connections`.
const CONNECTIONS: usize = 8;

/// Returns when all nodes have found the resource `bank`.
async fn start_cluster(kind: &str, dsn_file: PathBuf) -> Cluster {
    let cluster = Cluster::start_with_config(&(database_tables(&[("bank", kind, dsn_file)], "") + STEADY_LEADER)).await;
    for node in 1..=3 {
        cluster.wait_for_log(node, "connected to the expected database").await;
    }
    let is_swept = async || {
        let resources = cluster.client().list_resources().await.unwrap();
        resources.iter().any(|it| it.resource.as_str() == "bank" && it.reached)
    };
    cluster.wait_until("the leader has swept the database", is_swept).await;
    cluster
}

async fn start_postgres(settings: &[&str]) -> PostgresServer {
    let server = PostgresServer::start(&[&["max_prepared_transactions=60"], settings].concat()).await;
    server.database("bank").await;
    server
}

/// The xid of an application that has promised holds, and sends none.
fn dead_xid(cluster: &Cluster) -> Xid {
    cluster.client().new_xid().marked()
}

async fn prepare_in_postgres(cluster: &Cluster, server: &PostgresServer, xid: Xid, account: usize) {
    let gid = cluster.postgres_gid(xid).await;
    let prepare = format!("BEGIN; INSERT INTO account VALUES ({account}, 1); PREPARE TRANSACTION '{gid}'");
    server.client("bank").await.batch_execute(&prepare).await.unwrap();
}

/// Returns the session, and the name of its branch.
async fn prepare_in_mysql(cluster: &Cluster, server: &MariaDb, xid: Xid, account: usize) -> (Conn, String) {
    let id = cluster.client_of(cluster.leader().await).cluster_status().await.unwrap().cluster.unwrap();
    let key = format!("X'{}{}', X'00000001{}'", hex::encode(id.0), hex::encode(xid.as_bytes()), hex::encode("bank"));
    let (mut session, name) = (server.root("bank").await, format!("{key}, 1448232020"));
    let prepare = format!(
        "XA START {name}; INSERT INTO accounts VALUES ({account}, 1); \
         INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ({key}, CONNECTION_ID()); XA END {name}; XA PREPARE {name}"
    );
    session.query_drop(prepare).await.unwrap();
    (session, name)
}

async fn sessions_of_nodes(server: &PostgresServer) -> usize {
    texts(&server.superuser("postgres").await, "SELECT pid FROM pg_stat_activity WHERE usename = 'app'").await.len()
}

/// Returns all that `doctor` has printed with the text.
async fn wait_for_doctor(cluster: &Cluster, text: &str) -> String {
    let mut printed = String::new();
    let prints_it = async || {
        let earlier = std::mem::replace(&mut printed, stdout(&cluster.run(1, &["doctor"])));
        if earlier.len() != printed.len() {
            println!("{printed}");
        }
        printed.contains(text)
    };
    cluster.wait_until(&format!("doctor says {text:?}"), prints_it).await;
    printed
}

fn assert_no_handover(cluster: &Cluster) {
    assert!((1..=3).all(|node| !cluster.log(node).contains("the leadership over")), "{}", cluster.logs());
}
