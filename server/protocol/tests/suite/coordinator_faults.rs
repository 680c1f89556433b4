//! The effects of the leading coordinator when something fails: deadlines, retries, lost messages, new leaders.

use verdict_protocol::{
    COLLECT_VOTES_AFTER_FAILOVER_MS, COLLECT_VOTES_MS, CallFailure, Command, CoordinatorStats, Effect, Event,
    FIRST_RETRY_MS, KEEP_EARLY_VOTES_MS, LogTime, MAX_RETRY_MS, Outcome, ProposalId, Reason, ReasonCode, Reply,
    Request, StepOutput,
};

use crate::support::*;

/// When the coordinator wants to be woken next.
fn wake_at(effects: &[Effect]) -> Option<LogTime> {
    effects.iter().rev().find_map(|effect| match effect {
        Effect::WakeAt(at) => Some(*at),
        _ => None,
    })
}

/// The events for a prepare and an outcome that could not be delivered to a branch.
fn unreachable(number: u32) -> (Event, Event) {
    let (branch, error) = (branch(xid(1), number), CallFailure::other("connection refused"));
    (Event::PrepareFailed { branch, error: error.clone() }, Event::OutcomeNotDelivered { branch, error })
}

#[test]
fn at_the_deadline_an_abort_is_proposed_that_names_the_missing_branches() {
    let (mut leader, x) = (Leader::new(), xid(1));
    assert_eq!(wake_at(&leader.replicate_commit(7, x, listed(&[1, 2]))), Some(at(COLLECT_VOTES_MS)));
    assert_eq!(leader.wake(COLLECT_VOTES_MS), [Effect::WakeAt(at(2_000))]);
    leader.replicate_vote(x, 1, PREPARED);
    assert_eq!(leader.wake(1_999), [Effect::WakeAt(at(2_000))]);
    let abort = leader.wake(2_000);
    let [Effect::Propose { commands, .. }, Effect::WakeAt(again)] = &abort[..] else { panic!("{abort:?}") };
    let Command::Abort { reason, .. } = &commands[0] else { panic!("{commands:?}") };
    assert_eq!(reason.code, ReasonCode::Deadline);
    assert!(reason.text.contains("2 (seats)") && !reason.text.contains("1 (seats)"), "{}", reason.text);
    assert_eq!(*again, at(3_000), "the abort is proposed again if it is lost");
    let then = leader.apply(&abort);
    let outcome = leader.outcome(x);
    assert_eq!(actions(then), [reply_decided(7, x, outcome), send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)]);
}

#[test]
fn the_deadline_does_not_overtake_proposed_votes() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    let votes = leader.receive_vote(x, 1, PREPARED);
    assert_eq!(actions(leader.wake(5_000)), []);
    leader.apply(&votes);
    assert_eq!(leader.outcome(x).value(), Outcome::Committed);
}

#[test]
fn a_retry_timer_never_starts_a_second_call_to_a_branch() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2]));
    let due = wake_at(&leader.handle(unreachable(1).0)).unwrap().since(at(0));
    leader.receive_vote(x, 2, PREPARED);
    // Branch 1 sends its vote, the last one, just before the retry is due.
    let votes = leader.replicate_request(
        8,
        Request::Vote { branch: branch(x, 1), vote: PREPARED, reason: None, output: StepOutput::default() },
    );
    let then = leader.apply(&votes);
    let outcome = leader.outcome(x);
    assert_eq!(actions(then), [reply_decided(7, x, outcome), send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)]);
    assert_eq!(actions(leader.wake(due)), [], "the retry is not needed any more");

    // The same for the outcome: one attempt at a time.
    let due = wake_at(&leader.handle(unreachable(1).1)).unwrap().since(at(0));
    assert_eq!(actions(leader.wake(due)), [send_outcome(x, 1, outcome)]);
    assert_eq!(actions(leader.wake(due + 3_000)), [], "the outcome is on its way already");
    let answers = actions(leader.replicate_request(
        9,
        Request::Vote { branch: branch(x, 1), vote: PREPARED, reason: None, output: StepOutput::default() },
    ));
    assert!(!answers.iter().any(|effect| matches!(effect, Effect::SendOutcome { .. })), "{answers:?}");
    let acknowledged: Vec<Effect> = [1, 2].map(|number| leader.receive_ack(x, number)).concat();
    leader.apply(&acknowledged);
    assert_eq!((leader.log.ledger.open_count(), leader.coordinator.stats()), (0, CoordinatorStats::default()));
}

