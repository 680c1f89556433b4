//! A leader whose disk hangs hands over, but only if the others have faster disks. They may all share the storage.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use verdict_raft_log::{NodeId, Replica};

use super::{CHECK_EVERY, transfer};
use crate::cluster::GrpcPeers;

/// How long a leader waits for one operation of its disk. Idle peers have begun one by then.
const MAX_DISK_WAIT: Duration = Duration::from_millis(1_500);
/// A faster disk needs less than this part of the time that this node has waited.
const FASTER_BY: u32 = 4;

/// Never returns.
pub(crate) async fn watch(replica: Replica, peers: Arc<GrpcPeers>) {
    loop {
        let waited = replica.disk_wait();
        if waited >= MAX_DISK_WAIT {
            let faster = faster_voters(&replica, &peers, waited).await;
            let is_needed = faster.len() <= peers.roster.voters().len() / 2;
            replica.report_slow_peers(is_needed && peers.nodes().next().is_some());
            let status = replica.status();
            if status.leads() && !is_needed {
                let able = status.members.iter().filter(|member| faster.contains(&member.node));
                // Raft chooses best among equals, because it knows which have replied lately.
                let are_equal = faster.len() + 1 == peers.roster.voters().len();
                let successor = able.max_by_key(|member| member.matched).filter(|_| !are_equal);
                transfer(&replica, &peers, successor.map(|it| it.node), "its disk does not answer", &[]).await;
            }
        }
        sleep(MAX_DISK_WAIT.checked_sub(waited).unwrap_or(CHECK_EVERY) + Duration::from_millis(1)).await;
    }
}

/// A node that does not answer the question may be faster.
async fn faster_voters(replica: &Replica, peers: &GrpcPeers, waited: Duration) -> Vec<NodeId> {
    let (own, latencies) = (replica.status().node, peers.ask_disk_latencies().await);
    let is_slow = |voter: &NodeId| {
        *voter == own
            || latencies.iter().any(|(node, ms)| node == voter && Duration::from_millis(*ms) >= waited / FASTER_BY)
    };
    peers.roster.voters().into_iter().filter(|voter| !is_slow(voter)).collect()
}
