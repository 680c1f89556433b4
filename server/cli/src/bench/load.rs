//! Closed and open load.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    keys::{Keys, UsedKey},
    report::Recorder,
    work::{Failure, Workload},
};

/// An open load begins no transaction while this many wait, so that its own memory is bounded.
const MAX_WAITING: usize = 100_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    Closed { clients: u32 },
    Open { rate: u32 },
}

/// When a measurement stops to begin transactions.
#[derive(Clone, Copy, Debug)]
pub(super) enum Length {
    Time(Duration),
    Count(u64),
}

/// A measurement.
pub(super) struct Run {
    workload: Workload,
    keys: Option<Mutex<Keys>>,
    length: Length,
    /// The end of the warm-up.
    start: Instant,
    begun: AtomicU64,
    waiting: AtomicU64,
    recorder: Mutex<Recorder>,
}

impl Run {
    pub(super) fn new(workload: Workload, keys: Option<Keys>, length: Length, recorder: Recorder) -> Arc<Self> {
        let start = recorder.start();
        let recorder = Mutex::new(recorder);
        let keys = keys.map(Mutex::new);
        Arc::new(Self { workload, keys, length, start, begun: AtomicU64::new(0), waiting: AtomicU64::new(0), recorder })
    }

    /// What was measured so far.
    pub(super) fn recorded(&self) -> Recorder {
        self.recorder.lock().clone()
    }

    /// Whether a transaction begins at this time.
    fn admits(&self, at: Instant) -> bool {
        match self.length {
            _ if at < self.start => true,
            Length::Time(time) => at - self.start < time,
            Length::Count(count) => self.begun.fetch_add(1, Relaxed) < count,
        }
    }

    async fn run_one(&self, began: Instant) {
        self.waiting.fetch_add(1, Relaxed);
        let key = self.keys.as_ref().map(|keys| keys.lock().fresh());
        let result = self.workload.run_one(key.as_deref()).await;
        self.waiting.fetch_sub(1, Relaxed);
        let used = key.zip(result.as_ref().ok()).map(|(key, &xid)| UsedKey { key, xid, began });
        self.recorder.lock().record(began, result.map(drop));
        let now = Instant::now();
        if let Some(earlier) = self.keys.as_ref().zip(used).and_then(|(keys, used)| keys.lock().record(used, now)) {
            let result = self.workload.repeat(&earlier).await;
            self.recorder.lock().record_repeat(now, result);
        }
    }

    async fn run_client(self: Arc<Self>) {
        while let Some(now) = Some(Instant::now()).filter(|now| self.admits(*now)) {
            self.run_one(now).await;
        }
    }

    /// A latency counts from when the transaction was due, so a stall of this process or of the cluster is not hidden.
    async fn run_open(self: &Arc<Self>, rate: u32, tasks: &mut JoinSet<()>) {
        let origin = self.recorder.lock().origin();
        let times = (0..).flat_map(|second| (0..rate).map(move |number| (second, number)));
        let times = times
            .map(|(second, number)| origin + Duration::from_secs(second) + Duration::from_secs(number.into()) / rate);
        for due in times.take_while(|due| self.admits(*due)) {
            if due > Instant::now() {
                sleep_until(due).await;
            }
            tokio::task::consume_budget().await;
            while tasks.try_join_next().is_some() {}
            if tasks.len() < MAX_WAITING {
                let run = Arc::clone(self);
                tasks.spawn(async move { run.run_one(due).await });
            } else {
                let text = format!("{MAX_WAITING} transactions were waiting already");
                self.recorder.lock().record(due, Err(Failure { cause: "NOT_SENT".to_owned(), text }));
            }
        }
    }
}

impl Load {
    /// Returns when all transactions that it began have ended. Dropping the future abandons them.
    pub(super) async fn run(self, run: &Arc<Run>) {
        let mut tasks = JoinSet::new();
        let loading = async {
            match self {
                Self::Closed { clients } => (0..clients).for_each(|_| drop(tasks.spawn(Arc::clone(run).run_client()))),
                Self::Open { rate } => run.run_open(rate, &mut tasks).await,
            }
            tasks.join_all().await;
        };
        let ticking = async {
            for second in 1..u64::MAX {
                sleep_until(run.start + Duration::from_secs(second)).await;
                run.recorder.lock().end_second(run.waiting.load(Relaxed));
            }
        };
        tokio::select! {
            () = loading => {}
            () = ticking => {}
        }
    }
}
