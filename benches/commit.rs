//! Throughput and latency of commits: three `verdict serve` processes on loopback with real files, and three participants in
//! this process that keep their data in memory, so that the figures show only Verdict's own cost.
//!
//! `cargo bench -p verdict-server --bench commit -- [SECONDS]` prints, for 1, 16 and 64 clients, commits per second, p50 and
//! p99, and how many log entries and how much processor time of all nodes each transaction took.
//!
//! `cargo bench -p verdict-server --bench commit -- tls` compares a cluster with TLS with one without it, by turns.

#![allow(clippy::unwrap_used, reason = "a benchmark")]

#[path = "../server/tests/suite/support/mod.rs"]
mod support;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use support::{Cluster, RESOURCES, Shop};
use verdict_client::{Outcome, Verdict};

const CLIENTS: [usize; 3] = [1, 16, 64];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let seconds = std::env::args().skip(1).find_map(|arg| arg.parse().ok()).unwrap_or(5);
    if std::env::args().any(|arg| arg == "tls") {
        return compare_tls(Duration::from_secs(seconds)).await;
    }
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    run(&verdict, 16, Duration::from_secs(1)).await;
    println!("clients  commits/s  p50 ms  p99 ms  entries/tx  cpu ms/tx");
    for clients in CLIENTS {
        let before = (cluster.last_index().await, cluster.cpu());
        let began = Instant::now();
        let histogram = run(&verdict, clients, Duration::from_secs(seconds)).await;
        let elapsed = began.elapsed().as_secs_f64();
        let after = (cluster.last_index().await, cluster.cpu());
        let commits = histogram.len() as f64;
        println!(
            "{clients:>7}  {:>9.0}  {:>6.2}  {:>6.2}  {:>10.2}  {:>9.2}",
            commits / elapsed,
            histogram.value_at_quantile(0.5) as f64 / 1000.0,
            histogram.value_at_quantile(0.99) as f64 / 1000.0,
            (after.0 - before.0) as f64 / commits,
            (after.1 - before.1).as_secs_f64() * 1000.0 / commits,
        );
    }
}

/// Participants connect to both clusters in the same way. Prints the ratio of the median rates of 64 clients.
async fn compare_tls(duration: Duration) {
    let (plain, shop) = (Cluster::start_attached().await, Shop::open().await);
    plain.wait_until_attached(plain.leader().await).await;
    assert!(shop.as_admin(&["resource", "add", "tickets", "stream"]).status.success());
    let _participants = shop.attach(&RESOURCES).await;
    let clients = [plain.client(), shop.connect(shop.create("client", "checkout"))];
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..=5 {
        for (rates, verdict) in rates.iter_mut().zip(&clients) {
            let commits = run(verdict, 64, duration).await.len() as f64 / duration.as_secs_f64();
            // The first round opens connections.
            rates.extend((round > 0).then_some(commits));
        }
    }
    let [plain, tls] = rates.map(|mut rates| {
        rates.sort_unstable_by(f64::total_cmp);
        rates[rates.len() / 2]
    });
    println!("64 clients: {plain:.0} commits/s, with TLS {tls:.0}: ratio {:.2}", tls / plain);
}

/// Lets all clients commit without a pause, and returns the latencies in microseconds.
async fn run(verdict: &Verdict, clients: usize, duration: Duration) -> Histogram<u64> {
    let stop = Arc::new(AtomicBool::new(false));
    let workers: Vec<_> = (0..clients)
        .map(|_| {
            let (verdict, stop) = (verdict.clone(), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let mut transaction = verdict.transaction();
                    for resource in RESOURCES {
                        transaction.add(resource.try_into().unwrap(), "count".into()).unwrap();
                    }
                    let began = Instant::now();
                    let decision = transaction.commit().await.unwrap();
                    assert_eq!(decision.outcome, Outcome::Committed, "{decision:?}");
                    latencies.push(u64::try_from(began.elapsed().as_micros()).unwrap());
                }
                latencies
            })
        })
        .collect();
    tokio::time::sleep(duration).await;
    stop.store(true, Ordering::Relaxed);
    let mut histogram = Histogram::new(3).unwrap();
    for worker in workers {
        for latency in worker.await.unwrap() {
            histogram.record(latency).unwrap();
        }
    }
    histogram
}
