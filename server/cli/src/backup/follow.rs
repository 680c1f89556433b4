//! `verdict backup --follow`: adds committed entries to a folder, and now and then replaces them by a snapshot.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Write as _},
    mem,
    path::Path,
    process::ExitCode,
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{Router, routing::get};
use parking_lot::Mutex;
use tempfile::NamedTempFile;
use tokio::{
    task::{JoinHandle, block_in_place},
    time::{Instant, sleep, timeout},
};
use verdict_admin::connect::{ClientError, Target};
use verdict_client::{CallError, RefusalCode, Verdict, with_causes};
use verdict_proto::v1::{LogBatch, ReadLogRequest, ReadSnapshotRequest};
use verdict_protocol::{check_backup, is_whole_table};
use verdict_support::{listener, shutdown::StopSignals};
use verdict_telemetry::metrics::catalog::{BACKUP_LAG, Metric};

use super::{
    BackupFailure, cannot,
    folder::{Folder, SNAPSHOT},
    frames, report, source,
};

const ASK_EVERY: Duration = Duration::from_millis(25);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
/// The log is replaced when it is larger than this, and than the snapshot without its tables.
const LOG_BYTES: u64 = 8 << 20;
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often all tables are read, and the other files replaced.
const CHECK_EVERY: Duration = Duration::from_hours(1);

/// The size and the files of a snapshot.
type Fetched = (u64, BTreeSet<String>);

struct Follower {
    cluster: Verdict,
    folder: Arc<Folder>,
    log: Option<File>,
    /// The last batch in the log, without its entries.
    last: LogBatch,
    /// A snapshot is due when the log file has this size.
    log_limit: u64,
    /// It covers all earlier log files.
    snapshot: Option<JoinHandle<io::Result<Fetched>>>,
    /// The files of the last snapshot, and when they were last looked for.
    files: (BTreeSet<String>, Instant),
    checked_at: Option<Instant>,
    /// Whether the snapshot and the log are known to join.
    is_whole: bool,
    /// The folder has all that was acknowledged before this time.
    current_at: Arc<Mutex<Instant>>,
    recorded_at: Option<Instant>,
}

pub(super) async fn run(path: &Path, target: &Target, metrics: Option<&str>) -> Result<ExitCode, BackupFailure> {
    let failed = || cannot("keep a backup in", path);
    verdict_support::stderr::start_queue().map_err(failed())?;
    let mut stop = StopSignals::listen().map_err(failed())?;
    let mut follower = Follower::open(path, target.connect()?).map_err(failed())?;
    if let Some(address) = metrics {
        serve_lag(address, Arc::clone(&follower.current_at)).await?;
    }
    let mut has_failed = false;
    loop {
        let asked_at = Instant::now();
        let request = ReadLogRequest { after_index: follower.last.last_index };
        let reply = tokio::select! {
            _ = stop.received() => return Ok(ExitCode::SUCCESS),
            reply = follower.cluster.read_log(request) => reply,
        };
        let had_failed = mem::replace(&mut has_failed, reply.is_err());
        match reply {
            Ok(batch) => {
                if had_failed {
                    report("the cluster answers again");
                }
                follower.add(batch, asked_at).await.map_err(failed())?;
            }
            Err(error @ (CallError::Unknown { .. } | CallError::Refused { code: RefusalCode::Overloaded, .. })) => {
                if !had_failed {
                    report(&format!("waiting for the cluster: {error}"));
                }
            }
            Err(error) => return Err(ClientError::from(error).into()),
        }
        if !follower.last.more {
            sleep(ASK_EVERY).await;
        }
    }
}

impl Follower {
    fn open(path: &Path, cluster: Verdict) -> io::Result<Self> {
        let folder = Arc::new(Folder::open(path)?);
        let last = LogBatch { last_index: folder.last_index()?, ..LogBatch::default() };
        let current_at = Arc::new(Mutex::new(Instant::now() - folder.lag()?));
        Ok(Self {
            cluster,
            folder,
            log: None,
            last,
            log_limit: 0,
            snapshot: None,
            files: (BTreeSet::new(), Instant::now()),
            checked_at: None,
            is_whole: false,
            current_at,
            recorded_at: None,
        })
    }

    async fn add(&mut self, mut batch: LogBatch, asked_at: Instant) -> io::Result<()> {
        if (&batch.cluster, batch.incarnation) != (&self.last.cluster, self.last.incarnation) {
            self.folder.claim(&batch.cluster, batch.incarnation)?;
        }
        if batch.after_index < self.last.last_index {
            return Err(io::Error::other("it has commits that the cluster lacks: keep it, and see docs/backup.md"));
        }
        if batch.after_index > self.last.last_index {
            if mem::take(&mut self.is_whole) {
                report("the cluster no longer has the next entries: the backup is behind until the next snapshot");
            }
            self.log_limit = 0;
        }
        if let Some(snapshot) = self.snapshot.take_if(|snapshot| snapshot.is_finished()) {
            self.record_snapshot(snapshot.await??);
        }
        self.check_files()?;
        let is_due = self.snapshot.is_none() && self.log_bytes()? >= self.log_limit;
        if is_due {
            self.start_snapshot()?;
        }
        let is_new = (batch.last_index, &batch.nodes) != (self.last.last_index, &self.last.nodes);
        if let Some(log) = self.log.as_mut().filter(|_| is_due || is_new) {
            block_in_place(|| log.write_all(&frames::encode(&batch)).and_then(|()| log.sync_data()))?;
        }
        if self.is_whole && !batch.more {
            if self.recorded_at.is_none_or(|at| at.elapsed() > LOOK_EVERY) {
                block_in_place(|| {
                    self.folder.record_current(batch.last_index, SystemTime::now() - asked_at.elapsed())
                })?;
                self.recorded_at = Some(asked_at);
            }
            *self.current_at.lock() = asked_at;
        }
        batch.entries.clear();
        self.last = batch;
        Ok(())
    }

