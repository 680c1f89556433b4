//! Sessions: one instance of a program at a time may use a session, and its predecessors are fenced.

use verdict_protocol::{
    CallToken, Command, CoordinatorStats, Effect, Event, Instance, ListedBranch, Outcome, ReasonCode, Refusal, Reply,
    Request, Rules, SessionName, SessionRef, State, Xid,
};

use crate::support::*;

fn name() -> SessionName {
    "till 3".to_owned().try_into().unwrap()
}

fn open(n: u8) -> Command {
    Command::OpenSession { name: name(), instance: Instance([n; 16]) }
}

fn epoch(n: u64) -> Option<SessionRef> {
    Some(SessionRef { name: name(), epoch: n })
}

fn begin(xid: Xid, session: Option<SessionRef>) -> Command {
    Command::Begin { xid, timeout_ms: 5_000, key: None, session, tenant: None }
}

fn commit(xid: Xid, branches: Vec<ListedBranch>, session: Option<SessionRef>) -> Command {
    Command::Prepare { xid, branches, vote_timeout_ms: 2_000, delegate: None, session, tenant: None }
}

#[test]
fn an_instance_keeps_its_epoch_until_another_opens_the_session() {
    let mut log = Log::new();
    let known = |log: &Log, n: u8| log.ledger.session(&name(), Instance([n; 16]));
    log.apply_ok(open(1));
    log.apply_ok(open(1));
    assert_eq!(known(&log, 1), Some((1, false)));
    log.apply_ok(open(2));
    assert_eq!((known(&log, 1), known(&log, 2)), (None, Some((2, false))));
    assert_eq!(log.apply(open(1)), Err(Refusal::Fenced), "a late message does not take the session back");
    assert_eq!(known(&log, 2), Some((2, false)));
}

#[test]
fn commands_under_an_older_epoch_are_fenced() {
    let mut log = Log::new();
    assert_eq!(log.apply(begin(xid(1), epoch(1))), Err(Refusal::Fenced), "the session was never opened");
    log.apply_ok(open(1));
    log.apply_ok(begin(xid(1), epoch(1)));
    log.apply_ok(open(2));
    assert_eq!(log.apply(begin(xid(2), epoch(1))), Err(Refusal::Fenced));
    assert_eq!(log.ledger.status(xid(2)).state, State::Unknown);
    // A commit with votes is recorded as aborted, so that its client can roll back.
    assert_eq!(log.apply(commit(xid(3), with_votes(&[(1, PREPARED)]), epoch(1))), Err(Refusal::Fenced));
    let status = log.ledger.status(xid(3));
    assert_eq!((status.outcome.unwrap().value(), status.reason.unwrap().code), (Outcome::Aborted, ReasonCode::Fenced));
    log.apply_ok(commit(xid(4), with_votes(&[(1, PREPARED)]), epoch(2)));
    assert_eq!(log.outcome(xid(4)), Some(Outcome::Committed));
}

#[test]
fn opening_a_session_aborts_only_its_active_transactions() {
    let mut log = Log::new();
    log.apply_ok(open(1));
    log.apply_ok(begin(xid(1), epoch(1)));
    log.apply_ok(begin(xid(2), epoch(1)));
    log.apply_ok(commit(xid(2), listed(&[1]), epoch(1)));
    log.apply_ok(begin(xid(3), None));
    log.apply_ok(open(2));
    assert_eq!(log.outcome(xid(1)), Some(Outcome::Aborted));
    assert_eq!(log.ledger.status(xid(1)).reason.unwrap().code, ReasonCode::Fenced);
    assert_eq!(log.ledger.status(xid(2)).state, State::Voting, "a voting transaction continues");
    assert_eq!(log.ledger.status(xid(3)).state, State::Active, "it belongs to no session");
    log.apply_ok(commit(xid(2), listed(&[1]), epoch(1)));
}

#[test]
fn a_late_rollback_of_an_earlier_transaction_does_not_end_the_next() {
    let mut log = Log::new();
    log.apply_ok(open(1));
    log.apply_ok(commit(xid(1), with_votes(&[(1, PREPARED)]), epoch(1)));
    log.apply_ok(begin(xid(2), epoch(1)));
    log.apply_ok(abort(xid(1)));
    log.apply_ok(commit(xid(1), with_votes(&[(1, PREPARED)]), epoch(1)));
    assert_eq!((log.outcome(xid(1)), log.ledger.status(xid(2)).state), (Some(Outcome::Committed), State::Active));
}

