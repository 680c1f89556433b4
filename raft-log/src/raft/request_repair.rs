//! Repairs a node's damaged files with data from the leader, before Raft starts.
//!
//! ```text
//!   damaged node                                       peers
//!      │── Extent ───────────────────────────────────►│  one is the leader, just confirmed by a majority
//!      │◄── last index, snapshot ─────────────────────│
//!      │── Section … ────────────────────────────────►│  missing parts of the snapshot, if the readable part of the
//!      │                                              │  log does not match the leader's
//!      │── Entries … ────────────────────────────────►│  up to the end of the leader's log
//!      │   finish the repair atomically, then start Raft
//! ```
//!
//! Guarantee: a node that may have lost acknowledged entries does not vote, lead or count towards a majority before it
//! has every entry that any node had acknowledged when the leader was asked. (A node that continued with a shorter log
//! could elect a leader that lacks acknowledged entries.) It copies the leader's whole log, including uncommitted
//! entries: an acknowledgement that this node sent earlier may still be in transit and be counted. After a crash in the
//! middle the log is still damaged, and the repair starts again.

use futures_util::future::select_ok;
use tokio::time::Instant;

use super::entry_codec;
use super::fetch::{FetchError, Leader, copy_snapshot, fetch_extents, fetch_section};
use super::hello;
use super::log_storage;
use super::options::Options;
use super::snapshot_storage::{CurrentSnapshot, SnapshotStorage};
use super::start::{OpenedFiles, snapshot_gap};
use super::types::LogId;
use super::wire::Extent;
use crate::files::{LogFiles, Purged, RepairFrom};
use crate::{NodeId, PeerLink, Roster, StartError};

/// Repairs the files if they are damaged. Retries until it succeeds, the disk fails, or the time is up.
pub(crate) async fn repair_if_damaged(
    options: &Options,
    roster: &Roster,
    mut opened: OpenedFiles,
    link: &dyn PeerLink,
) -> Result<OpenedFiles, StartError> {
    let damage = match (opened.files.log.damage(), &opened.snapshot_damage) {
        (None, None) => return Ok(opened),
        (Some(damage), _) | (None, Some(damage)) => damage.to_string(),
    };
    tracing::warn!(node = %options.node, %damage, "found damaged files; fetching the missing entries from the leader");
    let failed = |source| StartError::Storage { node: options.node, source };
    let mut deadline = Instant::now() + options.repair_timeout;
    loop {
        if opened.snapshot_damage.is_some()
            && complete_snapshot(options, roster, &opened.snapshots, link).await.map_err(failed)?
        {
            let damage = opened.snapshots.verify().await.map_err(failed)?;
            opened.snapshot_damage = damage.or_else(|| snapshot_gap(&opened.files, &opened.snapshots));
            if opened.snapshot_damage.is_none() && opened.files.log.damage().is_none() {
                break;
            }
        }
        let began = Instant::now();
        let why = match repair_from_leader(options, roster, &mut opened, link).await {
            Ok(()) => break,
            // After an error the content of the disk is unknown until the files are opened again.
            Err(FetchError::Storage(source)) => return Err(failed(source)),
            Err(FetchError::Files(error)) => return Err(failed(std::io::Error::other(error))),
            Err(why) => why,
        };
        // A copy over a narrow link takes any time, so only the search for a leader counts.
        if !matches!(why, FetchError::NoLeader(_)) {
            deadline += began.elapsed();
        }
        if Instant::now() >= deadline {
            return Err(StartError::Damaged(format!(
                "node {}: {damage}. No leader could provide the missing data within {:?}: start this node again once a \
                 majority of the other nodes is running and connected",
                options.node, options.repair_timeout
            )));
        }
        tracing::warn!(node = %options.node, %why, %damage, "repair failed, will retry");
        // The leader may be a member that this node does not know yet.
        let last = last_readable(&opened.files).ok().flatten();
        hello::ask_peers(options, roster, last, link).await;
        tokio::time::sleep(options.election_max).await;
    }
    tracing::info!(node = %options.node, "repaired the files");
    Ok(opened)
}

