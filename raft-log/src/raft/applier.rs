//! The apply worker: applies committed entries to the state machine, and takes and restores snapshots.
//!
//! Guarantee: only this worker uses the state machine, in index order. The slow parts of a snapshot (encoding, writing,
//! reading and decoding its sections) run elsewhere; on this worker run only `StateMachine::snapshot`,
//! `StateMachine::restore` and the replacement of the manifest.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft_rt::watch::WatchSender;
use parking_lot::Mutex;

use super::erased::{DynMachine, Encoder};
use super::retired;
use super::snapshot_storage::{SnapshotData, SnapshotStorage};
use super::types::{Body, LogId, Payload, SnapshotMeta, StoredMembers, TypeConfig, position};
use crate::runtime::watch::OrderedSender;
use crate::{NodeId, Roster, runtime};

type RaftSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// How far the state machine has applied the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) applied: Option<LogId>,
}

pub(crate) struct Applier {
    /// Never locked: the mutex only makes this type `Sync`, which openraft requires.
    machine: Mutex<Box<dyn DynMachine>>,
    applied: Option<LogId>,
    members: StoredMembers,
    /// As of `applied`. The roster may know more.
    retired: BTreeSet<NodeId>,
    roster: Roster,
    snapshots: SnapshotStorage,
    progress: OrderedSender<Progress>,
}

impl Applier {
    /// Starts with a state machine in the state of the snapshot `meta`, or in its initial state.
    pub(crate) fn new(
        machine: Box<dyn DynMachine>,
        meta: Option<SnapshotMeta>,
        retired: BTreeSet<NodeId>,
        roster: Roster,
        snapshots: SnapshotStorage,
        progress: OrderedSender<Progress>,
    ) -> Self {
        let meta = meta.unwrap_or_default();
        let applier = Self {
            machine: Mutex::new(machine),
            applied: meta.last_log_id,
            members: meta.last_membership,
            retired,
            roster,
            snapshots,
            progress,
        };
        applier.publish_progress();
        applier
    }

    fn publish_progress(&self) {
        let applied = self.applied;
        self.progress.send_if_different(Progress { applied });
    }

    fn machine(&mut self) -> &mut dyn DynMachine {
        self.machine.get_mut().as_mut()
    }

    fn current_snapshot(&self) -> Option<RaftSnapshot> {
        let (meta, sections) = self.snapshots.current()?;
        Some(Snapshot { meta, snapshot: SnapshotData { sections, decoded: None } })
    }
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembers), io::Error> {
        Ok((self.applied, self.members.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let response = match entry.payload {
                Payload::Blank => Bytes::new(),
                Payload::Normal(command) => {
                    self.machine().apply(position(&entry.log_id), command.0).await.map_err(io::Error::other)?
                }
                Payload::Membership(members) => {
                    self.retired.extend(retired::removed(self.members.membership(), &members));
                    self.members = StoredMembers::new(Some(entry.log_id), members);
                    self.roster.record_committed(&self.members, &self.retired);
                    Bytes::new()
                }
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(Body(response));
            }
        }
        self.publish_progress();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.members.clone() };
        Builder {
            snapshot: Mutex::new(Some(self.machine().snapshot())),
            meta,
            retired: self.retired.clone(),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        if meta.last_log_id < self.applied {
            // The snapshot is out of date: entries after it have been applied meanwhile.
            return Ok(());
        }
        self.retired = retired::load(&self.snapshots, &data.sections).await?;
        let decoded = match data.decoded {
            Some(decoded) => {
                self.snapshots.set_current(meta.clone(), data.sections).await?;
                decoded
            }
            None => {
                let decoded = self.snapshots.load(&data.sections).await?;
                if self.snapshots.current().is_none_or(|(current, _)| current != *meta) {
                    self.snapshots.set_current(meta.clone(), data.sections).await?;
                }
                decoded
            }
        };
        self.machine().restore(decoded);
        self.applied = meta.last_log_id;
        self.members = meta.last_membership.clone();
        self.roster.record_committed(&self.members, &self.retired);
        self.publish_progress();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        Ok(self.current_snapshot())
    }
}

/// Writes a copied state into the snapshot store.
pub(crate) struct Builder {
    snapshot: Mutex<Option<Encoder>>,
    meta: SnapshotMeta,
    retired: BTreeSet<NodeId>,
    snapshots: SnapshotStorage,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let encoder = self.snapshot.get_mut().take();
        if let Some(encoder) = encoder {
            let mut sections = runtime::spawn_blocking(encoder).await?;
            sections.extend(retired::section(&self.retired).map(Into::into));
            self.snapshots.write(self.meta.clone(), sections).await?;
        }
        // A newer snapshot may have been installed meanwhile; it is then the current one.
        let (meta, sections) = self.snapshots.current().ok_or_else(|| io::Error::other("no snapshot is stored"))?;
        Ok(Snapshot { meta, snapshot: SnapshotData { sections, decoded: None } })
    }
}
