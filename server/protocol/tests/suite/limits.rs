//! Limits, and changing them while the cluster runs.

use std::time::Instant;

use verdict_protocol::{Command, Ledger, Limit, NewBranch, Outcome, Refusal, Reply, Request, Rules, Settings};

use crate::support::*;

fn with_limits(ledger: &Ledger, limits: &[(Limit, u64)]) -> Settings {
    let mut settings = Settings::clone(ledger.settings());
    for (limit, value) in limits {
        *settings.rules.limit_mut(*limit) = *value;
    }
    settings
}

/// Changes limits, based on the settings in force.
fn change(log: &Log, limits: &[(Limit, u64)]) -> Command {
    let (based_on, settings) = (log.ledger.settings_version(), with_limits(&log.ledger, limits));
    Command::ChangeSettings { based_on, settings, note: operator_note(), summary: "limits".to_owned() }
}

fn change_limits(log: &mut Log, limits: &[(Limit, u64)]) {
    let command = change(log, limits);
    log.apply_ok(command);
}

fn begin(n: u64) -> Command {
    Command::Begin { xid: xid(n), timeout_ms: 5_000, key: Some(key(&n.to_string())), session: None, tenant: None }
}

fn is_full(log: &mut Log, command: Command) -> bool {
    matches!(log.apply(command), Err(Refusal::Limit { .. }))
}

#[test]
fn raising_a_limit_admits_more_and_lowering_it_drops_nothing() {
    let mut log = Log::with(Rules { max_keys: 2, ..RULES });
    log.apply_ok(begin(1));
    log.apply_ok(begin(2));
    assert!(is_full(&mut log, begin(3)));
    change_limits(&mut log, &[(Limit::Keys, 3)]);
    log.apply_ok(begin(3));
    change_limits(&mut log, &[(Limit::Keys, 1)]);
    assert_eq!((log.ledger.used(Limit::Keys), log.ledger.rules().limit(Limit::Keys)), (Some(3), 1));
    assert!(is_full(&mut log, begin(4)));
    log.apply_ok(begin(3));
    for n in 1..=3 {
        log.apply_ok(abort(xid(n)));
    }
    log.apply_ok(begin(4));
}

#[test]
fn a_transaction_with_more_branches_than_a_lowered_limit_commits() {
    let mut log = Log::new();
    log.apply_ok(enlist(xid(1), &[1, 2, 3]));
    change_limits(&mut log, &[(Limit::Branches, 2)]);
    log.apply_ok(enlist(xid(1), &[3]));
    assert!(is_full(&mut log, enlist(xid(1), &[4])));
    log.apply_ok(prepare(xid(1), with_votes(&[(1, PREPARED), (2, PREPARED), (3, PREPARED)])));
    assert_eq!(log.outcome(xid(1)), Some(Outcome::Committed));
    assert!(is_full(&mut log, enlist(xid(2), &[1, 2, 3])));
}

#[test]
fn a_change_based_on_an_old_version_is_refused_and_a_repeated_change_has_no_effect() {
    let mut log = Log::new();
    let (first, late) = (change(&log, &[(Limit::Keys, 5), (Limit::Open, 6)]), change(&log, &[(Limit::Keys, 7)]));
    let old = log.ledger.settings_version();
    log.apply_ok(first.clone());
    let current = log.ledger.settings_version();
    log.apply_ok(first.clone());
    assert_eq!((log.ledger.settings_version(), log.ledger.audit().count()), (current, 1));
    assert_eq!(log.apply(late), Err(Refusal::SettingsChanged { based_on: old, current }));
    change_limits(&mut log, &[(Limit::Keys, 7)]);
    // The first change arrives once more.
    assert!(log.apply(first).is_err());
    assert_eq!(*log.ledger.rules(), Rules { max_keys: 7, max_open: 6, ..RULES });
}

#[test]
fn a_change_with_one_value_out_of_range_is_refused_as_a_whole() {
    let mut log = Log::new();
    let version = log.ledger.settings_version();
    for value in [0, Limit::RANGE.end() + 1] {
        let command = change(&log, &[(Limit::Open, 5), (Limit::Sessions, value)]);
        assert_eq!(log.apply(command), Err(Refusal::LimitOutOfRange { limit: Limit::Sessions, value }));
    }
    assert_eq!((*log.ledger.rules(), log.ledger.settings_version()), (RULES, version));
}

#[test]
fn a_snapshot_contains_settings_and_audit_and_keeps_the_names_of_unchanged_sections() {
    let mut log = Log::new();
    change_limits(&mut log, &[(Limit::Keys, 5)]);
    let named = |log: &Log| {
        let ids = log.sections().into_iter().map(|(id, _)| id);
        ids.filter(|id| id.starts_with("settings-") || id.starts_with("audit-")).collect::<Vec<_>>()
    };
    let before = named(&log);
    log.apply_ok(begin(1));
    assert_eq!((before.len(), named(&log)), (2, before));
    let (settings, audit) = (log.ledger.settings().clone(), log.ledger.audit().cloned().collect::<Vec<_>>());
    log.ledger = restore(log.sections());
    assert_eq!((log.ledger.settings(), log.ledger.rules().max_keys), (&settings, 5));
    assert_eq!(log.ledger.audit().cloned().collect::<Vec<_>>(), audit);
}

#[test]
fn a_call_that_a_client_repeats_is_recorded_once() {
    let mut log = Log::new();
    let retried = Command::Audit { note: operator_note(), action: "retried a transaction".to_owned(), fact: None };
    for (ms, recorded) in [(0, 1), (5_000, 1), (20_000, 2)] {
        log.advance_to(ms);
        log.apply_ok(retried.clone());
        assert_eq!(log.ledger.audit().count(), recorded, "after {ms} ms");
    }
}

