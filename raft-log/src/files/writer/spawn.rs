//! Runs the worker, on a thread or as a task.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::mpsc;

use super::worker::{Op, Step, Worker};
use crate::files::spare::Spare;
use crate::files::storage_error::StorageError;

/// How the log writer runs.
#[derive(Debug, Clone)]
pub enum Spawn {
    /// On a thread, for a real disk.
    Thread,
    /// As a task of the current async runtime, for a disk in memory. Each write and each sync takes this long.
    Task { write: Duration, sync: Duration },
    /// As a task whose writes take no time and whose syncs take as long as the `Pace` says when they start: a disk that
    /// stalls now and then.
    PacedTask(Pace),
}

/// How long each sync takes from now on. Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct Pace(Arc<AtomicU64>);

impl Pace {
    /// Rounded down to microseconds.
    pub fn set(&self, sync: Duration) {
        self.0.store(u64::try_from(sync.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub fn sync(&self) -> Duration {
        Duration::from_micros(self.0.load(Ordering::Relaxed))
    }
}

pub(super) fn spawn(how: Spawn, worker: Worker, queue: mpsc::Receiver<Op>) -> Result<(), StorageError> {
    match how {
        Spawn::Thread => {
            let name = "verdict-log".to_owned();
            let spawned = std::thread::Builder::new().name(name).spawn(move || run_on_thread(worker, queue));
            spawned.map(drop).map_err(|e| StorageError::of("starting a thread for", "the log", e))
        }
        Spawn::Task { write, sync } => {
            drop(tokio::spawn(run_as_task(worker, queue, write, move || sync)));
            Ok(())
        }
        Spawn::PacedTask(pace) => {
            drop(tokio::spawn(run_as_task(worker, queue, Duration::ZERO, move || pace.sync())));
            Ok(())
        }
    }
}

fn run_on_thread(mut worker: Worker, mut queue: mpsc::Receiver<Op>) {
    let mut maker = SpareMaker::default();
    while let Some(op) = queue.blocking_recv() {
        worker.enqueue(op);
        worker.enqueue_all(&mut queue);
        while worker.timed_step().is_some() {
            worker.enqueue_all(&mut queue);
        }
        maker.maintain(&mut worker);
        worker.notify_closed();
    }
}

/// Creates spare segments on a thread, one at a time. The thread ends with this value.
#[derive(Default)]
struct SpareMaker {
    thread: Option<JoinHandle<Option<Spare>>>,
    stop: Arc<AtomicBool>,
    /// The segment during which a spare was last attempted, so that a failure is not repeated at once.
    attempted_after: Option<u64>,
}

impl SpareMaker {
    fn maintain(&mut self, worker: &mut Worker) {
        let Some(log) = worker.log() else { return self.end() };
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            // Without a spare the log creates the segment itself, and then reports errors.
            if let Ok(Some(spare)) = thread.join() {
                log.set_spare(spare);
            }
        }
        if self.thread.is_none()
            && let Some(plan) = log.spare_plan()
            && self.attempted_after != Some(plan.after_segment)
        {
            self.attempted_after = Some(plan.after_segment);
            let stop = self.stop.clone();
            let make = move || plan.make(&stop).ok().flatten();
            self.thread = std::thread::Builder::new().name("verdict-spare".to_owned()).spawn(make).ok();
        }
    }

    fn end(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

impl Drop for SpareMaker {
    fn drop(&mut self) {
        self.end();
    }
}

async fn run_as_task(mut worker: Worker, mut queue: mpsc::Receiver<Op>, write: Duration, sync: impl Fn() -> Duration) {
    while let Some(op) = queue.recv().await {
        worker.enqueue(op);
        worker.enqueue_all(&mut queue);
        while let Some(next) = worker.timed_step() {
            let pause = match next {
                Step::Write => write,
                Step::Sync => sync(),
                Step::Other => Duration::ZERO,
            };
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            worker.enqueue_all(&mut queue);
        }
        worker.notify_closed();
    }
}
