//! Fetches missing log entries and snapshot sections from peers, and serves such requests.
//!
//! Requests change no data at the peer, so late and repeated ones are harmless.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::entry_codec;
use super::loans::Way;
use super::options::Options;
use super::running::Running;
use super::snapshot_storage::{CurrentSnapshot, SnapshotStorage};
use super::types::LogId;
use super::wire::{self, Extent, Fetch, FetchReply, SectionInfo};
use crate::files::Record;
use crate::{LinkError, MessageKind, NodeId, PeerLink, Roster};

/// How many bytes of a section one reply contains.
const CHUNK_BYTES: usize = 1 << 20;
const COPIED_BYTES_A_SECOND: u64 = 32 << 20;
/// How long a peer may take for one reply: a leader asks a majority first.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Attempts that come before the one with the whole timeout. A node has no vote while it fetches, so a lost message must
/// not cost it seconds.
const SHORT_ATTEMPTS_MS: [u64; 3] = [300, 300, 600];
/// A slow link would use up the short attempts on each larger part of a section.
const SHORT_REPLY_BYTES: u64 = 64 << 10;

/// The peer is about to copy what this names, so it is kept for the peer.
pub(crate) async fn serve_extent(replica: &Running, peer: NodeId) -> FetchReply {
    let Running { store, snapshots, .. } = replica;
    // This comes first: entries that this node acknowledged as leader before the confirmation are then in the log that is
    // read below.
    let committed = replica.confirm_leadership().await.ok();
    let snapshot = snapshots.current();
    if let Some((meta, sections)) = &snapshot {
        snapshots.loans.lend(peer, Way::Fetched, meta, sections);
    }
    let last = store.last().map(|last| last.index);
    FetchReply::Extent(Box::new(Extent { vote: store.vote(), committed, purged: store.purged(), last, snapshot }))
}

pub(crate) async fn serve_entries(replica: &Running, peer: NodeId, from: u64) -> std::io::Result<FetchReply> {
    let records = replica.store.read_encoded(from).await?;
    if records.first().is_none_or(|first| first.index != from) {
        return Ok(FetchReply::Gone);
    }
    replica.snapshots.loans.advance(peer, from);
    Ok(FetchReply::Entries(records.into_iter().map(|record| record.body).collect()))
}

pub(crate) async fn serve_section(snapshots: &SnapshotStorage, section: &SectionInfo, offset: u64) -> FetchReply {
    snapshots.read_section(section).await.map_or(FetchReply::Gone, |body| {
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(body.len());
        FetchReply::Section(body.slice(start..(start + CHUNK_BYTES).min(body.len())))
    })
}

/// Why a fetch failed. All but the storage errors are worth a retry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("no peer could confirm that it leads ({0})")]
    NoLeader(String),
    #[error("no reply from node {peer}: {why}")]
    Unreachable { peer: NodeId, why: String },
    #[error("no reply from node {0} in time")]
    TimedOut(NodeId),
    #[error("the members have changed meanwhile")]
    MembersChanged,
    #[error("node {0} no longer has the requested data")]
    Gone(NodeId),
    #[error("unexpected reply from node {0}")]
    UnexpectedReply(NodeId),
    #[error("storing the fetched data: {0}")]
    Storage(#[from] std::io::Error),
    #[error("storing the fetched data: {0}")]
    Files(#[from] crate::files::StorageError),
}

async fn send_request(link: &dyn PeerLink, peer: NodeId, request: &Fetch) -> Result<FetchReply, FetchError> {
    let is_long = matches!(request, Fetch::Section { section, offset } if section.length > offset + SHORT_REPLY_BYTES);
    for within in SHORT_ATTEMPTS_MS.into_iter().filter(|_| !is_long) {
        match request_within(link, peer, request, Duration::from_millis(within)).await {
            Err(FetchError::TimedOut(_)) => {}
            reply => return reply,
        }
    }
    request_within(link, peer, request, REPLY_TIMEOUT).await
}

pub(crate) async fn request_within(
    link: &dyn PeerLink,
    peer: NodeId,
    request: &Fetch,
    within: Duration,
) -> Result<FetchReply, FetchError> {
    let unreachable = |why: String| FetchError::Unreachable { peer, why };
    let body = wire::encode(request).map_err(|e| unreachable(e.to_string()))?;
    let reply = link.call(peer, MessageKind::Fetch, body, within).await.map_err(|error| match error {
        LinkError::TimedOut => FetchError::TimedOut(peer),
        error => unreachable(error.to_string()),
    })?;
    wire::decode(&reply).map_err(|e| unreachable(e.to_string()))
}

/// Asks each other member what it can provide. Ordered by node id.
pub(crate) async fn fetch_extents(
    options: &Options,
    roster: &Roster,
    link: &dyn PeerLink,
) -> Vec<(NodeId, Result<Extent, FetchError>)> {
    let peers: Vec<NodeId> = roster.peers(options.node).into_iter().collect();
    let replies = join_all(peers.iter().map(|peer| send_request(link, *peer, &Fetch::Extent))).await;
    let extent = |(peer, reply)| match reply {
        Ok(FetchReply::Extent(extent)) => (peer, Ok(*extent)),
        Ok(_) => (peer, Err(FetchError::UnexpectedReply(peer))),
        Err(error) => (peer, Err(error)),
    };
    peers.into_iter().zip(replies).map(extent).collect()
}

/// The leader, just confirmed by a majority.
pub(crate) struct Leader<'a> {
    link: &'a dyn PeerLink,
    pub(crate) node: NodeId,
    /// The index of the last entry of its log. Every entry that was ever acknowledged, and every entry that this node
    /// ever confirmed to this leader, is at or before it.
    pub(crate) last: u64,
    pub(crate) snapshot: Option<CurrentSnapshot>,
}

