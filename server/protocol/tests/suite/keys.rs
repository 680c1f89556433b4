//! Idempotency keys: one attempt at a time holds a key.

use verdict_protocol::{Command, Outcome, Refusal, Rules, State, Xid};

use crate::support::*;

fn begin(xid: Xid, text: &str) -> Command {
    Command::Begin { xid, timeout_ms: 5_000, key: Some(key(text)), session: None, tenant: None }
}

#[test]
fn a_second_attempt_under_a_key_is_refused_with_the_xid_of_the_holder() {
    let (mut log, first, second) = (Log::new(), xid(1), xid(2));
    log.apply_ok(begin(first, "order 7"));
    log.apply_ok(begin(first, "order 7"));
    assert_eq!(log.apply(begin(second, "order 7")), Err(Refusal::KeyTaken { holder: first }));
    assert_eq!(log.ledger.status(second).state, State::Unknown);
    log.apply_ok(begin(second, "order 8"));
    log.apply_ok(prepare(first, with_votes(&[(1, PREPARED)])));
    assert_eq!(log.apply(begin(xid(3), "order 7")), Err(Refusal::KeyTaken { holder: first }), "it has committed");
    log.apply_ok(begin(first, "order 7"));
}

#[test]
fn an_aborted_attempt_releases_its_key() {
    let (mut log, first, second) = (Log::new(), xid(1), xid(2));
    log.apply_ok(begin(first, "order 7"));
    log.apply_ok(abort(first));
    log.apply_ok(begin(first, "order 7"));
    log.apply_ok(begin(second, "order 7"));
    assert_eq!(log.apply(begin(xid(3), "order 7")), Err(Refusal::KeyTaken { holder: second }));
    assert_eq!(log.ledger.key_count(), 1);
}

#[test]
fn the_key_of_a_committed_transaction_has_its_own_retention_time() {
    let (mut log, first) = (Log::new(), xid(1));
    log.apply_ok(begin(first, "order 7"));
    log.apply_ok(prepare(first, with_votes(&[(1, PREPARED)])));
    log.apply_ok(settle(first, 1));
    log.advance_to(60_000);
    assert_eq!(log.ledger.status(first).state, State::Expired);
    let again = begin(xid_created_at(60_000, 2), "order 7");
    assert_eq!(log.apply(again.clone()), Err(Refusal::KeyTaken { holder: first }));
    let (holder, outcome) = log.ledger.key_holder(&key("order 7")).unwrap();
    assert_eq!(
        (holder, outcome.unwrap().value()),
        (first, Outcome::Committed),
        "the outcome is known although the transaction has expired"
    );
    log.advance_to(400_000);
    log.apply_ok(begin(xid_created_at(400_000, 3), "order 7"));
}

#[test]
fn a_transaction_cannot_take_a_key_after_it_began() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1]));
    assert_eq!(log.apply(begin(x, "order 7")), Err(Refusal::Mismatch));
    log.apply_ok(begin(xid(2), "order 7"));
}

#[test]
fn the_number_of_keys_is_limited() {
    let mut log = Log::with(Rules { max_keys: 1, ..RULES });
    log.apply_ok(begin(xid(1), "a"));
    let full = log.apply(begin(xid(2), "b"));
    assert!(matches!(full, Err(Refusal::Limit { limit: 1, .. })), "{full:?}");
    log.apply_ok(begin(xid(1), "a"));
}

#[test]
fn a_snapshot_contains_the_keys() {
    let mut log = Log::new();
    log.apply_ok(begin(xid(1), "a"));
    log.apply_ok(begin(xid(2), "b"));
    log.apply_ok(prepare(xid(2), with_votes(&[(1, PREPARED)])));
    let mut restored = Log { ledger: restore(log.sections()), ..log };
    for (text, holder) in [("a", xid(1)), ("b", xid(2))] {
        assert_eq!(restored.apply(begin(xid(9), text)), Err(Refusal::KeyTaken { holder }));
    }
}
