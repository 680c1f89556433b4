//! The effects of the leading coordinator while nothing fails.

use verdict_protocol::{
    Anomaly, Command, CoordinatorStats, Effect, Event, Instruction, Ledger, Outcome, Refusal, Reply, Request,
    Settlement, StepOutput,
};

use crate::support::*;

#[test]
fn prepare_is_sent_before_the_list_is_replicated_and_all_votes_share_one_entry() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let first = leader.commit(7, x, listed(&[1, 2]));
    let list = propose(1, vec![prepare(x, listed(&[1, 2]))]);
    assert_eq!(
        first,
        [send_prepare(x, 1, 2_000), send_prepare(x, 2, 2_000), list],
        "prepare is sent while the list is replicated"
    );
    assert_eq!(actions(leader.receive_vote(x, 1, PREPARED)), [], "the list is not replicated yet");
    assert_eq!(actions(leader.apply(&first)), []);
    let votes = leader.receive_vote(x, 2, PREPARED);
    assert_eq!(actions(votes.clone()), [propose(2, vec![vote(x, 1, PREPARED), vote(x, 2, PREPARED)])]);
    let then = leader.apply(&votes);
    let outcome = leader.outcome(x);
    assert_eq!(outcome.value(), Outcome::Committed);
    assert_eq!(actions(then), [reply_decided(7, x, outcome), send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)]);
    for number in [1, 2] {
        let acknowledged = leader.receive_ack(x, number);
        assert_eq!(actions(acknowledged.clone()), [record_settled(x, number)]);
        assert_eq!(actions(leader.apply(&acknowledged)), []);
    }
    assert_eq!((leader.log.ledger.open_count(), leader.coordinator.stats()), (0, CoordinatorStats::default()));
}

#[test]
fn no_prepare_is_sent_before_the_cluster_is_initialized() {
    let mut log = Log { ledger: Ledger::new(), index: 0, now: at(0) };
    // The refused command advances log time.
    assert_eq!(log.apply(enlist(xid(9), &[1])), Err(Refusal::NotInitialized));
    let ((mut leader, _), x) = (Leader::elected(log), xid(1));
    assert_eq!(leader.commit(7, x, listed(&[1])), [propose(1, vec![prepare(x, listed(&[1]))])]);
}

#[test]
fn votes_received_before_the_list_is_replicated_are_proposed_afterwards() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let first = leader.commit(7, x, listed(&[1]));
    assert_eq!(actions(leader.receive_vote(x, 1, PREPARED)), []);
    assert_eq!(actions(leader.apply(&first)), [propose(2, vec![vote(x, 1, PREPARED)])]);
}

#[test]
fn a_commit_with_all_votes_takes_one_entry_and_sends_no_prepare() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let list = with_votes(&[(1, PREPARED), (2, READ_ONLY)]);
    let first = leader.commit(7, x, list.clone());
    assert_eq!(first, [propose(1, vec![prepare(x, list)])]);
    let then = leader.apply(&first);
    let outcome = leader.outcome(x);
    assert_eq!(actions(then), [reply_decided(7, x, outcome)], "the client settles the branches");
    assert_eq!(actions(leader.wake(800)), [send_outcome(x, 1, outcome)], "a read-only branch receives no outcome");
}

#[test]
fn no_prepare_is_sent_to_an_enlisted_branch_whose_vote_comes_with_the_commit() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.log.apply_ok(enlist(x, &[1, 2]));
    let first = leader.commit(7, x, with_votes(&[(1, PREPARED)]));
    assert_eq!(first, [send_prepare(x, 2, 2_000), propose(1, vec![prepare(x, with_votes(&[(1, PREPARED)]))])]);
}

#[test]
fn each_branch_receives_one_prepare_although_the_commit_is_repeated() {
    let (mut leader, x) = (Leader::new(), xid(1));
    assert_eq!(
        actions(leader.replicate_request(
            1,
            Request::Enlist { xid: x, branches: vec![new_branch(1)], timeout_ms: 5_000, tenant: None }
        )),
        [reply(1, Reply::Done { xid: x })]
    );
    let first = leader.commit(2, x, listed(&[2]));
    assert_eq!(actions(first.clone())[..2], [send_prepare(x, 1, 2_000), send_prepare(x, 2, 2_000)]);
    let again = leader.commit(3, x, listed(&[2]));
    assert_eq!(actions(again.clone()), [propose(3, vec![prepare(x, listed(&[2]))])], "a retry sends no second prepare");
    assert_eq!(actions(leader.apply(&first)), []);
    assert_eq!(actions(leader.apply(&again)), []);
    leader.receive_vote(x, 1, PREPARED);
    let then = actions(leader.replicate_vote(x, 2, PREPARED));
    let outcome = leader.outcome(x);
    assert_eq!(then[..2], [reply_decided(2, x, outcome), reply_decided(3, x, outcome)], "both calls are answered");
}