    /// Writes to a deleted file succeed, so nothing else would notice.
    fn check_files(&mut self) -> io::Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        // A new snapshot removes tables.
        let is_due = self.snapshot.is_none() && self.files.1.elapsed() > LOOK_EVERY;
        let lacks_files = is_due && self.folder.lacks(&self.files.0)?;
        self.files.1 = if is_due { Instant::now() } else { self.files.1 };
        if self.folder.has_lost(log)? || lacks_files {
            if mem::take(&mut self.is_whole) {
                report("files were deleted or cut: the backup is behind until the next snapshot");
            }
            self.log_limit = 0;
        }
        if self.snapshot.is_none() && self.checked_at.is_some_and(|at| at.elapsed() > CHECK_EVERY) {
            self.log_limit = 0;
        }
        Ok(())
    }

    fn log_bytes(&self) -> io::Result<u64> {
        self.log.as_ref().map_or(Ok(0), |log| Ok(log.metadata()?.len()))
    }

    /// Entries go to a new file meanwhile.
    fn start_snapshot(&mut self) -> io::Result<()> {
        let (first_log, log) = block_in_place(|| self.folder.new_log())?;
        (self.log, self.log_limit) = (Some(log), LOG_BYTES);
        let cluster = self.cluster.with_deadline(SNAPSHOT_TIMEOUT);
        let folder = Arc::clone(&self.folder);
        let checks = self.checked_at.is_none_or(|at| at.elapsed() > CHECK_EVERY);
        self.checked_at = if checks { Some(Instant::now()) } else { self.checked_at };
        self.snapshot = Some(tokio::spawn(async move {
            loop {
                match fetch_snapshot(&cluster, &folder, checks).await {
                    Ok(size) => return block_in_place(|| folder.clean(first_log)).map(|files| (size, files)),
                    Err(error) => report(&format!("could not fetch a snapshot, will retry: {}", with_causes(&error))),
                }
                sleep(SNAPSHOT_PAUSE).await;
            }
        }));
        Ok(())
    }

    fn record_snapshot(&mut self, (size, files): Fetched) {
        self.files.0 = files;
        // After a gap it may be too old.
        if self.log_limit > 0 {
            self.log_limit = LOG_BYTES.max(size);
            if !mem::replace(&mut self.is_whole, true) {
                report(&format!("{} can be restored, and follows the log", self.folder.path.display()));
            }
        }
    }
}

/// Returns its size without the tables. `checks`: also fetch those tables again that have been damaged.
async fn fetch_snapshot(cluster: &Verdict, folder: &Folder, checks: bool) -> io::Result<u64> {
    let is_whole =
        |name: &str, path: &Path| File::open(path).and_then(source).is_ok_and(|it| is_whole_table(name, &it));
    let mut known = folder.tables()?;
    block_in_place(|| known.retain(|name| !checks || is_whole(name, &folder.path.join(name))));
    let request = ReadSnapshotRequest { known_tables: known.join(" ") };
    let mut chunks = cluster.read_snapshot(request).await.map_err(io::Error::other)?;
    let mut file = folder.new_file()?;
    let mut name = None;
    while let Some(chunk) = timeout(SNAPSHOT_TIMEOUT, chunks.message()).await?.map_err(io::Error::other)? {
        block_in_place(|| {
            if let Some(table) = name.replace(chunk.table.clone()).filter(|last| *last != chunk.table) {
                let whole: NamedTempFile = mem::replace(&mut file, folder.new_file()?);
                if !is_whole(&table, whole.path()) {
                    return Err(io::Error::other(format!("{table:?} has arrived damaged")));
                }
                folder.keep(whole, &table)?;
            }
            file.write_all(&chunk.data)
        })?;
    }
    block_in_place(|| {
        let ledger = check_backup(&source(file.reopen()?)?)?.backup.ledger;
        folder.claim(&ledger.cluster().map(|it| it.0).unwrap_or_default(), ledger.incarnation())?;
        Ok(folder.keep(file, SNAPSHOT)?.metadata()?.len())
    })
}

async fn serve_lag(address: &str, current_at: Arc<Mutex<Instant>>) -> Result<(), BackupFailure> {
    let (listener, _) = listener::bind(address).await.map_err(|error| BackupFailure::Refused(with_causes(&error)))?;
    let page = move || async move {
        let Metric { name, help, .. } = BACKUP_LAG;
        let lag = current_at.lock().elapsed().as_secs_f64();
        format!("# HELP verdict_{name} {help}\n# TYPE verdict_{name} gauge\nverdict_{name} {lag:.3}\n")
    };
    tokio::spawn(axum::serve(listener, Router::new().route("/metrics", get(page))).into_future());
    Ok(())
}