#[test]
fn opening_a_session_waits_for_its_voting_transactions() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.log.apply_ok(open(1));
    leader.log.apply_ok(begin(x, epoch(1)));
    leader.log.apply_ok(commit(x, listed(&[1]), epoch(1)));
    let opening = |n| Request::OpenSession { name: name(), instance: Instance([n; 16]) };
    assert_eq!(actions(leader.replicate_request(7, opening(2))), [], "the transaction of epoch 1 is still voting");
    assert_eq!(leader.coordinator.stats().waiting_sessions, 1);
    let second = leader.request(8, opening(3));
    let fenced = reply(7, Reply::Refused(Refusal::Fenced));
    assert_eq!(actions(leader.apply(&second)), [fenced], "instance 3 has opened the session since");
    let changes = leader.log.changes(vote(x, 1, READ_ONLY));
    let then = actions(leader.handle(Event::Applied { changes }));
    assert!(then.contains(&reply(8, Reply::Session { epoch: 3 })), "{then:?}");
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn of_two_instances_in_one_entry_only_the_last_gets_the_session() {
    let mut leader = Leader::new();
    let opening = |n| Request::OpenSession { name: name(), instance: Instance([n; 16]) };
    let proposed: Vec<Effect> = [leader.request(7, opening(1)), leader.request(8, opening(2))].concat();
    let commands = proposed.iter().filter_map(|effect| match effect {
        Effect::Propose { commands, .. } => Some(commands.clone()),
        _ => None,
    });
    let (answers, changes) = leader.log.apply_all(commands.flatten().collect());
    leader.handle(Event::Applied { changes });
    let mut replies = Vec::new();
    for (answer, effect) in answers.into_iter().zip(&proposed) {
        let Effect::Propose { proposal, .. } = effect else { panic!("{effect:?}") };
        replies.extend(leader.handle(Event::ProposalApplied { proposal: *proposal, answers: vec![answer] }));
    }
    assert_eq!(replies, [reply(7, Reply::Refused(Refusal::Fenced)), reply(8, Reply::Session { epoch: 2 })]);
}

#[test]
fn a_deposed_leader_answers_instances_that_wait_for_a_session() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.log.apply_ok(open(1));
    leader.log.apply_ok(commit(x, listed(&[1]), epoch(1)));
    leader.replicate_request(7, Request::OpenSession { name: name(), instance: Instance([2; 16]) });
    assert!(
        leader
            .handle(Event::LostLeadership)
            .contains(&Effect::Reply { token: CallToken(7), reply: Reply::Interrupted })
    );
}

#[test]
fn sessions_are_limited_and_unused_ones_expire() {
    let mut log = Log::with(Rules { max_sessions: 1, ..RULES });
    let other =
        |n: u8| Command::OpenSession { name: format!("other {n}").try_into().unwrap(), instance: Instance([n; 16]) };
    log.apply_ok(open(1));
    assert!(matches!(log.apply(other(1)), Err(Refusal::Limit { limit: 1, .. })));
    log.advance_to(60_000);
    log.apply_ok(other(1));
    assert_eq!(
        log.apply(begin(xid_created_at(60_000, 1), epoch(1))),
        Err(Refusal::Fenced),
        "the first session has expired"
    );
}

/// Otherwise the first session would never expire, except on nodes that start from a snapshot.
#[test]
fn a_transaction_that_is_committed_in_another_session_leaves_the_first_one() {
    let (mut log, x) = (Log::with(Rules { max_sessions: 2, ..RULES }), xid(1));
    let session = |name: &str| SessionName::try_from(name.to_owned()).unwrap();
    let open_other = |name: &str| Command::OpenSession { name: session(name), instance: Instance([1; 16]) };
    log.apply_ok(open(1));
    log.apply_ok(open_other("second"));
    log.apply_ok(begin(x, epoch(1)));
    let second = SessionRef { name: session("second"), epoch: 1 };
    log.apply_ok(commit(x, with_votes(&[(1, READ_ONLY)]), Some(second)));
    log.advance_to(60_000);
    log.apply_ok(open_other("third"));
    log.apply_ok(open_other("fourth"));
}
