//! A replica while Raft runs: proposals, reads, leadership transfer, status.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{ReadPolicy, ServerState};
use openraft_rt::watch::WatchReceiver;

use super::applier::{Applier, Progress};
use super::hello::PeerLogs;
use super::identity::IdentityFile;
use super::log_storage::LogStorage;
use super::options::Options;
use super::replica::Applied;
use super::snapshot_receiver::SnapshotReceiver;
use super::snapshot_storage::SnapshotStorage;
use super::spare_followers::SpareFollowers;
use super::status::list_members;
use super::status_sender::StatusSender;
use super::types::{Body, LeaderId, LogId, TypeConfig, position};
use super::wire::{self, ReadIndexReply};
use crate::runtime::watch::OrderedReceiver;
use crate::{
    LinkError, MessageKind, NodeId, PeerLink, Position, ProposeError, ReadError, Role, Roster, Status, TransferError,
};

pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

/// A replica whose Raft runs.
pub(crate) struct Running {
    pub(crate) options: Options,
    pub(crate) raft: Raft,
    pub(crate) link: Arc<dyn PeerLink>,
    pub(crate) store: LogStorage,
    pub(crate) snapshots: SnapshotStorage,
    pub(crate) receiver: SnapshotReceiver,
    pub(crate) progress: OrderedReceiver<Progress>,
    pub(crate) status: OrderedReceiver<Status>,
    pub(crate) status_sender: StatusSender,
    pub(crate) roster: Roster,
    pub(crate) folder: IdentityFile,
    pub(crate) peer_logs: PeerLogs,
    pub(crate) spare_followers: SpareFollowers,
}

impl Running {
    /// Stops Raft for a reason that it does not know.
    pub(crate) async fn halt(&self, reason: String) {
        self.status_sender.send_if_modified(|status| status.stopped.is_none() && status.set_stopped(reason));
        // Fails only if Raft has ended already.
        self.raft.shutdown().await.ok();
    }

    /// Shows a newer leader in the status. Raft does so only after it has saved its vote, which a hanging disk prevents.
    pub(crate) fn follow_unsaved(&self, term: u64, leader: NodeId) {
        self.status_sender.send_if_modified(|known| {
            let is_newer = known.term < term || known.term == term && known.leader.is_none();
            let role = if known.role == Role::Learner { Role::Learner } else { Role::Follower };
            is_newer
                && known.stopped.is_none()
                && known.update(Status { role, term, leader: Some(leader), ..known.clone() })
        });
    }

