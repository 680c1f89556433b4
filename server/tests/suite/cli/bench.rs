//! `verdict bench` against real nodes. No figure is compared with a time.

use std::{
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{Cluster, Shop, http, stderr, stdout, verdict};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn has_bench_resources(cluster: &Cluster) -> bool {
    stdout(&cluster.run(1, &["settings", "show"])).contains("bench-")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn each_kind_of_work_commits_what_it_reports_and_leaves_nothing_behind_full_tier() {
    let cluster = Cluster::start().await;
    for (runs, work) in (1..).zip(["votes", "streams", "endpoints", "sagas"]) {
        let output =
            cluster.run(2, &words(&format!("bench --work {work} --clients 8 --warm-up 0s --count 200 -o json")));
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((&report["committed"], &report["failed"]), (&200.into(), &0.into()), "{report}");
        let buckets = report["histogram"].as_array().unwrap().iter();
        assert_eq!(buckets.map(|bucket| bucket["count"].as_u64().unwrap()).sum::<u64>(), 200);
        let seconds = report["each_second"].as_array().unwrap().iter();
        assert_eq!(seconds.map(|second| second["committed"].as_u64().unwrap()).sum::<u64>(), 200);
        assert!(!has_bench_resources(&cluster));
        // Each run begins with one more transaction.
        let ended = || http(&cluster.http[&1], "GET /v1/history?limit=1000", &[], "").ok()["transactions"].clone();
        cluster.wait_for("the history has them", |_| ended().as_array().unwrap().len() == runs * 201).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_load_begins_its_rate_and_shows_progress_with_tls() {
    let shop = Shop::open().await;
    let output = shop.as_admin(&words("bench --rate 50 --warm-up 500ms --duration 2s"));
    let row = stdout(&output).lines().find(|line| line.starts_with("committed")).map(str::to_owned);
    assert_eq!(row.unwrap_or_default().split_whitespace().nth(1), Some("100"), "{output:?}");
    assert!(stderr(&output).contains("1 s ") && stdout(&output).contains('#'), "{output:?}");
    shop.create("client", "till");
    assert!(stderr(&shop.run("till", &["bench"])).contains("may not"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn failures_are_counted_and_an_interrupted_run_cleans_up_full_tier() {
    let cluster = Cluster::start().await;
    for (line, problem) in [
        ("--payload 5000", "at most 4096"),
        ("--repeats 5", "--keys"),
        ("--keys --repeats 101", "0..=100"),
        ("--duration 0s", "above 0"),
        ("--rate 1 --clients 1", "cannot be used"),
        ("--listen 127.0.0.1:0", "only for --work endpoints"),
    ] {
        let refused = cluster.run(1, &words(&format!("bench {line}")));
        assert!(refused.status.code() == Some(2) && stderr(&refused).contains(problem), "{refused:?}");
    }
    for signal in [Signal::INT, Signal::HUP, Signal::KILL] {
        let mut endless = verdict(words("bench --work sagas --clients 4 --warm-up 0s --duration 1h --node"));
        let mut endless =
            endless.arg(&cluster.nodes[&1]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Its first line of progress.
        BufReader::new(endless.stderr.take().unwrap()).read_line(&mut String::new()).unwrap();
        kill_process(Pid::from_child(&endless), signal).unwrap();
        let output = endless.wait_with_output().unwrap();
        if signal == Signal::KILL {
            assert!(has_bench_resources(&cluster));
            assert_eq!(stdout(&cluster.run(1, &words("bench --clean"))), "resources removed: 3\n");
        } else {
            assert!(output.status.code() == Some(130) && stdout(&output).contains("commits a second"), "{output:?}");
        }
        assert!(!has_bench_resources(&cluster));
    }

    assert!(cluster.run(1, &words("cluster limits set open=1")).status.success());
    let output = cluster.run(1, &words("bench --warm-up 0s --count 64"));
    assert!(output.status.code() == Some(1) && stdout(&output).contains("limited to 1"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn each_commit_takes_a_key_and_repeats_take_none_full_tier() {
    let cluster = Cluster::start().await;
    for (runs, work) in (1..).zip(["votes", "sagas"]) {
        let line = format!("bench --work {work} --keys --repeats 100 --clients 8 --warm-up 0s --count 200 -o json");
        let output = cluster.run(2, &words(&line));
        assert!(output.status.success(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((&report["committed"], &report["repeated"]), (&200.into(), &200.into()), "{report}");
        let limits: Value = serde_json::from_slice(&cluster.run(2, &words("cluster limits -o json")).stdout).unwrap();
        let keys = limits["limits"].as_array().unwrap().iter().find(|limit| limit["name"] == "keys").unwrap();
        assert_eq!(keys["used"], runs * 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_repeat_whose_key_is_lost_is_reported_full_tier() {
    let mut cluster = Cluster::start().await;
    let mut bench =
        verdict(words("bench --work votes --keys --repeats 100 --clients 2 --warm-up 0s --duration 3m --node"));
    let bench = bench.arg(&cluster.nodes[&1]).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let has_keys = |it: &Cluster| {
        let limits: Value =
            serde_json::from_slice(&it.run(1, &words("cluster limits -o json")).stdout).unwrap_or_default();
        limits["limits"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["name"] == "keys" && it["used"].as_u64() > Some(50))
    };
    cluster.wait_for("keys are used", has_keys).await;
    let file = cluster.config(1).with_file_name("settings.toml");
    std::fs::write(&file, stdout(&cluster.run(1, &words("settings show"))).replace("version =", "#")).unwrap();
    cluster.kill_nodes();
    cluster.nodes.keys().for_each(|node| std::fs::remove_dir_all(cluster.data_folder(*node)).unwrap());
    cluster.start_nodes();
    cluster
        .wait_for("the resources", |it| it.run(1, &["apply", "--yes", "-f", file.to_str().unwrap()]).status.success())
        .await;
    cluster.wait_for("keys are used again", has_keys).await;
    kill_process(Pid::from_child(&bench), Signal::INT).unwrap();
    let output = bench.wait_with_output().unwrap();
    assert!(stdout(&output).contains("WRONG_KEY"), "{output:?}");
}
