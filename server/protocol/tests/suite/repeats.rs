//! Which request counts as a repeat of the one that holds its key.

use verdict_protocol::{
    Answer, Claim, ClusterVersion, Command, Entry, Phase, Refusal, Remark, SagaPlan, Skip, StepNote, WorkDigest, Xid,
    apply_versioned,
};

use crate::{restore::saga, support::*};

const FIRST: &str = r#"{"currency": "eur", "cents": 1}"#;
const REORDERED: &str = r#"{"cents":1,"currency":"eur"}"#;

fn submit(log: &mut Log, number: u64, payload: &'static str) -> Answer {
    let mut plan = SagaPlan { key: Some(key("order")), ..saga() };
    plan.steps[0].branch.payload = payload.into();
    log.apply(Command::Submit { xid: xid(number), plan, tenant: None, keep_aborted: false })
}

#[test]
fn equal_json_is_a_repeat_from_version_7_and_equal_bytes_always() {
    let (six, seven, holder) = (ClusterVersion::V6, ClusterVersion::V7, xid(1));
    let (repeat, mismatch) = (Err(Refusal::KeyTaken { holder }), Err(Refusal::KeyMismatch { holder }));
    let mut digests = Vec::new();
    for (begun, repeated, reordered) in [(six, six, &mismatch), (six, seven, &mismatch), (seven, seven, &repeat)] {
        let mut log = Log::of_version(begun, settings(RULES));
        submit(&mut log, 1, FIRST).unwrap();
        let commands = vec![Command::SetVersion { note: operator_note(), configured: None }];
        log.index += 1;
        apply_versioned(&mut log.ledger, log.index, &stored(repeated, Entry { at: log.now, commands }));
        assert_eq!(submit(&mut log, 2, FIRST), repeat);
        assert_eq!(log.ledger.version(), repeated);
        assert_eq!(submit(&mut log, 3, REORDERED), *reordered);
        assert_eq!(submit(&mut log, 1, REORDERED).is_ok(), begun == seven);
        assert_eq!(submit(&mut log, 4, r#"{"cents":1.0,"currency":"eur"}"#), mismatch);
        let open = log.ledger.transaction(holder).unwrap();
        assert_eq!(open.branches[&1].payload, FIRST);
        let Phase::Voting { list, .. } = open.phase else { panic!("{open:?}") };
        digests.push(list);
    }
    assert_eq!(
        digests,
        [17_829_181_210_968_088_668, 17_829_181_210_968_088_668, 830_637_310_440_951_808],
        "nodes store these"
    );
}

fn begin(log: &mut Log, xid: Xid, work: u64) -> Answer {
    let begin = Command::Begin { xid, timeout_ms: 1_000, key: Some(key("order")), session: None, tenant: None };
    let claim = Claim { work: WorkDigest::new(work), is_held: false };
    log.apply_all(vec![begin, Command::Remark { xid, remark: Remark::Claim(claim) }]).0.remove(0)
}

/// The outcome has expired by then, and the key is in a sealed table.
const LATE_MS: u64 = 100_000;

fn restart_late(log: &mut Log) {
    log.advance_to(LATE_MS);
    log.ledger = restore(log.sections());
    assert_eq!(log.outcome(xid(1)), None);
}

#[test]
fn a_key_remembers_the_work_of_its_transaction_beyond_the_outcome() {
    let holder = xid(1);
    let mut log = Log::of_version(ClusterVersion::V9, settings(RULES));
    begin(&mut log, holder, u64::MAX).unwrap();
    // A late copy of the call changes nothing.
    begin(&mut log, holder, 7).unwrap();
    assert_eq!(begin(&mut log, xid(2), 7), Err(Refusal::KeyMismatch { holder }));
    log.apply_ok(prepare(holder, with_votes(&[(1, READ_ONLY)])));
    let index = log.index;
    restart_late(&mut log);

    let late = xid_created_at(LATE_MS, 2);
    assert_eq!(begin(&mut log, late, 7), Err(Refusal::KeyMismatch { holder }));
    for unknown_or_same in [0, u64::MAX] {
        assert_eq!(begin(&mut log, late, unknown_or_same), Err(Refusal::KeyTaken { holder }));
    }
    assert_eq!(log.ledger.key_holder(&key("order")).unwrap().1.unwrap().index(), index);
}

#[test]
fn from_version_9_a_saga_that_has_left_an_effect_keeps_its_key_and_its_digest() {
    let holder = xid(1);
    for (version, skip, is_kept) in [
        (ClusterVersion::V8, Skip::NoUndo, false),
        (ClusterVersion::V9, Skip::NoUndo, true),
        (ClusterVersion::V9, Skip::MayHaveHappened, true),
        (ClusterVersion::V9, Skip::NeverSent, false),
        (ClusterVersion::V9, Skip::OnlyRead, false),
    ] {
        let mut log = Log::of_version(version, settings(RULES));
        submit(&mut log, 1, FIRST).unwrap();
        log.apply_ok(abort(holder));
        log.apply_all(vec![Command::Remark { xid: holder, remark: StepNote::Skipped(skip).on(1) }]);
        log.apply_all((1..=4).map(|step| settle(holder, step)).collect());
        assert!(log.ledger.transaction(holder).is_none());
        restart_late(&mut log);

        let mut repeat = |payload: &'static str| {
            let mut plan = SagaPlan { key: Some(key("order")), ..saga() };
            plan.steps[0].branch.payload = payload.into();
            log.apply(Command::Submit { xid: xid_created_at(LATE_MS, 2), plan, tenant: None, keep_aborted: false })
        };
        if is_kept {
            assert_eq!(repeat(REORDERED), Err(Refusal::KeyTaken { holder }));
            assert_eq!(repeat("other"), Err(Refusal::KeyMismatch { holder }));
        } else {
            assert_eq!(repeat(FIRST), Ok(()), "{version} {skip:?}");
        }
    }
}
