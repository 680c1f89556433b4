//! Starts a replica: open the files, repair them, join the cluster, restore the state machine, start Raft.

use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join5};
use openraft::{Config, SnapshotPolicy};
use openraft_rt::watch::WatchReceiver;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::applier::{Applier, Progress};
use super::erased::{Decoder, DynMachine};
use super::errors::with_causes;
use super::hello::{self, PeerLogs};
use super::identity::{FolderRecord, IdentityFile};
use super::join::{JoinOutcome, awaited_after_loss, join_cluster, wait_until_caught_up};
use super::lifecycle::{JoinReporter, Lifecycle, VoteGuard, first_status};
use super::log_storage::LogStorage;
use super::network::PeerClients;
use super::options::{Options, StartOptions};
use super::pieces::PiecewiseLink;
use super::pieces::shelf::Shelf;
use super::replica::DynReplica;
use super::request_repair;
use super::running::{Raft, Running, publish_status};
use super::section_files::SectionFiles;
use super::snapshot_receiver::SnapshotReceiver;
use super::snapshot_storage::SnapshotStorage;
use super::spare_followers::SpareFollowers;
use super::status_sender::StatusSender;
use super::{check_quorum, compaction, early_election, heartbeats, retired, section_repair, upkeep};
use crate::files::{Damage, Disk, LogFiles, LogOptions, SnapshotStore, Spawn, StorageError};
use crate::runtime;
use crate::runtime::watch::{self, OrderedReceiver};
use crate::{DecodeError, NodeId, PeerLink, Roster, StartError, Status};

/// The opened files of a node.
pub(crate) struct OpenedFiles {
    pub(crate) files: LogFiles,
    pub(crate) snapshots: SnapshotStorage,
    /// Damage of the snapshot. The log's own damage is in `files`.
    pub(crate) snapshot_damage: Option<Damage>,
}

/// Opens and repairs the files. A task then joins the cluster and starts Raft: this function must return first, because
/// the other nodes may need this node's replies to join.
pub(crate) async fn start(
    options: Options,
    start: StartOptions,
    disk: Arc<dyn Disk>,
    spawn: Spawn,
    machine: Box<dyn DynMachine>,
    link: Arc<dyn PeerLink>,
) -> Result<Arc<dyn DynReplica>, StartError> {
    options.check()?;
    let link: Arc<dyn PeerLink> = Arc::new(PiecewiseLink::new(link, &options));
    let storage = |source: io::Error| StartError::Storage { node: options.node, source };
    let StartOptions { roster, strict, trust_folder, files } = start;
    // First, because the other files of an interrupted restore may look damaged.
    let unopened = Arc::clone(&disk);
    let checking = runtime::spawn_blocking(move || FolderRecord::read(&unopened)?.0.check_complete());
    checking.await.map_err(storage)?.map_err(storage)?;
    let decoder = machine.decoder();
    files.open(&disk, decoder.stays_on_disk);
    let mut opened = open(&options, Arc::clone(&disk), decoder, files).await?;
    let folder = runtime::spawn_blocking(move || IdentityFile::open(&disk)).await.map_err(storage)?.map_err(storage)?;
    if trust_folder {
        tracing::warn!(node = %options.node, "trusted the data folder as requested; do not request it at the next start");
        folder.trust().await.map_err(storage)?;
    }
    roster.configure(&options, folder.record().identity);
    if opened.snapshot_damage.is_none() {
        opened.snapshot_damage = opened.snapshots.verify().await.map_err(storage)?;
    }
    let opened = request_repair::repair_if_damaged(&options, &roster, opened, &*link).await?;
    let store = LogStorage::start(opened.files, spawn).map_err(storage)?;
    roster.load(&store, &opened.snapshots, folder.record().applied).await.map_err(storage)?;
    let (status_sender, status) = StatusSender::new(first_status(&options, &store));
    let leadership = status_sender.follow_leadership();
    let running = Arc::new(OnceLock::new());
    let vote_guard = VoteGuard::default();
    let give_up = Arc::new(Notify::new());
    let parts = StartParts {
        options: options.clone(),
        store: store.clone(),
        snapshots: opened.snapshots.clone(),
        peer_logs: PeerLogs::default(),
        roster: roster.clone(),
        folder: folder.clone(),
        strict: strict && !trust_folder,
        link,
        status: status.clone(),
        status_sender,
    };
    let peer_logs = parts.peer_logs.clone();
    let (disconnects, reported) = mpsc::channel(early_election::MAX_REPORTS);
    let starting = spawn_vital(
        parts.status_sender.clone(),
        join_and_run(parts, machine, Arc::clone(&running), vote_guard.clone(), Arc::clone(&give_up), reported),
    );
    Ok(Arc::new(Lifecycle {
        leadership,
        disconnects,
        roster,
        folder,
        options,
        store,
        snapshots: opened.snapshots,
        peer_logs,
        shelf: Shelf::default(),
        status,
        running,
        vote_guard,
        give_up,
        starting: Mutex::new(Some(starting)),
    }))
}

