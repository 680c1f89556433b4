//! How the client retries calls. The nodes are fake.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use verdict_client::{Backoff, CallError, ListQuery, Outcome, RefusalCode, State, Transaction, Verdict};
use verdict_proto::v1::{self, error_detail::Code as Detail};

use crate::common::cluster::{Answer, Node, dead, fails, options, pace_clock};

const COMMITTED: Answer = Answer::Outcome(v1::Outcome::Committed);

fn transaction(verdict: &Verdict) -> Transaction {
    let mut transaction = verdict.transaction();
    transaction.add("seats".try_into().unwrap(), "one seat".into()).unwrap();
    transaction
}

#[tokio::test(start_paused = true)]
async fn aborted_is_an_answer_and_not_retried() {
    pace_clock();
    let node = Node::start(|_| Answer::Outcome(v1::Outcome::Aborted));
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    assert_eq!(transaction(&verdict).commit().await.unwrap().outcome, Outcome::Aborted);
    assert_eq!(node.call_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_client_switches_to_the_leader_that_a_follower_names() {
    pace_clock();
    let leader = Node::start(|_| COMMITTED);
    let address = leader.address;
    let follower = Node::start(move |_| fails(Code::Unavailable, Detail::NotLeader, Some(address), 3000));
    let verdict = Verdict::new(options(&[follower.address, address])).unwrap();
    let start = Instant::now();
    for _ in 0..3 {
        _ = transaction(&verdict).commit().await.unwrap();
    }
    assert!(start.elapsed() < Duration::from_secs(2), "the client calls a named leader without a pause");
    assert_eq!((follower.call_count(), leader.call_count()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn the_client_learns_the_address_of_an_unconfigured_leader() {
    pace_clock();
    let leader = Node::start(|_| COMMITTED);
    let address = leader.address;
    let follower = Node::start(move |_| Answer::Led(address));
    let verdict = Verdict::new(options(&[follower.address])).unwrap();
    for _ in 0..3 {
        _ = transaction(&verdict).commit().await.unwrap();
    }
    assert_eq!((follower.call_count(), leader.call_count()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_node_costs_only_a_short_pause() {
    pace_clock();
    let node = Node::start(|_| COMMITTED);
    let verdict = Verdict::new(options(&[dead(), node.address])).unwrap();
    let start = Instant::now();
    _ = transaction(&verdict).commit().await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_hanging_leader_does_not_use_up_the_deadline() {
    pace_clock();
    let hanging = Node::start(|_| Answer::Hangs);
    let address = hanging.address;
    // At first it still names the hanging node as the leader, then it is elected itself.
    let other = Node::start(move |before| match before {
        0 => fails(Code::Unavailable, Detail::NotLeader, Some(address), 0),
        _ => COMMITTED,
    });
    let verdict = Verdict::new(options(&[address, other.address])).unwrap();
    let transaction = transaction(&verdict);
    let start = Instant::now();
    _ = transaction.commit().await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
    assert_eq!(hanging.xids(), [transaction.xid()], "it is suspected, so another node's hint does not lead back to it");
    assert_eq!(other.xids(), [transaction.xid(); 2]);
}

/// During an election many calls fail at once. That must not lengthen the timeout of later attempts.
#[tokio::test(start_paused = true)]
async fn only_timeouts_lengthen_the_attempt_timeout() {
    pace_clock();
    let hanging = Node::start(|call| if call < 12 { interrupted() } else { Answer::Hangs });
    let other = Node::start(|call| if call < 12 { interrupted() } else { COMMITTED });
    let mut options = options(&[hanging.address, other.address]);
    options.backoff = Backoff { initial: Duration::from_millis(1), max: Duration::from_millis(1) };
    options.deadline = Duration::from_secs(20);
    let start = Instant::now();
    _ = transaction(&Verdict::new(options).unwrap()).commit().await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}

fn interrupted() -> Answer {
    fails(Code::Unavailable, Detail::Interrupted, None, 0)
}

/// Otherwise a slow participant would multiply the calls that its cluster gets.
#[tokio::test(start_paused = true)]
async fn a_call_is_not_sent_again_while_its_node_answers_others() {
    pace_clock();
    let leader = Node::start(|before| if before == 0 { Answer::Hangs } else { COMMITTED });
    let other = Node::start(|_| COMMITTED);
    let verdict = Verdict::new(options(&[leader.address, other.address])).unwrap();
    let slow = transaction(&verdict);
    let slow_xid = slow.xid();
    let slow = tokio::spawn(async move { slow.commit().await });
    leader.called(|_| Some(())).await;
    let start = Instant::now();
    // Five attempt timeouts.
    while start.elapsed() < Duration::from_secs(1) {
        _ = transaction(&verdict).commit().await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    let attempts = || leader.xids().into_iter().filter(|xid| *xid == slow_xid).count();
    assert_eq!((attempts(), other.call_count()), (1, 0));
    // Now the node is silent, and the call moves on to the other one.
    _ = slow.await.unwrap().unwrap();
    assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
    assert_eq!((attempts(), other.xids()), (1, vec![slow_xid]));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_was_lost_is_sent_again_although_its_node_answers_others() {
    pace_clock();
    let leader = Node::start(|before| if before == 0 { Answer::Hangs } else { COMMITTED });
    let other = Node::start(|_| COMMITTED);
    let verdict = Verdict::new(options(&[leader.address, other.address])).unwrap();
    let lost = transaction(&verdict);
    let lost_xid = lost.xid();
    let lost = tokio::spawn(async move { lost.commit().await });
    leader.called(|_| Some(())).await;
    while !lost.is_finished() {
        _ = transaction(&verdict).commit().await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    _ = lost.await.unwrap().unwrap();
    let attempts = leader.xids().into_iter().filter(|xid| *xid == lost_xid).count();
    assert_eq!((attempts, other.call_count()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn calls_that_were_refused_together_do_not_return_together() {
    pace_clock();
    let node = Node::start(|before| match before {
        0..50 => fails(Code::ResourceExhausted, Detail::Overloaded, None, 400),
        _ => COMMITTED,
    });
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let start = Instant::now();
    let calls = (0..50).map(|_| {
        let transaction = transaction(&verdict);
        tokio::spawn(async move {
            _ = transaction.commit().await.unwrap();
            Instant::now()
        })
    });
    let mut ends = Vec::new();
    for call in calls.collect::<Vec<_>>() {
        ends.push(call.await.unwrap());
    }
    let (first, last) = (*ends.iter().min().unwrap(), *ends.iter().max().unwrap());
    assert!(first - start >= Duration::from_millis(400), "{:?}", first - start);
    assert!(last - first >= Duration::from_millis(60), "{:?}", last - first);
}

#[tokio::test(start_paused = true)]
async fn a_call_without_an_answer_fails_as_unknown() {
    pace_clock();
    let nodes = [Node::start(|_| Answer::Hangs), Node::start(|_| Answer::Hangs)];
    let verdict = Verdict::new(options(&[nodes[0].address, nodes[1].address])).unwrap();
    let start = Instant::now();
    let error = transaction(&verdict.with_deadline(Duration::from_secs(1))).commit().await.unwrap_err();
    let took = start.elapsed();
    assert!(matches!(&error, CallError::Unknown { attempts, .. } if *attempts >= 2), "{error}");
    assert!(error.code().is_none());
    assert!((600..3000).contains(&took.as_millis()), "{took:?}");
    assert!(nodes.iter().all(|node| node.call_count() >= 1), "both were tried");
}

#[tokio::test(start_paused = true)]
async fn calls_are_retried_after_every_error_that_leaves_the_outcome_open() {
    pace_clock();
    for failure in [
        Answer::Fails(Status::unavailable("the transport")),
        Answer::Fails(Status::cancelled("Timeout expired")),
        Answer::Fails(Status::deadline_exceeded("late")),
        Answer::Fails(Status::unknown("h2 protocol error")),
        Answer::Fails(Status::internal("a bug")),
        // Without a detail, the error does not come from Verdict.
        Answer::Fails(Status::invalid_argument("from a proxy")),
        Answer::Fails(Status::not_found("from a proxy")),
        Answer::Fails(Status::resource_exhausted("from a proxy")),
        fails(Code::Aborted, Detail::Interrupted, None, 5),
        fails(Code::Unavailable, Detail::Storage, None, 5),
        fails(Code::Unavailable, Detail::NotLeader, None, 5),
        fails(Code::ResourceExhausted, Detail::Overloaded, None, 5),
        Answer::State(v1::State::Voting),
        Answer::State(v1::State::Unknown),
        Answer::State(v1::State::Decided),
        Answer::State(v1::State::Unspecified),
    ] {
        let answer = failure.clone();
        let node = Node::start(move |before| if before < 2 { answer.clone() } else { COMMITTED });
        let verdict = Verdict::new(options(&[node.address])).unwrap();
        let decided = transaction(&verdict).commit().await;
        assert_eq!(decided.map(|decision| decision.outcome).map_err(|error| error.to_string()), Ok(Outcome::Committed));
        assert_eq!(node.call_count(), 3, "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_the_node_lacks_ends_at_once_and_hides_no_earlier_attempt() {
    pace_clock();
    for (lost_replies, code) in [(0, Some(RefusalCode::Invalid)), (1, None)] {
        let status =
            move |before| if before < lost_replies { Status::unavailable("") } else { Status::unimplemented("") };
        let node = Node::start(move |before| Answer::Fails(status(before)));
        let verdict = Verdict::new(options(&[node.address])).unwrap();
        let error = verdict.get(verdict.new_xid()).await.unwrap_err();
        assert_eq!((error.code(), node.call_count()), (code, lost_replies + 1));
        assert!(error.to_string().contains("a release before 0.1.5"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn refused_calls_are_not_retried() {
    pace_clock();
    for (code, detail, expected) in [
        (Code::OutOfRange, Detail::Expired, RefusalCode::Expired),
        (Code::FailedPrecondition, Detail::Skewed, RefusalCode::Skewed),
        (Code::FailedPrecondition, Detail::Closed, RefusalCode::Closed),
        (Code::FailedPrecondition, Detail::Mismatch, RefusalCode::Mismatch),
        (Code::InvalidArgument, Detail::Invalid, RefusalCode::Invalid),
        (Code::NotFound, Detail::UnknownTransaction, RefusalCode::UnknownTransaction),
        (Code::NotFound, Detail::UnknownBranch, RefusalCode::UnknownBranch),
        (Code::InvalidArgument, Detail::UnknownResource, RefusalCode::UnknownResource),
    ] {
        let node = Node::start(move |_| fails(code, detail, None, 0));
        let verdict = Verdict::new(options(&[node.address])).unwrap();
        let refused = transaction(&verdict).commit().await.unwrap_err();
        assert_eq!((refused.code(), node.call_count()), (Some(expected), 1), "{refused}");
    }
    let node = Node::start(|_| Answer::State(v1::State::Expired));
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    assert_eq!(transaction(&verdict).commit().await.unwrap_err().code(), Some(RefusalCode::Expired));
    assert_eq!(verdict.get(verdict.new_xid()).await.unwrap().state, State::Expired);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_cluster_is_retried_after_the_requested_pause() {
    pace_clock();
    let overloaded = |_| fails(Code::ResourceExhausted, Detail::Overloaded, None, 300);
    let node = Node::start(move |before| if before < 2 { overloaded(before) } else { COMMITTED });
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let start = Instant::now();
    _ = transaction(&verdict).commit().await.unwrap();
    assert!(start.elapsed() >= Duration::from_millis(600), "{:?}", start.elapsed());

    let node = Node::start(overloaded);
    let verdict = Verdict::new(options(&[node.address])).unwrap().with_deadline(Duration::from_secs(1));
    let refused = transaction(&verdict).commit().await.unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::Overloaded));
    assert!((3..=4).contains(&node.call_count()), "{}", node.call_count());
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_is_not_repeated_just_before_its_deadline() {
    pace_clock();
    // With its jitter, each pause would end in the last twentieth of the deadline, or after it.
    let node = Node::start(|_| fails(Code::ResourceExhausted, Detail::Overloaded, None, 15_210));
    let verdict = Verdict::new(options(&[node.address])).unwrap().with_deadline(Duration::from_secs(20));
    for _ in 0..20 {
        assert_eq!(transaction(&verdict).commit().await.unwrap_err().code(), Some(RefusalCode::Overloaded));
    }
    assert_eq!(node.call_count(), 20);
}

#[tokio::test(start_paused = true)]
async fn overload_after_an_unanswered_attempt_is_unknown() {
    pace_clock();
    let node = Node::start(|before| match before {
        0 => Answer::Hangs,
        _ => fails(Code::ResourceExhausted, Detail::Overloaded, None, 50),
    });
    let verdict = Verdict::new(options(&[node.address])).unwrap().with_deadline(Duration::from_secs(1));
    let error = transaction(&verdict).commit().await.unwrap_err();
    assert!(matches!(error, CallError::Unknown { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_client_backs_off_while_no_node_is_up() {
    pace_clock();
    let verdict = Verdict::new(options(&[dead(), dead(), dead()])).unwrap().with_deadline(Duration::from_secs(3));
    let error = transaction(&verdict).commit().await.unwrap_err();
    let CallError::Unknown { attempts, .. } = error else { panic!("{error}") };
    // The pauses are 10, 20, … 640, 1000 ms, less up to half of each, so about 10 attempts fit into 3 s.
    assert!((5..=12).contains(&attempts), "{attempts}");
}

#[tokio::test(start_paused = true)]
async fn other_calls_reach_the_cluster() {
    pace_clock();
    let node = Node::start(|_| Answer::State(v1::State::Active));
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let mut begun = verdict.begin(Duration::from_secs(30)).await.unwrap();
    let first = begun.enlist("seats".try_into().unwrap(), "one seat".into()).await.unwrap();
    let second = begun.enlist_as(7, "wallet".try_into().unwrap(), "3.00".into()).await.unwrap();
    let third = begun.add("tickets".try_into().unwrap(), "one".into()).unwrap();
    assert_eq!([first.branch.number, second.branch.number, third.number], [1, 7, 8]);
    assert_eq!(node.xids(), [begun.xid(); 3]);
    let page = verdict.list(ListQuery { after: Some(begun.xid()), ..ListQuery::default() }).await.unwrap();
    assert_eq!((page.transactions[0].xid, page.more), (begun.xid(), true));
    let status = verdict.cluster_status().await.unwrap();
    assert_eq!((status.node, status.leader, status.term), (3, None, 9));
    assert_eq!(verdict.transfer_leader(Some(2)).await.unwrap(), 2);
}

#[tokio::test]
async fn invalid_branches_are_refused_without_a_call() {
    let verdict = Verdict::new(options(&[dead()])).unwrap();
    let mut transaction = transaction(&verdict);
    let too_long = vec![0; Transaction::MAX_PAYLOAD + 1];
    let refused = transaction.add("seats".try_into().unwrap(), too_long.into()).unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::Invalid));
    let taken = transaction.enlist_as(1, "wallet".try_into().unwrap(), "3.00".into()).await.unwrap_err();
    assert_eq!(taken.code(), Some(RefusalCode::Mismatch));
}

#[tokio::test]
async fn invalid_options_are_refused() {
    let none: [&str; 0] = [];
    assert!(Verdict::new(verdict_client::Options::new(none)).is_err());
    for address in ["", "localhost", ":7101", "a b:7101", "127.0.0.1:70000"] {
        let error = Verdict::new(verdict_client::Options::new([address])).unwrap_err().to_string();
        assert!(error.contains("is not a valid node address"), "{address}: {error}");
    }
}

#[tokio::test]
async fn xids_depend_on_the_seed() {
    let xids = |seed| {
        let mut options = options(&[dead()]);
        options.seed = Some(seed);
        let verdict = Verdict::new(options).unwrap();
        (0..100).map(|_| verdict.new_xid().as_bytes()[8..].to_vec()).collect::<Vec<_>>()
    };
    assert_eq!(xids(1), xids(1));
    assert_ne!(xids(1), xids(2));
    let distinct: std::collections::BTreeSet<_> = xids(1).into_iter().collect();
    assert_eq!(distinct.len(), 100);
}

/// The first call may have committed, so "not sent" would be a wrong answer to its repeat.
#[tokio::test(start_paused = true)]
async fn a_full_window_refuses_new_transactions_but_no_repeat() {
    pace_clock();
    let node = Node::start(|_| Answer::Hangs);
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let hasty = verdict.with_deadline(Duration::from_millis(40));
    let sent = transaction(&hasty);
    assert!(matches!(sent.commit().await, Err(CallError::Unknown { .. })));
    let waiting: Vec<_> = (0..2_000).map(|_| transaction(&verdict)).collect();
    let filling = futures_util::future::join_all(waiting.iter().map(Transaction::commit));
    let probing = async {
        assert_eq!(transaction(&hasty).commit().await.unwrap_err().code(), Some(RefusalCode::Overloaded));
        assert!(matches!(sent.commit().await, Err(CallError::Unknown { .. })));
    };
    tokio::select! {
        biased;
        _ = tokio::task::unconstrained(filling) => panic!("the node has answered"),
        () = probing => {}
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_the_deadline_cuts_short_does_not_hide_a_failed_connection() {
    pace_clock();
    let (unreachable, hanging) = (dead(), Node::start(|_| Answer::Hangs));
    let mut options = options(&[unreachable, hanging.address]);
    options.attempt_timeout = 2 * options.deadline;
    let error = transaction(&Verdict::new(options).unwrap()).commit().await.unwrap_err();
    assert_eq!(hanging.call_count(), 1);
    assert!(matches!(&error, CallError::Unknown { node, .. } if *node == unreachable.to_string()), "{error}");
}
