//! The history of ended transactions.

use std::{
    fs,
    time::{Duration, Instant},
};

use crate::{
    sagas::basics::two_steps,
    support::{Cluster, commit, stdout},
};
use serde_json::Value;
use verdict_client::{
    CallError, EndedTransaction, HistoryPage, HistoryQuery, LogTime, Outcome, SagaOutcome, Verdict, Xid,
};

/// A restarted node has to start from a snapshot, with few log entries after it.
const SHORT_LOG: &str = "[log]\nsnapshot_every = 10\nkeep_entries = 2\n";

async fn page(cluster: &Cluster, node: u64) -> Result<HistoryPage, CallError> {
    cluster.client_of(node).history(HistoryQuery { limit: 1_000, ..HistoryQuery::default() }).await
}

/// Waits until a node's history contains all these transactions.
async fn wait_for_history(cluster: &Cluster, node: u64, xids: &[Xid]) -> HistoryPage {
    let contains_all = async || {
        let page = page(cluster, node).await.unwrap();
        xids.iter().all(|xid| page.transactions.iter().any(|transaction| transaction.xid == *xid))
    };
    cluster.wait_until(&format!("node {node} has {xids:?} in its history"), contains_all).await;
    page(cluster, node).await.unwrap()
}

/// Commits until the node has one of the transactions. With [`SHORT_LOG`], a moment's lag puts one into a gap.
async fn commit_into_history(cluster: &Cluster, node: u64) -> (Xid, HistoryPage) {
    let (client, mut xids, mut found) = (cluster.client(), Vec::new(), None);
    let has_one = async || {
        xids.push(commit(client.transaction(), &["wallet"], "count").await.xid);
        let Ok(page) = page(cluster, node).await else { return false };
        found = page.transactions.iter().map(|one| one.xid).find(|xid| xids.contains(xid)).zip(Some(page));
        found.is_some()
    };
    cluster.wait_until(&format!("node {node} has a new transaction in its history"), has_one).await;
    found.unwrap()
}