#[test]
fn a_refusal_is_proposed_at_once_and_the_others_receive_the_outcome() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2, 3]));
    leader.receive_vote(x, 1, PREPARED);
    let votes = leader.receive_vote(x, 2, REFUSED);
    assert_eq!(actions(votes.clone()), [propose(2, vec![vote(x, 2, REFUSED)])]);
    let then = leader.apply(&votes);
    let outcome = leader.outcome(x);
    assert_eq!(outcome.value(), Outcome::Aborted);
    assert_eq!(actions(then), [reply_decided(7, x, outcome), send_outcome(x, 1, outcome), send_outcome(x, 3, outcome)]);
    assert_eq!(actions(leader.receive_vote(x, 3, PREPARED)), [], "a late vote");
    for number in [1, 3] {
        leader.replicate_ack(x, number);
    }
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn repeated_and_contradicting_votes_are_ignored() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2]));
    leader.receive_vote(x, 1, PREPARED);
    leader.receive_vote(x, 1, READ_ONLY);
    assert_eq!(actions(leader.receive_vote(x, 1, PREPARED)), []);
    assert_eq!(actions(leader.receive_vote(x, 9, REFUSED)), [], "branch 9 is not in the list");
    let votes = leader.receive_vote(x, 2, PREPARED);
    assert_eq!(actions(votes.clone()), [propose(2, vec![vote(x, 1, PREPARED), vote(x, 2, PREPARED)])]);
    assert_eq!(actions(leader.receive_vote(x, 2, PREPARED)), [], "the votes are being replicated");
    leader.apply(&votes);
    assert_eq!(actions(leader.receive_vote(x, 2, PREPARED)), []);
}

#[test]
fn a_commit_repeated_after_the_decision_returns_it() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let list = with_votes(&[(1, PREPARED)]);
    leader.replicate_commit(7, x, list.clone());
    let outcome = leader.outcome(x);
    assert_eq!(
        actions(leader.commit(8, x, list.clone())),
        [reply_decided(8, x, outcome)],
        "a repeated commit needs no entry"
    );
    leader.replicate_ack(x, 1);
    assert_eq!(actions(leader.commit(9, x, list)), [reply_decided(9, x, outcome)]);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_rollback_after_the_last_vote_does_not_undo_the_commit() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    let votes = leader.receive_vote(x, 1, PREPARED);
    let Command::Abort { reason, .. } = abort(x) else { unreachable!() };
    let rollback = leader.request(8, Request::Rollback { xid: x, reason });
    assert_eq!(rollback, [propose(3, vec![abort(x)])]);
    leader.apply(&votes);
    assert_eq!(actions(leader.apply(&rollback)), [reply(8, Reply::Done { xid: x })]);
    assert_eq!(leader.outcome(x).value(), Outcome::Committed, "the client must settle its branches as committed");
}

#[test]
fn a_rollback_before_the_last_vote_answers_the_commit_and_late_votes_change_nothing() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    let votes = leader.receive_vote(x, 1, PREPARED);
    let Command::Abort { reason, .. } = abort(x) else { unreachable!() };
    let then = leader.replicate_request(8, Request::Rollback { xid: x, reason });
    let outcome = leader.outcome(x);
    assert_eq!(
        actions(then),
        [reply_decided(7, x, outcome), send_outcome(x, 1, outcome), reply(8, Reply::Done { xid: x })]
    );
    assert_eq!(actions(leader.apply(&votes)), [], "the outcome is on its way already");
    leader.replicate_ack(x, 1);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_refused_commit_leaves_no_state() {
    let (mut leader, x) = (Leader::new(), xid_created_at(5_000, 1));
    let first = leader.commit(7, x, listed(&[1]));
    assert_eq!(first.len(), 1, "no prepare is sent for a list that will be refused");
    let then = actions(leader.apply(&first));
    assert!(matches!(then[..], [Effect::Reply { reply: Reply::Refused(_), .. }]), "{then:?}");
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_vote_that_a_participant_sends_by_itself_is_acknowledged_once_it_is_recorded() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2]));
    leader.receive_vote(x, 1, PREPARED);
    let pushed = leader.request(
        8,
        Request::Vote { branch: branch(x, 2), vote: PREPARED, reason: None, output: StepOutput::default() },
    );
    assert_eq!(pushed, [propose(2, vec![vote(x, 2, PREPARED)])]);
    let order = reply(8, Reply::Instruction { branch: branch(x, 2), order: Instruction::Wait });
    assert_eq!(actions(leader.apply(&pushed)), [order, propose(3, vec![vote(x, 1, PREPARED)])]);
}

