//! Postdated xids, and the remarks of entries.

use verdict_protocol::{
    Answer, ClusterId, ClusterVersion, Command, Entry, Ledger, Outcome, Refusal, Remark, RestoreStage, Rules, SagaPlan,
    Secret, Settings, State, StepCall, Xid, apply_versioned,
};

use crate::{
    restore::{assert_frozen, restored, saga},
    support::*,
};

const DAY_MS: u64 = 86_400_000;

impl Log {
    fn of_version_5() -> Self {
        Self::of_version(ClusterVersion::V5, settings(RULES))
    }

    pub(crate) fn of_version(version: ClusterVersion, settings: Settings) -> Self {
        let mut log = Self { ledger: Ledger::new(), index: 1, now: at(0) };
        let commands = vec![Command::InitCluster { cluster: ClusterId([7; 16]), secret: Secret([9; 32]), settings }];
        apply_versioned(&mut log.ledger, 1, &stored(version, Entry { at: log.now, commands }));
        log
    }

    /// Applies a command with remarks, as the log stores them. A snapshot afterwards has the same state.
    fn remark(&mut self, command: Command, remarks: impl Into<Vec<(Xid, Remark)>>) -> Answer {
        let remarks = remarks.into().into_iter().map(|(xid, remark)| Command::Remark { xid, remark });
        let entry = stored(ClusterVersion::V5, Entry { at: self.now, commands: remarks.chain([command]).collect() });
        self.index += 1;
        let answer = apply_versioned(&mut self.ledger, self.index, &entry).answers.remove(0);
        self.ledger.take_ended_sagas();
        assert_eq!(format!("{:?}", restore(self.sections())), format!("{:?}", self.ledger));
        answer
    }

    fn abort_and_undo(&mut self, xid: Xid) {
        for command in [abort(xid), settle(xid, 2), settle(xid, 1)] {
            self.remark(command, []).unwrap();
        }
    }
}

fn submit(xid: Xid) -> Command {
    Command::Submit { xid, plan: SagaPlan { key: Some(key("order")), ..saga() }, tenant: None, keep_aborted: false }
}

#[test]
fn a_postdated_xid_is_judged_by_its_real_birth_and_holds_the_horizon_only_after_its_date() {
    let (mut log, long) = (Log::of_version_5(), xid(1).postdated(DAY_MS));
    let horizon = |log: &Log| log.ledger.settled_horizon(&new_branch(1).resource);
    assert!(matches!(log.apply(submit(xid_created_at(5_000, 2).postdated(DAY_MS))), Err(Refusal::Skewed { .. })));
    assert!(matches!(Log::new().apply(submit(long)), Err(Refusal::Skewed { .. })), "version 4 knows none");
    log.remark(submit(long), []).unwrap();
    log.advance_to(DAY_MS);
    assert_eq!(horizon(&log), log.ledger.horizon());
    log.advance_to(9 * DAY_MS);
    assert_eq!((horizon(&log), long.created_at()), (at(32 * 3_600_000), at(32 * 3_600_000)));

    let (mut log, long) = (Log::of_version_5(), xid(1).postdated(DAY_MS));
    log.remark(submit(long), []).unwrap();
    log.abort_and_undo(long);
    assert_eq!(log.outcome(long), Some(Outcome::Aborted));
    log.advance_to(30_000);
    assert_eq!((log.ledger.outcome_count(), log.ledger.status(long).state), (0, State::Expired));
    assert_eq!(log.apply(submit(long)), Err(Refusal::Expired), "it does not run again before its date");
}

#[test]
fn a_restore_freezes_the_long_sagas_of_the_lost_cluster_and_no_new_ones() {
    let (mut log, known, lost) = (Log::of_version_5(), xid(1).postdated(7 * DAY_MS), xid_created_at(900, 2));
    assert_frozen(&restored(&log.ledger, at(1_000), RestoreStage::Released).log, lost.postdated(7 * DAY_MS));
    log.remark(submit(known), []).unwrap();
    let mut leader = restored(&log.ledger, at(1_000), RestoreStage::Released);
    assert_eq!(leader.log.ledger.frozen().collect::<Vec<_>>(), [known]);
    let new = Xid::new(leader.log.now, 0, 3).postdated(DAY_MS);
    leader.log.apply_ok(Command::Submit { xid: new, plan: saga(), tenant: None, keep_aborted: false });
}

