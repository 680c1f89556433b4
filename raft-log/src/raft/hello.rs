//! The message with which a starting node asks the others what they know about it.
//!
//! ```text
//!   starting node                                              every other node
//!      │── Hello: configured members, last log entry ─────────►│  checks that both belong to one cluster
//!      │◄── HelloReply: its vote, its last log entry, up to ───│
//!      │    where the starting node's log was durable,
//!      │    and the members that it knows
//! ```
//!
//! A `Hello` changes nothing at the receiver, so late and repeated ones are harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::log_storage::LogStorage;
use super::network::MAX_DISK_WAIT;
use super::options::Options;
use super::retired;
use super::types::{LeaderId, LogId, Vote};
use super::wire::{self, Hello, HelloDetails, HelloReply, MemberView};
use crate::{LinkError, MessageKind, NodeId, PeerLink, Roster};

/// How often the message is sent to a peer that does not reply: a single one may be lost.
const ATTEMPTS: u32 = 3;

/// How far each peer's log is known to have been durable since this process started. A follower acknowledges entries to
/// the leader, and the leader's messages contain how far its own log is flushed.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerLogs {
    durable: Arc<Mutex<BTreeMap<NodeId, PeerLog>>>,
    /// When each peer has last looked for a leader to copy from, because its own files are damaged or gone.
    lost: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// When each peer has last replied to an append, also with a refusal.
    replied_at: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// When each peer has last sent an append, as the leader.
    appended_at: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// When their disks were last reported to be slow.
    slow_at: Arc<Mutex<Option<Instant>>>,
    /// The leadership of this node that must send them nothing now; see [`super::check_quorum`].
    silenced: Arc<Mutex<Option<Vote>>>,
    /// The last term in which this node asked one of them to take over.
    handed_over_in: Arc<Mutex<Option<u64>>>,
}

#[derive(Debug)]
struct PeerLog {
    up_to: LogId,
    /// The leader under which it was first known to be durable.
    under: LeaderId,
    received_at: Instant,
}

#[derive(Debug)]
pub(crate) struct Need {
    pub(crate) peer: NodeId,
    /// The index of the first entry that it lacks.
    pub(crate) next: u64,
    pub(crate) replied_at: Instant,
}

impl PeerLogs {
    /// The highest entry counts, so a late or repeated message changes nothing, nor does one of a former leader.
    pub(crate) fn record(&self, peer: NodeId, up_to: LogId, under: LeaderId) {
        let mut all = self.durable.lock();
        let known = all.get(&peer).filter(|known| known.up_to >= up_to);
        // The last message of a deposed leader may report entries of its successor.
        let (up_to, under) = known.map_or((up_to, under.max(up_to.leader_id)), |known| (known.up_to, known.under));
        all.insert(peer, PeerLog { up_to, under, received_at: Instant::now() });
    }

    pub(crate) fn record_reply(&self, peer: NodeId) {
        self.replied_at.lock().insert(peer, Instant::now());
    }

    pub(crate) fn last_reply(&self, peer: NodeId) -> Option<Instant> {
        self.replied_at.lock().get(&peer).copied()
    }

    pub(crate) fn record_append(&self, peer: NodeId) {
        self.appended_at.lock().insert(peer, Instant::now());
    }

    pub(crate) fn last_append(&self, peer: NodeId) -> Option<Instant> {
        self.appended_at.lock().get(&peer).copied()
    }

    /// For each peer that has replied to an append, what it lacks.
    pub(crate) fn needs(&self) -> Vec<Need> {
        let need = |(&peer, log): (&NodeId, &PeerLog)| {
            Some(Need { peer, next: log.up_to.index + 1, replied_at: self.last_reply(peer)? })
        };
        self.durable.lock().iter().filter_map(need).collect()
    }

    pub(crate) fn set_silenced(&self, leadership: Option<Vote>) {
        *self.silenced.lock() = leadership;
    }

    pub(crate) fn is_silenced(&self, leadership: Vote) -> bool {
        *self.silenced.lock() == Some(leadership)
    }

    pub(crate) fn record_handover(&self, term: u64) {
        *self.handed_over_in.lock() = Some(term);
    }

    /// Whether this node asked another one to take over, in the term before this one.
    pub(crate) fn handed_over_before(&self, term: u64) -> bool {
        self.handed_over_in.lock().is_some_and(|own| own + 1 == term)
    }

    pub(crate) fn record_slow(&self, are_slow: bool) {
        *self.slow_at.lock() = are_slow.then(Instant::now);
    }

    pub(crate) fn are_slow(&self) -> bool {
        const RECENT: Duration = Duration::from_secs(3);
        self.slow_at.lock().is_some_and(|at| at.elapsed() < RECENT)
    }

    pub(crate) fn record_lost(&self, peer: NodeId) {
        self.lost.lock().insert(peer, Instant::now());
    }

