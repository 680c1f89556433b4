//! Changes the members of the cluster.
//!
//! ```text
//!   record new nodes as learners ─► wait until they have the log ─► joint membership ─► new membership
//! ```
//!
//! Each step follows from the request and the committed membership, and is appended only if that is still the last one.
//! So any leader can continue a change, and a repeated request does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, Precondition};
use openraft_rt::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::roster::is_majority_of;
use super::running::Running;
use super::types::{Members, StoredMembers};
use crate::{MembersError, NodeId, ReadError, Roster};

/// How long [`change`] may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const COMMITTING: &str = "the list of members is being committed";

/// A change of the members. Additions and removals take effect together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberChange {
    /// New voters, with their addresses.
    pub add: BTreeMap<NodeId, String>,
    pub remove: BTreeSet<NodeId>,
    /// Members with a new address.
    pub moved: BTreeMap<NodeId, String>,
}

/// How far a change has come.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeProgress {
    /// What the change waits for. `None` when it is done.
    pub waiting: Option<String>,
}

fn waiting(why: impl Into<String>) -> ChangeProgress {
    ChangeProgress { waiting: Some(why.into()) }
}

impl MemberChange {
    /// Checks that the change is possible, or done already.
    ///
    /// # Errors
    /// [`MembersError::Refused`], with what to do instead.
    pub fn check(&self, roster: &Roster) -> Result<(), MembersError> {
        let known = roster.view(false);
        self.check_against(known.committed.membership(), &known.retired)
    }

    fn check_against(&self, members: &Members, retired: &BTreeSet<NodeId>) -> Result<(), MembersError> {
        let refuse = |why: String| Err(MembersError::Refused(why));
        let mut addresses = super::folder::addresses(members);
        let mut named = BTreeSet::new();
        if let Some(node) =
            self.add.keys().chain(self.moved.keys()).chain(&self.remove).find(|node| !named.insert(**node))
        {
            return refuse(format!("node {node} is named twice: a replacement needs a new number"));
        }
        if let Some(node) =
            self.moved.keys().chain(self.remove.difference(retired)).find(|node| !addresses.contains_key(*node))
        {
            return refuse(format!("the cluster has no node {node}"));
        }
        for (node, address) in &self.add {
            if retired.contains(node) {
                return refuse(format!("the number {node} is retired: choose one that the cluster has never used"));
            }
            if let Some(known) = addresses.get(node).filter(|known| *known != address) {
                return refuse(format!("node {node} is a member at {known}: move it, or choose another number"));
            }
        }
        addresses.retain(|node, _| !self.remove.contains(node));
        addresses.extend(self.add.clone().into_iter().chain(self.moved.clone()));
        for (node, address) in self.add.iter().chain(&self.moved).filter(|(_, address)| !address.is_empty()) {
            if let Some((other, _)) = addresses.iter().find(|(other, known)| *other != node && *known == address) {
                return refuse(format!(
                    "nodes {other} and {node} would both have the address {address}: if both have moved, name both"
                ));
            }
        }
        if self.resulting_voters(members).is_empty() {
            return refuse("a cluster needs at least one member".to_owned());
        }
        Ok(())
    }

    fn resulting_voters(&self, members: &Members) -> BTreeSet<u64> {
        let all = members.voter_ids().chain(self.add.keys().map(|node| node.0));
        all.filter(|id| !self.remove.contains(&NodeId(*id))).collect()
    }
}

/// Makes exactly these nodes the voting members. Those that are members already keep their addresses.
pub(crate) async fn change(replica: &Running, members: BTreeMap<NodeId, String>) -> Result<(), MembersError> {
    let known = replica.roster.members();
    let started = Instant::now();
    let change = MemberChange {
        remove: replica.roster.voters().into_iter().filter(|node| !members.contains_key(node)).collect(),
        add: members.into_iter().map(|(node, address)| (node, known.get(&node).cloned().unwrap_or(address))).collect(),
        moved: BTreeMap::new(),
    };
    while let Some(why) = advance(replica, &change, false).await?.waiting {
        if started.elapsed() > CHANGE_TIMEOUT {
            return Err(MembersError::TimedOut { what: format!("the change of members ({why})") });
        }
        sleep(replica.options.heartbeat).await;
    }
    Ok(())
}

