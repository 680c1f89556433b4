//! What votes do to a transaction.

use verdict_protocol::{
    Change, Command, Instruction, Outcome, ReasonCode, Refusal, SettledItem, Settlement, State, VersionedEntry,
};

use crate::support::*;

#[test]
fn the_entry_with_the_last_vote_commits() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    log.apply_ok(vote(x, 1, PREPARED));
    assert_eq!(log.outcome(x), None);
    log.apply_ok(vote(x, 2, READ_ONLY));
    let outcome = log.ledger.outcome(x).unwrap();
    assert_eq!((outcome.value(), outcome.index()), (Outcome::Committed, log.index));
}

#[test]
fn a_prepare_after_the_last_vote_commits() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1, 2]));
    log.apply_ok(vote(x, 1, PREPARED));
    log.apply_ok(vote(x, 2, PREPARED));
    assert_eq!(log.outcome(x), None, "the list is open");
    log.apply_ok(prepare(x, listed(&[])));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
}

#[test]
fn a_prepare_with_all_votes_commits_in_one_entry() {
    let (mut log, x) = (Log::new(), xid(1));
    let changes = log.changes(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    assert_eq!(changes, [Change::Decided { xid: x, outcome: log.ledger.outcome(x).unwrap() }]);
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
    assert_eq!(log.ledger.in_doubt_count(), 1);
}

#[test]
fn a_prepare_with_some_votes_does_not_commit() {
    let (mut log, x) = (Log::new(), xid(1));
    let mut list = with_votes(&[(1, PREPARED)]);
    list.extend(listed(&[2]));
    assert_eq!(log.changes(prepare(x, list)), [Change::ListClosed { xid: x, deadline: at(2_000) }]);
    assert_eq!(log.outcome(x), None);
}

#[test]
fn a_transaction_with_only_read_only_votes_ends_at_once() {
    let (mut log, x) = (Log::new(), xid(1));
    let changes = log.changes(prepare(x, with_votes(&[(1, READ_ONLY), (2, READ_ONLY)])));
    assert_eq!(changes.last(), Some(&Change::Ended { xid: x }));
    assert_eq!((log.outcome(x), log.ledger.open_count()), (Some(Outcome::Committed), 0));
}

#[test]
fn a_refused_vote_aborts_even_before_the_list_is_closed() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1, 2]));
    log.apply_ok(vote(x, 2, REFUSED));
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
    let reason = log.ledger.status(x).reason.unwrap();
    assert_eq!(reason.code, ReasonCode::Refused);
    assert!(reason.text.contains("branch 2 (seats)"), "{reason:?}");
}

#[test]
fn refused_after_prepared_aborts_and_is_reported_as_a_broken_promise() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    log.apply_ok(vote(x, 1, PREPARED));
    let changes = log.changes(vote(x, 1, REFUSED));
    assert_eq!(changes[0], Change::PromiseBroken { branch: branch(x, 1) });
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
}

#[test]
fn a_client_vote_of_refused_after_prepared_is_a_broken_promise_too() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(vote(x, 1, PREPARED));
    let changes = log.changes(prepare(x, with_votes(&[(1, REFUSED)])));
    assert_eq!(changes[0], Change::PromiseBroken { branch: branch(x, 1) });
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
}

#[test]
fn a_later_yes_does_not_replace_the_first() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    log.apply_ok(vote(x, 1, READ_ONLY));
    log.apply_ok(vote(x, 1, PREPARED));
    log.apply_ok(vote(x, 2, PREPARED));
    assert!(
        matches!(log.ledger.instruction(branch(x, 1)), Instruction::Rollback(_)),
        "a read-only branch has nothing to commit"
    );
    assert!(matches!(log.ledger.instruction(branch(x, 2)), Instruction::Commit(_)));
}

#[test]
fn a_vote_never_creates_a_transaction_or_a_branch() {
    let (mut log, x) = (Log::new(), xid(1));
    assert_eq!(log.apply(vote(x, 1, PREPARED)), Err(Refusal::UnknownTransaction));
    assert_eq!(log.apply(vote(x, 1, REFUSED)), Err(Refusal::UnknownTransaction));
    assert_eq!(log.ledger.status(x).state, State::Unknown);
    log.apply_ok(enlist(x, &[1]));
    assert_eq!(log.apply(vote(x, 2, PREPARED)), Err(Refusal::UnknownBranch));
    assert_eq!(log.apply(vote(x, 2, REFUSED)), Err(Refusal::UnknownBranch));
    assert_eq!(log.outcome(x), None);
}

#[test]
fn a_yes_after_the_decision_changes_nothing_and_the_outcome_is_sent_again() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    log.apply_ok(abort(x));
    let (answers, changes) = log.apply_all(vec![vote(x, 1, PREPARED), vote(x, 2, PREPARED)]);
    assert_eq!(answers, [Ok(()), Ok(())]);
    assert_eq!(changes, [1, 2].map(|number| Change::ResendOutcome { branch: branch(x, number) }));
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
    log.apply_ok(settle(x, 1));
    assert_eq!(log.changes(vote(x, 1, PREPARED)), [], "it has acknowledged the outcome");
}

