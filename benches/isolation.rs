//! How a cluster behaves when things go wrong, under open load: transactions arrive at a fixed rate, whether or not the
//! earlier ones have ended. Three `verdict serve` processes on loopback; clients and participants in this process.
//!
//! `cargo bench -p verdict-server --bench isolation -- [sagas] [overload] [pause] [restart]`. It needs `taskset` and two cores.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "a benchmark")]

#[path = "../server/tests/suite/support/mod.rs"]
mod support;

use std::{
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use support::{Cluster, name};
use tokio::{task::JoinSet, time::sleep};
use verdict_client::{Outcome, SagaStep, Verdict};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let parts: Vec<String> = std::env::args().skip(1).filter(|part| !part.starts_with('-')).collect();
    let all = ["sagas", "overload", "pause", "restart"].map(String::from).to_vec();
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    rustix::process::setrlimit(
        rustix::process::Resource::Nofile,
        rustix::process::Rlimit { current: limit.maximum, ..limit },
    )
    .unwrap();
    for part in if parts.is_empty() { all } else { parts } {
        pin("0,1");
        match part.as_str() {
            "sagas" => bad_sagas().await,
            "overload" => overload().await,
            "pause" => pause().await,
            "restart" => restart().await,
            other => panic!("there is no part {other}"),
        }
    }
}

/// Confines this process, and the nodes that it starts from now on, to these cores.
fn pin(cores: &str) {
    let pinned = Command::new("taskset").args(["-apc", cores, &std::process::id().to_string()]).output();
    assert!(pinned.unwrap().status.success());
}

async fn commit(verdict: &Verdict) -> bool {
    let mut transaction = verdict.transaction();
    for resource in ["seats", "wallet"] {
        transaction.add(name(resource), "free".into()).unwrap();
    }
    transaction.commit().await.is_ok_and(|decision| decision.outcome == Outcome::Committed)
}

#[derive(Clone, Copy)]
struct Sample {
    /// When it was to begin, from the start of the load. Its latency counts from then.
    due: Duration,
    latency: Duration,
    committed: bool,
}

async fn open_load(clients: &[Verdict], rate: u32, seconds: u32) -> Vec<Sample> {
    let (start, samples, mut tasks) = (Instant::now(), Arc::new(Mutex::new(Vec::new())), JoinSet::new());
    for (number, verdict) in (0..rate * seconds).zip(clients.iter().cycle()) {
        let due = SECOND * number / rate;
        if let Some(early) = due.checked_sub(start.elapsed()) {
            sleep(early).await;
        }
        let (verdict, samples) = (verdict.clone(), Arc::clone(&samples));
        tasks.spawn(async move {
            let committed = commit(&verdict).await;
            samples.lock().push(Sample { due, latency: start.elapsed() - due, committed });
        });
        while tasks.try_join_next().is_some() {}
    }
    tasks.join_all().await;
    samples.lock().clone()
}

/// Returns the commits per second.
async fn closed_load(verdict: &Verdict, clients: u32, commits: u32) -> f64 {
    let start = Instant::now();
    let client = |verdict: Verdict| async move {
        for _ in 0..commits / clients {
            assert!(commit(&verdict).await);
        }
    };
    (0..clients).map(|_| client(verdict.clone())).collect::<JoinSet<_>>().join_all().await;
    f64::from(commits) / start.elapsed().as_secs_f64()
}

fn percentile(values: impl IntoIterator<Item = Duration>, percent: usize) -> Duration {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort();
    values.get(values.len() * percent / 100).copied().unwrap_or_default()
}

fn p99(samples: &[Sample], committed: bool) -> Duration {
    percentile(samples.iter().filter(|sample| sample.committed == committed).map(|sample| sample.latency), 99)
}

async fn term(cluster: &Cluster) -> u64 {
    cluster.client_of(cluster.leader().await).cluster_status().await.unwrap().term
}

