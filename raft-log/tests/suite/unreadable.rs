//! A replica stops at an entry or a snapshot that its state machine cannot read, and names the reason.

use verdict_raft_log::{Options, Replica};

use crate::support::cluster::Cluster;
use crate::support::{UNREADABLE_ENTRY, UNREADABLE_IN_SNAPSHOT, leader, status_where};

async fn stop_reason(replica: &Replica) -> String {
    status_where(replica, "a stop", |status| status.stopped.is_some()).await.stopped.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_entry_stops_the_replica() {
    let cluster = Cluster::on_simulated_disks(|_| {}).await;
    cluster.write(&cluster.replicas, "before").await;
    let leads = leader(&cluster.replicas).await;
    leads.propose(UNREADABLE_ENTRY.into()).await.unwrap_err();
    let reason = stop_reason(&leads).await;
    assert!(reason.contains(UNREADABLE_ENTRY), "{reason}");
    assert_eq!(cluster.entries(leads.status().node).last().unwrap(), "before");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_snapshot_stops_its_receiver_only() {
    let small = |options: &mut Options| (options.snapshot_every, options.keep_entries) = (20, 5);
    let mut cluster = Cluster::on_simulated_disks(small).await;
    cluster.write(&cluster.replicas, "before").await;
    cluster.wait_until_equal().await;
    let behind = cluster.others(leader(&cluster.replicas).await.status().node)[0].status().node;
    let (at, others) = (cluster.stop(behind).await, cluster.others(behind));
    for _ in 0..100 {
        cluster.write(&others, UNREADABLE_IN_SNAPSHOT).await;
    }
    for other in &others {
        status_where(other, "a purged log", |status| status.purged.is_some_and(|at| at.index > 50)).await;
    }
    cluster.restart(behind).await;
    let reason = stop_reason(&cluster.replicas[at]).await;
    assert!(reason.contains(UNREADABLE_IN_SNAPSHOT), "{reason}");
    cluster.write(&others, "after").await;
    cluster.end().await;
}
