//! How a starting node joins its cluster: the other nodes must confirm it before Raft starts, and so before the node
//! votes, becomes a candidate or acknowledges anything.
//!
//! ```text
//!   own files        replies of the other nodes                  the node
//!   a stored vote    a majority (with this node) replies         joins
//!   a stored vote    the same, and one node has a longer log     joins, but votes for no candidate with a shorter log
//!   a stored vote    one knows that entries were durable here    deletes its vote, and continues without a stored vote
//!                    that are missing now: the files are an
//!                    older copy
//!   suspect          all reply, and copies are no majority       joins; until it has the longest log, it votes for no
//!                                                                shorter one and is no candidate
//!   no stored vote   all reply, and none has data                forms the cluster with them, unless `join_existing`
//!   no stored vote   some node has data                          copies everything from the leader
//!   no stored vote   not all reply                               waits: a node that does not reply may have data
//! ```
//!
//! Why this is safe: every node that ever took part in Raft has a vote on its disk. So a node without one is new, or it
//! has lost entries that it acknowledged and votes that it gave.
//!
//! - *No second cluster is formed.* As long as another node has its data, that node either says so in its reply or does
//!   not reply.
//! - *The lost votes and entries do no harm.* The node copies the whole log of a leader that a majority without this
//!   node has just confirmed, so it has everything that was ever committed. As its vote it stores the highest one that
//!   any other node knows. A candidate stores its own vote before it requests others, so a vote that this node gave and
//!   lost is known to that candidate; hence all nodes must reply.
//! - *An older copy of the files is detected* by any node that was in contact with this one when the missing entries
//!   were written. While a node runs, it remembers how far the logs of its peers were durable: a follower acknowledges
//!   entries to the leader, and the leader's messages contain how far its own log is flushed. If the other nodes were
//!   restarted since, they no longer remember, but one of them has the entries. So a node that finds a longer log than
//!   its own does not vote for candidates with a shorter one until it has caught up or that other node has failed
//!   ([`JoinOutcome::Behind`]). This keeps the entries. An intact follower that lags may do the same, since the node
//!   with the longer log can be elected.
//!
//! - *A suspect folder does no harm*: one whose identity file was copied, or any folder with a strict start. A committed
//!   entry is on a majority, so on a node that is no copy, and the longest log contains it.
//!
//! Not detected without a strict start: a disk snapshot, or files that were overwritten in place, while the nodes with the
//! missing entries are down, or fail before this one has caught up. Nor is the older copy of a sole member refused.
//!
//! The vote is stored last. So after a crash in the middle the node still has none, and starts again from the
//! beginning.

use std::collections::BTreeSet;
use std::io;

use bytes::BytesMut;
use openraft::entry::RaftEntry;

use super::entry_codec;
use super::fetch::{FetchError, Leader, fetch_extents};
use super::hello::{self, Replies, has_data};
use super::lifecycle::JoinReporter;
use super::log_storage::LogStorage;
use super::options::Options;
use super::roster::{is_majority_of, is_quorum};
use super::running::Running;
use super::start::StartParts;
use super::types::{Entry, LeaderId, LogId, Payload, Vote};
use crate::files::Record;
use crate::{LinkError, NodeId, PeerLink, Roster};

/// Ordered before all real leaders.
const NO_LEADER: LeaderId = LeaderId { term: 0, node_id: 0 };

/// How a node joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinOutcome {
    /// It has just formed the cluster, together with all other nodes.
    Formed,
    /// The cluster already existed.
    Joined,
    /// The cluster already existed, and another node has a longer log, which ends with this entry.
    Behind(LogId),
    /// Like `Behind`, but this node may have acknowledged the missing entries. So it waits for them also while the other node is down.
    Suspect(LogId),
    /// It was removed from the cluster, and takes no part.
    Removed,
}

impl JoinOutcome {
    /// The entry that a log needs before this node votes for it.
    pub(crate) fn awaited_entry(self) -> Option<LogId> {
        match self {
            Self::Behind(entry) | Self::Suspect(entry) => Some(entry),
            Self::Formed | Self::Joined | Self::Removed => None,
        }
    }
}