impl<'a> Leader<'a> {
    /// Finds the leader among the replies.
    pub(crate) fn find(
        extents: Vec<(NodeId, Result<Extent, FetchError>)>,
        link: &'a dyn PeerLink,
    ) -> Result<Self, FetchError> {
        let mut why = Vec::new();
        for (node, extent) in extents {
            match extent {
                Ok(Extent { committed: Some(committed), last, snapshot, .. }) => {
                    return Ok(Self { link, node, last: last.unwrap_or_default().max(committed.index), snapshot });
                }
                Ok(_) => why.push(format!("node {node} does not lead")),
                Err(error) => why.push(error.to_string()),
            }
        }
        Err(FetchError::NoLeader(why.join("; ")))
    }

    /// Fetches entries from index `from` on: at least one, and none after [`Leader::last`].
    pub(crate) async fn fetch_entries(&self, from: u64) -> Result<Vec<Record>, FetchError> {
        let FetchReply::Entries(bodies) = send_request(self.link, self.node, &Fetch::Entries { from }).await? else {
            return Err(FetchError::Gone(self.node));
        };
        let numbered = (from..=self.last).zip(bodies);
        let records: Vec<Record> = numbered.map(|(index, body)| Record::new(index, body)).collect();
        if records.is_empty() {
            return Err(FetchError::UnexpectedReply(self.node));
        }
        for record in &records {
            entry_codec::decode_id(record.index, &record.body)?;
        }
        Ok(records)
    }

    /// Whether the leader's log contains this entry.
    pub(crate) async fn has_entry(&self, mine: LogId) -> Result<bool, FetchError> {
        match send_request(self.link, self.node, &Fetch::Entries { from: mine.index }).await? {
            FetchReply::Entries(theirs) => match theirs.first() {
                Some(theirs) => Ok(entry_codec::decode_id(mine.index, theirs)? == mine),
                None => Ok(false),
            },
            _ => Ok(false),
        }
    }

    /// Fetches the missing sections of the leader's snapshot and makes it the current snapshot. `None` if the leader
    /// has no snapshot.
    pub(crate) async fn fetch_snapshot(&self, snapshots: &SnapshotStorage) -> Result<Option<LogId>, FetchError> {
        let Some(snapshot) = self.snapshot.clone() else { return Ok(None) };
        copy_snapshot(self.link, self.node, snapshot, snapshots).await.map(Some)
    }
}

/// Fetches the missing sections of a peer's snapshot and makes it the current snapshot. Returns its last entry.
pub(crate) async fn copy_snapshot(
    link: &dyn PeerLink,
    peer: NodeId,
    (meta, sections): CurrentSnapshot,
    snapshots: &SnapshotStorage,
) -> Result<LogId, FetchError> {
    let missing = BTreeSet::from_iter(snapshots.missing(&meta, &sections).await?);
    for section in sections.iter().filter(|section| missing.contains(&section.id)) {
        let pace = copy_pace(section.length);
        let body = fetch_section(link, peer, section).await?;
        snapshots.store_section(section, body.into()).await?;
        // The peer's next snapshot removes the other sections, so they cannot wait.
        if snapshots.files.stays_on_disk(&section.id) {
            pace.await;
        }
    }
    let last = meta.last_log_id.ok_or(FetchError::UnexpectedReply(peer))?;
    snapshots.set_current(meta, sections).await?;
    Ok(last)
}

/// Ends when a large copy may go on after these bytes, so that it leaves the sender's disk and network to the log.
pub fn copy_pace(bytes: u64) -> tokio::time::Sleep {
    tokio::time::sleep(Duration::from_micros(bytes * 1_000_000 / COPIED_BYTES_A_SECOND))
}

pub(crate) async fn fetch_section(
    link: &dyn PeerLink,
    peer: NodeId,
    section: &SectionInfo,
) -> Result<Vec<u8>, FetchError> {
    let mut body = Vec::new();
    while (body.len() as u64) < section.length {
        let request = Fetch::Section { section: section.clone(), offset: body.len() as u64 };
        match send_request(link, peer, &request).await? {
            FetchReply::Section(chunk) if !chunk.is_empty() => body.extend_from_slice(&chunk),
            FetchReply::Section(_) => return Err(FetchError::UnexpectedReply(peer)),
            _ => return Err(FetchError::Gone(peer)),
        }
    }
    if crc32c::crc32c(&body) == section.checksum { Ok(body) } else { Err(FetchError::UnexpectedReply(peer)) }
}
