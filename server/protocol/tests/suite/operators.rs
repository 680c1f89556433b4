//! What operators may decide, and what needs force.

use verdict_protocol::{Command, Outcome, ReasonCode, Refusal, Resolution, SettledItem, Settlement, State, Xid};

use crate::support::*;

fn resolve(xid: Xid, resolution: Resolution, force: bool) -> Command {
    Command::Resolve { xid, resolution, note: operator_note(), force, seen: None }
}

fn forget(xid: Xid, force: bool) -> Command {
    Command::Forget { xid, note: operator_note(), force }
}

fn assert_needs_force(log: &mut Log, command: impl Fn(bool) -> Command) {
    let answer = log.apply(command(false));
    assert!(matches!(answer, Err(Refusal::NeedsForce { .. })), "{answer:?}");
    log.apply_ok(command(true));
}

#[test]
fn an_operator_can_abort_but_not_commit_an_undecided_transaction() {
    for voting in [false, true] {
        let (mut log, x) = (Log::new(), xid(1));
        log.apply_ok(if voting { prepare(x, listed(&[1])) } else { enlist(x, &[1]) });
        assert_eq!(log.apply(resolve(x, Resolution::Decide(Outcome::Committed), true)), Err(Refusal::NotPromised));
        let settle = Resolution::Settle { number: 1, settlement: Settlement::Done };
        assert_eq!(log.apply(resolve(x, settle, true)), Err(Refusal::Undecided));
        assert_eq!(log.apply(forget(x, true)), Err(Refusal::Undecided));
        log.apply_ok(resolve(x, Resolution::Decide(Outcome::Aborted), false));
        log.apply_ok(resolve(x, Resolution::Decide(Outcome::Aborted), false));
        assert_eq!(log.ledger.status(x).reason.unwrap().code, ReasonCode::Operator);
        assert_eq!(log.apply(resolve(x, Resolution::Decide(Outcome::Committed), true)), Err(Refusal::Closed));
    }
}

#[test]
fn deciding_a_delegated_transaction_needs_force() {
    for outcome in [Outcome::Committed, Outcome::Aborted] {
        let (mut log, x) = (Log::new(), xid(1));
        let branches = listed(&[1]);
        log.apply_ok(Command::Prepare {
            xid: x,
            branches,
            vote_timeout_ms: 1,
            delegate: Some(1),
            session: None,
            tenant: None,
        });
        assert_needs_force(&mut log, |force| resolve(x, Resolution::Decide(outcome), force));
        assert_eq!(log.outcome(x), Some(outcome));
        let unsettled = log.ledger.transaction(x).unwrap().unsettled().count();
        assert_eq!(unsettled, 1, "the delegate receives the outcome, and its answer shows what it did");
        let settlement = Settlement::HeuristicRollback;
        let item = SettledItem { branch: branch(x, 1), settlement };
        log.apply_ok(Command::Settled { items: vec![item] });
        let open = log.ledger.transaction(x).unwrap();
        assert_eq!(
            (open.branches[&1].settlement, open.notes.len()),
            (Some(settlement), 1),
            "it is kept until an operator forgets it"
        );
        log.apply_ok(forget(x, false));
        assert_eq!((log.ledger.open_count(), log.outcome(x)), (0, Some(outcome)));
        log.apply_ok(forget(x, false));
        let other = if outcome == Outcome::Committed { Outcome::Aborted } else { Outcome::Committed };
        log.apply_ok(resolve(x, Resolution::Decide(outcome), false));
        assert_eq!(
            log.apply(resolve(x, Resolution::Decide(other), true)),
            Err(Refusal::Closed),
            "the outcome of an ended transaction cannot change"
        );
    }
}

#[test]
fn an_operator_can_settle_a_branch_that_never_answers() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    for as_decided in [Settlement::HeuristicCommit, Settlement::Done] {
        log.apply_ok(resolve(x, Resolution::Settle { number: 1, settlement: as_decided }, false));
    }
    let recorded = |log: &Log| log.ledger.audit().map(|record| record.action.clone()).collect::<Vec<_>>();
    assert_eq!(recorded(&log), [format!("settled branch 1 of {x}: DONE")], "a repeated command changes nothing");
    let lost = |force| resolve(x, Resolution::Settle { number: 2, settlement: Settlement::HeuristicRollback }, force);
    assert_needs_force(&mut log, lost);
    log.apply_ok(lost(false));
    let other = resolve(x, Resolution::Settle { number: 2, settlement: Settlement::Done }, true);
    assert_eq!(log.apply(other), Err(Refusal::Closed), "a recorded settlement cannot change");
    let unknown = resolve(x, Resolution::Settle { number: 9, settlement: Settlement::Done }, true);
    assert_eq!(log.apply(unknown), Err(Refusal::UnknownBranch));
    assert_eq!((log.ledger.in_doubt_count(), log.ledger.status(x).state), (0, State::Decided));
    let open = log.ledger.transaction(x).unwrap();
    assert_eq!(open.notes, [(log.now, operator_note()), (log.now, operator_note())]);
    log.apply_ok(forget(x, false));
    assert_eq!(log.ledger.status(x).state, State::Ended);
}

#[test]
fn forgetting_an_unsettled_transaction_needs_force() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    assert_needs_force(&mut log, |force| forget(x, force));
    assert_eq!((log.ledger.in_doubt_count(), log.ledger.open_count()), (0, 0));
    assert_eq!(
        log.outcome(x),
        Some(Outcome::Committed),
        "the outcome is kept, because the branch can still ask for it"
    );
}

#[test]
fn unknown_and_expired_transactions_cannot_be_resolved_or_forgotten() {
    let mut log = Log::new();
    assert_eq!(log.apply(forget(xid(1), true)), Err(Refusal::UnknownTransaction));
    log.advance_to(60_000);
    let resolution = Resolution::Decide(Outcome::Aborted);
    assert_eq!(log.apply(resolve(xid(1), resolution, true)), Err(Refusal::Expired));
}
