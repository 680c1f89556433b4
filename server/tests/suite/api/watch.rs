//! Watching transactions: each event is delivered once, and gaps are reported.

use std::time::Duration;

use crate::support::{Cluster, Load, MAX_WAIT, commit, name};
use tokio::time::timeout;
use tonic::{Code, transport::Channel};
use verdict_client::{
    CallError, Decision, ListQuery, Outcome, RefusalCode, Step, Transition, Watch, WatchEvent, WatchQuery, Xid,
    wire::detail,
};
use verdict_proto::v1::{self, error_detail, transactions_client::TransactionsClient, watch_event::Event};

const FROM_THE_BEGINNING: WatchQuery = WatchQuery { after: Some(0), xid: None, resource: None, outcome: None };

/// Four clients, one in five of whose transactions is aborted.
fn start_load(cluster: &Cluster) -> Load {
    Load::start(cluster, 4, &["seats", "wallet"], |number| if number % 5 == 0 { "no" } else { "count" })
}

/// A decision as a watcher sees it.
fn event_of(decision: &Decision) -> (u64, Xid, Outcome) {
    (decision.log_index, decision.xid, decision.outcome)
}

async fn next(watch: &mut Watch) -> WatchEvent {
    timeout(MAX_WAIT, watch.next()).await.expect("no event").unwrap()
}

/// All events up to an index, without the marks.
async fn events_until(watch: &mut Watch, index: u64) -> Vec<WatchEvent> {
    let mut events = Vec::new();
    while watch.last_index().is_none_or(|seen| seen < index) {
        match next(watch).await {
            WatchEvent::Mark { .. } => {}
            event => events.push(event),
        }
    }
    events
}

fn transitions(events: &[WatchEvent]) -> impl Iterator<Item = &Transition> {
    events.iter().filter_map(|event| match event {
        WatchEvent::Transition(transition) => Some(transition),
        WatchEvent::Gap { .. } | WatchEvent::Mark { .. } => None,
    })
}

fn gaps(events: &[WatchEvent]) -> Vec<(u64, u64)> {
    let gap = |event: &WatchEvent| match event {
        WatchEvent::Gap { first, last } => Some((*first, *last)),
        WatchEvent::Transition(_) | WatchEvent::Mark { .. } => None,
    };
    events.iter().filter_map(gap).collect()
}

/// The decisions among the events. One log entry may hold several: these are sorted by xid, as in [`Load::stop`].
fn decisions(events: &[WatchEvent]) -> Vec<(u64, Xid, Outcome)> {
    let decided = |transition: &Transition| match transition.step {
        Step::Decided { outcome, .. } => Some((transition.index, transition.xid, outcome)),
        _ => None,
    };
    let mut all: Vec<_> = transitions(events).filter_map(decided).collect();
    assert!(all.is_sorted_by_key(|(index, ..)| *index), "not in the order of the log");
    all.sort_unstable();
    all
}

