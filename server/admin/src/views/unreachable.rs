//! Tells nodes that are down from those that only this program does not reach, as from behind a load balancer.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use verdict_client::ClusterStatus;

use super::cluster::{Reply, ask_node};
use crate::connect::{ClientError, Target};

/// How many new connections an address gets that may be a balancer's.
const DIALS: u32 = 16;

/// Returns the nodes that do not count as down without a reply. Adds the replies that new connections to a balancer get.
pub(super) async fn find(target: &Target, replies: &mut BTreeMap<u64, Reply>) -> Result<BTreeSet<u64>, ClientError> {
    let (mut alive, mut updated) = (BTreeSet::new(), BTreeSet::new());
    let serving = replies.values().map(|reply| &reply.status).filter(|status| status.not_serving.is_none());
    let Some(best) = serving.max_by_key(|status| (status.term, leads(status))).cloned() else { return Ok(alive) };
    let members: BTreeSet<u64> = best.nodes.iter().map(|member| member.node).collect();
    if members.iter().all(|node| replies.contains_key(node)) {
        return Ok(alive);
    }
    let is_direct =
        replies.len() > target.nodes.len() || best.nodes.iter().any(|it| target.nodes.contains(&it.address));
    // The first replies are too old: a node may have died just before them.
    let (mut addresses, dials): (Vec<&String>, _) = if is_direct {
        (best.nodes.iter().filter(|it| it.node == best.node).map(|it| &it.address).collect(), 1)
    } else {
        (target.nodes.iter().collect(), DIALS)
    };
    for _ in 0..dials {
        let more = try_join_all(addresses.iter().map(|address| ask_node(target, address))).await?;
        addresses =
            addresses.into_iter().zip(&more).filter_map(|(address, reply)| reply.as_ref().and(Some(address))).collect();
        for reply in more.into_iter().flatten() {
            alive.extend(reply.version.iter().flat_map(|version| version.live_peers.iter().copied()));
            // Beside one newer reply, the other nodes would seem to be behind. So all are replaced, or none.
            if !is_direct {
                updated.insert(reply.status.node);
                replies.insert(reply.status.node, reply);
            }
        }
        if updated == members {
            break;
        }
    }
    // A follower knows nothing of the other followers.
    let has_leader = best.leader.is_some_and(|leader| alive.contains(&leader));
    Ok(if !is_direct && has_leader && !replies.values().any(|reply| leads(&reply.status)) { members } else { alive })
}

fn leads(status: &ClusterStatus) -> bool {
    status.leader == Some(status.node)
}