#[test]
fn refused_after_the_decision_is_reported_only_for_prepared_branches() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, READ_ONLY)])));
    let broken = [Change::PromiseBroken { branch: branch(x, 1) }];
    for _state in ["decided", "ended"] {
        assert_eq!(log.changes(vote(x, 1, REFUSED)), broken);
        assert_eq!(log.changes(vote(x, 2, REFUSED)), [], "a read-only branch that restarted promised nothing");
        assert_eq!(log.changes(vote(x, 3, REFUSED)), [], "an unknown branch promised nothing");
        assert_eq!(log.outcome(x), Some(Outcome::Committed));
        log.apply_ok(settle(x, 1));
    }
}

#[test]
fn an_abort_after_the_last_vote_does_not_change_committed() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    log.apply_ok(abort(x));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
}

#[test]
fn only_listed_and_prepared_branches_are_told_to_commit() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    assert_eq!(log.ledger.instruction(branch(x, 1)), Instruction::Wait);
    assert_eq!(log.ledger.instruction(branch(x, 9)), Instruction::RollbackUnlisted, "the list is closed without it");
    log.apply_ok(vote(x, 1, PREPARED));
    log.apply_ok(vote(x, 2, READ_ONLY));
    for _state in ["decided", "ended"] {
        assert!(matches!(log.ledger.instruction(branch(x, 1)), Instruction::Commit(_)));
        assert!(matches!(log.ledger.instruction(branch(x, 2)), Instruction::Rollback(_)));
        assert!(matches!(log.ledger.instruction(branch(x, 9)), Instruction::Rollback(_)));
        log.apply_ok(settle(x, 1));
    }
}

#[test]
fn presumed_abort_affects_only_unknown_transactions() {
    let (mut log, x) = (Log::new(), xid(1));
    let presume_abort = |xid| Command::PresumeAbort { xid };
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(presume_abort(x));
    assert_eq!((log.outcome(x), log.ledger.instruction(branch(x, 1))), (None, Instruction::Wait));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    log.apply_ok(presume_abort(x));
    assert!(matches!(log.ledger.instruction(branch(x, 1)), Instruction::Commit(_)));
    log.apply_ok(presume_abort(xid(2)));
    assert_eq!(log.outcome(xid(2)), Some(Outcome::Aborted));
    assert_eq!(log.ledger.status(xid(2)).reason.unwrap().code, ReasonCode::Presumed);
    log.apply_ok(prepare(xid(2), with_votes(&[(1, PREPARED)])));
    assert_eq!(log.outcome(xid(2)), Some(Outcome::Aborted), "the commit came too late");
}

#[test]
fn a_transaction_ends_when_every_branch_has_acknowledged() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(settle(x, 1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    log.apply_ok(settle(x, 1));
    log.apply_ok(settle(x, 1));
    assert_eq!(log.ledger.status(x).state, State::Decided);
    assert_eq!(log.changes(settle(x, 2)), [Change::Settled { branch: branch(x, 2) }, Change::Ended { xid: x }]);
    assert_eq!((log.ledger.open_count(), log.ledger.in_doubt_count()), (0, 0));
    assert_eq!(log.ledger.status(x).state, State::Ended);
}

#[test]
fn an_acknowledgement_before_the_decision_is_ignored() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1])));
    assert_eq!(log.changes(settle(x, 1)), []);
    log.apply_ok(vote(x, 1, PREPARED));
    assert_eq!(log.ledger.transaction(x).unwrap().unsettled().count(), 1);
}

#[test]
fn a_transaction_with_a_heuristic_settlement_is_kept_for_operators() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    let item = SettledItem { branch: branch(x, 1), settlement: Settlement::HeuristicRollback };
    log.apply_ok(Command::Settled { items: vec![item] });
    assert_eq!((log.ledger.status(x).state, log.ledger.in_doubt_count()), (State::Decided, 0));
}

#[test]
fn only_a_transaction_that_waits_for_the_silent_application_is_aborted_as_abandoned() {
    use verdict_protocol::{ClusterVersion, Entry, apply_versioned};
    let (x, aborted) = (xid(1).marked(), Some(Outcome::Aborted));
    for (version, xid, before, outcome) in [
        (ClusterVersion::V6, x, None, aborted),
        (ClusterVersion::V6, x, Some(enlist(x, &[2])), aborted),
        (ClusterVersion::V6, x, Some(enlist(x, &[1])), None),
        (ClusterVersion::V6, x, Some(prepare(x, listed(&[2]))), None),
        (ClusterVersion::V6, x, Some(prepare(x, with_votes(&[(1, PREPARED)]))), Some(Outcome::Committed)),
        (ClusterVersion::V6, xid(1), None, None),
        (ClusterVersion::V5, x, None, None),
    ] {
        let mut log = Log::of_version(version, settings(RULES));
        log.apply_all(before.clone().into_iter().collect());
        let commands = vec![Command::AbortAbandoned { branch: branch(xid, 1) }];
        let entry = VersionedEntry::new(version, Entry { at: log.now, commands });
        let read = std::panic::catch_unwind(|| stored(version, entry.entry.clone())).ok();
        assert_eq!(read.as_ref(), (version == ClusterVersion::V6).then_some(&entry), "older nodes could not read it");
        for repeat in 1..=2 {
            assert_eq!(apply_versioned(&mut log.ledger, log.index + repeat, &entry).answers, [Ok(())]);
            assert_eq!(log.outcome(xid), outcome, "{version}, {before:?}");
        }
    }
}
