//! The released types give the same bytes, answers and effects as the live ones.

use proptest::prelude::*;
use verdict_protocol::{
    Applied, CallToken, ClusterId, ClusterVersion, Command, Coordinator, Effect, Entry, Event, Ledger, Operation,
    Outcome, Reason, ReasonCode, Refusal, Remark, Reply, Request, Resolution, RestorePlan, RestoreStage, Secret,
    StepCall, Thaw, VersionedEntry, Xid, decode_answers, encode_answers, internal as live,
};

use crate::{releases::logs, restore::saga, support::*};

fn assert_same(released: &impl std::fmt::Debug, live: &impl std::fmt::Debug) {
    assert_eq!(format!("{released:?}"), format!("{live:?}"));
}

fn ledger_of_version_5() -> Ledger {
    let init = Command::InitCluster { cluster: ClusterId([7; 16]), secret: Secret([9; 32]), settings: settings(RULES) };
    let mut ledger = Ledger::new();
    ledger.apply_versioned(1, &VersionedEntry::new(ClusterVersion::V5, Entry { at: at(0), commands: vec![init] }));
    ledger
}

#[test]
fn recorded_ledgers_give_the_same_bytes_and_effects_through_both() {
    for log in logs(|format| format <= 5) {
        let (mut ledger, mut live_ledger) = (Ledger::new(), Ledger::new());
        let (mut coordinator, mut live_coordinator) = (Coordinator::new(), live::Coordinator::new());
        coordinator.handle(at(0), Event::BecameLeader, &ledger);
        live_coordinator.handle(at(0), live::Event::BecameLeader, &live_ledger);
        for (index, recorded) in (1..).zip(log) {
            let entry = VersionedEntry::decode(&recorded.entry).unwrap();
            if recorded.entry[0] > 1 {
                assert_eq!(entry.encode(), recorded.entry);
            }
            let applied = ledger.apply_versioned(index, &entry);
            let live_entry = live::VersionedEntry::decode(&recorded.entry).unwrap();
            let live_applied = live::apply_versioned(&mut live_ledger, index, &live_entry);
            assert_same(&applied, &live_applied);
            assert_eq!(encode_answers(&applied.answers), live::encode_response(&live_applied.answers));
            assert_eq!(decode_answers(&encode_answers(&applied.answers)).unwrap(), applied.answers);
            for (answer, live_answer) in applied.answers.iter().zip(&live_applied.answers) {
                assert_eq!(
                    answer.clone().map_err(|it| it.to_string()),
                    live_answer.clone().map_err(|it| it.to_string())
                );
            }
            assert_eq!(sections(&ledger), sections(&live_ledger));

            let (Applied { changes, .. }, now) = (applied, ledger.at());
            assert_same(
                &[Event::Applied { changes }, Event::TimerFired].map(|event| coordinator.handle(now, event, &ledger)),
                &[live::Event::Applied { changes: live_applied.changes }, live::Event::TimerFired]
                    .map(|event| live_coordinator.handle(now, event, &live_ledger)),
            );
            assert_eq!(coordinator.stats(), live_coordinator.stats());
        }
    }
}

#[test]
fn operations_and_upgrades_have_the_bytes_of_their_commands() {
    let (xid, note, summary, stage) = (xid(1), operator_note, String::new, RestoreStage::Resumed);
    let (resolution, seen, force) = (Resolution::Decide(Outcome::Aborted), 7.into(), true);
    let thaw = Thaw::new(xid, Outcome::Aborted, [].into(), note());
    let operation = |operation| VersionedEntry::operation(at(3), operation);
    for (released, command) in [
        (
            operation(Operation::Resolve { xid, resolution, note: note(), force, seen }),
            live::Command::Resolve { xid, resolution, note: note(), force, seen: Some(seen) },
        ),
        (
            operation(Operation::AdvanceRestore { stage, note: note(), summary: summary() }),
            live::Command::AdvanceRestore { stage, note: note(), summary: summary() },
        ),
        (operation(Operation::Thaw(thaw.clone())), live::Command::Thaw(thaw)),
        (
            VersionedEntry::set_version(at(3), note(), None),
            live::Command::SetVersion { note: note(), configured: None },
        ),
    ] {
        let entry = live::VersionedEntry::new(ClusterVersion::V5, live::Entry { at: at(3), commands: vec![command] });
        assert_eq!(live::VersionedEntry::decode(&released.encode()).unwrap(), entry);
        assert_eq!(entry.encode(), released.encode());
    }
}