    /// The last entry that was applied here, also before a restart.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.folder.record().applied.max(self.progress.borrow_watched().applied)
    }

    fn stop_reason(&self, fatal: &Fatal<TypeConfig>) -> String {
        match self.status.borrow_watched().stopped.clone() {
            Some(reason) => reason,
            None => fatal.to_string(),
        }
    }

    /// Returns the index up to which a read must wait, after a majority has confirmed that this node leads.
    pub(crate) async fn confirm_leadership(&self) -> Result<LogId, ReadError> {
        // A follower confirms only after its pending flushes. With a slow disk this takes longer than the default wait,
        // the lease.
        let confirmed = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.read_timeout());
        match self.raft.get_read_linearizer(confirmed).await {
            Ok(linearizer) => Ok(*linearizer.read_log_id().log_id()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(ReadError::NotLeader { leader: to.leader_id.map(NodeId) })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ReadError::NotLeader { leader: None })
            }
            Err(RaftError::Fatal(fatal)) => Err(ReadError::Stopped { reason: self.stop_reason(&fatal) }),
        }
    }

    /// How long a read waits for the leader, and for this node to catch up.
    fn read_timeout(&self) -> Duration {
        self.options.election_max * 4
    }

    async fn ask_leader(&self, leader: NodeId) -> Result<LogId, ReadError> {
        let no_leader = ReadError::NotLeader { leader: Some(leader) };
        let reply = match self.link.call(leader, MessageKind::ReadIndex, Bytes::new(), self.read_timeout()).await {
            Ok(reply) => reply,
            Err(LinkError::Unreachable(_) | LinkError::TimedOut | LinkError::Refused(_)) => return Err(no_leader),
        };
        match wire::decode::<ReadIndexReply>(&reply) {
            Ok(ReadIndexReply { at: Some(at) }) => Ok(at),
            Ok(ReadIndexReply { at: None }) | Err(_) => Err(no_leader),
        }
    }

    pub(crate) async fn read_barrier(&self) -> Result<Position, ReadError> {
        let at = match self.confirm_leadership().await {
            Err(ReadError::NotLeader { leader: Some(leader) }) if leader != self.options.node => {
                self.ask_leader(leader).await?
            }
            confirmed => confirmed?,
        };
        let mut progress = self.progress.clone();
        let reached = progress.wait_until(|progress| progress.applied.is_some_and(|applied| applied.index >= at.index));
        match tokio::time::timeout(self.read_timeout(), reached).await {
            Ok(Ok(_)) => Ok(position(&at)),
            Ok(Err(_)) => Err(ReadError::Stopped { reason: self.stop_reason(&Fatal::Stopped) }),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    pub(crate) async fn propose(&self, term: Option<u64>, entry: Bytes) -> Result<Applied, ProposeError> {
        if entry.len() > self.options.max_entry_bytes {
            return Err(ProposeError::TooLarge { size: entry.len(), limit: self.options.max_entry_bytes });
        }
        let index = |applied: &Result<Applied, _>| applied.as_ref().ok().map(|applied| applied.position.index);
        self.spare_followers.watch(self.write(term, entry), index).await
    }

    async fn write(&self, term: Option<u64>, entry: Bytes) -> Result<Applied, ProposeError> {
        let written = match term {
            None => Box::pin(self.raft.client_write(Body(entry))).await,
            Some(term) => {
                let (responder, written) = ProgressResponder::complete_only();
                let leader = LeaderId { term, node_id: self.options.node.0 };
                match self.raft.write(Body(entry)).with_leader(leader).responder(responder).await {
                    Ok(()) => written.await.map_err(|_| ProposeError::Interrupted)?.map_err(RaftError::APIError),
                    Err(fatal) => Err(RaftError::Fatal(fatal)),
                }
            }
        };
        match written {
            Ok(written) => Ok(Applied { position: position(&written.log_id), response: written.data.0 }),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
                Err(ProposeError::NotLeader { leader: to.leader_id.map(NodeId) })
            }
            Err(RaftError::APIError(_)) => Err(ProposeError::Interrupted),
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped { reason: self.stop_reason(&fatal) }),
        }
    }

    /// Chooses the next leader: of the voting nodes that replied recently, the one with the longest log.
    fn choose_successor(&self, wanted: Option<NodeId>) -> Result<NodeId, TransferError> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.unwrap_or_default();
        let me = self.options.node.0;
        // Raft's metrics have the time at which the message was sent. Over slow links, that is never recent.
        let has_replied = |at: tokio::time::Instant| at.elapsed() <= self.options.election_max;
        let able = |id: &u64| *id != me && self.peer_logs.last_reply(NodeId(*id)).is_some_and(has_replied);
        let voters = metrics.membership_config.voter_ids();
        let best = voters
            .filter(|id| wanted.is_none_or(|wanted| wanted.0 == *id) && able(id))
            .max_by_key(|id| matched.get(id).copied().flatten().map(|at| at.index));
        best.map(NodeId).ok_or_else(|| {
            TransferError::NoSuchNode(match wanted {
                Some(id) => format!("node {id} does not vote or has not replied recently; choose another"),
                None => "no other voting node has replied recently; try again once one is back".to_owned(),
            })
        })
    }

    pub(crate) async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<(), TransferError> {
        let before = self.status.borrow_watched().clone();
        if let Some(reason) = before.stopped {
            return Err(TransferError::Stopped { reason });
        }
        if before.role != Role::Leader {
            return Err(TransferError::NotLeader { leader: before.leader });
        }
        let to = self.choose_successor(to)?;
        self.peer_logs.record_handover(before.term);
        self.spare_followers.wake();
        if let Err(fatal) = self.raft.trigger().transfer_leader(to.0).await {
            return Err(TransferError::Stopped { reason: self.stop_reason(&fatal) });
        }
        let me = self.options.node;
        let mut status = self.status.clone();
        let led = status.wait_until(|now| now.leader.is_some_and(|leader| leader != me) || now.stopped.is_some());
        match tokio::time::timeout(self.options.election_max * 4, led).await {
            Ok(Ok(Status { stopped: Some(reason), .. })) => Err(TransferError::Stopped { reason }),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(TransferError::Stopped { reason: "it was stopped".to_owned() }),
            Err(_) => Err(TransferError::TimedOut),
        }
    }
}

/// Publishes the status until Raft ends. The first reason for a stop stays.
pub(crate) async fn publish_status(
    raft: Raft,
    roster: Roster,
    mut progress: OrderedReceiver<Progress>,
    status: StatusSender,
) {
    let mut metrics = raft.metrics();
    drop(raft);
    let mut listed = None;
    loop {
        let applied = progress.borrow_and_update().applied;
        {
            let now = metrics.borrow_and_update();
            let logged = &now.membership_config;
            // Raft's first metrics are empty.
            if logged.log_id().is_some() {
                roster.set_logged(logged);
            }
            let is_new = listed.replace(*logged.log_id()) != Some(*logged.log_id());
            let members = is_new.then(|| list_members(logged.membership()));
            status.send_if_modified(|known| known.stopped.is_none() && known.follow(&now, applied, members));
            if now.running_state.is_err() || now.state == ServerState::Shutdown {
                return;
            }
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() {
                // Raft's task panicked. Without this, the last status would still show it as running.
                status.send_if_modified(Status::set_ended);
                return;
            },
            // An error here means that Raft has ended, which the metrics report.
            Ok(()) = progress.changed() => {},
        }
    }
}
