//! Disconnected callers and unresponsive participants: neither may take memory without a bound.

use std::collections::{BTreeSet, VecDeque};

use verdict_protocol::{
    CallFailure, CallToken, Command, CoordinatorStats, Effect, Event, Instance, MAX_BURST, MAX_RESUMED, MAX_RETRY_MS,
    MAX_WAITING, Refusal, Reply, Request, Rules, SessionName, SessionRef, Xid,
};

use crate::support::*;

#[test]
fn a_repeated_commit_waits_with_the_first_and_proposes_nothing() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(1, x, listed(&[1]));
    for token in 2..=9 {
        assert_eq!(actions(leader.commit(token, x, listed(&[1]))), []);
    }
    let other = leader.commit(10, x, listed(&[1, 2]));
    assert_eq!(
        actions(other),
        [propose(2, vec![prepare(x, listed(&[1, 2]))])],
        "a commit with another list is proposed, and the ledger refuses it"
    );
    let then = actions(leader.replicate_vote(x, 1, PREPARED));
    let outcome = leader.outcome(x);
    for token in 1..=9 {
        assert!(then.contains(&reply_decided(token, x, outcome)), "call {token} has no reply: {then:?}");
    }
}

#[test]
fn no_state_is_kept_for_a_caller_that_has_disconnected() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let disconnect = |leader: &mut Leader, token| {
        actions(leader.handle(Event::CallerDisconnected { token: CallToken(token), xid: Some(x) }))
    };
    // Call 1 disconnects before its list is replicated, calls 2 and 4 afterwards.
    let first = leader.commit(1, x, listed(&[1]));
    assert_eq!(disconnect(&mut leader, 1), []);
    assert_eq!(leader.coordinator.disconnected_callers(), 1, "its proposal is still being replicated");
    leader.apply(&first);
    assert_eq!((leader.coordinator.disconnected_callers(), leader.coordinator.stats().callers), (0, 0));
    for token in 2..=4 {
        leader.commit(token, x, listed(&[1]));
    }
    disconnect(&mut leader, 2);
    disconnect(&mut leader, 4);
    assert_eq!((leader.coordinator.disconnected_callers(), leader.coordinator.stats().callers), (0, 1));

    let then = actions(leader.replicate_vote(x, 1, PREPARED));
    let outcome = leader.outcome(x);
    assert_eq!(
        then,
        [reply_decided(3, x, outcome), send_outcome(x, 1, outcome)],
        "the transaction continues without them"
    );
    leader.replicate_ack(x, 1);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn no_state_is_kept_for_an_instance_that_stops_waiting_for_its_session() {
    let mut leader = Leader::new();
    let name: SessionName = "till 3".to_owned().try_into().unwrap();
    let opening = |n| Request::OpenSession { name: name.clone(), instance: Instance([n; 16]) };
    leader.replicate_request(1, opening(1));
    let x = xid(1);
    let session = Some(SessionRef { name: name.clone(), epoch: 1 });
    let commit = Request::Commit {
        xid: x,
        branches: listed(&[1]),
        origins: Vec::new(),
        vote_timeout_ms: 2_000,
        delegate: None,
        session,
        tenant: None,
    };
    leader.replicate_request(2, commit);

    leader.replicate_request(3, opening(2));
    assert_eq!(actions(leader.request(4, opening(2))), [], "the instance waits already, so nothing is proposed");
    assert_eq!(leader.coordinator.stats().waiting_sessions, 2);
    for token in [3, 4] {
        leader.handle(Event::CallerDisconnected { token: CallToken(token), xid: None });
    }
    assert_eq!((leader.coordinator.stats().waiting_sessions, leader.coordinator.disconnected_callers()), (0, 0));
}

/// Begins transactions of one branch each, all at `seats`. Returns how many branches were called.
fn begin_many(leader: &mut Leader, numbers: std::ops::Range<u64>) -> usize {
    let mut called = 0;
    for n in numbers {
        let first = leader.commit(n, xid(n), listed(&[1]));
        called += calls(&first).len() + calls(&leader.apply(&first)).len();
    }
    called
}

/// The transactions whose branches are called.
fn calls(effects: &[Effect]) -> Vec<Xid> {
    let xid = |effect: &Effect| match effect {
        Effect::Prepare { branch, .. }
        | Effect::SendOutcome { branch, .. }
        | Effect::RequestDecision { branch, .. } => Some(branch.xid),
        _ => None,
    };
    effects.iter().filter_map(xid).collect()
}

fn not_asked(x: Xid) -> Event {
    Event::PrepareFailed { branch: branch(x, 1), error: CallFailure::other("the database is failing over") }
}

#[test]
fn a_silent_participant_receives_only_probes_the_newest_first_and_then_its_backlog_as_fast_as_it_answers() {
    let mut leader = Leader::new();
    assert_eq!(begin_many(&mut leader, 0..200), 200);
    leader.wake(250);
    assert_eq!(begin_many(&mut leader, 200..700), 1);
    let probes: Vec<Xid> = (260..=1_000).step_by(10).flat_map(|ms| calls(&leader.wake(ms))).collect();
    assert_eq!(probes, [xid(699), xid(698), xid(697)]);

    let (mut called, mut answered) = (VecDeque::from([xid(697)]), 0);
    while let Some(x) = called.pop_front() {
        called.extend(calls(&leader.receive_vote(x, 1, READ_ONLY)));
        answered += 1;
        assert!(called.len() <= MAX_RESUMED, "{} concurrent calls", called.len());
    }
    assert_eq!(answered, 497);
}