#[test]
fn commands_beside_an_operation_are_ignored() {
    let advance =
        Operation::AdvanceRestore { stage: RestoreStage::Resumed, note: operator_note(), summary: String::new() };
    let mut entry = VersionedEntry::operation(at(0), advance);
    entry.entry.commands.push(Command::PresumeAbort { xid: xid(1) });
    let mut ledger = ledger_of_version_5();
    assert_eq!(ledger.apply_versioned(2, &entry).answers, [Err(Refusal::Closed)]);
    assert_eq!(ledger.outcome(xid(1)), None);
}

#[test]
fn keep_aborted_is_stored_as_a_remark() {
    let (xid, plan) = (xid(1), saga());
    let entry = Entry { at: at(0), commands: vec![Command::Submit { xid, plan: plan.clone(), tenant: None }] };
    let commands = vec![live::Command::Submit { xid, plan, tenant: None, keep_aborted: true }];
    let live_entry = live::Entry { at: at(0), commands };
    for version in [ClusterVersion::V4, ClusterVersion::V5] {
        let released = VersionedEntry::new(version, entry.clone()).with_remarks(vec![(xid, Remark::KeepAborted)]);
        assert_eq!(live::VersionedEntry::new(version, live_entry.clone()).encode(), released.encode());
    }
    assert_eq!(stored(ClusterVersion::V5, live_entry.clone()).entry, live_entry);
}

#[test]
fn frozen_work_is_refused_as_not_initialized() {
    let plan = RestorePlan::new((START_MS + 500) * 1_000, Secret([1; 32]), operator_note());
    let mut ledger = ledger_of_version_5().into_restored(&plan).unwrap();
    let entry = Entry { at: ledger.at(), commands: vec![Command::PresumeAbort { xid: xid(1) }] };
    let answers = ledger.apply(ledger.index() + 1, &entry).answers;
    assert_eq!(encode_answers(&answers), encode_answers(&[Err(Refusal::NotInitialized)]));

    let (mut coordinator, token) = (Coordinator::new(), CallToken(1));
    coordinator.handle(ledger.at(), Event::BecameLeader, &ledger);
    let effects =
        coordinator.handle(ledger.at(), Event::Request { token, request: Request::Retry { xid: xid(1) } }, &ledger);
    assert_eq!(effects, [Effect::Reply { token, reply: Reply::Refused(Refusal::FROZEN) }]);
}

#[test]
fn a_request_is_proposed_applied_and_answered() {
    let (mut ledger, mut coordinator, token) = (ledger_of_version_5(), Coordinator::new(), CallToken(1));
    coordinator.handle(at(0), Event::BecameLeader, &ledger);
    for (index, xid, reply) in [
        (2, xid(1), Reply::Done { xid: xid(1) }),
        (3, Xid::new(at(0).minus(100_000), 1, 2), Reply::Refused(Refusal::Expired)),
    ] {
        let reason = Reason::new(ReasonCode::Rollback, "");
        let request = Request::Rollback { xid, reason: reason.clone() };
        let effects = coordinator.handle(at(0), Event::Request { token, request }, &ledger);
        let [Effect::Propose { proposal, commands }] = &effects[..] else { panic!("{effects:?}") };
        assert_eq!(*commands, [Command::Abort { xid, reason }]);
        let answers = ledger.apply(index, &Entry { at: at(0), commands: commands.clone() }).answers;
        let effects = coordinator.handle(at(0), Event::ProposalApplied { proposal: *proposal, answers }, &ledger);
        assert_eq!(effects, [Effect::Reply { token, reply }]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Snapshots store remarks in the order in which they were applied.
    #[test]
    fn remarks_keep_their_order_and_have_no_answers(
        submitted in prop::collection::vec(0_u64..3, 0..4),
        remarked in prop::collection::vec((0_u64..3, 0_u32..3), 0..6),
    ) {
        let submit = |n: &u64| Command::Submit { xid: xid(*n), plan: saga(), tenant: None };
        let remark = |number| match number {
            0 => Remark::Call { number, settles: false, call: StepCall::default() },
            _ => Remark::KeepAborted,
        };
        let entry = Entry { at: at(0), commands: submitted.iter().map(submit).collect() };
        let remarks = remarked.into_iter().map(|(n, number)| (xid(n), remark(number))).collect();
        let bytes = VersionedEntry::new(ClusterVersion::V5, entry).with_remarks(remarks).encode();
        let entry = live::VersionedEntry::decode(&bytes).unwrap();
        prop_assert_eq!(live::apply_versioned(&mut ledger_of_version_5(), 2, &entry).answers.len(), submitted.len());
        prop_assert_eq!(entry.encode(), bytes);
    }
}
