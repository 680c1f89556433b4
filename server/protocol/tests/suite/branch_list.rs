//! Which branches a transaction has.

use verdict_protocol::{
    ClusterId, Command, Instruction, Ledger, Outcome, ReasonCode, Refusal, Rules, Secret, SettledItem, Settlement,
    State,
};

use crate::support::*;

#[test]
fn prepare_closes_the_list_with_all_enlisted_and_listed_branches() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1, 2]));
    log.apply_ok(prepare(x, listed(&[2, 3])));
    let open = log.ledger.transaction(x).unwrap();
    assert_eq!(open.branches.keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    for number in [2, 3] {
        log.apply_ok(vote(x, number, PREPARED));
    }
    assert_eq!(log.outcome(x), None, "the enlisted branch 1 has not voted, although the list does not name it");
    log.apply_ok(vote(x, 1, PREPARED));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
}

#[test]
fn enlisting_a_known_branch_again_succeeds_in_every_state() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(prepare(x, listed(&[1])));
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(vote(x, 1, PREPARED));
    log.apply_ok(enlist(x, &[1]));
    assert_eq!(log.ledger.transaction(x).unwrap().branches.len(), 1);
    log.apply_ok(settle(x, 1));
    assert_eq!(log.ledger.status(x).state, State::Ended);
    log.apply_ok(enlist(x, &[1]));
    // A branch that refused never receives an outcome, but it was registered.
    log.apply_ok(prepare(xid(2), with_votes(&[(1, REFUSED), (2, READ_ONLY)])));
    assert_eq!(log.ledger.status(xid(2)).state, State::Ended);
    log.apply_ok(enlist(xid(2), &[1, 2]));
    assert_eq!(log.apply(enlist(xid(2), &[3])), Err(Refusal::Closed));
}

#[test]
fn a_new_branch_is_refused_once_the_list_is_closed() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1])));
    assert_eq!(log.apply(enlist(x, &[2])), Err(Refusal::Closed));
    log.apply_ok(abort(x));
    assert_eq!(log.apply(enlist(x, &[2])), Err(Refusal::Closed));
    log.apply_ok(settle(x, 1));
    assert_eq!(log.ledger.status(x).state, State::Ended);
    assert_eq!(log.apply(enlist(x, &[2])), Err(Refusal::Closed));
}

#[test]
fn a_branch_number_cannot_be_reused_for_another_branch() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1]));
    let mut other = new_branch(1);
    other.payload = vec![9].into();
    let branches = vec![other.clone()];
    assert_eq!(log.apply(Command::Enlist { xid: x, branches, timeout_ms: 1, tenant: None }), Err(Refusal::Mismatch));
    let mut list = listed(&[1]);
    list[0].branch = other;
    assert_eq!(log.apply(prepare(x, list.clone())), Err(Refusal::Mismatch));
    list.extend(listed(&[1]));
    assert_eq!(
        log.apply(prepare(xid(2), list)),
        Err(Refusal::Mismatch),
        "two branches with one number in the same list"
    );
    assert_eq!(log.ledger.status(xid(2)).state, State::Unknown);
}

#[test]
fn a_second_prepare_with_a_different_list_is_a_mismatch() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    assert_eq!(log.apply(prepare(x, listed(&[1]))), Err(Refusal::Mismatch));
    assert_eq!(log.apply(prepare(x, listed(&[1, 2, 3]))), Err(Refusal::Mismatch));
    assert_eq!(log.ledger.transaction(x).unwrap().branches.len(), 2);
    log.apply_ok(prepare(x, listed(&[2, 1])));
}

#[test]
fn a_prepare_repeated_after_the_decision_succeeds() {
    let (mut log, x) = (Log::new(), xid(1));
    let list = with_votes(&[(1, PREPARED), (2, PREPARED)]);
    log.apply_ok(prepare(x, list.clone()));
    log.apply_ok(prepare(x, list.clone()));
    log.apply_ok(settle(x, 1));
    log.apply_ok(settle(x, 2));
    log.apply_ok(prepare(x, list));
    assert_eq!(
        log.apply(prepare(x, listed(&[1]))),
        Err(Refusal::Mismatch),
        "a different list, although the transaction has ended"
    );
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
}

