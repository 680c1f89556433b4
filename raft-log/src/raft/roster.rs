//! What this node knows about the members of its cluster, also before Raft runs.
//!
//! Raft's membership is the only list. The configured one stands in for it while a node has neither read it from its
//! files nor received it from a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::folder::addresses;
use super::log_storage::LogStorage;
use super::snapshot_storage::SnapshotStorage;
use super::types::{LogId, Members, Payload, StoredMembers};
use super::wire::MemberView;
use super::{entry_codec, retired};
use crate::{Identity, NodeId, Options};

/// The members of a cluster, as one replica knows them. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Roster(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    configured: Members,
    /// The last membership in this node's log. It may not be committed.
    logged: StoredMembers,
    /// The newest one that is known to be committed. This node's log may lack it.
    committed: StoredMembers,
    retired: BTreeSet<NodeId>,
    /// Further nodes that may know the members.
    contacts: BTreeSet<NodeId>,
    identity: Option<Identity>,
    has_lost_commits: bool,
}

impl State {
    fn current(&self) -> &Members {
        let newest = if self.committed.log_id() > self.logged.log_id() { &self.committed } else { &self.logged };
        if newest.log_id().is_some() { newest.membership() } else { &self.configured }
    }

    /// Both memberships matter while a change is in progress.
    fn lists(&self) -> [&Members; 2] {
        [self.current(), self.committed.membership()]
    }
}

impl Roster {
    /// Voters and learners, with their recorded addresses.
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        addresses(self.0.lock().current())
    }

    /// During a change, the voters before it and after it.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        // `voter_ids` builds a set of its own, and `collect` a sorted vector first. This way allocates only the result.
        let mut voters = BTreeSet::new();
        voters.extend(self.0.lock().current().get_joint_config().iter().flatten().copied().map(NodeId));
        voters
    }

    /// Whether these nodes are a majority of the voters; during a change, of those before it and of those after it.
    pub fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        is_quorum(self.0.lock().current(), nodes)
    }

    /// The recorded address of a member.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.lock().lists().into_iter().find_map(|list| Some(list.get_node(&node.0)?.addr.clone()))
    }

    /// The numbers of all removed nodes.
    pub fn retired(&self) -> BTreeSet<NodeId> {
        self.0.lock().retired.clone()
    }

    pub fn is_retired(&self, node: NodeId) -> bool {
        self.0.lock().retired.contains(&node)
    }

    /// Refuses a removed node. An unknown one passes, because this node may lag.
    ///
    /// # Errors
    /// The text to reply with. The removed node recognizes it, and stops.
    pub fn check_sender(&self, node: NodeId) -> Result<(), String> {
        if self.is_retired(node) { Err(retired::refusal(node)) } else { Ok(()) }
    }

    /// `None` until [`crate::Replica::record_identity`] was called on this node, or on the leader that it copied.
    pub fn identity(&self) -> Option<Identity> {
        self.0.lock().identity
    }

    /// Whether the replica stopped because its leader lacks a committed entry.
    pub fn has_lost_commits(&self) -> bool {
        self.0.lock().has_lost_commits
    }

    /// Names a node that the link can reach, and that may know the members.
    pub fn add_contact(&self, node: NodeId) {
        self.0.lock().contacts.insert(node);
    }

    pub(crate) fn configure(&self, options: &Options, identity: Option<Identity>) {
        let mut state = self.0.lock();
        (state.configured, state.identity) = (options.founders(), identity);
        state.contacts.extend(options.members.keys());
    }

    pub(crate) fn set_identity(&self, identity: Option<Identity>) {
        self.0.lock().identity = identity;
    }

    pub(crate) fn record_lost_commits(&self) {
        self.0.lock().has_lost_commits = true;
    }

    pub(crate) fn current(&self) -> Members {
        self.0.lock().current().clone()
    }

    pub(crate) fn committed_at(&self) -> Option<LogId> {
        *self.0.lock().committed.log_id()
    }

    pub(crate) fn may_vote(&self, node: NodeId) -> bool {
        self.0.lock().lists().into_iter().any(|list| list.voter_ids().any(|id| id == node.0))
    }

    /// The other nodes that may be candidates. This includes learners: their logs may hold their promotion.
    pub(crate) fn other_members(&self, own: NodeId) -> BTreeSet<NodeId> {
        let state = self.0.lock();
        let all = state.lists().into_iter().flat_map(|list| list.nodes()).map(|(id, _)| NodeId(*id));
        all.filter(|node| *node != own && !state.retired.contains(node)).collect()
    }

    /// The nodes that a starting node asks.
    pub(crate) fn peers(&self, own: NodeId) -> BTreeSet<NodeId> {
        let mut peers = self.other_members(own);
        let state = self.0.lock();
        peers.extend(state.contacts.difference(&state.retired).filter(|node| **node != own));
        peers
    }

    pub(crate) fn view(&self, is_copy: bool) -> MemberView {
        let state = self.0.lock();
        let logged = state.logged.clone();
        let committed = state.committed.clone();
        let retired = state.retired.clone();
        MemberView { identity: state.identity, is_copy, logged, committed, retired }
    }

    pub(crate) fn set_logged(&self, logged: &StoredMembers) {
        let mut state = self.0.lock();
        if state.logged.log_id() != logged.log_id() {
            state.logged = logged.clone();
        }
    }

    /// An older or repeated report changes nothing.
    pub(crate) fn record_committed(&self, committed: &StoredMembers, retired: &BTreeSet<NodeId>) {
        let mut state = self.0.lock();
        state.retired.extend(retired);
        if committed.log_id() > state.committed.log_id() {
            state.committed = committed.clone();
        }
    }

    pub(crate) fn record_retired(&self, node: NodeId) {
        self.0.lock().retired.insert(node);
    }

    /// Reads the members from the snapshot and the log. `applied` is an entry that is known to be committed.
    pub(crate) async fn load(
        &self,
        store: &LogStorage,
        snapshots: &SnapshotStorage,
        applied: Option<LogId>,
    ) -> io::Result<()> {
        let (meta, sections) = snapshots.current().unwrap_or_default();
        let mut logged = meta.last_membership;
        let mut gone = retired::load(snapshots, &sections).await?;
        self.record_committed(&logged, &gone);
        let mut next = meta.last_log_id.map_or(0, |last| last.index + 1);
        while store.last().is_some_and(|last| last.index >= next) {
            let records = store.read_encoded(next).await?;
            let Some(last) = records.last() else { break };
            next = last.index + 1;
            for record in &records {
                let entry = entry_codec::decode(record.index, &record.body)?;
                // After a crash during the installation of a snapshot, the log may hold entries that it replaces.
                if let Payload::Membership(members) = entry.payload
                    && Some(entry.log_id) > meta.last_log_id
                {
                    // A leader appends a membership only after the previous one is committed.
                    self.record_committed(&logged, &gone);
                    gone.extend(retired::removed(logged.membership(), &members));
                    logged = StoredMembers::new(Some(entry.log_id), members);
                }
                if Some(entry.log_id) == applied {
                    self.record_committed(&logged, &gone);
                }
            }
        }
        self.0.lock().logged = logged;
        Ok(())
    }
}

pub(crate) fn is_majority_of(voters: &BTreeSet<u64>, nodes: &BTreeSet<NodeId>) -> bool {
    nodes.iter().filter(|node| voters.contains(&node.0)).count() * 2 > voters.len()
}

pub(crate) fn is_quorum(members: &Members, nodes: &BTreeSet<NodeId>) -> bool {
    members.get_joint_config().iter().all(|voters| is_majority_of(voters, nodes))
}
