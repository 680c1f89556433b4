//! Limits the log in entries and in bytes. openraft's own purge ignores both bytes and peers that are catching up.
//!
//! ```text
//!   log   │ purged │ snapshot_bytes │ snapshot_bytes │ …    a snapshot at each │, and a purge up to the one before
//! ```
//!
//! Further snapshots in between limit what a restart has to apply again.

use std::collections::VecDeque;

use futures_util::future::join;
use openraft_rt::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::late_followers::LateFollowers;
use super::running::Running;

/// A restart applies about this many bytes of the log, unless snapshots are expensive.
const REPLAY_BYTES: u64 = 2 << 20;
/// Snapshots write at most this many times as much as the log does.
const MAX_AMPLIFICATION: u64 = 2;

/// A place in the log. There is one each time it has grown by [`crate::Options::snapshot_bytes`].
#[derive(Clone, Copy)]
struct Mark {
    /// The number of entries before it.
    entries: u64,
    /// The bytes that this process had appended by then.
    bytes: u64,
}

struct Compaction<'a> {
    running: &'a Running,
    /// Oldest first, from the last one that is purged.
    marks: Mutex<VecDeque<Mark>>,
    /// The number of entries that Raft was asked to purge. It may do so later.
    requested: Mutex<u64>,
    late_followers: Mutex<LateFollowers>,
}

/// Never returns while the replica exists.
pub(crate) async fn bound_log(running: &Running) {
    let covered = running.snapshots.current().and_then(|(meta, _)| meta.last_log_id);
    let first = Mark { entries: covered.map_or(0, |last| last.index + 1), bytes: 0 };
    let compaction = Compaction {
        running,
        marks: Mutex::new([first].into()),
        requested: Mutex::new(0),
        late_followers: Mutex::default(),
    };
    let purging = async {
        loop {
            sleep(running.options.heartbeat).await;
            compaction.purge().await;
        }
    };
    join(compaction.take_snapshots(first), purging).await;
}

impl Compaction<'_> {
    /// Ends with Raft.
    async fn take_snapshots(&self, mut mark: Mark) {
        let Running { options, raft, store, snapshots, .. } = self.running;
        let mut progress = self.running.progress.clone();
        let mut snapshot_at = 0;
        loop {
            let entries = progress.borrow_and_update().applied.map_or(0, |applied| applied.index + 1);
            let bytes = store.appended_bytes();
            let needs_mark = bytes - mark.bytes >= options.snapshot_bytes;
            let is_due = bytes - snapshot_at >= REPLAY_BYTES.max(snapshots.last_written_bytes() / MAX_AMPLIFICATION);
            if entries > mark.entries && (needs_mark || is_due) {
                if needs_mark {
                    mark = Mark { entries, bytes };
                    self.marks.lock().push_back(mark);
                    self.purge().await;
                }
                if raft.trigger().snapshot().await.is_err() {
                    return;
                }
                snapshot_at = bytes;
            }
            if progress.changed().await.is_err() {
                return;
            }
        }
    }

    async fn purge(&self) {
        let Running { options, raft, store, snapshots, peer_logs, .. } = self.running;
        let purged = store.purged().map_or(0, |last| last.index + 1).max(*self.requested.lock());
        let covered = raft.metrics().borrow_watched().snapshot.map_or(0, |last| last.index + 1);
        // One mark behind, so that slightly slow followers still find their entries.
        let by_bytes = self.marks.lock().iter().rev().nth(1).map_or(0, |mark| mark.entries).min(covered);
        let wanted = by_bytes.max(covered.saturating_sub(options.keep_entries));
        // Also while nothing is due: the next snapshot may come amid a follower's silence.
        let end = store.last().map_or(0, |last| last.index + 1);
        let kept_from = wanted.max(end.saturating_sub(options.keep_entries));
        let of_followers =
            self.late_followers.lock().needed_entries(peer_logs.needs(), kept_from, options.election_max);
        if wanted <= purged {
            return;
        }
        let overdue = self.overdue_entries().min(wanted);
        let needed = [snapshots.loans.needed_entries(), of_followers].concat();
        let first_needed = needed.into_iter().filter(|index| *index >= purged).min();
        let entries = first_needed.map_or(wanted, |needed| needed.clamp(overdue, wanted));
        // Each purge costs a sync, and only whole files are freed.
        let is_batch = entries >= purged + (options.keep_entries / 4).max(1);
        let passes_mark = self.marks.lock().iter().any(|mark| purged < mark.entries && mark.entries <= entries);
        if is_batch || passes_mark {
            *self.requested.lock() = entries;
            self.forget_marks(entries);
            // Fails only if the replica has stopped; its status shows why.
            raft.trigger().purge_log(entries - 1).await.ok();
        }
    }

    /// The number of entries that are purged although a peer needs them, because the disk must not fill.
    ///
    /// A link that is faster than the log grows carries the snapshot before the log has grown by the same size.
    fn overdue_entries(&self) -> u64 {
        let Running { options, store, snapshots, .. } = self.running;
        let sections = snapshots.current().map(|(_, sections)| sections).unwrap_or_default();
        let snapshot_size: u64 = sections.iter().map(|section| section.length).sum();
        let max_bytes = snapshot_size.saturating_add(options.snapshot_bytes.saturating_mul(2));
        let marks = self.marks.lock();
        marks.iter().rfind(|mark| store.appended_bytes() - mark.bytes > max_bytes).map_or(0, |mark| mark.entries)
    }

    fn forget_marks(&self, purged: u64) {
        let mut marks = self.marks.lock();
        while marks.get(1).is_some_and(|next| next.entries <= purged) {
            marks.pop_front();
        }
    }
}
