//! The receiving side of a snapshot transfer: the leader offers a snapshot, sends the missing sections in chunks, and
//! offers it again until it is installed.
//!
//! Late, repeated and reordered messages: an offer is complete by itself and may arrive at any time. A chunk that does
//! not continue the received part is answered with the offset that is expected. Both contain the sender's vote, so
//! messages of a former leader have no effect. Complete sections survive a restart.

use openraft::Raft;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::Snapshot;
use openraft_rt::watch::WatchReceiver;

use super::applier::{Applier, Progress};
use super::errors::with_causes;
use super::snapshot_storage::{SnapshotData, SnapshotStorage};
use super::status_sender::StatusSender;
use super::types::{TypeConfig, Vote};
use super::wire::{ChunkReply, OfferReply, SectionChunk, SectionInfo, SnapshotOffer};
use crate::DecodeError;
use crate::runtime::watch::OrderedReceiver;

/// Larger sections are refused, because a section is assembled in memory; the state machine holds it in memory anyway.
const SECTION_LIMIT: u64 = 1 << 30;

pub(crate) struct SnapshotReceiver {
    raft: Raft<TypeConfig, Applier>,
    snapshots: SnapshotStorage,
    progress: OrderedReceiver<Progress>,
    status: StatusSender,
    /// Only one section is received at a time.
    transfer: tokio::sync::Mutex<Transfer>,
}

#[derive(Default)]
struct Transfer {
    vote: Option<Vote>,
    section: Option<(SectionInfo, Vec<u8>)>,
}

/// Why a snapshot message was refused. The leader then starts the transfer again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("{0}")]
    Storage(#[from] std::io::Error),
    #[error("a section of {0} bytes exceeds the limit of {SECTION_LIMIT}")]
    TooLarge(u64),
    #[error("section {0} arrived with a wrong checksum")]
    Corrupt(String),
    #[error("{0}")]
    Stopped(String),
}

impl SnapshotReceiver {
    pub(crate) fn new(
        raft: Raft<TypeConfig, Applier>,
        snapshots: SnapshotStorage,
        progress: OrderedReceiver<Progress>,
        status: StatusSender,
    ) -> Self {
        Self { raft, snapshots, progress, status, transfer: tokio::sync::Mutex::default() }
    }

    fn higher_vote(&self, than: Vote) -> Option<Vote> {
        let mine = self.raft.metrics().borrow_watched().vote;
        (mine > than).then_some(mine)
    }

    pub(crate) async fn handle_offer(&self, offer: SnapshotOffer) -> Result<OfferReply, ReceiveError> {
        if let Some(higher) = self.higher_vote(offer.vote) {
            return Ok(OfferReply::Done(higher));
        }
        let mut transfer = self.transfer.lock().await;
        transfer.section.take_if(|(section, _)| !offer.sections.contains(section));
        let known = offer.meta.last_log_id <= self.progress.borrow_watched().applied;
        let decoded = if known {
            None
        } else {
            let missing = self.snapshots.missing(&offer.meta, &offer.sections).await?;
            if !missing.is_empty() {
                return Ok(OfferReply::Missing(missing));
            }
            match self.snapshots.load(&offer.sections).await {
                Ok(decoded) => Some(decoded),
                Err(error) => return Err(self.stop(&error.downcast::<DecodeError>()?).await),
            }
        };
        transfer.section = None;
        if !known {
            self.commit_own_entries(&offer).await?;
        }
        let snapshot = Snapshot { meta: offer.meta, snapshot: SnapshotData { sections: offer.sections, decoded } };
        let installed = self.raft.install_full_snapshot(offer.vote, snapshot).await;
        installed.map(|reply| OfferReply::Done(reply.vote)).map_err(|e| ReceiveError::Stopped(e.to_string()))
    }

    /// If acknowledgements were lost, this log may reach beyond the snapshot. Installing it would set openraft's record of
    /// written entries back. It installs nothing once it knows that the entries are committed.
    async fn commit_own_entries(&self, offer: &SnapshotOffer) -> Result<(), ReceiveError> {
        let last = offer.meta.last_log_id;
        let own = self.raft.metrics().borrow_watched().last_log_index;
        if own > last.map(|last| last.index) {
            let append =
                AppendEntriesRequest { vote: offer.vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
            let reply = self.raft.append_entries(append).await.map_err(|e| ReceiveError::Stopped(e.to_string()))?;
            // After a conflict the snapshot replaces this log, and a higher vote refuses the snapshot too.
            reply.ok();
        }
        Ok(())
    }

    /// Stops the replica. The sections have the right checksums, so another transfer would fail in the same way.
    async fn stop(&self, error: &DecodeError) -> ReceiveError {
        let reason = format!("it cannot read the snapshot that the leader sent: {}", with_causes(error));
        self.status.send_if_modified(|status| status.set_stopped(reason.clone()));
        // Fails only if Raft has ended already.
        self.raft.shutdown().await.ok();
        ReceiveError::Stopped(reason)
    }

    pub(crate) async fn handle_chunk(&self, chunk: SectionChunk) -> Result<ChunkReply, ReceiveError> {
        if chunk.section.length > SECTION_LIMIT {
            return Err(ReceiveError::TooLarge(chunk.section.length));
        }
        let mut transfer = self.transfer.lock().await;
        if transfer.vote.is_some_and(|vote| vote > chunk.vote) {
            return Ok(ChunkReply { next: 0 });
        }
        transfer.vote = Some(chunk.vote);
        if self.snapshots.has_section(&chunk.section).await? {
            return Ok(ChunkReply { next: chunk.section.length });
        }
        let (section, mut body) = match transfer.section.take() {
            Some((section, body)) if section == chunk.section => (section, body),
            _ => (chunk.section, Vec::new()),
        };
        let have = body.len() as u64;
        if chunk.offset == have && have + chunk.bytes.len() as u64 <= section.length {
            body.extend_from_slice(&chunk.bytes);
        }
        let next = body.len() as u64;
        if next < section.length {
            transfer.section = Some((section, body));
            return Ok(ChunkReply { next });
        }
        if crc32c::crc32c(&body) != section.checksum {
            return Err(ReceiveError::Corrupt(section.id));
        }
        self.snapshots.store_section(&section, body.into()).await?;
        Ok(ChunkReply { next })
    }
}