/// Sections that stay on disk are the same everywhere, so their repair needs no leader. An operator may also have put a
/// file back. Returns whether this node has its own snapshot again.
async fn complete_snapshot(
    options: &Options,
    roster: &Roster,
    snapshots: &SnapshotStorage,
    link: &dyn PeerLink,
) -> std::io::Result<bool> {
    let Some((meta, sections)) = snapshots.incomplete().await? else { return Ok(false) };
    let missing = snapshots.missing(&meta, &sections).await?;
    if !missing.iter().all(|id| snapshots.files.stays_on_disk(id)) {
        return Ok(false);
    }
    for section in sections.iter().filter(|section| missing.contains(&section.id)) {
        let peers = roster.peers(options.node);
        let copies = peers.iter().map(|peer| Box::pin(fetch_section(link, *peer, section)));
        let body = match snapshots.read_section(section).await {
            Err(_) if !peers.is_empty() => select_ok(copies).await.ok().map(|(body, _)| body.into()),
            own => own.ok(),
        };
        let Some(body) = body else { return Ok(false) };
        snapshots.store_section(section, body).await?;
    }
    snapshots.set_current(meta, sections).await.map(|()| true)
}

async fn repair_from_leader(
    options: &Options,
    roster: &Roster,
    opened: &mut OpenedFiles,
    link: &dyn PeerLink,
) -> Result<(), FetchError> {
    let extents = fetch_extents(options, roster, link).await;
    let latest = latest_snapshot(&extents);
    let leader = match Leader::find(extents, link) {
        Ok(leader) => leader,
        // The others may be unable to elect one without this node.
        Err(_) if replace_snapshot(opened, latest, link).await? => return Ok(()),
        Err(no_leader) => return Err(no_leader),
    };
    let kept = match last_readable(&opened.files)? {
        Some(mine) if opened.snapshot_damage.is_none() && leader.has_entry(mine).await? => Some(mine.index),
        _ => None,
    };
    let from = match kept {
        Some(index) => RepairFrom::After(index),
        None => RepairFrom::Start(match leader.fetch_snapshot(&opened.snapshots.clone()).await? {
            Some(last) => Some(Purged { index: last.index, mark: log_storage::encode(&last)? }),
            None => None,
        }),
    };
    if opened.files.log.damage().is_none() {
        // Only the snapshot was damaged, and it has been replaced.
        let reached = if let RepairFrom::Start(Some(purged)) = &from { Some(purged.index) } else { None };
        if reached >= opened.files.log.purged().map(|purged| purged.index) {
            opened.snapshot_damage = None;
            return Ok(());
        }
        // The new snapshot ends before this node's log begins, so the log is replaced from there. After a crash on the
        // way, the snapshot does not reach the log, which is detected as damage again.
        if let Some(damage) = opened.snapshot_damage.clone() {
            opened.files.log.mark_damaged(damage);
        }
    }
    let mut repair = opened.files.log.repair(from)?;
    while repair.next_index() <= leader.last {
        repair.push(&leader.fetch_entries(repair.next_index()).await?)?;
    }
    // No other lost entry was committed: a majority without this node confirmed the leader.
    repair.finish_unchecked()?;
    opened.snapshot_damage = None;
    Ok(())
}

struct PeerSnapshot {
    peer: NodeId,
    snapshot: CurrentSnapshot,
}

fn latest_snapshot(extents: &[(NodeId, Result<Extent, FetchError>)]) -> Option<PeerSnapshot> {
    let offers = extents.iter().filter_map(|(peer, extent)| {
        Some(PeerSnapshot { peer: *peer, snapshot: extent.as_ref().ok()?.snapshot.clone()? })
    });
    offers.max_by_key(|offer| offer.snapshot.0.last_log_id)
}

/// Any snapshot has only committed entries. So with its whole log and a snapshot that is not earlier than its own, a node
/// has all that it has acknowledged, and needs no leader. Returns whether it has replaced its snapshot.
async fn replace_snapshot(
    opened: &mut OpenedFiles,
    offer: Option<PeerSnapshot>,
    link: &dyn PeerLink,
) -> Result<bool, FetchError> {
    let Some(PeerSnapshot { peer, snapshot }) = offer.filter(|_| opened.files.log.damage().is_none()) else {
        return Ok(false);
    };
    let Some((own, _)) = opened.snapshots.incomplete().await? else { return Ok(false) };
    if snapshot.0.last_log_id < own.last_log_id {
        return Ok(false);
    }
    copy_snapshot(link, peer, snapshot, &opened.snapshots).await?;
    opened.snapshot_damage = snapshot_gap(&opened.files, &opened.snapshots);
    Ok(opened.snapshot_damage.is_none())
}

fn last_readable(files: &LogFiles) -> Result<Option<LogId>, FetchError> {
    let records = files.log.records();
    let Some(last) = records.end.checked_sub(1).filter(|last| records.contains(last)) else {
        return Ok(None);
    };
    let read = files.log.read(last..last + 1, usize::MAX)?;
    Ok(read.first().map(|record| entry_codec::decode_id(last, &record.body)).transpose()?)
}
