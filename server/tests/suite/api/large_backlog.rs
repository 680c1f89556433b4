//! The console and the JSON API while very many transactions are in doubt.

use std::fs;

use futures_util::{StreamExt as _, stream};
use verdict_client::{Branch, Options, Outcome, Verdict, Voted};

use crate::support::{MAX_WAIT, NodeProcess, free_addresses, http, name};

const COUNT: usize = 20_000;

/// The work of a page is the number of lists that it fetches, each of at most 1,000 transactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_does_not_fetch_all_transactions_in_doubt() {
    // One node, so that no election repeats a call.
    let (folder, addresses) = (tempfile::tempdir().unwrap(), free_addresses(2));
    let (config, grpc, web) = (folder.path().join("node.toml"), &addresses[0], &addresses[1]);
    let own = format!("cluster = 'test'\nnode = 1\ndata = 'data'\nhttp = '{web}'\n");
    fs::write(&config, format!("{own}[nodes]\n1 = '{grpc}'\n[resources]\nwallet = 'stream'\n")).unwrap();
    let _node = NodeProcess::start(&config);
    let client = Verdict::new(Options::new([grpc])).unwrap().with_deadline(MAX_WAIT);
    let commit = async |_| {
        let (mut booking, vote) = (client.transaction(), Some(Voted::PREPARED));
        booking.add_branch(Branch { number: 1, resource: name("wallet"), payload: "".into(), vote }).unwrap();
        assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    };
    stream::iter(0..COUNT).for_each_concurrent(128, commit).await;

    let get = |path: &str| http(web, &format!("GET {path}"), &[], "");
    let lists = || {
        let (metrics, counter) = (get("/metrics").body, "verdict_calls_total{method=\"Transactions/List\"} ");
        metrics.lines().find_map(|line| line.strip_prefix(counter)).map_or(0, |count| count.parse::<usize>().unwrap())
    };
    let load = |path: &str| {
        let (before, page) = (lists(), get(path));
        assert_eq!(page.status, 200, "{path}: {page:?}");
        (page.body, lists() - before)
    };
    for (path, expected_lists, text, times) in [
        ("/", 0, "<h1>Overview", 1),
        ("/in-doubt", 0, "20,000 transactions have", 1),
        ("/in-doubt/wallet", 1, "href=\"/transactions/", 100),
        ("/in-doubt/wallet", 1, "href=\"/in-doubt/wallet?lost=true#lost\"", 1),
        ("/transactions?in_doubt=true", 1, "href=\"/transactions/", 100),
        ("/v1/transactions?in_doubt=true&waits_for=wallet", 1, "\"xid\"", 100),
    ] {
        let (page, lists) = load(path);
        assert_eq!((lists, page.matches(text).count()), (expected_lists, times), "{path}: {text}");
    }
    // Only the form for a lost database needs them all.
    let (form, lists) = load("/in-doubt/wallet?lost=true");
    assert!(form.contains("20,000 COMMITTED") && lists >= COUNT / 1_000, "{lists} lists: {form}");
}