/// The parts of a replica other than its state machine.
pub(crate) struct StartParts {
    pub(crate) options: Options,
    pub(crate) store: LogStorage,
    pub(crate) snapshots: SnapshotStorage,
    pub(crate) roster: Roster,
    pub(crate) folder: IdentityFile,
    pub(crate) strict: bool,
    pub(crate) link: Arc<dyn PeerLink>,
    pub(super) peer_logs: PeerLogs,
    status: OrderedReceiver<Status>,
    status_sender: StatusSender,
}

/// Runs a task without which the replica cannot work. After a panic the status says that it has stopped.
fn spawn_vital(status: StatusSender, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(AssertUnwindSafe(Box::pin(work)).catch_unwind().map(move |result| {
        if let Err(panic) = result {
            status.send_if_modified(|status| status.set_stopped("a task of its log panicked".to_owned()));
            resume_unwind(panic);
        }
    }))
}

/// Joins the cluster, then starts Raft. Errors are reported in the status.
async fn join_and_run(
    parts: StartParts,
    machine: Box<dyn DynMachine>,
    running: Arc<OnceLock<Running>>,
    vote_guard: VoteGuard,
    give_up: Arc<Notify>,
    disconnects: mpsc::Receiver<(NodeId, Instant)>,
) {
    let status_sender = parts.status_sender.clone();
    let mut reporter = JoinReporter::new(parts.options.node, status_sender.clone());
    let joining = join_cluster(&parts, &mut reporter);
    let outcome = tokio::select! {
        biased;
        () = give_up.notified() => {
            status_sender.send_if_modified(|status| status.set_stopped("it was stopped".to_owned()));
            return;
        }
        outcome = joining => outcome,
    };
    if matches!(outcome, Ok(JoinOutcome::Removed)) {
        status_sender.send_if_modified(|status| status.set_stopped(retired::refusal(parts.options.node)));
        return;
    }
    reporter.finish();
    let storage = |source: io::Error| StartError::Storage { node: parts.options.node, source };
    let started = match outcome.map_err(storage) {
        Ok(outcome) => {
            vote_guard.set(outcome.awaited_entry());
            start_raft(parts, machine, outcome).await.map(|started| (outcome, started))
        }
        Err(error) => Err(error),
    };
    let (outcome, started) = match started {
        Ok((outcome, started)) => (outcome, running.get_or_init(|| started)),
        Err(error) => {
            status_sender.send_if_modified(|status| status.set_stopped(with_causes(&error)));
            return;
        }
    };
    let Running { options, store, link, raft, roster, folder, .. } = started;
    let first_steps = async {
        match outcome {
            JoinOutcome::Joined | JoinOutcome::Removed => {}
            JoinOutcome::Formed => elect_first_leader(started).await,
            JoinOutcome::Behind(entry) => wait_until_caught_up(options, roster, store, &**link, entry).await,
            JoinOutcome::Suspect(mut entry) => {
                while store.flushed() < Some(entry) {
                    tokio::time::sleep(options.heartbeat).await;
                    entry = awaited_after_loss(started, entry).await;
                    vote_guard.set(Some(entry));
                }
            }
        }
        vote_guard.set(None);
        raft.runtime_config().elect(true);
        if folder.is_copy()
            && let Err(error) = folder.trust().await
        {
            started.halt(with_causes(&error)).await;
        }
        early_election::run(started, disconnects).await;
    };
    let tasks = join5(
        first_steps,
        join(heartbeats::run(started), check_quorum::run(started)),
        compaction::bound_log(started),
        upkeep::run(started),
        section_repair::run(started),
    );
    tokio::select! {
        biased;
        () = give_up.notified() => {}
        _ = tasks => {}
    }
}

