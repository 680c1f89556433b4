//! Snapshots of the ledger.

use std::collections::BTreeMap;

use bytes::Bytes;
use verdict_protocol::{Command, DecodedSnapshot, Outcome, SnapshotError};

use crate::support::*;

/// A ledger with transactions in many states.
fn busy_log() -> Log {
    let mut log = Log::new();
    for n in 0..40 {
        log.now = at(n * 400);
        let x = xid_created_at(n * 400, n);
        match n % 4 {
            0 => log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, READ_ONLY)]))),
            1 => log.apply_ok(enlist(x, &[1, 2])),
            2 => log.apply_ok(abort(x)),
            _ => log.apply_ok(prepare(x, listed(&[1]))),
        }
        if n % 8 == 0 {
            log.apply_ok(settle(x, 1));
        }
    }
    log
}

#[test]
fn a_ledger_restored_from_a_snapshot_is_identical() {
    let log = busy_log();
    let restored = restore(log.sections());
    assert_eq!(log.sections(), sections(&restored));
    assert_eq!(log.ledger.in_doubt_count(), restored.in_doubt_count());
    assert_eq!(format!("{:?}", log.ledger), format!("{restored:?}"));
}

#[test]
fn a_restored_ledger_continues_like_the_original() {
    let mut log = busy_log();
    let mut restored = Log { ledger: restore(log.sections()), ..log.clone() };
    for log in [&mut log, &mut restored] {
        log.advance_to(17_000);
        log.apply_ok(settle(xid_created_at(4 * 400, 4), 1));
        log.apply_ok(vote(xid_created_at(3 * 400, 3), 1, PREPARED));
        assert_eq!(log.outcome(xid_created_at(3 * 400, 3)), Some(Outcome::Committed));
    }
    assert_eq!(log.sections(), restored.sections());
}

#[test]
fn sealed_buckets_never_change_and_keep_their_names() {
    let mut log = busy_log();
    let mut sealed: BTreeMap<String, Bytes> = BTreeMap::new();
    for step in 0..30 {
        log.advance_to(16_000 + step * 300);
        log.apply_ok(abort(xid_created_at(15_900 + step * 300, 1_000 + step)));
        // An old transaction is settled, and one from the future is decided.
        log.apply_ok(settle(xid_created_at(0, 0), 2));
        log.apply_ok(Command::PresumeAbort { xid: xid_created_at(90_000, step) });
        for (id, body) in log.sections() {
            if id.contains("-at-") {
                continue;
            }
            let first = sealed.entry(id.clone()).or_insert_with(|| body.clone());
            assert_eq!(*first, body, "{id} has changed since it was sealed");
        }
    }
    assert!(sealed.len() > 15, "{:?}", sealed.keys());
}

#[test]
fn later_changes_do_not_affect_a_frozen_ledger() {
    let mut log = busy_log();
    let (before, frozen) = (log.sections(), log.ledger.snapshot());
    log.apply_ok(vote(xid_created_at(3 * 400, 3), 1, PREPARED));
    let frozen: Vec<_> = frozen.sections().into_iter().map(|(id, body)| (id, body())).collect();
    assert_eq!(before, frozen);
}

#[test]
fn an_invalid_snapshot_is_refused_with_a_specific_error() {
    let sections = busy_log().sections();
    let refused = |sections| DecodedSnapshot::decode(sections).unwrap_err();
    assert!(matches!(refused(Vec::new()), SnapshotError::Open(0)));
    let mut two = sections.clone();
    two.push(sections.last().unwrap().clone());
    assert!(matches!(refused(two), SnapshotError::Open(2)));
    let unknown = vec![("unknown".to_owned(), Bytes::new())];
    assert!(matches!(refused(unknown), SnapshotError::Name(name) if name == "unknown"));
    for place in [0, sections.len() - 1] {
        let mut newer = sections.clone();
        let mut body = newer[place].1.to_vec();
        body[0] = 99;
        newer[place].1 = body.into();
        assert!(matches!(refused(newer), SnapshotError::Version { found: 99, .. }));
        let mut truncated = sections.clone();
        truncated[place].1 = truncated[place].1.slice(..truncated[place].1.len() / 2);
        assert!(matches!(refused(truncated), SnapshotError::Malformed { .. } | SnapshotError::Table(_)));
    }
}
