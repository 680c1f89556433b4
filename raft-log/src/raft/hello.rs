//! The message with which a starting node asks the others what they know about it.
//!
//! ```text
//!   starting node                                              every other node
//!      │── Hello: configured members, last log entry ─────────►│  checks that both belong to one cluster
//!      │◄── HelloReply: its vote, its last log entry, up to ───│
//!      │    where the starting node's log was durable
//! ```
//!
//! A `Hello` changes nothing at the receiver, so late and repeated ones are harmless.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::log_storage::LogStorage;
use super::options::Options;
use super::types::LogId;
use super::wire::{self, Hello, HelloReply};
use crate::{LinkError, Member, MessageKind, NodeId, PeerLink};

/// How often the message is sent to a peer that does not reply: a single one may be lost.
const ATTEMPTS: u32 = 3;

/// How far each peer's log is known to have been durable since this process started. A follower acknowledges entries to
/// the leader, and the leader's messages contain how far its own log is flushed.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerLogs(Arc<Mutex<BTreeMap<NodeId, PeerLog>>>);

#[derive(Debug)]
struct PeerLog {
    up_to: LogId,
    /// Whether it was already logged that the peer lost these entries.
    logged: bool,
}

impl PeerLogs {
    /// The highest entry counts, so a late or repeated message changes nothing, nor does one of a former leader.
    pub(crate) fn record(&self, peer: NodeId, up_to: LogId) {
        let mut all = self.0.lock();
        let known = all.entry(peer).or_insert(PeerLog { up_to, logged: false });
        *known = PeerLog { up_to: up_to.max(known.up_to), logged: false };
    }

    /// How far the peer's log is known to have been durable. Logs a warning if the log now ends before that, with
    /// `last`.
    fn acknowledged_by(&self, peer: NodeId, last: Option<LogId>) -> Option<LogId> {
        let mut all = self.0.lock();
        let known = all.get_mut(&peer)?;
        if last < Some(known.up_to) && !std::mem::replace(&mut known.logged, true) {
            tracing::warn!(
                %peer, acknowledged = known.up_to.index, found = last.map(|last| last.index),
                "a node restarted without log entries that it had acknowledged; it neither votes nor acknowledges \
                 entries until it has them again"
            );
        }
        Some(known.up_to)
    }
}

/// Replies to a starting node, or explains why it does not belong to this cluster.
pub(crate) fn reply(
    options: &Options,
    store: &LogStorage,
    members: &[Member],
    peer_logs: &PeerLogs,
    from: NodeId,
    hello: &Hello,
) -> Result<HelloReply, String> {
    let last = store.last();
    check_member(options, members, from)?;
    if !has_data(last) && !has_data(hello.last) && !options.join_existing && options.members != hello.members {
        return Err(format!(
            "node {} lists the nodes {}, and node {from} lists {}: a new cluster needs the same list on each node",
            options.node,
            format_members(&options.members),
            format_members(&hello.members)
        ));
    }
    Ok(HelloReply { vote: store.vote(), last, acknowledged: peer_logs.acknowledged_by(from, hello.last) })
}

fn check_member(options: &Options, members: &[Member], from: NodeId) -> Result<(), String> {
    // The log lists the members once the cluster is formed; until then the configuration does.
    let members: Vec<NodeId> = if members.is_empty() {
        options.members.keys().copied().collect()
    } else {
        members.iter().map(|member| member.node).collect()
    };
    if options.join_existing || members.contains(&from) {
        return Ok(());
    }
    let members: Vec<String> = members.iter().map(NodeId::to_string).collect();
    Err(format!(
        "node {from} is not a member of the cluster of node {}, which has the nodes {}: correct the configuration of \
         node {from}, or add it to the cluster first",
        options.node,
        members.join(", ")
    ))
}

fn format_members(members: &BTreeMap<NodeId, String>) -> String {
    members.iter().map(|(node, address)| format!("{node} = {address}")).collect::<Vec<_>>().join(", ")
}

/// Whether a log has more than the first entry, which each node writes itself when the cluster is formed.
pub(crate) fn has_data(last: Option<LogId>) -> bool {
    last.is_some_and(|last| last.index > 0)
}

/// Asks each other member, and repeats the message to those that do not reply in time.
pub(crate) async fn ask_peers(
    options: &Options,
    last: Option<LogId>,
    link: &dyn PeerLink,
) -> Vec<(NodeId, Result<HelloReply, LinkError>)> {
    let hello = wire::encode(&Hello { members: options.members.clone(), last });
    let ask = async |peer: NodeId| {
        let unusable = |e: wire::WireError| LinkError::Refused(e.to_string());
        let body = hello.as_ref().map_err(|e| LinkError::Refused(e.to_string()))?;
        for _ in 1..ATTEMPTS {
            match link.call(peer, MessageKind::Hello, body.clone(), options.election_min).await {
                Err(LinkError::TimedOut) => {}
                reply => return wire::decode(&reply?).map_err(unusable),
            }
        }
        wire::decode(&link.call(peer, MessageKind::Hello, body.clone(), options.election_min).await?).map_err(unusable)
    };
    let others = options.members.keys().copied().filter(|id| *id != options.node);
    join_all(others.map(async |peer| (peer, ask(peer).await))).await
}
