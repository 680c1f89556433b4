//! Which saga counts as a repeat of the one that holds its key.

use verdict_protocol::{
    ClusterVersion, Phase, SagaPlan,
    internal::{Answer, Command, Entry, Refusal, apply_versioned},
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
