//! Many clients that call at the same moment: latency may grow with the length of the queue, and not with its square.

use std::{sync::Arc, time::Duration};

use crate::support::{Cluster, name};
use tokio::{sync::Barrier, time::Instant};
use verdict_client::{Outcome, Verdict};

/// Numbers of clients. Each is twice the one before.
const CLIENTS: [usize; 4] = [62, 125, 250, 500];
/// The fastest of all rounds counts, because other programs on the machine can only slow a round down. The test ends as soon
/// as one is fast enough.
const MAX_ROUNDS: usize = 25;
const MIN_ROUNDS: usize = 3;
/// Tolerance for a noisy machine: 4 times as many clients may take 7 times as long, and 8 times as many 14 times. If latency
/// grew with the square, these would be 16 and 64.
const TOLERANCE: f64 = 1.75;
/// Shorter latencies are not caused by the queue.
const FLOOR: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
struct Latency {
    median: Duration,
    max: Duration,
}

impl Latency {
    fn of(mut calls: Vec<Duration>) -> Self {
        calls.sort_unstable();
        Self { median: calls[calls.len() / 2], max: calls[calls.len() - 1] }
    }

    fn min(self, other: Self) -> Self {
        Self { median: self.median.min(other.median), max: self.max.min(other.max) }
    }
}

/// All clients begin a transaction at the same moment, then all commit at the same moment. Returns the latency of both calls.
async fn round(clients: &[Verdict]) -> [Latency; 2] {
    let start = Arc::new(Barrier::new(clients.len()));
    let tasks: Vec<_> = clients
        .iter()
        .map(|verdict| {
            let (verdict, start) = (verdict.clone(), Arc::clone(&start));
            tokio::spawn(async move {
                start.wait().await;
                let called = Instant::now();
                let mut transaction = verdict.begin(Duration::from_secs(60)).await.unwrap();
                let began = called.elapsed();
                transaction.add(name("seats"), "count".into()).unwrap();
                start.wait().await;
                let called = Instant::now();
                let decision = transaction.commit().await.unwrap();
                assert_eq!(decision.outcome, Outcome::Committed, "{decision:?}");
                (began, called.elapsed())
            })
        })
        .collect();
    let (mut begins, mut commits) = (Vec::new(), Vec::new());
    for task in tasks {
        let (begin, commit) = task.await.unwrap();
        begins.push(begin);
        commits.push(commit);
    }
    [Latency::of(begins), Latency::of(commits)]
}

/// The cases in which latency grew faster than the number of clients.
fn violations(best: &[[Latency; 2]]) -> Vec<String> {
    let mut violations = Vec::new();
    for (few, many, times) in [(0, 2, 4.0), (1, 3, 4.0), (0, 3, 8.0)] {
        for (place, call) in ["begin", "commit"].into_iter().enumerate() {
            let (short, long) = (best[few][place], best[many][place]);
            for (what, short, long) in [("median", short.median, long.median), ("maximum", short.max, long.max)] {
                if long > short.max(FLOOR).mul_f64(times * TOLERANCE) {
                    let (few, many) = (CLIENTS[few], CLIENTS[many]);
                    violations.push(format!("{call}: {what} {long:?} with {many} clients, {short:?} with {few}"));
                }
            }
        }
    }
    violations
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn latency_grows_at_most_linearly_with_the_number_of_waiting_clients_full_tier() {
    let cluster = Cluster::start().await;
    let clients: Vec<Verdict> =
        (0..CLIENTS[3]).map(|_| cluster.client().with_deadline(Duration::from_secs(60))).collect();
    // Opens all connections.
    round(&clients).await;
    let mut best: Vec<[Latency; 2]> = Vec::new();
    for rounds in 1..=MAX_ROUNDS {
        let mut latencies = Vec::new();
        for count in CLIENTS {
            latencies.push(round(&clients[..count]).await);
        }
        if best.is_empty() {
            best.clone_from(&latencies);
        }
        for (best, latency) in best.iter_mut().zip(latencies) {
            *best = [best[0].min(latency[0]), best[1].min(latency[1])];
        }
        if rounds >= MIN_ROUNDS && violations(&best).is_empty() {
            println!("{rounds} rounds");
            break;
        }
    }
    for (count, [begin, commit]) in CLIENTS.iter().zip(&best) {
        println!("{count} clients: begin {begin:?}, commit {commit:?}");
    }
    assert_eq!(violations(&best), Vec::<String>::new());
}
