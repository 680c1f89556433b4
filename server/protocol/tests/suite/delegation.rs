//! Delegation: one branch, the delegate, decides the transaction.

use verdict_protocol::{
    CallFailure, Change, Command, Conclusion, Effect, Event, Instruction, ListedBranch, NewBranch, Outcome, ReasonCode,
    Refusal, Request, State, Xid,
};

use crate::support::*;

fn delegate(xid: Xid, branches: Vec<ListedBranch>, to: u32) -> Command {
    Command::Prepare { xid, branches, vote_timeout_ms: 2_000, delegate: Some(to), session: None, tenant: None }
}

fn conclude(xid: Xid, number: u32, conclusion: Conclusion) -> Command {
    Command::Conclude { branch: branch(xid, number), conclusion }
}

#[test]
fn a_single_branch_can_decide_its_transaction() {
    let (mut log, x) = (Log::new(), xid(1));
    assert_eq!(log.changes(delegate(x, listed(&[1]), 1)), [Change::Delegated { xid: x }]);
    assert_eq!(log.ledger.status(x).state, State::Delegated);
    assert_eq!(log.ledger.instruction(branch(x, 1)), Instruction::Wait);
    log.apply_ok(conclude(x, 1, Conclusion::COMMITTED));
    assert_eq!(
        (log.outcome(x), log.ledger.open_count()),
        (Some(Outcome::Committed), 0),
        "the delegate needs no outcome"
    );
    assert!(matches!(log.ledger.instruction(branch(x, 1)), Instruction::Commit(_)), "the delegate may still ask");
}

#[test]
fn a_last_resource_decides_after_all_others_have_voted() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(delegate(x, listed(&[1, 2, 3]), 3));
    assert_eq!(log.apply(conclude(x, 3, Conclusion::COMMITTED)), Err(Refusal::NotDelegated));
    log.apply_ok(vote(x, 1, PREPARED));
    assert_eq!(log.ledger.status(x).state, State::Voting);
    log.apply_ok(vote(x, 2, READ_ONLY));
    assert_eq!(log.ledger.status(x).state, State::Delegated);
    assert_eq!(
        log.apply(conclude(x, 1, Conclusion::COMMITTED)),
        Err(Refusal::NotDelegated),
        "branch 1 is not the delegate"
    );
    log.apply_ok(conclude(x, 3, Conclusion::COMMITTED));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
    let unsettled: Vec<u32> = log.ledger.transaction(x).unwrap().unsettled().map(|(number, _)| number).collect();
    assert_eq!(unsettled, [1]);
}

#[test]
fn only_the_delegate_decides_a_delegated_transaction() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(delegate(x, with_votes(&[(1, PREPARED)]).into_iter().chain(listed(&[2])).collect(), 2));
    assert_eq!(log.ledger.status(x).state, State::Delegated);
    log.apply_ok(abort(x));
    log.apply_ok(Command::PresumeAbort { xid: x });
    assert_eq!(log.changes(vote(x, 1, REFUSED)), [Change::PromiseBroken { branch: branch(x, 1) }]);
    log.apply_ok(vote(x, 2, REFUSED));
    log.advance_to(60_000);
    assert_eq!(log.ledger.status(x).state, State::Delegated);
    log.apply_ok(conclude(x, 2, Conclusion::Fenced(None)));
    let status = log.ledger.status(x);
    assert_eq!(status.outcome.unwrap().value(), Outcome::Aborted);
    assert_eq!(status.reason.unwrap().code, ReasonCode::Refused);
    log.apply_ok(conclude(x, 2, Conclusion::Fenced(None)));
    let late = log.changes(conclude(x, 2, Conclusion::COMMITTED));
    assert_eq!(
        late,
        [Change::PromiseBroken { branch: branch(x, 2) }],
        "both outcomes happened, so it must be reported"
    );
}

#[test]
fn the_delegate_must_be_in_the_list_and_cannot_change() {
    let (mut log, x) = (Log::new(), xid(1));
    assert_eq!(log.apply(delegate(x, listed(&[1]), 2)), Err(Refusal::Mismatch), "branch 2 is not in the list");
    log.apply_ok(delegate(x, listed(&[1, 2]), 2));
    log.apply_ok(delegate(x, listed(&[1, 2]), 2));
    assert_eq!(log.apply(prepare(x, listed(&[1, 2]))), Err(Refusal::Mismatch));
    assert_eq!(log.apply(delegate(x, listed(&[1, 2]), 1)), Err(Refusal::Mismatch));
}

fn commit_with_delegate(xid: Xid) -> Request {
    Request::Commit {
        xid,
        branches: listed(&[1, 2]),
        origins: Vec::new(),
        vote_timeout_ms: 2_000,
        delegate: Some(2),
        session: None,
        tenant: None,
    }
}

#[test]
fn each_leader_asks_the_delegate_to_decide_and_fences_it_after_the_deadline() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let first = leader.request(7, commit_with_delegate(x));
    assert_eq!(first, [send_prepare(x, 1, 2_000), propose(1, vec![delegate(x, listed(&[1, 2]), 2)])]);
    assert_eq!(actions(leader.apply(&first)), []);
    let then = actions(leader.replicate_vote(x, 1, PREPARED));
    let ask_to_decide = |fence| {
        let NewBranch { resource, payload, .. } = new_branch(2);
        Effect::RequestDecision { branch: branch(x, 2), resource, payload, fence, results: Vec::new() }
    };
    assert_eq!(then, [ask_to_decide(false)]);

    let (mut next, at_once) = Leader::elected(leader.log.clone());
    assert_eq!(actions(at_once), [ask_to_decide(false)], "a new leader asks the delegate again");
    next.log.now = at(2_000);
    next.handle(Event::PrepareFailed { branch: branch(x, 2), error: CallFailure::other("down") });
    assert_eq!(actions(next.wake(2_100)), [ask_to_decide(true)], "after the deadline the delegate must not commit");
    let concluded = next.handle(Event::Concluded { branch: branch(x, 2), conclusion: Conclusion::Fenced(None) });
    let then = actions(next.apply(&concluded));
    assert_eq!(then, [send_outcome(x, 1, next.outcome(x))]);
    assert_eq!(next.outcome(x).value(), Outcome::Aborted);

    let concluded = leader.handle(Event::Concluded { branch: branch(x, 2), conclusion: Conclusion::COMMITTED });
    let then = actions(leader.apply(&concluded));
    assert_eq!(then, [reply_decided(7, x, leader.outcome(x)), send_outcome(x, 1, leader.outcome(x))]);
}

/// A busy leader may get it before the reply to its proposal of the last votes.
#[test]
fn an_early_answer_of_the_delegate_is_proposed_at_once() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_request(7, commit_with_delegate(x));
    let votes = actions(leader.receive_vote(x, 1, PREPARED));
    let [Effect::Propose { proposal, commands }] = &votes[..] else { panic!("{votes:?}") };
    let (answers, changes) = leader.log.apply_all(commands.clone());
    leader.handle(Event::Applied { changes });
    let early = leader.handle(Event::Concluded { branch: branch(x, 2), conclusion: Conclusion::COMMITTED });
    assert_eq!(actions(early), []);
    let then = actions(leader.handle(Event::ProposalApplied { proposal: *proposal, answers }));
    assert_eq!(then, [propose(3, vec![conclude(x, 2, Conclusion::COMMITTED)])]);
}
