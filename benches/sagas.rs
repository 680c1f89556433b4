//! Sagas beside two-phase commits, in one run: three `verdict serve` processes on loopback, and participants in this process
//! that keep their data in memory and are called over streams.
//!
//! `cargo bench -p verdict-server --bench sagas -- [SECONDS]` prints
//!
//! - the rate of sagas with two steps and of two-phase commits with two branches, measured in turns, and their ratio;
//! - how long a saga of nine steps takes for one client, and how long two appends and nine calls take.

#![allow(clippy::unwrap_used, reason = "a benchmark")]

#[path = "../server/tests/suite/support/mod.rs"]
mod support;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use support::{Cluster, RESOURCES};
use verdict_client::{Outcome, SagaOutcome, SagaStep, Verdict};

const ROUNDS: usize = 5;
const CLIENTS: [usize; 3] = [1, 16, 64];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let seconds = std::env::args().skip(1).find_map(|arg| arg.parse().ok()).unwrap_or(2);
    let duration = Duration::from_secs(seconds);
    let cluster = Cluster::start_attached().await;
    let verdict = cluster.client();
    commits(&verdict, 16, duration).await;
    sagas(&verdict, 16, duration).await;

    println!("clients  2PC/s  sagas/s  ratio    (medians of {ROUNDS} rounds, in turns)");
    for clients in CLIENTS {
        let (mut plain, mut ordered) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            plain.push(commits(&verdict, clients, duration).await);
            ordered.push(sagas(&verdict, clients, duration).await);
        }
        let (plain, ordered) = (median(plain), median(ordered));
        println!("{clients:>7}  {plain:>5.0}  {ordered:>7.0}  {:>5.2}", ordered / plain);
    }

    // A transaction with one branch that only reads takes two appends: its call runs beside the first one. In one phase, the
    // call runs between them.
    let mut long = Vec::new();
    let (mut two_appends, mut call) = (Vec::new(), Vec::new());
    for _ in 0..300 {
        long.push(saga(&verdict, 9).await);
        let read_only = commit(&verdict, &["read"], false).await;
        let one_phase = commit(&verdict, &["read"], true).await;
        two_appends.push(read_only);
        call.push((one_phase - read_only).max(0.0));
    }
    let (long, two_appends, call) = (median(long), median(two_appends), median(call));
    let expected = two_appends + 9.0 * call;
    println!(
        "nine steps, one client: {long:.2} ms; 2 appends {two_appends:.2} ms + 9 calls of {call:.2} ms = {expected:.2} ms"
    );
    println!("ratio {:.2}", long / expected);
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Runs a saga in which each step follows the one before. Returns how many milliseconds it took.
async fn saga(verdict: &Verdict, steps: usize) -> f64 {
    let mut saga = verdict.saga("");
    for number in 0..steps {
        saga.step(SagaStep::raw(RESOURCES[number % RESOURCES.len()], "quick step".into())).unwrap();
    }
    let began = Instant::now();
    assert!(matches!(saga.run().await.unwrap(), SagaOutcome::Committed(_)));
    began.elapsed().as_secs_f64() * 1_000.0
}

async fn commit(verdict: &Verdict, payloads: &[&'static str], one_phase: bool) -> f64 {
    let mut transaction = verdict.transaction();
    for (resource, payload) in RESOURCES.into_iter().zip(payloads) {
        let branch = transaction.add(resource.try_into().unwrap(), (*payload).into()).unwrap();
        if one_phase {
            transaction.set_last_resource(branch.number);
        }
    }
    let began = Instant::now();
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    began.elapsed().as_secs_f64() * 1_000.0
}

async fn commits(verdict: &Verdict, clients: usize, duration: Duration) -> f64 {
    rate(verdict, clients, duration, async |verdict| {
        commit(verdict, &["count", "count"], false).await;
    })
    .await
}

async fn sagas(verdict: &Verdict, clients: usize, duration: Duration) -> f64 {
    rate(verdict, clients, duration, async |verdict| {
        saga(verdict, 2).await;
    })
    .await
}

/// Lets all clients work without a pause, and returns how much they did in a second.
async fn rate(verdict: &Verdict, clients: usize, duration: Duration, work: impl AsyncFn(&Verdict) + Copy) -> f64 {
    let (stop, done) = (Arc::new(AtomicBool::new(false)), AtomicU64::new(0));
    let worker = async || {
        while !stop.load(Ordering::Relaxed) {
            work(verdict).await;
            done.fetch_add(1, Ordering::Relaxed);
        }
    };
    let began = Instant::now();
    let timer = async {
        tokio::time::sleep(duration).await;
        stop.store(true, Ordering::Relaxed);
    };
    tokio::join!(timer, futures_util::future::join_all((0..clients).map(|_| worker())));
    done.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64()
}