/// Commits for this long, and at least until every node has written several snapshots.
async fn commit_for(verdict: &Verdict, duration: Duration) {
    let begin = Instant::now();
    for count in 0.. {
        if begin.elapsed() >= duration && count >= 30 {
            return;
        }
        _ = commit(verdict.transaction(), &["seats"], "count").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_lists_the_ended_transactions_that_match_a_filter() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let session = client.open_session("till 3").await.unwrap();
    let both = commit(client.transaction(), &["seats", "wallet"], "count").await.xid;
    let read = commit(client.transaction(), &["tickets"], "read").await.xid;
    let at_till = commit(session.transaction(), &["seats"], "count").await.xid;
    let refused = commit(client.transaction(), &["wallet"], "no").await;
    assert_eq!(refused.outcome, Outcome::Aborted);
    let saga = two_steps(&client, "Order 4711");
    assert!(matches!(saga.run_to_end().await, Ok(SagaOutcome::Committed(_))));
    let saga = saga.xid();
    // The code of the refusal is hexadecimal, so an xid may contain it too.
    let mut with_code = vec![both, read, at_till, saga];
    with_code.retain(|xid| xid.to_string().contains("e42"));
    with_code.push(refused.xid);

    for node in cluster.nodes.keys() {
        let page = wait_for_history(&cluster, *node, &[both, read, at_till, refused.xid, saga]).await;
        assert_eq!((page.transactions.len(), page.more, page.gaps.len(), page.node), (5, false, 0, *node));
        let history = |arguments: &[&str]| -> Value {
            let output = cluster.run(*node, &[&["tx", "history", "-o", "json"], arguments].concat());
            serde_json::from_slice(&output.stdout).unwrap()
        };
        let sorted = |mut xids: Vec<String>| {
            xids.sort_unstable();
            xids
        };
        let xids = |arguments: &[&str]| {
            let view = history(arguments);
            let transactions = view["transactions"].as_array().unwrap();
            sorted(transactions.iter().map(|transaction| transaction["xid"].as_str().unwrap().to_owned()).collect())
        };
        for (filter, value, expected) in [
            ("--resource", "seats", &[both, at_till, saga][..]),
            ("--session", "till 3", &[at_till]),
            ("--outcome", "committed", &[both, read, at_till, saga]),
            ("--since", "1h", &[both, read, at_till, refused.xid, saga]),
            ("--until", "1h", &[]),
            ("--text", "e42", &with_code),
            ("--text", &read.to_string(), &[read]),
            ("--text", "ORDER 4711", &[saga]),
            ("--sagas", "", &[saga]),
        ] {
            let filter = [filter, value];
            let filter = &filter[..if value.is_empty() { 1 } else { 2 }];
            assert_eq!(xids(filter), sorted(expected.iter().map(Xid::to_string).collect()), "{filter:?}");
        }
        let aborted = &history(&["--outcome", "aborted"])["transactions"][0];
        assert_eq!(aborted["xid"], refused.xid.to_string());
        assert_eq!(aborted["reason"]["source_code"], "E42", "{aborted}");
        assert!(aborted["began_ms"].as_u64().unwrap() <= aborted["ended_ms"].as_u64().unwrap(), "{aborted}");

        let first = stdout(&cluster.run(*node, &["tx", "history", "--limit", "4"]));
        let next = first.lines().find_map(|line| line.strip_prefix("next page: --before ")).unwrap();
        let last = xids(&["--before", next]);
        assert!(last.len() == 1 && !first.contains(&last[0]), "{first}\nthen {last:?}");
    }
    assert!(stdout(&cluster.run(1, &["tx", "list"])).contains("`verdict tx history`"));
    assert!(stdout(&cluster.run(1, &["tx", "list", "--recent"])).contains(&refused.xid.to_string()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_keeps_its_history_and_reports_the_gaps() {
    let mut cluster = Cluster::start_with_config(SHORT_LOG).await;
    let client = cluster.client();
    let node = 2;
    let (early, _) = commit_into_history(&cluster, node).await;
    // sled writes to disk within a second.
    commit_for(&client, Duration::from_secs(2)).await;
    cluster.kill(node);
    let missed = commit(client.transaction(), &["seats"], "count").await.log_index;
    let needs_snapshot = async || {
        _ = commit(client.transaction(), &["seats"], "count").await;
        cluster.has_purged(missed)
    };
    cluster.wait_until("the killed node needs a snapshot", needs_snapshot).await;
    cluster.start_node(node);
    let (_, history) = commit_into_history(&cluster, node).await;
    assert!(history.transactions.iter().any(|one| one.xid == early), "{:?}\n{}", history.gaps, cluster.log(node));
    assert!(!history.gaps.is_empty(), "the snapshot contains no history");
    assert!(history.gaps.iter().all(|(first, _)| *first > LogTime::default()), "{:?}", history.gaps);
    let in_gap = |one: &EndedTransaction| history.gaps.iter().any(|gap| (gap.0..=gap.1).contains(&one.ended_at));
    for other in cluster.nodes.keys() {
        let page = page(&cluster, *other).await.unwrap();
        assert!(!page.more);
        for one in page.transactions {
            let is_newer = one.ended_at >= history.transactions[0].ended_at;
            assert!(
                history.transactions.contains(&one) || in_gap(&one) || is_newer,
                "{} is missing and in no gap",
                one.xid
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_history_starts_a_new_one_and_serves() {
    let mut cluster = Cluster::start_with_config(SHORT_LOG).await;
    let client = cluster.client();
    commit_for(&client, Duration::ZERO).await;
    let node = cluster.leader().await;
    cluster.kill(node);
    let folder = cluster.data_folder(node).join("history");
    let database = folder.join("db");
    let length = usize::try_from(fs::metadata(&database).unwrap().len()).unwrap();
    fs::write(&database, vec![0xa5; length]).unwrap();
    cluster.start_node(node);
    let after = commit(cluster.client_of(node).transaction(), &["wallet"], "count").await;
    assert_eq!(after.outcome, Outcome::Committed);
    let (_, page) = commit_into_history(&cluster, node).await;
    assert_eq!(page.gaps.first().map(|(first, _)| *first), Some(LogTime::default()), "the damaged part is a gap");
    assert!(cluster.logs().contains("began a new history"), "{}", cluster.logs());
    assert!(folder.with_extension("damaged").is_dir());
}
