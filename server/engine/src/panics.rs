//! Counts the panics of this process, and lets work go on after one.

use std::{
    panic::{self, AssertUnwindSafe},
    sync::Once,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::error;
use verdict_participant::NotAnswered;

const RESTART_AFTER: Duration = Duration::from_secs(1);
const UNREADY_FOR: Duration = Duration::from_secs(5);
/// A driver that panics again and again does so on all nodes, and must not take them all out of a load balancer.
const UNREADY_AT_MOST_EVERY: Duration = Duration::from_secs(60);
const REPORTED_FOR: Duration = Duration::from_secs(24 * 3_600);

static PANICS: Mutex<Option<Panics>> = Mutex::new(None);

#[derive(Debug)]
struct Panics {
    count: u64,
    last: Instant,
    /// The file and line. The message may have a user's data, so only the log gets it.
    place: String,
    unready_since: Instant,
}

/// From now on each panic of any thread is counted, whether or not something catches it.
pub fn start_counting() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            record(panic.location().map(ToString::to_string).unwrap_or_default());
            print(panic);
        }));
    });
}

fn record(place: String) {
    let mut panics = PANICS.lock();
    let now = Instant::now();
    let (count, since) = panics.take().map_or((0, now), |earlier| (earlier.count, earlier.unready_since));
    let unready_since = if now - since < UNREADY_AT_MOST_EVERY { since } else { now };
    *panics = Some(Panics { count: count + 1, last: now, place, unready_since });
}

#[must_use]
pub fn count() -> u64 {
    PANICS.lock().as_ref().map_or(0, |panics| panics.count)
}

/// For people, if there was a panic within a day.
pub(crate) fn describe() -> Option<String> {
    let panics = PANICS.lock();
    let Panics { count, last, place, .. } = panics.as_ref().filter(|it| it.last.elapsed() < REPORTED_FOR)?;
    Some(format!("a task panicked {} s ago at {} ({count} in all)", last.elapsed().as_secs(), place.escape_default()))
}

/// Why the process is not ready, shortly after a panic.
#[must_use]
pub fn not_ready() -> Option<String> {
    let is_recent = PANICS.lock().as_ref()?.unready_since.elapsed() < UNREADY_FOR;
    is_recent.then(describe)?
}

/// None after a panic. In the simulation a panic fails the run.
pub(crate) fn catch<T>(work: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
    AssertUnwindSafe(work).catch_unwind().map(|result| match result {
        Err(panic) if cfg!(madsim) => panic::resume_unwind(panic),
        result => result.ok(),
    })
}

/// A call whose driver panics is one without an answer.
pub(crate) fn catch_in_driver<T>(
    call: impl Future<Output = Result<T, NotAnswered>>,
) -> impl Future<Output = Result<T, NotAnswered>> {
    catch(call).map(|reply| reply.unwrap_or_else(|| Err(NotAnswered::unavailable("its driver panicked: see the log"))))
}

/// Runs a task until it returns, and starts it again with a copy of `input` after each panic.
pub async fn keep_running<I: Clone, F: Future<Output = ()>>(task: &'static str, input: I, start: impl Fn(I) -> F) {
    loop {
        let running = start(input.clone());
        if catch(running).await.is_some() {
            return;
        }
        error!(task, "a task panicked, and starts again");
        sleep(RESTART_AFTER).await;
    }
}
