//! The status of a replica.

use std::{fmt, mem};

use openraft::{RaftMetrics, ServerState};

use super::types::{LogId, Members, TypeConfig, position};

/// The id of a node. It is never used again for another node of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A position in the log. An applied entry is the same on all replicas at the same index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// Starts at 0, without gaps.
    pub index: u64,
    /// The term of the leader that first appended the entry.
    pub term: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// The Raft role of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    /// Receives the log and does not vote.
    Learner,
    /// Acknowledges nothing more; see [`Status::stopped`].
    Stopped,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Stopped => "stopped",
        })
    }
}

/// The state of a replica and its cluster, as this node knows it. It may already be out of date when it is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Increases with each change; see [`crate::Replica::status_changed`].
    pub version: u64,
    pub node: NodeId,
    pub role: Role,
    /// The leader of `term`, if this node knows it.
    pub leader: Option<NodeId>,
    pub term: u64,
    /// The last entry in this node's log.
    pub last_index: Option<u64>,
    /// The last entry that this node's state machine has applied.
    pub applied: Option<Position>,
    /// The last entry that the current snapshot contains.
    pub snapshot: Option<Position>,
    /// The last entry that is no longer in this node's log.
    pub purged: Option<Position>,
    /// Ordered by id.
    pub members: Vec<Member>,
    /// Why this replica has not joined the cluster yet. Until then it neither votes nor acknowledges anything.
    pub waiting: Option<String>,
    /// Why this replica has stopped; it acknowledges nothing more.
    pub stopped: Option<String>,
    /// Whether an entry of the current leadership has been applied.
    pub(crate) applied_own_entry: bool,
}

impl Status {
    /// Whether this node leads and has applied an entry of its own leadership, and with it every entry that was
    /// acknowledged before.
    pub fn leads(&self) -> bool {
        self.role == Role::Leader && self.applied_own_entry
    }

    pub(crate) fn has_leadership_of(&self, other: &Self) -> bool {
        (self.role, self.leader, self.term, self.leads(), &self.waiting, &self.stopped)
            == (other.role, other.leader, other.term, other.leads(), &other.waiting, &other.stopped)
    }

    /// Takes over openraft's metrics, unless this status is newer, and the members if they are new. Returns whether anything changed.
    pub(crate) fn follow(
        &mut self,
        metrics: &RaftMetrics<TypeConfig>,
        applied: Option<LogId>,
        members: Option<Vec<Member>>,
    ) -> bool {
        let new = status_of(metrics, applied);
        let mut is_changed = members.is_some();
        // This runs for each entry, so the members are changed in place instead of being listed again. `update` compares
        // and replaces the whole status, and `new` has no members: they stay outside of `self` until it is done.
        let mut members = members.unwrap_or_else(|| mem::take(&mut self.members));
        self.members.clear();
        if new.stopped.is_some() || new.term >= self.term {
            for member in &mut members {
                let matched = metrics.replication.as_ref().and_then(|all| *all.get(&member.node.0)?).map(|at| at.index);
                is_changed |= mem::replace(&mut member.matched, matched) != matched;
            }
            is_changed |= self.update(new);
        }
        self.members = members;
        self.version += u64::from(is_changed);
        is_changed
    }

    /// Records that Raft ended without a reason, for example by a panic. Returns whether the status changed.
    pub(crate) fn set_ended(&mut self) -> bool {
        if self.stopped.is_some() {
            return false;
        }
        self.set_stopped(
            "Raft ended unexpectedly: see the log of this node for the panic, and start it again".to_owned(),
        )
    }

    /// Records why this replica has stopped. Returns whether the status changed.
    pub(crate) fn set_stopped(&mut self, reason: String) -> bool {
        let stopped = Self { role: Role::Stopped, leader: None, waiting: None, stopped: Some(reason), ..self.clone() };
        self.update(stopped)
    }

    /// Takes over a new status. Returns whether anything changed.
    pub(crate) fn update(&mut self, mut new: Self) -> bool {
        new.version = self.version;
        if *self == new {
            return false;
        }
        new.version += 1;
        *self = new;
        true
    }
}

/// One node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    pub address: String,
    /// Whether it votes.
    pub voter: bool,
    /// Up to which index its log is known to match the leader's. Only the leader knows it.
    pub matched: Option<u64>,
}

pub(crate) fn list_members(membership: &Members) -> Vec<Member> {
    let members = membership.nodes().map(|(id, node)| Member {
        node: NodeId(*id),
        address: node.addr.clone(),
        voter: membership.get_joint_config().iter().any(|voters| voters.contains(id)),
        matched: None,
    });
    members.collect()
}

/// Converts openraft's metrics, without the members.
fn status_of(metrics: &RaftMetrics<TypeConfig>, applied: Option<LogId>) -> Status {
    let stopped = match &metrics.running_state {
        Err(fatal) => Some(fatal.to_string()),
        Ok(()) if metrics.state == ServerState::Shutdown => Some("it was stopped".to_owned()),
        Ok(()) => None,
    };
    let role = match metrics.state {
        _ if stopped.is_some() => Role::Stopped,
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    };
    Status {
        version: 0,
        node: NodeId(metrics.id),
        role,
        leader: metrics.current_leader.map(NodeId),
        term: metrics.current_term,
        last_index: metrics.last_log_index,
        applied: applied.as_ref().map(position),
        snapshot: metrics.snapshot.as_ref().map(position),
        purged: metrics.purged.as_ref().map(position),
        members: Vec::new(),
        waiting: None,
        stopped,
        applied_own_entry: applied.is_some_and(|applied| applied.leader_id == metrics.vote.leader_id),
    }
}