#[test]
fn a_call_whose_deadline_passes_while_it_waits_is_not_sent() {
    let mut leader = Leader::new();
    assert!(begin_many(&mut leader, 0..700) < 700);
    leader.coordinator.record_sign_of_life(&"seats".try_into().unwrap());
    assert_eq!(calls(&leader.wake(2_000)), []);
}

/// Replies to each call with an error, also to those that follow from it. Returns them all.
fn fail_all(leader: &mut Leader, mut called: Vec<Xid>) -> Vec<Xid> {
    let mut failed = Vec::new();
    while let Some(x) = called.pop() {
        leader.coordinator.record_sign_of_life(&"seats".try_into().unwrap());
        called.extend(calls(&leader.handle(not_asked(x))));
        failed.push(x);
    }
    failed
}

#[test]
fn repeats_take_turns_within_a_budget_and_delay_neither_new_work_nor_the_repeat_of_an_outcome() {
    let mut leader = Leader::new();
    for n in 0..500 {
        assert_eq!(begin_many(&mut leader, n..n + 1), 1);
        fail_all(&mut leader, vec![xid(n)]);
    }
    let mut repeats = Vec::new();
    for ms in (10..=1_000).step_by(10) {
        let called = calls(&leader.wake(ms));
        repeats.extend(fail_all(&mut leader, called));
    }
    assert_eq!((repeats.len(), repeats.iter().collect::<BTreeSet<_>>().len()), (64, 64));

    let healthy = xid(500);
    assert_eq!(begin_many(&mut leader, 500..501), 1);
    assert_eq!(calls(&leader.replicate_vote(healthy, 1, PREPARED)), [healthy]);
    leader.handle(Event::OutcomeNotDelivered { branch: branch(healthy, 1), error: CallFailure::other("a deadlock") });
    assert!(calls(&leader.wake(1_050)).contains(&healthy));
}

#[test]
fn a_branch_that_always_fails_does_not_delay_others() {
    let (mut leader, failing) = (Leader::new(), xid(1_000));
    let request = Request::Commit {
        xid: failing,
        branches: listed(&[1]),
        origins: Vec::new(),
        vote_timeout_ms: 900_000,
        delegate: None,
        session: None,
        tenant: None,
    };
    leader.replicate_request(1, request);
    leader.handle(not_asked(failing));
    for ms in (0..800_000).step_by(500) {
        let woken = leader.wake(ms);
        calls(&woken).iter().for_each(|x| drop(leader.handle(not_asked(*x))));
    }
    leader.log.advance_to(800_000);
    for n in 0..10 {
        let x = xid_created_at(800_000, n);
        assert_eq!(calls(&leader.commit(n, x, listed(&[1]))), [x], "new branches are called at once");
    }
}

#[test]
fn commits_are_refused_when_too_many_wait_for_an_unresponsive_participant() {
    let rules = Rules { max_open: 10_000, max_open_per_resource: 10_000, ..RULES };
    let mut leader = Leader::elected(Log::with(rules)).0;
    // Two of them are probes.
    let most = u64::from(MAX_BURST) + MAX_WAITING as u64 + 2;
    begin_many(&mut leader, 0..most - 1);
    leader.handle(not_asked(xid(0)));
    begin_many(&mut leader, most - 1..most);
    leader.wake(250);
    let refused = leader.commit(1, xid(most), listed(&[1]));
    let [Effect::Reply { reply: Reply::Refused(refusal @ Refusal::NoAnswer { .. }), .. }] = &actions(refused)[..]
    else {
        panic!("it is not refused")
    };
    let text = refusal.to_string();
    assert!(text.contains("seats") && text.contains("failing over") && text.contains("retry"), "{text}");
    // A commit with votes needs no call, and a commit that waits already may be repeated.
    let proposed = leader.commit(2, xid(most + 1), with_votes(&[(1, PREPARED)]));
    assert!(matches!(&proposed[..], [Effect::Propose { .. }, ..]), "{proposed:?}");
    assert_eq!(actions(leader.commit(3, xid(5), listed(&[1]))), []);
}

#[test]
fn a_new_leader_calls_a_participant_no_faster_than_it_answers() {
    let mut log = Log::new();
    for n in 0..900 {
        log.apply_ok(prepare(xid(n), with_votes(&[(1, PREPARED)])));
    }
    let (mut leader, effects) = Leader::elected(log);
    let woken = leader.wake(900);
    let mut called: Vec<Xid> = calls(&effects).into_iter().chain(calls(&woken)).collect();
    assert!(called.len() <= MAX_BURST as usize + 1, "{} calls at once", called.len());
    while let Some(x) = called.pop() {
        let acknowledged = leader.receive_ack(x, 1);
        called.extend(calls(&acknowledged));
        leader.apply(&acknowledged);
    }
    assert_eq!((leader.log.ledger.open_count(), leader.coordinator.stats()), (0, CoordinatorStats::default()));
}

#[test]
fn an_abort_for_a_missing_vote_names_the_participants_last_error() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2]));
    leader.handle(not_asked(x));
    leader.log.now = at(MAX_RETRY_MS);
    leader.handle(Event::PrepareFailed { branch: branch(x, 1), error: CallFailure::other("no vote within 6ms") });
    let abort = leader.wake(MAX_RETRY_MS);
    let reason = abort.iter().find_map(|effect| match effect {
        Effect::Propose { commands, .. } => match &commands[..] {
            [Command::Abort { reason, .. }] => Some(reason.text.clone()),
            _ => None,
        },
        _ => None,
    });
    let expected = "no vote from branch 1 (seats), 2 (seats) before the deadline; last error of seats: \
                    the database is failing over";
    assert_eq!(reason.as_deref(), Some(expected));
}