#[test]
fn the_ledger_keeps_the_latest_actions_and_whole_entries() {
    let mut log = Log::new();
    let action = |name: u64| Command::Audit { note: operator_note(), action: name.to_string(), fact: None };
    for entry in 0..5_001 {
        let recorded = log.apply_all(vec![action(2 * entry), action(2 * entry + 1)]);
        assert_eq!(recorded.0, [Ok(()), Ok(())]);
    }
    let kept: Vec<_> = log.ledger.audit().map(|record| record.action.as_str()).collect();
    assert_eq!((kept.len(), kept.first(), kept.last()), (10_000, Some(&"10001"), Some(&"2")));
}

/// One list does not look at all transactions. The server's tests count the lists of a page.
#[test]
#[allow(clippy::disallowed_methods, reason = "measures how long it takes itself")]
fn what_a_page_shows_of_100_000_transactions_in_doubt_is_found_at_once() {
    let mut log = Log::with(Rules { max_open: 200_000, max_open_per_resource: 200_000, ..RULES });
    for number in 0..100_000 {
        log.apply_ok(prepare(xid(number), with_votes(&[(1, PREPARED), (2, PREPARED)])));
    }
    let (ledger, seats) = (&log.ledger, "seats".try_into().unwrap());
    let measure = |rows: usize| {
        let began = Instant::now();
        let found = ledger.waiting_for(&seats, None).filter(|(_, open)| open.is_in_doubt()).take(rows).count();
        assert_eq!((found, ledger.in_doubt_count(), ledger.heuristic_count()), (rows, 100_000, 0));
        assert_eq!((ledger.oldest_unsettled(&seats), ledger.unsettled_at(&seats)), (Some(branch(xid(0), 1)), 200_000));
        began.elapsed()
    };
    let page = (0..5).map(|_| measure(100)).min().unwrap();
    assert!(page * 20 < measure(100_000), "{page:?}");
}

#[test]
fn a_resource_with_unsettled_branches_is_not_removed() {
    let mut log = Log::new();
    let with_resources = |log: &Log, names: &[&str]| {
        let resources = names.iter().map(|name| ((*name).try_into().unwrap(), "stream".to_owned())).collect();
        let settings = Settings { resources, ..Settings::clone(log.ledger.settings()) };
        let (based_on, summary) = (log.ledger.settings_version(), names.join(", "));
        Command::ChangeSettings { based_on, settings, note: operator_note(), summary }
    };
    log.apply_ok(with_resources(&log, &["seats", "wallet"]));
    log.apply_ok(enlist(xid(1), &[1, 2]));
    let refused = log.apply(with_resources(&log, &["wallet"]));
    assert_eq!(refused, Err(Refusal::ResourceInUse { resource: "seats".try_into().unwrap(), branches: 2 }));
    log.apply_ok(abort(xid(1)));
    log.apply_ok(settle(xid(1), 1));
    log.apply_ok(settle(xid(1), 2));
    log.apply_ok(with_resources(&log, &["wallet"]));
}

#[test]
fn a_longer_retention_does_not_bring_back_what_was_dropped() {
    let mut log = Log::new();
    log.advance_to(60_000);
    let horizon = log.ledger.horizon();
    let settings = |log: &Log, retention_ms| {
        let rules = Rules { retention_ms, ..*log.ledger.rules() };
        let settings = Settings { rules, ..Settings::clone(log.ledger.settings()) };
        let based_on = log.ledger.settings_version();
        Command::ChangeSettings { based_on, settings, note: operator_note(), summary: retention_ms.to_string() }
    };
    log.apply_ok(settings(&log, 40_000));
    assert_eq!(log.ledger.horizon(), horizon);
    assert_eq!(log.apply(begin(1)), Err(Refusal::Expired));
    log.apply_ok(settings(&log, 5_000));
    assert_eq!(log.ledger.horizon(), horizon.plus(5_000));
}

#[test]
fn the_client_receives_the_result_of_a_settings_change() {
    let mut leader = Leader::new();
    let version = leader.log.ledger.settings_version();
    let mut change_keys = |token, value| {
        let settings = with_limits(&leader.log.ledger, &[(Limit::Keys, value)]);
        let (note, summary) = (operator_note(), "keys".to_owned());
        leader.replicate_request(
            token,
            Request::ChangeSettings { based_on: version, settings: Box::new(settings), note, summary },
        )
    };
    assert_eq!(change_keys(1, 5), [reply(1, Reply::Recorded)]);
    let refused = change_keys(2, 6);
    let current = leader.log.ledger.settings_version();
    assert_eq!(refused, [reply(2, Reply::Refused(Refusal::SettingsChanged { based_on: version, current }))]);
}

#[test]
fn unsettled_branches_are_limited_per_resource() {
    let mut log = Log::with(Rules { max_open_per_resource: 2, ..RULES });
    let enlist = |n, resource: &str| {
        let branch = NewBranch { resource: resource.try_into().unwrap(), ..new_branch(1) };
        Command::Enlist { xid: xid(n), branches: vec![branch], timeout_ms: 5_000, tenant: None }
    };
    log.apply_ok(enlist(1, "seats"));
    log.apply_ok(enlist(2, "seats"));
    let full = log.apply(enlist(3, "seats"));
    assert!(matches!(&full, Err(Refusal::Limit { what, limit: 2 }) if what.contains("one resource")), "{full:?}");
    log.apply_ok(enlist(2, "seats"));
    log.apply_ok(enlist(4, "wallet"));
    log.apply_ok(abort(xid(1)));
    assert!(log.apply(enlist(3, "seats")).is_err(), "the branch is aborted but not settled");
    log.apply_ok(settle(xid(1), 1));
    log.apply_ok(enlist(3, "seats"));
}
