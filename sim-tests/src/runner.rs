//! Runs seeds, each on a thread of its own and with a timeout in wall time.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    flaws::Flaw,
    overrides::Overrides,
    plan::Plan,
    report::{Report, Totals, Violation},
    run,
};

/// A seed that takes longer than this hangs.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
pub struct Batch {
    pub first: u64,
    pub seeds: u64,
    /// The number of seeds that run at the same time.
    pub jobs: usize,
    pub flaw: Option<Flaw>,
}

/// Runs a seed on a new thread.
#[must_use]
pub fn run_seed(seed: u64, flaw: Option<Flaw>, full_trace: bool) -> Report {
    run_plan(Plan::draw(seed, flaw), full_trace, HANG_TIMEOUT)
}

/// Runs a plan on a new thread, for at most `limit` of wall time. Time in which it waits for a processor does not count.
#[must_use]
pub fn run_plan(plan: Plan, full_trace: bool, limit: Duration) -> Report {
    let seed = plan.seed;
    let failed = |what: &str| {
        let violations = vec![Violation { invariant: "run", what: what.to_owned() }];
        Report { seed, violations, ..Report::default() }
    };
    let (send, receive) = mpsc::channel();
    let task: Arc<OnceLock<PathBuf>> = Arc::default();
    let own_task = Arc::clone(&task);
    let work = move || {
        own_task.get_or_init(|| fs::canonicalize("/proc/thread-self").unwrap_or_default());
        drop(send.send(run::run(plan, full_trace)));
    };
    // A thread that hangs is abandoned.
    let Ok(_thread) = thread::Builder::new().name(format!("seed-{seed}")).spawn(work) else {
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
pub fn run_batch(batch: &Batch, mut next: impl FnMut(&Report) -> Flow) -> Totals {
    let next_seed = Mutex::new(batch.first);
    let end = batch.first.saturating_add(batch.seeds);
    let (send, receive) = mpsc::sync_channel(batch.jobs);
    let mut totals = Totals::default();
    thread::scope(|scope| {
        for _ in 0..batch.jobs.max(1) {
            let (next_seed, send) = (&next_seed, send.clone());
            scope.spawn(move || {
                loop {
                    let seed = {
                        let mut next = next_seed.lock();
                        let seed = *next;
                        *next = next.saturating_add(1);
                        seed
                    };
                    // The receiver is gone once the batch has been stopped.
                    if seed >= end || send.send(run_seed(seed, batch.flaw, false)).is_err() {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Continue,
    Stop,
}

/// The command that runs a seed again.
#[must_use]
pub fn reproduce(seed: u64, flaw: Option<Flaw>, overrides: &Overrides) -> String {
    let flaw = flaw.map_or_else(String::new, |flaw| format!(" --flaw {flaw}"));
    format!(
        "RUSTFLAGS=\"--cfg madsim\" cargo run -p verdict-sim-tests --bin sim --profile sim --target-dir target/sim -- \
         replay {seed}{flaw}{overrides} --trace"
    )
}