/// Waits, without a time limit, until the other nodes have confirmed this node, and copies the data that it lacks.
///
/// # Errors
/// If the disk fails.
pub(crate) async fn join_cluster(parts: &StartParts, reporter: &mut JoinReporter) -> io::Result<JoinOutcome> {
    let StartParts { options, roster, folder, link, .. } = parts;
    let store = &mut parts.store.clone();
    let is_suspect = parts.strict || folder.is_copy();
    loop {
        let replies = hello::ask_peers(options, roster, store.last(), &**link).await;
        if roster.is_retired(options.node) {
            return Ok(JoinOutcome::Removed);
        }
        let pause = if store.vote().is_some() {
            if is_older_copy(parts, &replies) {
                store.delete_vote().await?;
                continue;
            }
            let obstacle = if is_suspect { check_suspect(parts, &replies) } else { check_majority(parts, &replies) };
            let Err(why) = obstacle else {
                raise_vote(store, &replies).await?;
                return Ok(match longest_log(&replies).filter(|it| Some(*it) > store.last()) {
                    None => JoinOutcome::Joined,
                    Some(entry) if is_suspect => JoinOutcome::Suspect(entry),
                    Some(entry) => JoinOutcome::Behind(entry),
                });
            };
            reporter.report(why);
            options.heartbeat
        } else if has_data(store.last()) || replies.iter().flat_map(|(_, reply)| reply).any(|it| has_data(it.last)) {
            match catch_up(parts, &replies, reporter).await {
                Ok(()) => return Ok(JoinOutcome::Joined),
                Err(FetchError::Storage(error)) => return Err(error),
                Err(why) => reporter.report(format!(
                    "the cluster exists and the data of this node is gone or too old: it joins once all other nodes \
                     run and it has copied everything from their leader: {why}"
                )),
            }
            options.election_max
        } else if options.join_existing {
            reporter.report(format!(
                "this node has no data, and forms no cluster by itself. If the cluster is new, run `verdict bootstrap` \
                 for each node, and restart them. If all have lost their data, use `verdict restore`. A new member must reach \
                 the others, and be added with `verdict cluster add`. {}",
                silent(&replies)
            ));
            options.election_max
        } else if replies.iter().all(|(_, reply)| reply.is_ok()) {
            write_first_entry(options, store).await?;
            roster.load(store, &parts.snapshots, None).await?;
            raise_vote(store, &replies).await?;
            return Ok(JoinOutcome::Formed);
        } else {
            reporter.report(format!(
                "this node has no data: it joins once every other node has replied that it has none either, or once it \
                 has copied everything from the leader: {}",
                silent(&replies)
            ));
            options.heartbeat
        };
        tokio::time::sleep(pause).await;
    }
}

fn repliers<T, E>(replies: &[(NodeId, Result<T, E>)]) -> BTreeSet<NodeId> {
    replies.iter().filter(|(_, reply)| reply.is_ok()).map(|(peer, _)| *peer).collect()
}

/// A peer with a longer log may have a newer membership, and need this node's vote to commit it.
fn check_majority(parts: &StartParts, replies: &Replies) -> Result<(), String> {
    let mut present = repliers(replies);
    present.insert(parts.options.node);
    let peers = replies.iter().flat_map(|(_, reply)| reply);
    let mut newer = peers.filter(|peer| peer.last > parts.store.last() && peer.view.logged.log_id().is_some());
    if parts.roster.is_majority(&present) || newer.any(|peer| is_quorum(peer.view.logged.membership(), &present)) {
        return Ok(());
    }
    Err(format!("a majority of the nodes must reply before this node can join: {}", silent(replies)))
}

/// After a restart of all nodes, none may know that a removal is committed. If a majority of the new members has it in
/// the log, the removed node is not needed: each election and commit since then has involved such a majority.
fn needed_members(parts: &StartParts, replies: &Replies) -> BTreeSet<NodeId> {
    let own = parts.options.node;
    let view = parts.roster.view(false);
    let others = replies.iter().filter_map(|(peer, reply)| Some((*peer, &reply.as_ref().ok()?.view.logged)));
    let all: Vec<_> = others.chain([(own, &view.logged)]).collect();
    let newest = all.iter().map(|(_, logged)| *logged).max_by_key(|logged| *logged.log_id()).unwrap_or(&view.logged);
    let holders = all.iter().filter(|(_, logged)| logged.log_id() == newest.log_id()).map(|(node, _)| *node).collect();
    let mut needed = parts.roster.other_members(own);
    if newest.log_id() > view.committed.log_id() && is_quorum(newest.membership(), &holders) {
        needed.retain(|node| newest.membership().get_node(&node.0).is_some());
    }
    needed
}