/// Takes one step. Without `hand_over`, or if no present voter stays, a removed leader steps down after the change.
pub(crate) async fn advance(
    replica: &Running,
    change: &MemberChange,
    hand_over: bool,
) -> Result<ChangeProgress, MembersError> {
    let committed = replica.confirm_leadership().await.map_err(members_error)?.index;
    replica.read_barrier().await.map_err(members_error)?;
    let current = logged(replica);
    if *current.log_id() != replica.roster.committed_at() || current.get_joint_config().len() > 1 {
        return Ok(waiting(COMMITTING));
    }
    change.check_against(current.membership(), &replica.roster.retired())?;

    let mut unrecorded = BTreeMap::new();
    for (node, address) in change.add.iter().chain(&change.moved) {
        if current.get_node(&node.0).is_none_or(|known| known.addr != *address) {
            unrecorded.insert(node.0, BasicNode::new(address));
        }
    }
    if !unrecorded.is_empty() {
        append_change(replica, &current, ChangeMembers::SetNodes(unrecorded)).await?;
        return Ok(waiting(COMMITTING));
    }

    let (before, after): (BTreeSet<u64>, _) =
        (current.voter_ids().collect(), change.resulting_voters(current.membership()));
    let learners: BTreeSet<u64> =
        current.membership().non_write_voter_ids().filter(|id| change.remove.contains(&NodeId(*id))).collect();
    if before == after && learners.is_empty() {
        return Ok(ChangeProgress { waiting: None });
    }
    let since = Instant::now();
    let ready = loop {
        match check_ready(replica, &before, &after, committed, since) {
            Ok(ready) => break ready,
            Err(why) if since.elapsed() > replica.options.election_max => return Ok(waiting(why)),
            Err(_) => sleep(replica.options.heartbeat / 4).await,
        }
    };
    let successor = ready.into_iter().find(|node| before.contains(&node.0) && after.contains(&node.0));
    if hand_over && successor.is_some() && change.remove.contains(&replica.options.node) {
        return Ok(match replica.transfer_leadership(successor).await {
            Ok(()) => waiting("the leadership was transferred to a node that stays"),
            Err(error) => waiting(format!("the leadership is not transferred yet: {error}")),
        });
    }
    let steps = vec![ChangeMembers::RemoveNodes(learners), ChangeMembers::ReplaceAllVoters(after)];
    append_change(replica, &current, ChangeMembers::Batch(steps)).await
}

/// Returns the nodes that have the log up to `committed` and have replied since `since`, if they include all new voters and
/// a majority of the resulting ones. In an idle cluster, a dead node may have the whole log.
fn check_ready(
    replica: &Running,
    before: &BTreeSet<u64>,
    after: &BTreeSet<u64>,
    committed: u64,
    since: Instant,
) -> Result<BTreeSet<NodeId>, String> {
    let progress = replica.raft.metrics().borrow_watched().replication.clone().unwrap_or_default();
    let matched = |id: u64| progress.get(&id).copied().flatten().map_or(0, |at| at.index);
    let mut ready = replica.peer_logs.active_since(since);
    ready.retain(|node| matched(node.0) >= committed);
    ready.insert(replica.options.node);
    if let Some(id) = after.difference(before).find(|id| !ready.contains(&NodeId(**id))) {
        return Err(format!("node {id} has not caught up: it last acknowledged entry {} of {committed}", matched(*id)));
    }
    if !is_majority_of(after, &ready) {
        let absent: Vec<String> =
            after.iter().filter(|id| !ready.contains(&NodeId(**id))).map(u64::to_string).collect();
        return Err(format!(
            "the cluster would have no majority, because these nodes lag or are down: {}",
            absent.join(", ")
        ));
    }
    Ok(ready)
}

/// Completes a joint membership whose leader or caller is gone.
pub(crate) async fn finish_joint(replica: &Running) {
    let current = logged(replica);
    if current.get_joint_config().len() > 1
        && let Err(error) = append_change(replica, &current, ChangeMembers::AddVoterIds(BTreeSet::new())).await
    {
        tracing::debug!(%error, "could not complete the change of members, will retry");
    }
}

fn logged(replica: &Running) -> Arc<StoredMembers> {
    Arc::clone(&replica.raft.metrics().borrow_watched().membership_config)
}

async fn append_change(
    replica: &Running,
    current: &StoredMembers,
    change: ChangeMembers<u64, BasicNode>,
) -> Result<ChangeProgress, MembersError> {
    let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
    let appending = replica.raft.change_membership_if(change, false, [unchanged]);
    let Ok(appended) = timeout(replica.options.election_max * 4, appending).await else {
        return Ok(waiting(COMMITTING));
    };
    match appended {
        Ok(_) => Ok(ChangeProgress { waiting: None }),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to))) => {
            Err(MembersError::NotLeader { leader: to.leader_id.map(NodeId) })
        }
        Err(RaftError::APIError(
            ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
        )) => Ok(waiting(COMMITTING)),
        Err(RaftError::APIError(other)) => Err(MembersError::Refused(other.to_string())),
        Err(RaftError::Fatal(fatal)) => Err(MembersError::Stopped { reason: fatal.to_string() }),
    }
}

fn members_error(error: ReadError) -> MembersError {
    match error {
        ReadError::NotLeader { leader } => MembersError::NotLeader { leader },
        ReadError::TimedOut => MembersError::NotLeader { leader: None },
        ReadError::Stopped { reason } => MembersError::Stopped { reason },
    }
}
