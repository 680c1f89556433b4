//! Runs seeds with a timeout in wall time. A process runs only a few, because madsim never frees the memory of a run.

use std::{
    env, fs,
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    flaws::Flaw,
    plan::Kind,
    report::{Report, Totals},
    scenario::Scenario,
};

/// A seed that takes longer than this hangs.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// The start of a process would take a fifth of the time of a short run.
const SHORT_SEEDS_PER_PROCESS: u64 = 10;

/// Unoptimized futures need more than the default of 2 MiB.
const STACK_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Batch {
    pub kind: Kind,
    pub first: u64,
    pub seeds: u64,
    /// The number of seeds that run at the same time.
    pub jobs: usize,
    pub flaw: Option<Flaw>,
}

impl Batch {
    #[must_use]
    pub fn scenario(&self, seed: u64) -> Scenario {
        Scenario { flaw: self.flaw, ..Scenario::new(self.kind, seed) }
    }
}

/// A `sim` program, which is started again for further seeds.
#[derive(Clone, Debug)]
pub struct Program {
    pub path: PathBuf,
    /// The seeded bug that is switched on, if the program has their edits.
    pub bug: Option<u16>,
}

impl Program {
    #[must_use]
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), bug: None }
    }

    /// The program of this process.
    #[must_use]
    pub fn current() -> Self {
        // On Linux, this path stays valid if a build replaces the file during a long batch.
        let running = Some(PathBuf::from("/proc/self/exe")).filter(|path| path.exists());
        Self::at(running.unwrap_or_else(|| env::current_exe().expect("the system knows the path of this program")))
    }

    /// Calls [`run_here`] in a new process. If that dies, the seed fails.
    #[must_use]
    pub fn run(&self, scenario: &Scenario) -> Report {
        self.run_within(scenario, HANG_TIMEOUT)
    }

    #[must_use]
    pub fn run_within(&self, scenario: &Scenario, limit: Duration) -> Report {
        self.run_seeds(scenario, 1, limit).swap_remove(0)
    }

    /// Runs `seeds` seeds from that of `first` on, in one process. If it dies, the last report is that of the seed that ran.
    fn run_seeds(&self, first: &Scenario, seeds: u64, limit: Duration) -> Vec<Report> {
        let arguments = format!("report {first} --seeds {seeds} --limit-ms {}", limit.as_millis());
        let mut command = Command::new(&self.path);
        command.args(arguments.split_whitespace()).stderr(Stdio::inherit());
        let output = command.envs(self.bug.map(|bug| ("VERDICT_SEEDED_BUG", bug.to_string()))).output();
        // Not a failed seed, which a search would take for a found bug.
        let output = output.unwrap_or_else(|error| panic!("cannot start {}: {error}", self.path.display()));
        let reports = serde_json::Deserializer::from_slice(&output.stdout).into_iter().collect::<Result<_, _>>();
        let mut reports: Vec<Report> = reports.expect("`sim report` prints only its reports");
        if !output.status.success() {
            let seed = first.seed + reports.len() as u64;
            reports.push(Report::failed(seed, "process", format!("it died: {}", output.status)));
        }
        reports
    }
}

/// Runs a scenario on a new thread, for at most `limit` of wall time. Time in which it waits for a processor does not count.
#[must_use]
pub fn run_here(scenario: &Scenario, full_trace: bool, limit: Duration) -> Report {
    let (seed, scenario) = (scenario.seed, scenario.clone());
    let failed = |what: &str| Report::failed(seed, "run", what.to_owned());
    let (send, receive) = mpsc::channel();
    let task: Arc<OnceLock<PathBuf>> = Arc::default();
    let own_task = Arc::clone(&task);
    let work = move || {
        own_task.get_or_init(|| fs::canonicalize("/proc/thread-self").unwrap_or_default());
        drop(send.send(scenario.run(full_trace)));
    };
    // A thread that hangs is abandoned.
    let Ok(_thread) = thread::Builder::new().stack_size(STACK_BYTES).name(format!("seed-{seed}")).spawn(work) else {
        return failed("no thread can be started");
    };
    let (mut left, mut excused) = (limit, Duration::ZERO);
    loop {
        match receive.recv_timeout(left) {
            Ok(report) => return report,
            Err(mpsc::RecvTimeoutError::Disconnected) => return failed("the checks panicked"),
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
        let waited = task.get().and_then(|task| read_processor_wait(task)).unwrap_or_default();
        (left, excused) = (waited.saturating_sub(excused), waited);
        if left <= limit / 100 {
            return failed(&format!("no end after {limit:?} of wall time"));
        }
    }
}

/// How long a thread has been ready to run while others had the processors. Only Linux reports it.
fn read_processor_wait(task: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(task.join("schedstat")).ok()?;
    statistics.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}

/// Runs a batch and passes on each report as it arrives. Stops early if `next` says so.
pub fn run_batch(program: &Program, batch: &Batch, mut next: impl FnMut(&Report) -> Flow) -> Totals {
    let end = batch.first.saturating_add(batch.seeds);
    let per_process = if batch.kind == Kind::Short { SHORT_SEEDS_PER_PROCESS } else { 1 };
    let next_seed = Mutex::new(batch.first);
    let take_seeds = || {
        let mut next = next_seed.lock();
        let taken = *next..next.saturating_add(per_process).min(end);
        *next = taken.end;
        Some(taken).filter(|taken| !taken.is_empty())
    };
    let (send, receive) = mpsc::sync_channel(batch.jobs);
    let mut totals = Totals { kind: batch.kind, ..Totals::default() };
    thread::scope(|scope| {
        for _ in 0..batch.jobs.max(1) {
            let send = send.clone();
            scope.spawn(move || {
                while let Some(seeds) = take_seeds() {
                    // The receiver is gone once the batch has been stopped.
                    if run_all(program, batch, seeds).into_iter().any(|report| send.send(report).is_err()) {
                        return;
                    }
                }
            });
        }
        drop(send);
        for report in receive {
            totals.add(&report);
            if next(&report) == Flow::Stop {
                break;
            }
        }
    });
    totals
}

/// After a process has died, another one runs the seeds that are left.
fn run_all(program: &Program, batch: &Batch, seeds: Range<u64>) -> Vec<Report> {
    let mut reports = Vec::new();
    while let Some(next) = seeds.clone().nth(reports.len()) {
        reports.extend(program.run_seeds(&batch.scenario(next), seeds.end - next, HANG_TIMEOUT));
    }
    reports
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Continue,
    Stop,
}