/// Whether the replies contain every vote and committed entry that this node may have lost.
fn check_suspect(parts: &StartParts, replies: &Replies) -> Result<(), String> {
    let StartParts { options, roster, folder, .. } = parts;
    // A damaged node counts like one that replies without data. Otherwise it would wait for a leader, and the others for it.
    let lost = &parts.peer_logs.lost() - &repliers(replies);
    if !needed_members(parts, replies).is_subset(&(&repliers(replies) | &lost)) {
        let cause = if folder.is_copy() { "the data folder of this node is a copy" } else { "`restart` is \"strict\"" };
        return Err(format!(
            "{cause}, so all other members must reply before it can join. Start them, or use `verdict serve \
             --trust-folder` if this folder is certain to be the node's latest: {}",
            silent(replies)
        ));
    }
    let doubtful =
        replies.iter().filter(|(_, reply)| reply.as_ref().is_ok_and(|it| it.view.is_copy || it.vote.is_none()));
    let doubtful: BTreeSet<NodeId> = doubtful.map(|(peer, _)| *peer).chain(lost).chain([options.node]).collect();
    if folder.is_copy() && roster.current().get_joint_config().iter().any(|voters| is_majority_of(voters, &doubtful)) {
        // A volume may only have been mounted again.
        if !parts.strict && !folder.is_proven_copy() {
            tracing::warn!(
                node = %options.node,
                "accepted a data folder that seems to be a copy: no other node can show whether it is the latest. If it \
                 is older, commits are lost: stop the node, and see docs/backup.md"
            );
            return Ok(());
        }
        return Err(
            "the data folders of a majority are copies or empty, so commits may be missing. If the nodes have not \
                    run since they were copied, start each once with `verdict serve --trust-folder`. Otherwise use \
                    `verdict backup --data` and `verdict restore`"
                .to_owned(),
        );
    }
    Ok(())
}

/// The last entry of the longest log among the other voters that have joined. A learner cannot be elected, so its last
/// entries might never arrive.
fn longest_log(replies: &Replies) -> Option<LogId> {
    let logs = replies.iter().filter_map(|(peer, reply)| {
        let reply = reply.as_ref().ok().filter(|reply| reply.vote.is_some())?;
        let members = &reply.view.logged;
        reply.last.filter(|_| members.log_id().is_none() || members.voter_ids().any(|id| id == peer.0))
    });
    logs.max()
}

/// What a strict node waits for instead of `entry`, now that a peer has lost its data. That peer waits for a leader, and
/// may have been the only one with the entry. A restart of this node would give the same result.
pub(crate) async fn awaited_after_loss(running: &Running, entry: LogId) -> LogId {
    let Running { options, roster, store, link, folder, peer_logs, .. } = running;
    // A copy may have acknowledged the entry itself.
    if folder.is_copy() || peer_logs.lost().is_empty() {
        return entry;
    }
    let replies = hello::ask_peers(options, roster, store.last(), &**link).await;
    let are_all_known = roster.other_members(options.node).is_subset(&(&repliers(&replies) | &peer_logs.lost()));
    let longest = longest_log(&replies).max(store.last()).filter(|_| are_all_known);
    longest.map_or(entry, |longest| longest.min(entry))
}

/// Waits until this node's log has reached `entry`, or all nodes with this entry are unreachable or have a hanging disk.
pub(crate) async fn wait_until_caught_up(
    options: &Options,
    roster: &Roster,
    store: &LogStorage,
    link: &dyn PeerLink,
    entry: LogId,
) {
    while store.last() < Some(entry) {
        let mut replies = hello::ask_peers(options, roster, store.last(), link).await;
        // Such a node replies, but cannot be elected.
        replies.retain(|(_, reply)| !reply.as_ref().is_ok_and(|peer| peer.details.disk_hangs));
        if longest_log(&replies) < Some(entry) {
            return;
        }
        tokio::time::sleep(options.heartbeat).await;
    }
}