#[test]
fn an_aborted_transaction_accepts_any_list_and_stays_aborted() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(abort(x));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
    assert!(matches!(log.ledger.instruction(branch(x, 1)), Instruction::Rollback(_)));
}

#[test]
fn too_many_branches_fail_enlist_and_abort_on_prepare() {
    let (mut log, x) = (Log::new(), xid(1));
    let is_limit = |answer: Result<(), Refusal>| matches!(answer, Err(Refusal::Limit { limit: 4, .. }));
    log.apply_ok(enlist(x, &[1, 2, 3]));
    assert!(is_limit(log.apply(enlist(x, &[4, 5]))));
    assert_eq!(log.outcome(x), None);
    assert!(is_limit(log.apply(prepare(x, with_votes(&[(4, PREPARED), (5, PREPARED)])))));
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
    assert_eq!(log.ledger.status(x).reason.unwrap().code, ReasonCode::Limit);
}

#[test]
fn a_full_ledger_refuses_new_transactions_and_finishes_open_ones() {
    let mut log = Log::with(Rules { max_open: 1, ..RULES });
    log.apply_ok(prepare(xid(1), listed(&[1])));
    assert!(matches!(log.apply(enlist(xid(2), &[1])), Err(Refusal::Limit { limit: 1, .. })));
    assert_eq!(log.outcome(xid(2)), None);
    assert!(matches!(log.apply(prepare(xid(3), with_votes(&[(1, PREPARED)]))), Err(Refusal::Limit { .. })));
    assert_eq!(
        log.outcome(xid(3)),
        Some(Outcome::Aborted),
        "its client has prepared branches and must learn that it can roll back"
    );
    log.apply_ok(vote(xid(1), 1, PREPARED));
    log.apply_ok(settle(xid(1), 1));
    log.apply_ok(enlist(xid(2), &[1]));
}

#[test]
fn transactions_kept_for_operators_do_not_count_as_open_and_have_their_own_limit() {
    let mut log = Log::with(Rules { max_open: 2, ..RULES });
    for number in 1..=4 {
        log.apply_ok(prepare(xid(number), with_votes(&[(1, PREPARED)])));
        let hazard = SettledItem { branch: branch(xid(number), 1), settlement: Settlement::HeuristicHazard };
        log.apply_ok(Command::Settled { items: vec![hazard] });
    }
    let kept: Vec<_> = log.ledger.open().map(|(xid, _)| xid).collect();
    assert_eq!(kept, [xid(3), xid(4)], "the two latest are kept");
    assert_eq!(log.outcome(xid(1)), Some(Outcome::Committed));
    log.apply_ok(enlist(xid(5), &[1]));
    log.apply_ok(enlist(xid(6), &[1]));
    assert!(matches!(log.apply(enlist(xid(7), &[1])), Err(Refusal::Limit { limit: 2, .. })));
}

#[test]
fn commands_need_an_initialized_cluster_and_it_is_initialized_once() {
    let mut log = Log { ledger: Ledger::new(), index: 0, now: at(0) };
    assert_eq!(log.apply(enlist(xid(1), &[1])), Err(Refusal::NotInitialized));
    let init = |byte, rules| Command::InitCluster {
        cluster: ClusterId([byte; 16]),
        secret: Secret([byte; 32]),
        settings: settings(rules),
    };
    log.apply_ok(init(1, RULES));
    log.apply_ok(init(2, Rules::default()));
    assert_eq!(log.ledger.cluster(), Some(ClusterId([1; 16])));
    assert_eq!(*log.ledger.rules(), RULES);
}

#[test]
fn a_bucket_width_of_zero_still_works() {
    let mut log = Log::with(Rules { bucket_ms: 0, ..RULES });
    log.apply_ok(abort(xid(1)));
    assert_eq!(log.outcome(xid(1)), Some(Outcome::Aborted));
}
