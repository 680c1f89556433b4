//! Versions and digests on three real nodes. Upgrades of released data are tested in `tests/releases`.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use verdict_node::PROGRAM;
use verdict_raft_log::files::{RealDisk, SnapshotStore};

use crate::support::{Cluster, MAX_WAIT, commit, http, stderr, stdout, verdict};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_has_the_highest_version_and_shows_it() {
    let cluster = Cluster::start().await;
    _ = commit(cluster.client().transaction(), &["seats"], "1").await;
    assert_eq!(stdout(&verdict(["--version"]).output().unwrap()), format!("verdict {PROGRAM}\n"));
    let program = format!("{PROGRAM}, up to version 10");
    let shows = |text: String, version: &str| text.matches(&program).count() == 3 && text.contains(version);
    cluster.wait_for("the status", |it| shows(stdout(&it.run(1, &["cluster", "status"])), "version       10\n")).await;
    cluster.wait_for("the doctor", |it| shows(stdout(&it.run(1, &["doctor"])), "cluster version 10\n")).await;
    let page = |request| http(&cluster.http[&1], request, &[], "").body;
    cluster.wait_for("the console", |_| shows(page("GET /cluster"), "Cluster version 10")).await;
    assert!(page("GET /metrics").contains("verdict_cluster_version 10"));

    assert_eq!(stdout(&cluster.run(2, &["cluster", "upgrade"])), "the cluster is at version 10 already\n");
    let refused = cluster.run(2, &["cluster", "upgrade", "--without", "9"]);
    assert!(stderr(&refused).contains("the cluster has no node 9"), "{refused:?}");
}

/// I17
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_node_whose_ledger_differs_is_reported_full_tier() {
    const DIGEST_EVERY: Duration = Duration::from_secs(60);
    let mut cluster = Cluster::start_with_config("[log]\nsnapshot_every = 5\n").await;
    assert!(cluster.run(1, &["cluster", "limits", "set", "keys=7"]).status.success());
    let client = cluster.client();
    let has_audit_in_snapshot = async || {
        _ = commit(client.transaction(), &["seats"], "1").await;
        let manifest = std::fs::read(cluster.data_folder(3).join("snapshot.manifest")).unwrap_or_default();
        String::from_utf8_lossy(&manifest).contains("audit-")
    };
    cluster.wait_until("node 3 has a snapshot with the audit", has_audit_in_snapshot).await;
    assert!(!stdout(&cluster.run(1, &["doctor"])).contains("differ"));

    cluster.stop(3).await;
    let (mut store, _) = SnapshotStore::open(Arc::new(RealDisk::open(cluster.data_folder(3)).unwrap())).unwrap();
    let mut manifest = store.current().unwrap().clone();
    manifest.sections.retain(|section| !section.id.as_str().starts_with("audit-"));
    store.commit(manifest).unwrap();
    drop(store);
    cluster.start_node(3);

    let reported = async {
        loop {
            _ = commit(client.transaction(), &["seats"], "1").await;
            let report = stdout(&cluster.run(1, &["doctor"]));
            if report.contains("nodes 1 and 3 differ") && report.contains("nodes 2 and 3 differ") {
                return report;
            }
            sleep(Duration::from_secs(2)).await;
        }
    };
    let report = timeout(DIGEST_EVERY + MAX_WAIT, reported).await.unwrap_or_else(|_| panic!("{}", cluster.logs()));
    assert!(!report.contains("nodes 1 and 2"), "{report}");
    let metrics: String = cluster.http.values().map(|node| http(node, "GET /metrics", &[], "").body).collect();
    assert!(metrics.contains("verdict_differing_ledgers 1") || metrics.contains("verdict_differing_ledgers 2"));
}

/// A rolling restart must fail no call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_not_replayed_its_log_does_not_refuse_a_token() {
    let mut cluster = Cluster::start().await;
    let token = stdout(&cluster.run(1, &["token", "create", "till", "--role", "client"]));
    let status =
        |cluster: &Cluster, token: &str| cluster.run(1, &["cluster", "status", "--token", token, "--timeout", "1s"]);
    cluster.kill_nodes();
    cluster.start_node(1);
    cluster.client_of(1).with_deadline(MAX_WAIT).cluster_status().await.unwrap();
    let unanswered = status(&cluster, token.trim());
    assert_eq!(unanswered.status.code(), Some(3), "{unanswered:?}");
    cluster.start_node(2);
    cluster.wait_for("the token is accepted", |it| status(it, token.trim()).status.success()).await;
    cluster.wait_for("another is refused", |it| stderr(&status(it, "vdt_till_0")).contains("is not valid")).await;
}