#[test]
fn a_transaction_that_is_never_committed_times_out() {
    let (mut leader, x) = (Leader::new(), xid(1));
    assert_eq!(
        wake_at(&leader.replicate_request(
            1,
            Request::Enlist { xid: x, branches: vec![new_branch(1)], timeout_ms: 700, tenant: None }
        )),
        Some(at(700))
    );
    let abort = leader.wake(700);
    let then = leader.apply(&abort);
    assert_eq!(leader.log.ledger.status(x).reason.unwrap().code, ReasonCode::Timeout);
    assert_eq!(actions(then), [send_outcome(x, 1, leader.outcome(x))], "the branch may have prepared");
}

#[test]
fn calls_to_participants_are_retried_with_backoff() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_request(
        7,
        Request::Commit {
            xid: x,
            branches: listed(&[1]),
            origins: Vec::new(),
            vote_timeout_ms: 9_000,
            delegate: None,
            session: None,
            tenant: None,
        },
    );
    let mut last = COLLECT_VOTES_MS;
    assert_eq!(actions(leader.wake(last)), []);
    for attempt in 0..8 {
        let now = leader.log.now;
        let due = wake_at(&leader.handle(unreachable(1).0)).unwrap().since(now);
        let full = (FIRST_RETRY_MS << attempt).min(MAX_RETRY_MS);
        assert!((full / 2..=full).contains(&due), "attempt {attempt} waits {due} ms");
        last += due;
        let again = actions(leader.wake(last));
        if last < 9_000 {
            assert_eq!(again, [send_prepare(x, 1, 9_000 - last)]);
        }
    }
    let blocker = leader.coordinator.blocker(branch(x, 1)).unwrap();
    assert_eq!(blocker.error.text, "connection refused");
    assert!(blocker.failed > 3, "{blocker:?}");
    leader.replicate_vote(x, 1, PREPARED);
    let outcome = leader.outcome(x);
    let due = wake_at(&leader.handle(unreachable(1).1)).unwrap();
    assert_eq!(actions(leader.wake(due.since(at(0)))), [send_outcome(x, 1, outcome)]);
}

#[test]
fn a_retry_that_is_due_before_the_list_is_replicated_is_sent_afterwards() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let first = leader.commit(7, x, listed(&[1]));
    leader.handle(unreachable(1).0);
    assert_eq!(actions(leader.wake(100)), [], "the list is not replicated yet");
    assert_eq!(actions(leader.apply(&first)), [send_prepare(x, 1, 2_000)]);
}

