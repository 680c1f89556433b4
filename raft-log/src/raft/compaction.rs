//! Limits the log in bytes; openraft's own snapshot policy counts entries, which may have any size.
//!
//! ```text
//!   log   │ purged │ snapshot_bytes │ snapshot_bytes │ …    a snapshot at each │, and a purge up to the one before
//! ```
//!
//! Further snapshots in between limit what a restart has to apply again.

use openraft_rt::watch::WatchReceiver;

use super::running::Running;
use super::state_machine::StateMachine;

/// A restart applies about this many bytes of the log, unless snapshots are expensive.
const REPLAY_BYTES: u64 = 2 << 20;
/// Snapshots write at most this many times as much as the log does.
const MAX_AMPLIFICATION: u64 = 2;

/// Takes snapshots as the log grows. Each time it has grown by [`crate::Options::snapshot_bytes`], purges it up to where it
/// ended the time before, so that slightly slow followers still find their entries. Ends with Raft.
pub(crate) async fn bound_log<M: StateMachine>(running: &Running<M>) {
    let Running { options, raft, store, snapshots, .. } = running;
    let mut progress = running.progress.clone();
    let mut covered = snapshots.current().and_then(|(meta, _)| meta.last_log_id);
    let (mut purged_at, mut snapshot_at) = (0, 0);
    loop {
        let applied = progress.borrow_and_update().applied;
        let appended = store.appended_bytes();
        let must_purge = appended - purged_at >= options.snapshot_bytes;
        let is_due = appended - snapshot_at >= REPLAY_BYTES.max(snapshots.last_written_bytes() / MAX_AMPLIFICATION);
        if applied > covered && (must_purge || is_due && !snapshots.is_transferring()) {
            let trigger = raft.trigger();
            if must_purge {
                // Raft purges only entries that a snapshot covers.
                if let Some(covered) = covered
                    && trigger.purge_log(covered.index).await.is_err()
                {
                    return;
                }
                (covered, purged_at) = (applied, appended);
            }
            if trigger.snapshot().await.is_err() {
                return;
            }
            snapshot_at = appended;
        }
        if progress.changed().await.is_err() {
            return;
        }
    }
}