#[test]
fn a_vote_for_an_unknown_transaction_is_refused() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let then = actions(leader.replicate_request(
        8,
        Request::Vote { branch: branch(x, 2), vote: PREPARED, reason: None, output: StepOutput::default() },
    ));
    assert!(matches!(then[..], [Effect::Reply { reply: Reply::Refused(_), .. }]), "{then:?}");
}

#[test]
fn an_inquiry_is_answered_according_to_the_state() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let inquire = |leader: &mut Leader, number, held_ms| {
        actions(leader.request(1, Request::Inquire { branch: branch(x, number), held_ms }))
    };
    let order = |number, order| reply(1, Reply::Instruction { branch: branch(x, number), order });
    assert_eq!(
        inquire(&mut leader, 1, 29_999),
        [order(1, Instruction::Wait)],
        "unknown, and the grace period is not over"
    );
    leader.log.apply_ok(enlist(x, &[1, 2]));
    assert_eq!(inquire(&mut leader, 1, 30_000), [order(1, Instruction::Wait)], "active");
    leader.log.apply_ok(prepare(x, listed(&[1, 2])));
    assert_eq!(inquire(&mut leader, 1, 30_000), [order(1, Instruction::Wait)], "voting");
    let unlisted = Effect::Report(Anomaly::Unlisted { xid: x, number: 9 });
    assert_eq!(inquire(&mut leader, 9, 0), [unlisted.clone(), order(9, Instruction::RollbackUnlisted)]);
    leader.log.apply_ok(vote(x, 1, PREPARED));
    leader.log.apply_ok(vote(x, 2, READ_ONLY));
    let outcome = leader.outcome(x);
    assert_eq!(inquire(&mut leader, 1, 0), [order(1, Instruction::Commit(outcome))]);
    assert_eq!(inquire(&mut leader, 2, 0), [order(2, Instruction::Rollback(outcome))]);
    assert_eq!(inquire(&mut leader, 9, 0), [unlisted, order(9, Instruction::Rollback(outcome))]);
    leader.log.apply_ok(settle(x, 1));
    assert_eq!(inquire(&mut leader, 1, 0), [order(1, Instruction::Commit(outcome))], "ended");
    leader.log.advance_to(60_000);
    assert_eq!(inquire(&mut leader, 1, 0), [order(1, Instruction::RollbackUnlisted)], "expired");
}

#[test]
fn an_inquiry_that_presumes_abort_returns_the_recorded_outcome() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let presume = leader.request(1, Request::Inquire { branch: branch(x, 1), held_ms: 30_000 });
    assert_eq!(presume, [propose(1, vec![Command::PresumeAbort { xid: x }])]);
    leader.replicate_commit(2, x, with_votes(&[(1, PREPARED)]));
    let order = Instruction::Commit(leader.outcome(x));
    assert_eq!(actions(leader.apply(&presume)), [reply(1, Reply::Instruction { branch: branch(x, 1), order })]);
    let then = actions(leader.replicate_request(1, Request::Inquire { branch: branch(xid(2), 1), held_ms: 30_000 }));
    let order = Instruction::Rollback(leader.outcome(xid(2)));
    assert_eq!(then, [reply(1, Reply::Instruction { branch: branch(xid(2), 1), order })]);
}

#[test]
fn a_heuristic_settlement_is_reported_and_the_outcome_is_not_sent_again() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, with_votes(&[(1, PREPARED)]));
    let settlement = Settlement::HeuristicRollback;
    let then = leader.handle(Event::Acknowledged { branch: branch(x, 1), settlement });
    assert_eq!(then[0], Effect::Report(Anomaly::Heuristic { branch: branch(x, 1), settlement }));
    leader.apply(&then);
    assert_eq!(leader.coordinator.stats().timers, 0);
}