/// Whether a peer knows that entries were durable here that are missing now.
fn is_older_copy(StartParts { options, store, snapshots, .. }: &StartParts, replies: &Replies) -> bool {
    // A crash may have come after a snapshot was installed, and before the log was purged.
    let last = store.last().max(snapshots.current().and_then(|(meta, _)| meta.last_log_id));
    // Entries are written before the vote for a later leader, so a folder with that vote has had them. That leader may have
    // removed them, and a crash come before it had sent others.
    let has_successor = |leader| store.vote().is_some_and(|vote| vote.leader_id > leader);
    let newer = replies.iter().find_map(|(peer, reply)| {
        let reply = reply.as_ref().ok()?;
        let as_leader = Some(reply.acknowledged?.leader_id).filter(|leader| leader.node_id == options.node.0);
        let under = reply.details.acknowledged_under.or(as_leader);
        let acknowledged = reply.acknowledged.filter(|_| !under.is_some_and(has_successor));
        (acknowledged > last).then_some((*peer, acknowledged?.index))
    });
    if let Some((peer, acknowledged)) = newer {
        tracing::warn!(
            node = %options.node, %peer, acknowledged, found = last.map(|last| last.index),
            "found an older copy of the data directory: log entries are missing that this node had; it neither votes \
             nor acknowledges entries until it has copied everything from the other nodes"
        );
    }
    newer.is_some()
}

/// Lists the nodes that did not reply, and why.
fn silent(replies: &Replies) -> String {
    let why = |(peer, reply): &(NodeId, Result<_, LinkError>)| Some(format!("node {peer}: {}", reply.as_ref().err()?));
    replies.iter().filter_map(why).collect::<Vec<_>>().join("; ")
}

/// Stores the highest vote that the other nodes know if it is above the own one: this node may have given it.
async fn raise_vote(store: &mut LogStorage, replies: &Replies) -> io::Result<()> {
    let known = replies.iter().filter_map(|(_, reply)| Some(reply.as_ref().ok()?.vote?.leader_id)).max();
    let highest = known.unwrap_or(NO_LEADER);
    if store.vote().is_none_or(|own| own.leader_id < highest) {
        store.store_vote(vote_for(highest)).await
    } else {
        Ok(())
    }
}

/// The vote of a node that has voted for this leader and does not follow it yet.
fn vote_for(leader_id: LeaderId) -> Vote {
    Vote { leader_id, committed: false }
}

/// Writes the first entry, which lists the members. It is identical on each node, so any node can become the first
/// leader.
async fn write_first_entry(options: &Options, store: &mut LogStorage) -> io::Result<()> {
    // An entry from before a crash may list other members.
    store.remove_all().await?;
    let first = LogId { leader_id: NO_LEADER, index: 0 };
    let mut body = BytesMut::new();
    entry_codec::encode(&Entry::new(first, Payload::Membership(options.founders())), &mut body)?;
    store.append_encoded(vec![Record::new(0, body)]).await
}

/// Copies the leader's whole log, and stores the highest vote that any of the other nodes knows.
async fn catch_up(parts: &StartParts, replies: &Replies, reporter: &mut JoinReporter) -> Result<(), FetchError> {
    let StartParts { options, roster, folder, snapshots, .. } = parts;
    let store = &mut parts.store.clone();
    let link = &*parts.link;
    // No majority depends on a learner, so it needs only the leader.
    let needed = || if roster.may_vote(options.node) { roster.other_members(options.node) } else { BTreeSet::new() };
    let mut extents = fetch_extents(options, roster, link).await;
    let replied = repliers(&extents);
    if let Some(failed) = extents.iter().position(|(peer, extent)| extent.is_err() && needed().contains(peer)) {
        extents.swap_remove(failed).1?;
    }
    let votes = extents.iter().filter_map(|(_, extent)| Some(extent.as_ref().ok()?.vote?.leader_id));
    let highest = votes.max().unwrap_or(NO_LEADER);
    let leader = Leader::find(extents, link)?;
    let Some((_, Ok(state))) = replies.iter().find(|(peer, _)| *peer == leader.node) else {
        return Err(FetchError::NoLeader(silent(replies)));
    };
    folder.adopt(state.view.identity, roster).await?;
    let continues = match store.last() {
        Some(mine) => leader.has_entry(mine).await?,
        None => false,
    };
    if !continues {
        reporter.report(format!("copying the snapshot of node {}", leader.node));
        store.remove_all().await?;
        if let Some(last) = leader.fetch_snapshot(snapshots).await? {
            store.continue_after(last).await?;
        }
    }
    loop {
        let next = store.last().map_or(0, |last| last.index + 1);
        if next > leader.last {
            break;
        }
        reporter.report(format!("copying the log of node {}: entry {next} of {}", leader.node, leader.last));
        store.append_encoded(leader.fetch_entries(next).await?).await?;
    }
    // The copied log may promote this node, or name members that were not asked for their votes.
    roster.load(store, snapshots, None).await?;
    if !needed().is_subset(&replied) {
        return Err(FetchError::MembersChanged);
    }
    store.store_vote(vote_for(highest)).await?;
    Ok(())
}