    /// The peers that wait for a leader to repair their files. They reply to nobody meanwhile.
    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        const RECENT: Duration = Duration::from_secs(2);
        self.lost.lock().iter().filter(|(_, at)| at.elapsed() < RECENT).map(|(peer, _)| *peer).collect()
    }

    /// The peers that have sent or acknowledged an append since then.
    pub(crate) fn active_since(&self, since: Instant) -> BTreeSet<NodeId> {
        self.durable.lock().iter().filter(|(_, log)| log.received_at >= since).map(|(peer, _)| *peer).collect()
    }

    /// How far the peer's log is known to have been durable. Only the peer can tell whether it has lost entries: a
    /// running node sends `Hello` too, and its later acknowledgements may arrive first.
    fn acknowledged_by(&self, peer: NodeId) -> Option<(LogId, LeaderId)> {
        self.durable.lock().get(&peer).map(|known| (known.up_to, known.under))
    }
}

/// Replies to a starting node, or explains why it does not belong to this cluster.
pub(crate) fn reply(
    options: &Options,
    store: &LogStorage,
    roster: &Roster,
    peer_logs: &PeerLogs,
    from: NodeId,
    hello: &Hello,
) -> Result<(HelloReply, HelloDetails), String> {
    let last = store.last();
    // A node with data may have been added while this one lagged.
    if !has_data(hello.last) {
        if options.join_existing && !has_data(last) && store.vote().is_none() {
            return Err(format!("node {} has no data, and forms no cluster because `join` is set", options.node));
        }
        check_member(options, roster, from)?;
    }
    if !has_data(last) && !has_data(hello.last) && !options.join_existing && options.members != hello.members {
        return Err(format!(
            "node {} lists the nodes {}, and node {from} lists {}: a new cluster needs the same list on each node",
            options.node,
            format_members(&options.members),
            format_members(&hello.members)
        ));
    }
    let (acknowledged, acknowledged_under) = peer_logs.acknowledged_by(from).unzip();
    let details = HelloDetails { acknowledged_under, disk_hangs: store.writer.disk_wait() > MAX_DISK_WAIT };
    Ok((HelloReply { vote: store.vote(), last, acknowledged }, details))
}

fn check_member(options: &Options, roster: &Roster, from: NodeId) -> Result<(), String> {
    let members: Vec<NodeId> = roster.members().into_keys().collect();
    if members.contains(&from) {
        return Ok(());
    }
    let members: Vec<String> = members.iter().map(NodeId::to_string).collect();
    Err(format!(
        "node {from} is not a member of the cluster of node {}, which has the nodes {}: it waits until \
         `verdict cluster add` has added it",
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

/// A [`HelloReply`] with the parts that follow it.
#[derive(Debug)]
pub(crate) struct PeerState {
    pub(crate) vote: Option<Vote>,
    pub(crate) last: Option<LogId>,
    pub(crate) acknowledged: Option<LogId>,
    pub(crate) details: HelloDetails,
    pub(crate) view: MemberView,
}

pub(crate) type Replies = Vec<(NodeId, Result<PeerState, LinkError>)>;

/// Asks each peer, and records what the replies contain about the members. Members that this reveals are not asked yet.
pub(crate) async fn ask_peers(options: &Options, roster: &Roster, last: Option<LogId>, link: &dyn PeerLink) -> Replies {
    let hello = &Hello { members: options.members.clone(), last };
    let peers = roster.peers(options.node).into_iter();
    let mut replies =
        join_all(peers.map(|peer| async move { (peer, ask_peer(options, peer, hello, link).await) })).await;
    refuse_foreign(roster, &mut replies);
    for (_, reply) in &replies {
        match reply {
            Ok(state) => roster.record_committed(&state.view.committed, &state.view.retired),
            Err(LinkError::Refused(why)) if why.contains(&retired::refusal(options.node)) => {
                roster.record_retired(options.node)
            }
            Err(_) => {}
        }
    }
    replies.retain(|(peer, _)| !roster.is_retired(*peer));
    replies
}

async fn ask_peer(options: &Options, peer: NodeId, hello: &Hello, link: &dyn PeerLink) -> Result<PeerState, LinkError> {
    let unusable = |e: wire::WireError| LinkError::Refused(e.to_string());
    let body = wire::encode(hello).map_err(unusable)?;
    for _ in 0..ATTEMPTS {
        let reply = link.call(peer, MessageKind::Hello, body.clone(), options.election_min).await;
        if !matches!(reply, Err(LinkError::TimedOut)) {
            let (HelloReply { vote, last, acknowledged }, view, details) = wire::decode(&reply?).map_err(unusable)?;
            return Ok(PeerState { vote, last, acknowledged, details, view });
        }
    }
    Err(LinkError::TimedOut)
}

/// Turns the replies of other clusters into errors. A node without an identity cannot choose between two clusters.
fn refuse_foreign(roster: &Roster, replies: &mut Replies) {
    let expected: Vec<_> = match roster.identity() {
        Some(own) => vec![own],
        None => replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()?.view.identity).collect(),
    };
    for (_, reply) in replies {
        if let Some(found) = reply.as_ref().ok().and_then(|state| state.view.identity)
            && let Some(other) = expected.iter().find(|other| **other != found)
        {
            *reply =
                Err(LinkError::Refused(format!("its data folder belongs to another cluster: {found}, not {other}")));
        }
    }
}
