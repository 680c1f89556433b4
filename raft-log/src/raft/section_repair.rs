//! Finds damage in the sections that stay on disk, and replaces them by the copies of peers while the replica runs.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::future::try_join_all;
use openraft_rt::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use super::errors::with_causes;
use super::fetch::{fetch_section, request_within};
use super::running::Running;
use super::snapshot_storage::section_info;
use super::wire::{Fetch, FetchReply};
use crate::NodeId;
use crate::files::StoredSection;

/// One section is read in this time, so that damage is found while other copies are whole.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// For a section. It doubles each time that it passes.
const FIRST_TIMEOUT: Duration = Duration::from_millis(500);

/// Ends with Raft.
pub(crate) async fn run(running: &Running) {
    let mut status = running.status_sender.follow_leadership();
    tokio::select! {
        biased;
        _ = status.wait_until(|status| status.stopped.is_some()) => {}
        Err(error) = repair(running) => running.halt(with_causes(&error)).await,
        never = check(running) => match never {},
    }
    // Ends a wait of the state machine.
    running.snapshots.files.close();
}

async fn check(running: &Running) -> Infallible {
    let files = &running.snapshots.files;
    let mut checked = String::new();
    loop {
        sleep(CHECK_EVERY).await;
        if let Some(file) = files.after(&checked) {
            checked = file.id().to_owned();
            file.read_whole().await.ok();
        }
        // An error may have passed, like a lack of file descriptors.
        for section in files.damaged() {
            if let Some(file) = files.get(section.id.as_str())
                && file.read_whole().await.is_ok()
            {
                files.record_repair(&section);
            }
        }
    }
}

/// Each peer is asked on its own, so that a silent one delays nothing.
async fn repair(running: &Running) -> io::Result<Infallible> {
    let Running { options, roster, snapshots, .. } = running;
    loop {
        while snapshots.files.damaged_count() == 0 {
            snapshots.files.damage_found().await;
        }
        let peers = roster.peers(options.node);
        let is_over = async {
            while snapshots.files.damaged_count() > 0 && roster.peers(options.node) == peers {
                sleep(options.heartbeat).await;
            }
        };
        tokio::select! {
            biased;
            Err(error) = try_join_all(peers.iter().map(|peer| ask(running, *peer))) => return Err(error),
            () = is_over => {}
        }
    }
}

async fn ask(running: &Running, peer: NodeId) -> io::Result<Infallible> {
    let Running { options, link, snapshots, .. } = running;
    let files = &snapshots.files;
    let mut within = FIRST_TIMEOUT;
    let mut pause = options.heartbeat;
    loop {
        let mut undelivered = BTreeSet::new();
        for section in files.damaged().iter().filter(|section| files.is_damaged(section)) {
            let id = section.id.as_str();
            match timeout(within, fetch_section(&**link, peer, &section_info(section))).await {
                Ok(Ok(body)) if files.is_damaged(section) => {
                    snapshots.rewrite(section.clone(), body).await?;
                    files.record_repair(section);
                    tracing::info!(node = %options.node, %peer, section = id, "repaired a section of the snapshot");
                }
                Ok(Err(_)) if files.is_blocked() && has_expired_at(running, peer, section).await => {
                    snapshots.remove(section.clone()).await?;
                    return Err(io::Error::other(format!(
                        "section {id} is damaged, and has expired at node {peer}: start this node again, and it copies \
                         a later snapshot"
                    )));
                }
                Ok(_) => {}
                Err(_) => within = within.saturating_mul(2),
            }
            if files.is_damaged(section) {
                undelivered.insert(section.clone());
            }
        }
        // The state machine finds damaged sections one after another, and waits for each. So only those that this peer
        // has not delivered wait for a longer pause.
        pause = if undelivered.is_empty() { options.heartbeat } else { CHECK_EVERY.min(pause * 2) };
        timeout(pause, other_damage(running, &undelivered)).await.ok();
    }
}

/// Takes at least one heartbeat, so that a disk that damages each copy is not rewritten without a pause.
async fn other_damage(running: &Running, known: &BTreeSet<StoredSection>) {
    loop {
        sleep(running.options.heartbeat).await;
        if !running.snapshots.files.damaged().is_subset(known) {
            return;
        }
    }
}

/// Whether the peer has a snapshot without the section, from a later entry than the one at which this node is stuck.
async fn has_expired_at(running: &Running, peer: NodeId, section: &StoredSection) -> bool {
    let Running { link, snapshots, .. } = running;
    let Ok(FetchReply::Extent(extent)) = request_within(&**link, peer, &Fetch::Extent, CHECK_EVERY).await else {
        return false;
    };
    let own = running.applied().max(snapshots.current().and_then(|(meta, _)| meta.last_log_id));
    extent.snapshot.is_some_and(|(meta, theirs)| meta.last_log_id > own && !theirs.contains(&section_info(section)))
        && snapshots.files.is_blocked()
        && snapshots.files.is_damaged(section)
}