/// 500 commits a second beside 1,000 bad sagas at one of their participants, in turns with none.
async fn bad_sagas() {
    let mut rounds = ["none", "fail", "hang"].map(|kind| (kind, Vec::new(), 0));
    for _ in 0..3 {
        for (kind, latencies, failed) in &mut rounds {
            let cluster = Cluster::start().await;
            let verdict = cluster.client();
            closed_load(&verdict, 10, 500).await;
            cluster.control("seats").hanging.close();
            let submit = async |_| {
                let mut saga = verdict.saga("");
                saga.step(SagaStep::raw("seats", (*kind).into())).unwrap();
                saga.submit().await.unwrap();
            };
            join_all((0..if *kind == "none" { 0 } else { 1_000 }).map(submit)).await;
            sleep(SECOND).await;
            let samples = open_load(&[verdict], 500, 5).await;
            *failed += samples.iter().filter(|sample| !sample.committed).count();
            latencies.push(p99(&samples, true));
        }
    }
    let alone = percentile(rounds[0].1.clone(), 50);
    for (kind, latencies, failed) in rounds {
        let p99 = percentile(latencies, 50);
        println!(
            "bad sagas: {kind}; healthy work: p99 {p99:.1?}, ratio {:.2}, {failed} failed",
            p99.div_duration_f64(alone)
        );
    }
}

/// The nodes share one core, and this process has the other. Clients wait one second for an outcome.
async fn overload() {
    pin("0");
    let cluster = Cluster::start().await;
    pin("1");
    let verdict = cluster.client();
    let mut best = 0.0_f64;
    for clients in [64, 128, 256] {
        best = best.max(closed_load(&verdict, clients, 20_480).await);
    }
    let (first_term, clients) = (term(&cluster).await, [(); 4].map(|()| cluster.client().with_deadline(SECOND)));
    println!("best rate {best:.0}/s, peak memory {} MiB", cluster.peak_memory());
    let watch_memory = async {
        let mut memory = Vec::new();
        for _ in 0..4 {
            sleep(5 * SECOND).await;
            memory.push(cluster.peak_memory());
        }
        memory
    };
    let (samples, memory) = tokio::join!(open_load(&clients, 3 * best as u32, 20), watch_memory);
    let in_time = samples.iter().filter(|sample| sample.committed && sample.due + sample.latency < 20 * SECOND);
    let rate = in_time.count() as f64 / 20.0;
    println!(
        "three times as much: {rate:.0}/s, ratio {:.2}; p99 of commits {:.0?}, of refusals {:.0?}; {} elections; peak MiB every 5 s {memory:?}",
        rate / best,
        p99(&samples, true),
        p99(&samples, false),
        term(&cluster).await - first_term,
    );
}

/// Everything shares one core. 400 clients commit 400 times a second, and one participant stands still for six seconds.
async fn pause() {
    pin("0");
    let cluster = Cluster::start().await;
    let clients: Vec<_> = (0..400).map(|_| cluster.client()).collect();
    let seats = cluster.control("seats");
    let pause = async {
        sleep(3 * SECOND).await;
        [&seats.prepare, &seats.commit, &seats.rollback].iter().for_each(|gate| gate.close());
        sleep(6 * SECOND).await;
        [&seats.prepare, &seats.commit, &seats.rollback].iter().for_each(|gate| gate.open());
    };
    let (samples, ()) = tokio::join!(open_load(&clients, 400, 18), pause);
    let late = samples.iter().filter(|sample| !sample.committed || sample.latency > SECOND / 2);
    let recovered = late.map(|sample| sample.due).max().unwrap_or_default().saturating_sub(9 * SECOND);
    let failed = samples.iter().filter(|sample| !sample.committed).count();
    println!(
        "pause: all that begins from {recovered:.1?} after it commits within 0.5 s; {failed} of {} failed",
        samples.len()
    );
}

/// From the start of three killed nodes to the first commit: the median of five.
async fn restart() {
    let mut cluster = Cluster::start_attached().await;
    let (mut done, mut empty) = (0, None);
    for total in [0, 200_000, 2_000_000] {
        closed_load(&cluster.client(), 200, total - done).await;
        done = total;
        let mut times = Vec::new();
        for _ in 0..5 {
            cluster.kill_nodes();
            let start = Instant::now();
            cluster.start_nodes();
            while !commit(&cluster.client().with_deadline(SECOND / 5)).await {}
            times.push(start.elapsed());
        }
        let time = percentile(times, 50);
        let ratio = time.div_duration_f64(*empty.get_or_insert(time));
        println!("restart after {total}: {time:.2?}, ratio {ratio:.2}, peak memory {} MiB", cluster.peak_memory());
    }
}
