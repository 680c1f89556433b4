//! Storage that all nodes share has become slow.

use std::{fs, process::Command};

use verdict_client::Outcome;

use super::*;
use crate::support::{MAX_WAIT, PendingCommit, RESOURCES, http};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn with_all_disks_slow_commits_go_on_under_one_leader() {
    let folder = tempfile::tempdir().unwrap();
    let [library, flag] = ["slow.so", "flag"].map(|file| folder.path().join(file).display().to_string());
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/suite/cluster/bad_day/slow_syncs.c");
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o", &library, source]).status().unwrap().success());
    let mut cluster = Cluster::start_steady(&RESOURCES, &[]).await;
    cluster.environment.extend([("LD_PRELOAD", library), ("SLOW_FLAG", flag.clone())]);
    cluster.kill_nodes();
    cluster.start_nodes();
    let verdict = cluster.client().with_deadline(MAX_WAIT);
    let commit =
        async || assert_eq!(PendingCommit::start(&verdict, &["seats", "wallet"]).outcome().await, Outcome::Committed);
    commit().await;
    wait_for_doctor(&cluster, "no problems found").await;
    let term = verdict.cluster_status().await.unwrap().term;

    fs::write(&flag, "").unwrap();
    for _ in 0..2 {
        tokio::join!(commit(), commit(), commit());
        assert!(cluster.http.values().all(|node| http(node, "GET /readyz", &[], "").status == 200));
    }
    wait_for_doctor(&cluster, "other disks are slow too").await;
    assert_eq!(verdict.cluster_status().await.unwrap().term, term);
    assert_no_handover(&cluster);
}