#[test]
fn a_key_that_keeps_an_abort_outlasts_the_outcome_and_is_free_after_its_retention() {
    let mut log = Log::of_version_5();
    let plan = SagaPlan { key: Some(key("order")), ..saga() };
    let keeping = |xid| Command::Submit { xid, plan: plan.clone(), tenant: None, keep_aborted: true };
    log.remark(keeping(xid(1)), []).unwrap();
    assert!(log.remark(keeping(xid(2)), []).is_err());
    log.abort_and_undo(xid(1));
    assert!(log.sections().iter().all(|(name, _)| !name.starts_with("remarks")), "nothing is left of either");
    log.advance_to(30_000);
    let (holder, outcome) = log.ledger.key_holder(&key("order")).unwrap();
    assert_eq!((holder, log.outcome(holder), outcome.unwrap().value()), (xid(1), None, Outcome::Aborted));
    log.advance_to(300_000);
    log.apply_ok(submit(xid_created_at(300_000, 3)));
}

#[test]
fn a_later_remark_on_a_call_replaces_an_earlier_one_until_the_call_has_ended() {
    let mut log = Log::of_version_5();
    log.remark(submit(xid(1)), []).unwrap();
    for (attempts, has_ended, expected) in [(1, false, 1), (2, true, 2), (3, true, 2), (1, false, 2)] {
        let call = StepCall { attempts, ended_at: has_ended.then_some(at(5)), ..StepCall::default() };
        log.remark(submit(xid(1)), [(xid(1), Remark::Call { number: 1, settles: false, call })]).unwrap();
        let saga = log.ledger.saga_record(xid(1)).unwrap();
        assert_eq!((saga.call(1, false).unwrap().attempts, saga.call(1, true)), (expected, None));
    }
    assert_eq!(log.ledger.open_bytes(), 9);
    log.abort_and_undo(xid(1));
    assert_eq!(log.ledger.open_bytes(), 0);
}

#[test]
fn sagas_that_wait_are_stored_again_only_when_one_of_their_hour_changes() {
    let mut log = Log::of_version_5();
    let long = |number| xid(number).postdated(if number % 2 == 0 { DAY_MS } else { 7 * DAY_MS });
    let start = |log: &mut Log, xid| {
        let remark = Remark::Call { number: 1, settles: false, call: StepCall::default() };
        log.remark(Command::Submit { xid, plan: saga(), tenant: None, keep_aborted: false }, [(xid, remark)]).unwrap();
    };
    (1..=130).for_each(|number| start(&mut log, long(number)));
    let mut stored = log.sections();
    let all: usize = stored.iter().map(|(_, body)| body.len()).sum();
    let mut new_bytes = |log: &Log| -> usize {
        let before = std::mem::replace(&mut stored, log.sections());
        assert_eq!(stored, sections(&restore(stored.clone())), "every node has the same sections");
        let is_new = |name: &String| before.iter().all(|(old, _)| old != name);
        assert!(stored.iter().all(|section| is_new(&section.0) || before.contains(section)));
        stored.iter().filter(|(name, _)| is_new(name)).map(|(_, body)| body.len()).sum()
    };

    start(&mut log, xid(500));
    assert!(new_bytes(&log) < all / 20);
    log.remark(abort(long(2)), []).unwrap();
    assert!((all / 3..all * 2 / 3).contains(&new_bytes(&log)));
    for number in [2, 4] {
        log.abort_and_undo(long(number));
        new_bytes(&log);
    }
    assert_eq!(log.sections().iter().filter(|(name, _)| name.contains("-part-")).count(), 2, "63 are too few");
}

#[test]
fn from_version_6_only_steps_are_exempt_from_the_limit_at_a_resource() {
    for (version, is_exempt) in [(ClusterVersion::V5, true), (ClusterVersion::V6, false)] {
        let mut log = Log::of_version(version, settings(Rules { max_open_per_resource: 1, ..RULES }));
        let long = |number| xid(number).postdated(DAY_MS);
        log.remark(enlist(long(1), &[1]), []).unwrap();
        for command in [enlist(long(2), &[1]), prepare(long(3), listed(&[1])), enlist(xid(4), &[1])] {
            assert_eq!(log.remark(command, []).is_ok(), is_exempt);
        }
        log.remark(submit(long(5)), []).unwrap();
    }
}

#[test]
fn from_version_6_a_step_keeps_the_kind_of_its_resource() {
    let with =
        |kind: &str| Settings { resources: [(new_branch(1).resource, kind.to_owned())].into(), ..settings(RULES) };
    let change = || Command::ChangeSettings {
        based_on: 1,
        settings: with("signal"),
        note: operator_note(),
        summary: String::new(),
    };
    for (version, may_change) in [(ClusterVersion::V5, true), (ClusterVersion::V6, false)] {
        let mut log = Log::of_version(version, with("web"));
        log.remark(submit(xid(1)), []).unwrap();
        assert_eq!(log.remark(change(), []).is_ok(), may_change);
        log.abort_and_undo(xid(1));
        log.remark(change(), []).unwrap();
    }
}