#[track_caller]
fn check_order(events: &[WatchEvent]) {
    let places: Vec<(u64, u32)> = transitions(events).map(|one| (one.index, one.number)).collect();
    assert!(places.is_sorted_by(|one, other| one < other), "repeated or out of order: {places:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_watcher_gets_every_decision_once_while_each_node_is_killed_in_turn_full_tier() {
    let mut cluster = Cluster::start().await;
    let mut watch = cluster.client().watch(FROM_THE_BEGINNING);
    let load = start_load(&cluster);
    load.wait_for_more(&cluster, 30).await;
    let leader = cluster.leader().await;
    let watching = tokio::spawn(async move {
        let is_last = |event: &WatchEvent| {
            let WatchEvent::Transition(transition) = event else { return false };
            matches!(&transition.step, Step::Decided { reason: Some(reason), .. } if reason.text == "the end")
        };
        let mut events = Vec::new();
        while !events.last().is_some_and(is_last) {
            match watch.next().await.unwrap() {
                WatchEvent::Mark { .. } => {}
                event => events.push(event),
            }
        }
        events
    });
    for node in [vec![leader], cluster.all_but(leader)].concat() {
        cluster.kill(node);
        load.wait_for_more(&cluster, 60).await;
        cluster.start_node(node);
        load.wait_for_more(&cluster, 60).await;
    }
    let mut expected: Vec<_> = load.stop().await.iter().map(event_of).collect();
    expected.push(event_of(&cluster.client().transaction().rollback("the end").await.unwrap()));
    let events = timeout(MAX_WAIT, watching).await.expect("the last decision").unwrap();
    assert_eq!(gaps(&events), [], "every node has the log from its beginning");
    check_order(&events);
    assert_eq!(decisions(&events), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_sends_the_same_events_and_a_watcher_can_continue_at_another_node() {
    let cluster = Cluster::start().await;
    let load = start_load(&cluster);
    load.wait_for_more(&cluster, 100).await;
    load.stop().await;
    let end = commit(cluster.client().transaction(), &["seats"], "read").await.log_index;

    let mut by_node = Vec::new();
    for node in cluster.nodes.keys() {
        by_node.push(events_until(&mut cluster.client_of(*node).watch(FROM_THE_BEGINNING), end).await);
    }
    assert!(by_node.iter().all(|events| *events == by_node[0] && !events.is_empty()));

    let mut whole = Vec::new();
    let mut seen = 0;
    for node in cluster.nodes.keys().cycle() {
        let query = WatchQuery { after: Some(seen), ..WatchQuery::default() };
        let mut watch = cluster.client_of(*node).watch(query);
        // About a third of the events from each node.
        whole.extend(events_until(&mut watch, (seen + end / 3 + 1).min(end)).await);
        seen = watch.last_index().unwrap();
        if seen >= end {
            break;
        }
    }
    assert_eq!(whole, by_node[0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_starts_with_the_next_event_or_after_a_future_index() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let early = commit(verdict.transaction(), &["seats"], "read").await;
    // A follower may not have applied that commit yet.
    let mut watch = cluster.client_of(cluster.leader().await).watch(WatchQuery::default());
    assert!(matches!(next(&mut watch).await, WatchEvent::Mark { index } if index >= early.log_index));
    let future = watch.last_index().unwrap() + 40;
    let mut later = verdict.watch(WatchQuery { after: Some(future), ..WatchQuery::default() });
    let first_later = tokio::spawn(async move { next(&mut later).await });

    let mut xids = Vec::new();
    while cluster.last_index().await <= future + 10 {
        xids.push(commit(verdict.transaction(), &["seats"], "read").await.xid);
    }
    let events = events_until(&mut watch, cluster.last_index().await).await;
    let decided: Vec<Xid> = decisions(&events).into_iter().map(|(_, xid, _)| xid).collect();
    assert_eq!(decided, xids);
    let first = first_later.await.unwrap();
    assert!(matches!(&first, WatchEvent::Transition(one) if one.index > future), "{first:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_selects_by_transaction_resource_or_outcome() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let both = commit(verdict.transaction(), &["seats", "wallet"], "count").await;
    let refused = commit(verdict.transaction(), &["wallet"], "no").await;
    let seats = commit(verdict.transaction(), &["seats"], "count").await;
    let all_ended = async || verdict.list(ListQuery::default()).await.unwrap().transactions.is_empty();
    cluster.wait_until("all transactions have ended", all_ended).await;
    let end = commit(verdict.transaction(), &["tickets"], "read").await.log_index;
    let select = async |query: WatchQuery| {
        let events = events_until(&mut verdict.watch(WatchQuery { after: Some(0), ..query }), end).await;
        transitions(&events).cloned().collect::<Vec<_>>()
    };

    let of_one = select(WatchQuery { xid: Some(both.xid), ..WatchQuery::default() }).await;
    assert!(of_one.iter().all(|one| one.xid == both.xid));
    let steps: Vec<&Step> = of_one.iter().map(|one| &one.step).collect();
    assert!(
        matches!(
            steps[..],
            [
                Step::Voting,
                Step::Decided { outcome: Outcome::Committed, reason: None },
                Step::Settled { .. },
                Step::Settled { .. },
                Step::Ended
            ]
        ),
        "{steps:?}"
    );
    let at_wallet = select(WatchQuery { resource: Some(name("wallet")), ..WatchQuery::default() }).await;
    assert!(at_wallet.iter().all(|one| one.resources.contains(&name("wallet")) && one.xid != seats.xid));
    assert_eq!(at_wallet.iter().filter(|one| matches!(one.step, Step::Settled { .. })).count(), 1, "{at_wallet:?}");
    let aborted = select(WatchQuery { outcome: Some(Outcome::Aborted), ..WatchQuery::default() }).await;
    assert_eq!(aborted.len(), 1);
    assert_eq!((aborted[0].xid, aborted[0].index), (refused.xid, refused.log_index));
    assert!(
        matches!(&aborted[0].step, Step::Decided { reason: Some(reason), .. } if reason.source_code == "E42"),
        "{aborted:?}"
    );
    let of_refused = select(WatchQuery { xid: Some(refused.xid), ..WatchQuery::default() }).await;
    let refusal = of_refused.iter().find_map(|one| match &one.step {
        Step::Refused { branch, reason: Some(reason) } => {
            Some((*branch, reason.source_code.as_str(), &one.resources[..]))
        }
        _ => None,
    });
    assert_eq!(refusal, Some((1, "E42", &[name("wallet")][..])), "{of_refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_node_that_started_from_a_snapshot_reports_a_gap_full_tier() {
    let tables = "[log]\nsnapshot_every = 100\nkeep_entries = 10\n";
    let mut cluster = Cluster::start_with_config(tables).await;
    let leader = cluster.leader().await;
    let restarted = cluster.all_but(leader)[0];
    let load = start_load(&cluster);
    load.wait_for_more(&cluster, 20).await;
    cluster.kill(restarted);
    while cluster.last_index().await < 600 {
        load.wait_for_more(&cluster, 20).await;
    }
    cluster.wait_for("the killed node needs a snapshot", |cluster| cluster.has_purged(300)).await;
    cluster.start_node(restarted);
    // A client that has learnt of the leader would ask that one.
    let status = async || cluster.client_of(restarted).with_deadline(Duration::from_secs(20)).cluster_status().await;
    let caught_up = async || status().await.unwrap().applied_index >= 600;
    cluster.wait_until("the node has caught up", caught_up).await;
    load.wait_for_more(&cluster, 20).await;
    let mut expected = load.stop().await;
    expected.push(commit(cluster.client().transaction(), &["seats"], "read").await);
    let end = expected.last().unwrap().log_index;

    let events = events_until(&mut cluster.client_of(restarted).watch(FROM_THE_BEGINNING), end).await;
    let [(1, last_missing)] = gaps(&events)[..] else { panic!("not one gap from the beginning: {:?}", gaps(&events)) };
    assert!(last_missing >= 300 && last_missing < end, "{last_missing}");
    assert!(matches!(events[0], WatchEvent::Gap { .. }));
    check_order(&events);
    expected.retain(|decision| decision.log_index > last_missing);
    assert_eq!(decisions(&events), expected.iter().map(event_of).collect::<Vec<_>>());
    // A watch that starts after the gap does not report it.
    let query = WatchQuery { after: Some(last_missing), ..WatchQuery::default() };
    assert_eq!(events_until(&mut cluster.client_of(restarted).watch(query), end).await, events[1..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_watcher_that_reads_too_slowly_gets_a_gap_for_the_events_that_it_missed_full_tier() {
    let tables = "[limits]\ntransitions = 200\n";
    let cluster = Cluster::start_with_config(tables).await;
    let leader = cluster.leader().await;
    let request = v1::WatchRequest { filter: None, after_index: Some(cluster.last_index().await), only_past: false };
    let mut slow = transactions(&cluster, leader).await.watch(request).await.unwrap().into_inner();
    let first = slow.message().await.unwrap().unwrap();
    assert!(matches!(first.event, Some(Event::Mark(_))), "{first:?}");

    // More events than the connection buffers for a client that does not read.
    let load = start_load(&cluster);
    let before = cluster.last_index().await;
    while cluster.last_index().await < before + 4_000 {
        load.wait_for_more(&cluster, 100).await;
    }
    let decided = load.stop().await;
    let end = commit(cluster.client().transaction(), &["seats"], "read").await.log_index;

    let (mut seen, mut missed, mut received) = (first.index, Vec::new(), Vec::new());
    while seen < end {
        let event = timeout(MAX_WAIT, slow.message()).await.unwrap().unwrap().unwrap();
        match event.event.unwrap() {
            Event::Gap(v1::Gap { first }) => {
                assert_eq!(first, seen + 1);
                missed.push((first, event.index));
            }
            Event::Transition(transition) if transition.step() == v1::transition::Step::Decided => {
                received.push(event.index);
            }
            Event::Transition(_) | Event::Mark(_) => {}
        }
        assert!(event.index >= seen);
        seen = event.index;
    }
    assert_eq!(missed.len(), 1, "{missed:?}");
    let is_missed = |index: u64| missed.iter().any(|(first, last)| (*first..=*last).contains(&index));
    received.retain(|index| *index < end);
    let (missed, expected): (Vec<u64>, Vec<u64>) =
        decided.iter().map(|decision| decision.log_index).partition(|index| is_missed(*index));
    assert_eq!(received, expected);
    assert!(!missed.is_empty(), "the gap has no decision");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_watchers_and_invalid_filters_are_refused() {
    let cluster = Cluster::start_with_config("[limits]\nwatchers = 2\n").await;
    let leader = cluster.leader().await;
    let mut client = transactions(&cluster, leader).await;
    let one = client.watch(v1::WatchRequest::default()).await.unwrap();
    let two = client.watch(v1::WatchRequest::default()).await.unwrap();
    let full = client.watch(v1::WatchRequest::default()).await.unwrap_err();
    assert_eq!(full.code(), Code::ResourceExhausted);
    assert_eq!(detail(&full).unwrap().code(), error_detail::Code::Overloaded);
    assert!(full.message().contains("2 watchers") && full.message().contains("limits.watchers"), "{full}");
    let verdict = cluster.client_of(leader).with_deadline(Duration::from_millis(300));
    // During an election the outcome of the call is unknown.
    let refused = loop {
        match verdict.watch(WatchQuery::default()).next().await.unwrap_err() {
            CallError::Unknown { .. } => {}
            refused @ CallError::Refused { .. } => break refused,
        }
    };
    assert_eq!(refused.code(), Some(RefusalCode::Overloaded), "{refused}");
    drop((one, two));
    let mut watch = cluster.client_of(leader).watch(WatchQuery::default());
    assert!(matches!(next(&mut watch).await, WatchEvent::Mark { .. }), "a place is free again");

    let invalid = [
        (v1::WatchFilter { xid: "short".into(), ..v1::WatchFilter::default() }, "xid"),
        (v1::WatchFilter { resource: "Seats!".to_owned(), ..v1::WatchFilter::default() }, "filter.resource"),
        (v1::WatchFilter { outcome: 9, ..v1::WatchFilter::default() }, "outcome"),
    ];
    for (filter, field) in invalid {
        let request = v1::WatchRequest { filter: Some(filter), ..v1::WatchRequest::default() };
        let refused = client.watch(request).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains(field), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_leader_ends_its_watches_and_they_continue_without_a_gap_later() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = cluster.all_but(leader)[0];
    let mut watch = cluster.client_of(follower).with_deadline(Duration::from_secs(2)).watch(WatchQuery::default());
    next(&mut watch).await;
    for node in cluster.all_but(follower) {
        cluster.kill(node);
    }
    let ended = timeout(MAX_WAIT, watch.next()).await.expect("the end of the watch");
    assert!(matches!(ended, Err(CallError::Unknown { .. })), "{ended:?}");
    let seen = watch.last_index();
    cluster.start_node(leader);
    let decision = commit(cluster.client().transaction(), &["seats"], "read").await;
    let events = events_until(&mut watch, decision.log_index).await;
    assert!(seen.is_some() && gaps(&events).is_empty());
    assert_eq!(decisions(&events), [event_of(&decision)]);
}

async fn transactions(cluster: &Cluster, node: u64) -> TransactionsClient<Channel> {
    let address = format!("http://{}", cluster.nodes[&node]);
    // What the connection buffers for a client that does not read.
    const WINDOW: u32 = 65_535;
    let endpoint = Channel::from_shared(address).unwrap().initial_stream_window_size(WINDOW);
    let endpoint = endpoint.initial_connection_window_size(WINDOW);
    TransactionsClient::new(endpoint.connect().await.unwrap())
}