/// Restores the state machine and starts Raft.
async fn start_raft(
    parts: StartParts,
    mut machine: Box<dyn DynMachine>,
    outcome: JoinOutcome,
) -> Result<Running, StartError> {
    let StartParts { options, store, snapshots, peer_logs, link, status, status_sender, roster, folder, .. } = parts;
    let storage = |source: io::Error| StartError::Storage { node: options.node, source };
    let mut restored = None;
    let mut gone = BTreeSet::new();
    if let Some((meta, sections)) = snapshots.current() {
        let decoded = snapshots.load(&sections).await.map_err(|e| match e.downcast::<DecodeError>() {
            Ok(undecodable) => StartError::Snapshot(undecodable),
            Err(unreadable) => storage(unreadable),
        })?;
        machine.restore(decoded);
        restored = Some(meta);
        gone = retired::load(&snapshots, &sections).await.map_err(storage)?;
    }
    let (progress_sender, progress) = watch::channel(Progress::default());
    let applier = Applier::new(machine, restored, gone, roster.clone(), snapshots.clone(), progress_sender);
    let spare_followers = SpareFollowers::default();
    let network = PeerClients {
        node: options.node,
        link: Arc::clone(&link),
        store: store.clone(),
        snapshots: snapshots.clone(),
        peer_logs: peer_logs.clone(),
        spare_followers: spare_followers.clone(),
        append_timeout: options.append_timeout,
        chunk_bytes: options.chunk_bytes,
    };
    let config = Config { enable_elect: outcome.awaited_entry().is_none(), ..config(&options) };
    let config = Arc::new(config.validate().map_err(|e| StartError::Options(e.to_string()))?);
    let raft = Raft::new(options.node.0, config, network, store.clone(), applier)
        .await
        .map_err(|fatal| StartError::Raft(fatal.to_string()))?;
    // This task ends with Raft.
    drop(spawn_vital(
        status_sender.clone(),
        publish_status(raft.clone(), roster.clone(), progress.clone(), status_sender.clone()),
    ));
    let receiver = SnapshotReceiver::new(raft.clone(), snapshots.clone(), progress.clone(), status_sender.clone());
    Ok(Running {
        receiver,
        options,
        raft,
        link,
        store,
        snapshots,
        progress,
        status,
        status_sender,
        roster,
        folder,
        peer_logs,
        spare_followers,
    })
}

/// In a cluster that was just formed, the first member starts an election as soon as all others have joined. So no node
/// waits for an election timeout, and equal candidates do not depose each other.
async fn elect_first_leader(running: &Running) {
    let Running { options, store, link, raft, roster, .. } = running;
    if options.members.keys().next() != Some(&options.node) {
        return;
    }
    let none_has_voted = async {
        loop {
            let replies = hello::ask_peers(options, roster, store.last(), &**link).await;
            if replies.iter().all(|(_, reply)| reply.as_ref().is_ok_and(|reply| reply.vote.is_some())) {
                return replies
                    .iter()
                    .flat_map(|(_, reply)| reply)
                    .filter_map(|reply| reply.vote)
                    .all(|vote| vote.leader_id.term == 0);
            }
            tokio::time::sleep(options.heartbeat / 4).await;
        }
    };
    // If some nodes are later than this, an election timeout starts the election.
    let is_first = tokio::time::timeout(options.election_max, none_has_voted).await.unwrap_or(false);
    // Term 1 of the lowest number is ordered before all other leaders. The pre-vote covers one that is elected meanwhile.
    let term = raft.metrics().borrow_watched().current_term;
    if is_first && term == 0 {
        // Fails only if the replica has stopped; its status shows why.
        raft.trigger().elect(true).await.ok();
    }
}

async fn open(
    options: &Options,
    disk: Arc<dyn Disk>,
    decoder: Decoder,
    sections: SectionFiles,
) -> Result<OpenedFiles, StartError> {
    let log = LogOptions { id: options.log_id, segment_bytes: options.segment_bytes };
    let opened = runtime::spawn_blocking(move || {
        let (snapshots, snapshot_damage) = SnapshotStore::open(Arc::clone(&disk))?;
        let (files, _found) = LogFiles::open(disk, log)?;
        let snapshot_damage = snapshot_damage.or_else(|| files.missing_snapshot(&snapshots));
        let snapshots =
            SnapshotStorage::new(snapshots, decoder, sections).map_err(|e| StorageError::Misuse(e.to_string()))?;
        let snapshot_damage = snapshot_damage.or_else(|| snapshot_gap(&files, &snapshots));
        Ok::<_, StorageError>(OpenedFiles { files, snapshots, snapshot_damage })
    });
    let storage = |source: io::Error| StartError::Storage { node: options.node, source };
    opened.await.map_err(storage)?.map_err(|error| match error.root() {
        StorageError::Newer { .. } => StartError::Newer(error.to_string()),
        StorageError::Damage(damage) => StartError::Damaged(format!(
            "the stored vote of node {} is lost ({damage}), so the node could vote twice in one term: move its data \
             directory aside and start it again while all other members run; it copies everything from them",
            options.node
        )),
        _ => storage(error.into()),
    })
}

/// Damage if the snapshot ends before the log begins.
pub(super) fn snapshot_gap(files: &LogFiles, snapshots: &SnapshotStorage) -> Option<Damage> {
    let purged = files.log.purged()?;
    let (meta, _) = snapshots.current()?;
    let end = meta.last_log_id.map_or(0, |last| last.index);
    let what = format!("it ends at record {end}, but the log was purged up to record {}", purged.index);
    (end < purged.index).then(|| Damage::whole("snapshot.manifest", 0, what))
}

fn config(options: &Options) -> Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "verdict".to_owned(),
        heartbeat_interval: millis(heartbeats::reply_timeout(options)),
        enable_heartbeat: false,
        election_timeout_min: millis(options.election_min),
        election_timeout_max: millis(options.election_max),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_every),
        // See `compaction`.
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // The commit index is not stored, so a restarted leader must be elected again.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}