#[test]
fn a_participant_that_connects_is_called_at_once() {
    let seats = || Event::ParticipantConnected { resource: "seats".try_into().unwrap() };
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2]));
    assert_eq!(actions(leader.handle(seats())), [], "prepare is on its way already");
    leader.handle(unreachable(1).0);
    assert_eq!(
        actions(leader.handle(Event::ParticipantConnected { resource: "wallet".try_into().unwrap() })),
        [],
        "another participant has connected"
    );
    assert_eq!(actions(leader.handle(seats())), [send_prepare(x, 1, 2_000)]);
    assert_eq!(actions(leader.handle(seats())), [], "prepare is sent once");
    assert_eq!(actions(leader.wake(100)), [], "the earlier retry is cancelled");
    leader.receive_vote(x, 1, PREPARED);
    leader.replicate_vote(x, 2, PREPARED);
    let outcome = leader.outcome(x);
    leader.handle(unreachable(1).1);
    let acknowledged = leader.receive_ack(x, 2);
    assert_eq!(actions(leader.handle(seats())), [send_outcome(x, 1, outcome)], "branch 2 has acknowledged");
    leader.apply(&acknowledged);
    leader.replicate_ack(x, 1);
    assert_eq!(actions(leader.handle(seats())), []);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn the_outcome_is_sent_again_if_the_acknowledgement_is_lost() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, with_votes(&[(1, PREPARED)]));
    let lost = leader.receive_ack(x, 1);
    assert_eq!(lost, [record_settled(x, 1), Effect::WakeAt(at(5_000))]);
    assert_eq!(actions(leader.wake(4_999)), []);
    assert_eq!(actions(leader.wake(5_000)), [send_outcome(x, 1, leader.outcome(x))]);
    leader.replicate_ack(x, 1);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_late_or_repeated_acknowledgement_has_no_effect() {
    let (mut leader, x) = (Leader::new(), xid(1));
    assert_eq!(leader.receive_ack(x, 1), []);
    leader.replicate_commit(7, x, with_votes(&[(1, PREPARED), (2, PREPARED)]));
    leader.replicate_ack(x, 1);
    assert_eq!(actions(leader.receive_ack(x, 1)), []);
    leader.replicate_ack(x, 2);
    assert_eq!(leader.receive_ack(x, 2), []);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_deposed_leader_answers_interrupted_and_stops() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    let second = leader.commit(8, x, listed(&[1]));
    let interrupted = |token| reply(token, Reply::Interrupted);
    assert_eq!(leader.handle(Event::LostLeadership), [interrupted(7), interrupted(8)]);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
    assert_eq!(leader.receive_vote(x, 1, PREPARED), []);
    assert_eq!(leader.wake(9_000), []);
    assert_eq!(leader.apply(&second), []);
    assert_eq!(leader.commit(9, x, listed(&[1])), [reply(9, Reply::NotLeader)]);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_new_leader_sends_prepare_again_with_the_remaining_time_or_the_minimum() {
    let mut log = Log::new();
    log.apply_ok(prepare(xid(1), listed(&[1, 2])));
    log.apply_ok(vote(xid(1), 2, PREPARED));
    log.apply_ok(enlist(xid(2), &[1]));
    log.apply_ok(prepare(xid(3), listed(&[1])));
    log.apply_ok(vote(xid(3), 1, PREPARED));
    let mut late = log.clone();
    log.advance_to(800);
    let (leader, effects) = Leader::elected(log);
    assert_eq!(
        actions(effects.clone()),
        [send_prepare(xid(1), 1, 1_200), send_outcome(xid(3), 1, leader.outcome(xid(3)))]
    );
    assert_eq!(wake_at(&effects), Some(at(800 + COLLECT_VOTES_AFTER_FAILOVER_MS)));
    late.advance_to(1_900);
    let (mut leader, effects) = Leader::elected(late);
    assert_eq!(actions(effects)[0], send_prepare(xid(1), 1, 500));
    leader.replicate_vote(xid(1), 1, PREPARED);
    assert_eq!(leader.outcome(xid(1)).value(), Outcome::Committed, "the transaction continues under the new leader");
}

#[test]
fn leaders_in_quick_succession_do_not_put_off_the_deadline_for_ever() {
    let mut log = Log::new();
    log.apply_ok(prepare(xid(1), listed(&[1])));
    let mut after_outage = log.clone();
    after_outage.now = at(60_000);
    assert_eq!(actions(Leader::elected(after_outage).1), [send_prepare(xid(1), 1, 500)]);
    log.advance_to(2_500);
    assert_eq!(wake_at(&Leader::elected(log.clone()).1), Some(at(2_500 + COLLECT_VOTES_AFTER_FAILOVER_MS)));
    log.advance_to(2_501);
    let (mut leader, effects) = Leader::elected(log);
    let effects = [effects, leader.wake(2_501)].concat();
    assert!(actions(effects.clone()).iter().any(|effect| matches!(effect, Effect::Propose { .. })), "{effects:?}");
}

#[test]
fn if_voting_is_slow_received_votes_are_replicated_and_outlast_their_leader() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2, 3, 4]));
    assert_eq!(actions(leader.receive_vote(x, 1, PREPARED)), [], "the other votes may arrive at any moment");
    let slow = leader.wake(COLLECT_VOTES_MS);
    assert_eq!(actions(slow.clone()), [propose(2, vec![vote(x, 1, PREPARED)])]);
    assert_eq!(actions(leader.receive_vote(x, 2, PREPARED)), [], "one proposal at a time");
    let next = leader.apply(&slow);
    assert_eq!(actions(next.clone()), [propose(3, vec![vote(x, 2, PREPARED)])]);
    leader.apply(&next);

    let (mut leader, effects) = Leader::elected(leader.log);
    let left = 2_000 - COLLECT_VOTES_MS;
    assert_eq!(actions(effects), [send_prepare(x, 3, left), send_prepare(x, 4, left)], "two votes are recorded");
    assert_eq!(actions(leader.receive_vote(x, 3, PREPARED)), []);
    let third = leader.wake(COLLECT_VOTES_MS + COLLECT_VOTES_AFTER_FAILOVER_MS);
    assert_eq!(
        actions(third.clone()),
        [propose(1, vec![vote(x, 3, PREPARED)])],
        "votes are replicated sooner after a change of the leader"
    );
    leader.apply(&third);
    leader.replicate_vote(x, 4, PREPARED);
    assert_eq!(leader.outcome(x).value(), Outcome::Committed);
}

