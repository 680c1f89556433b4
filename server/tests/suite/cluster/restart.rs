//! A restart has little of the log to apply again, however few entries hold the work.

use verdict_client::{HistoryQuery, Outcome, State};

use crate::support::{Cluster, name, stderr, verdict};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_megabytes_of_log_are_covered_by_a_snapshot_and_a_kill_leaves_no_gap_in_the_history() {
    let mut cluster = Cluster::start().await;
    let (verdict, mut xids) = (cluster.client(), Vec::new());
    let has_snapshots =
        |cluster: &Cluster| (1..=3).all(|node| cluster.data_folder(node).join("snapshot.manifest").exists());
    for _ in 0..27 {
        let mut transaction = verdict.transaction();
        for _ in 0..20 {
            transaction.add(name("seats"), vec![7; 4_000].into()).unwrap();
        }
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
        xids.push(transaction.xid());
    }
    cluster.wait_for("each node has a snapshot", has_snapshots).await;
    cluster.kill_nodes();
    cluster.start_nodes();
    for xid in &xids {
        cluster.wait_for_state(*xid, State::Ended).await;
    }
    let is_whole =
        async || verdict.history(HistoryQuery::default()).await.is_ok_and(|page| page.transactions.len() == xids.len());
    cluster.wait_until("the history has all transactions", is_whole).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_refuses_a_member_that_has_data() {
    let cluster = Cluster::start().await;
    cluster.wait_for_log(1, "recorded the cluster version").await;
    let bootstrap = |flags: &[&str]| verdict(["bootstrap", "--config"]).arg(cluster.config(1)).args(flags).output();
    let refused = bootstrap(&[]).unwrap();
    assert!(!refused.status.success() && stderr(&refused).contains("is in a cluster already"), "{refused:?}");
    assert!(bootstrap(&["--if-new"]).unwrap().status.success());
    assert!(!cluster.data_folder(1).join("bootstrap").exists());
}