#[test]
fn branches_that_prepared_for_an_aborted_transaction_receive_the_outcome() {
    let outcomes = |effects: &[Effect]| -> Vec<Effect> {
        effects.iter().filter(|effect| matches!(effect, Effect::SendOutcome { .. })).cloned().collect()
    };
    for by_this_leader in [true, false] {
        let (mut leader, x) = (Leader::new(), xid(1));
        let reason = Reason::new(ReasonCode::Rollback, "");
        let rollback = leader.request(7, Request::Rollback { xid: x, reason });
        let mut after = Vec::new();
        // The client's own Commit races with the rollback: prepare is sent to branches that are never registered.
        let commit = leader.commit(8, x, listed(&[1, 2]));
        assert_eq!(actions(commit.clone()).iter().filter(|effect| matches!(effect, Effect::Prepare { .. })).count(), 2);
        if by_this_leader {
            after.extend(leader.apply(&rollback));
        } else {
            let changes = leader.log.changes(abort(x));
            after.extend(leader.handle(Event::Applied { changes }));
        }
        after.extend(leader.apply(&commit));
        let outcome = leader.outcome(x);
        assert_eq!(outcomes(&after), [send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)]);
        assert_eq!((leader.log.ledger.open_count(), leader.coordinator.stats().transactions), (0, 0));
    }
}

#[test]
fn a_deadline_that_passes_while_a_vote_is_being_replicated_still_aborts() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1, 2]));
    leader.wake(COLLECT_VOTES_MS);
    let vote = leader.receive_vote(x, 1, PREPARED);
    assert_eq!(actions(leader.wake(2_000)), [], "it could be the last vote");
    assert_eq!(wake_at(&leader.apply(&vote)), Some(at(2_000)));
    let abort = leader.wake(2_001);
    leader.apply(&abort);
    assert_eq!(leader.outcome(x).value(), Outcome::Aborted);
}

#[test]
fn votes_in_a_lost_proposal_are_proposed_again() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    leader.receive_vote(x, 1, PREPARED);
    let then = leader.handle(Event::ProposalInterrupted { proposal: ProposalId(2) });
    assert_eq!(then, [Effect::WakeAt(at(FIRST_RETRY_MS))]);
    assert_eq!(actions(leader.wake(FIRST_RETRY_MS)), [propose(3, vec![vote(x, 1, PREPARED)])]);
}

#[test]
fn a_commit_that_was_answered_interrupted_may_still_be_applied() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.commit(7, x, listed(&[1]));
    let then = leader.handle(Event::ProposalInterrupted { proposal: ProposalId(1) });
    assert_eq!(actions(then), [reply(7, Reply::Interrupted)]);
    assert_eq!(actions(leader.receive_vote(x, 1, PREPARED)), []);
    let changes = leader.log.changes(prepare(x, listed(&[1])));
    let votes = leader.handle(Event::Applied { changes });
    assert_eq!(actions(votes.clone()), [propose(2, vec![vote(x, 1, PREPARED)])]);
    leader.apply(&votes);
    assert_eq!(leader.outcome(x).value(), Outcome::Committed);
}

#[test]
fn repeated_commits_that_are_never_replicated_send_prepare_once() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.commit(7, x, listed(&[1, 2]));
    leader.handle(unreachable(2).0);
    leader.handle(Event::ProposalInterrupted { proposal: ProposalId(1) });
    leader.receive_vote(x, 1, PREPARED);
    // Branch 2 could not be reached and waits for its retry.
    for again in 2..=5 {
        assert_eq!(
            actions(leader.commit(7, x, listed(&[1, 2])))[..1],
            [propose(again, vec![prepare(x, listed(&[1, 2]))])]
        );
        leader.handle(Event::ProposalInterrupted { proposal: ProposalId(again) });
    }
    assert_eq!(actions(leader.wake(KEEP_EARLY_VOTES_MS)), []);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default(), "the early prepare is forgotten");
}

#[test]
fn an_interrupted_abort_of_an_ended_transaction_leaves_no_state() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    let lost = leader.wake(2_000);
    assert!(matches!(lost[0], Effect::Propose { .. }));
    leader.replicate_vote(x, 1, READ_ONLY);
    assert_eq!(leader.handle(Event::ProposalInterrupted { proposal: ProposalId(2) }), []);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}

#[test]
fn a_thousand_transactions_leave_no_state() {
    let mut leader = Leader::new();
    for n in 0..1_000 {
        let x = xid(n);
        leader.replicate_commit(n, x, listed(&[1, 2]));
        leader.handle(Event::PrepareFailed { branch: branch(x, 1), error: CallFailure::other("no") });
        let mut votes = leader.receive_vote(x, 1, PREPARED);
        votes.extend(leader.receive_vote(x, 2, if n % 3 == 0 { REFUSED } else { PREPARED }));
        leader.apply(&votes);
        leader.handle(Event::OutcomeNotDelivered { branch: branch(x, 1), error: CallFailure::other("no") });
        for number in [1, 2] {
            leader.replicate_ack(x, number);
        }
    }
    assert_eq!((leader.log.ledger.open_count(), leader.coordinator.stats()), (0, CoordinatorStats::default()));
}
