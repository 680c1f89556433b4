//! Backups, the frozen window of a restored ledger, and thawing.

use verdict_protocol::{
    Backup, ClusterVersion, Command, Conclusion, Effect, Entry, Event, Evidence, Instance, Instruction, Ledger,
    LogTime, Outcome, PlannedStep, Reason, ReasonCode, Refusal, Reply, ReplyWhen, Request, Resolution, RestoreError,
    RestorePlan,
    RestoreStage::{self, Closed, Paused, Released, Resumed},
    Role, Rules, SagaPlan, Secret, SessionName, SessionRef, State, StepKind, StepOrder, Thaw, Token, Xid,
    apply_versioned,
};

use crate::support::*;

const DAY_MS: u64 = 86_400_000;

fn backup_file(ledger: &Ledger) -> Vec<u8> {
    Backup::new(ledger.clone(), [(1, "a:1".to_owned())].into(), [].into()).encode()
}

/// Restores a backup three days after its cluster stopped, and goes on to `stage`.
pub(crate) fn restored(backup: &Ledger, stopped_at: LogTime, stage: RestoreStage) -> Leader {
    let now = stopped_at.plus(3 * DAY_MS);
    let secret = Secret([now.as_millis().to_le_bytes()[0]; 32]);
    let mut plan = RestorePlan::new(now.as_millis() * 1_000, secret, operator_note());
    plan.stopped_at = stopped_at;
    let ledger = Backup::decode(&backup_file(backup)).unwrap().ledger.into_restored(&plan).unwrap();
    let (mut leader, effects) = Leader::elected(Log { index: ledger.index(), ledger: restore(sections(&ledger)), now });
    assert_eq!(effects, [], "a paused cluster calls nobody");
    for next in [Resumed, Released, Closed].into_iter().filter(|next| *next <= stage) {
        leader.advance(next).unwrap();
    }
    leader
}

impl Leader {
    fn operate(&mut self, command: Command) -> Result<Vec<Effect>, Refusal> {
        let entry = stored(ClusterVersion::V5, Entry { at: self.log.now, commands: vec![command] });
        self.log.index += 1;
        let mut applied = apply_versioned(&mut self.log.ledger, self.log.index, &entry);
        let reread = restore(self.log.sections());
        assert_eq!(format!("{reread:?}"), format!("{:?}", self.log.ledger), "a snapshot has the same state");
        applied.answers.remove(0)?;
        Ok(actions(self.handle(Event::Applied { changes: applied.changes })))
    }

    fn advance(&mut self, stage: RestoreStage) -> Result<Vec<Effect>, Refusal> {
        self.operate(Command::AdvanceRestore { stage, note: operator_note(), summary: String::new() })
    }

    pub(crate) fn thaw(&mut self, thaw: &Thaw) -> Result<Vec<Effect>, Refusal> {
        self.operate(Command::Thaw(thaw.clone()))
    }
}

/// No election, call or command changes the transaction or calls a branch, so no sequence of them does.
pub(crate) fn assert_frozen(log: &Log, xid: Xid) {
    let (mut leader, effects) = Leader::elected(log.clone());
    assert_eq!(effects, []);
    for branch in [1, 2, 3].map(|number| branch(xid, number)) {
        let wait = reply(1, Reply::Instruction { branch, order: Instruction::Wait });
        assert_eq!(leader.request(1, Request::Inquire { branch, held_ms: u64::MAX }), [wait]);
        assert!(!log.ledger.is_left_over(branch));
    }
    let refused = [reply(2, Reply::Refused(Refusal::Frozen))];
    assert_eq!(leader.commit(2, xid, listed(&[1, 2])), refused);
    for request in [
        Request::Rollback { xid, reason: Reason::new(ReasonCode::Rollback, "") },
        Request::Submit {
            xid,
            plan: saga(),
            tenant: None,
            keep_aborted: false,
            notes: Vec::new(),
            reply_when: ReplyWhen::Ended,
        },
        Request::Retry { xid },
    ] {
        assert_eq!(leader.request(2, request), refused);
    }
    assert_eq!(leader.coordinator.frozen_count(log.now, &log.ledger), 1);
    let fenced = Some(SessionRef { name: till(), epoch: 1 });
    for command in [
        begin(xid, None, None),
        enlist(xid, &[3]),
        prepare(xid, with_votes(&[(1, PREPARED), (2, PREPARED)])),
        Command::Prepare {
            xid,
            branches: listed(&[1]),
            vote_timeout_ms: 1,
            delegate: None,
            session: fenced,
            tenant: None,
        },
        vote(xid, 2, PREPARED),
        vote(xid, 1, REFUSED),
        abort(xid),
        settle(xid, 1),
        Command::PresumeAbort { xid },
        Command::Conclude { branch: branch(xid, 3), conclusion: Conclusion::Fenced(None) },
        Command::Resolve {
            xid,
            resolution: Resolution::Decide(Outcome::Aborted),
            note: operator_note(),
            force: true,
            seen: None,
        },
        Command::Forget { xid, note: operator_note(), force: true },
    ] {
        assert_eq!(leader.log.apply_all(vec![command.clone()]), (vec![Err(Refusal::Frozen)], vec![]), "{command:?}");
    }
    assert_eq!(leader.log.changes(open_session(9)), []);
    assert_eq!(leader.log.ledger.status(xid), log.ledger.status(xid));
}

fn till() -> SessionName {
    "till".to_owned().try_into().unwrap()
}

fn open_session(instance: u8) -> Command {
    Command::OpenSession { name: till(), instance: Instance([instance; 16]) }
}

fn begin(xid: Xid, text: Option<&str>, epoch: Option<u64>) -> Command {
    let session = epoch.map(|epoch| SessionRef { name: till(), epoch });
    Command::Begin { xid, timeout_ms: 5_000, key: text.map(key), session, tenant: None }
}

/// Two steps and a pivot.
pub(crate) fn saga() -> SagaPlan {
    let step =
        |(number, kind)| PlannedStep { branch: new_branch(number), order: StepOrder { kind, ..StepOrder::default() } };
    let steps = [(1, StepKind::Step), (2, StepKind::Step), (3, StepKind::Pivot)].map(step).into();
    SagaPlan { steps, time_limit_ms: 5_000, key: None, undo_at_once: false, sender_commits: false }
}

fn forced(outcome: Outcome, found: &[(u32, Evidence)]) -> Thaw {
    let branches = found.iter().map(|(number, evidence)| ((*number, new_branch(1).resource), *evidence)).collect();
    let mut thaw = Thaw::new(xid(1), outcome, branches, operator_note());
    thaw.force = true;
    thaw
}

#[test]
fn a_decided_commit_settles_once_the_cluster_resumes() {
    let mut log = Log::new();
    log.apply_ok(prepare(xid(1), with_votes(&[(1, PREPARED)])));
    let mut leader = restored(&log.ledger, at(10), Paused);
    assert_eq!(leader.log.ledger.check_stage(Closed), Err(RestoreError::Paused));
    assert_eq!(leader.advance(Resumed), Ok(vec![send_outcome(xid(1), 1, leader.outcome(xid(1)))]));
    assert_eq!(leader.advance(Resumed), Ok(vec![]));
}

#[test]
fn a_last_vote_decides_nothing_after_a_restore() {
    let mut log = Log::new();
    log.apply_all(vec![prepare(xid(1), listed(&[1, 2])), vote(xid(1), 1, PREPARED)]);
    let mut leader = restored(&log.ledger, at(10), Released);
    assert_frozen(&leader.log, xid(1));
    assert_eq!(leader.advance(Closed), Err(Refusal::Closed));
    let against = forced(Outcome::Committed, &[(1, Evidence::RolledBack), (2, Evidence::Prepared)]);
    assert_eq!(leader.log.ledger.check_thaw(&against), Err(RestoreError::OtherOutcome(Outcome::Aborted)));
}

#[test]
fn a_commit_after_the_backup_waits_and_its_evidence_is_kept() {
    let log = Log::new();
    let mut leader = restored(&log.ledger, at(10), Released);
    assert_frozen(&leader.log, xid(1));
    assert_eq!(leader.log.ledger.horizon(), log.ledger.horizon());
    assert_eq!(leader.log.ledger.status(xid(1)).state, State::Voting);
    leader.thaw(&forced(Outcome::Aborted, &[(1, Evidence::Committed)])).unwrap_err();
    let thaw = forced(Outcome::Committed, &[(2, Evidence::Prepared)]);
    assert!(matches!(leader.thaw(&thaw).unwrap()[..], [Effect::SendOutcome { .. }]));
    assert_eq!(leader.thaw(&thaw), Ok(vec![]));
}

#[test]
fn the_window_covers_clients_whose_clocks_are_ahead() {
    let mut leader = restored(&Log::with(Rules::default()).ledger, at(10), Resumed);
    assert_frozen(&leader.log, xid_created_at(240_000, 1));
    assert_frozen(&leader.log, xid_created_at(300_010, 1));
    leader.log.apply_ok(enlist(xid_created_at(300_011, 1), &[1]));
}

#[test]
fn a_pivot_without_a_record_undoes_nothing() {
    let mut log = Log::new();
    log.apply_ok(Command::Submit { xid: xid(1), plan: saga(), tenant: None, keep_aborted: false });
    log.apply_all(vec![vote(xid(1), 1, PREPARED), vote(xid(1), 2, PREPARED)]);
    let leader = restored(&log.ledger, at(10), Released);
    assert_frozen(&leader.log, xid(1));
    let mut thaw = forced(Outcome::Aborted, &[(3, Evidence::RolledBack)]);
    thaw.force = false;
    assert!(matches!(leader.log.ledger.check_thaw(&thaw), Err(RestoreError::NeedsForce(_))));
}

#[test]
fn a_decided_saga_waits_and_skips_the_steps_that_people_finished() {
    let mut log = Log::new();
    log.apply_all(vec![
        Command::Submit { xid: xid(1), plan: saga(), tenant: None, keep_aborted: false },
        abort(xid(1)),
    ]);
    let mut leader = restored(&log.ledger, at(10), Released);
    assert_frozen(&leader.log, xid(1));
    let mut thaw = forced(Outcome::Aborted, &[]);
    thaw.finished.insert(2);
    assert_eq!(leader.thaw(&thaw), Ok(vec![send_outcome(xid(1), 1, leader.outcome(xid(1)))]));
    assert_eq!(leader.log.ledger.check_thaw(&thaw), Ok(false), "a repeat");
    thaw.finished.insert(1);
    assert_eq!(leader.log.ledger.check_thaw(&thaw), Err(RestoreError::Called(1)));
}

#[test]
fn a_lost_key_waits_for_the_release() {
    let mut log = Log::new();
    log.apply_all(vec![begin(xid(2), Some("kept"), None), prepare(xid(2), Vec::new())]);
    let (mut leader, new) = (restored(&log.ledger, at(10), Resumed), xid_created_at(3 * DAY_MS, 3));
    assert_eq!(leader.log.apply(begin(new, Some("kept"), None)), Err(Refusal::KeyTaken { holder: xid(2) }));
    assert_eq!(leader.log.apply(begin(new, Some("lost"), None)), Err(Refusal::Frozen));
    assert_eq!(leader.log.apply(open_session(1)), Err(Refusal::Frozen));
    let mut thaw = forced(Outcome::Committed, &[]);
    thaw.key = Some(key("lost"));
    leader.thaw(&thaw).unwrap();
    leader.advance(Released).unwrap();
    assert_eq!(leader.log.apply(begin(new, Some("lost"), None)), Err(Refusal::KeyTaken { holder: xid(1) }));
    leader.log.apply_ok(begin(new, Some("other"), None));
}

#[test]
fn two_restores_of_one_backup_share_no_epoch_credential_or_token() {
    let mut settings = settings(RULES);
    settings.tokens.insert("ada".to_owned(), Token::issue(Role::Admin, "ada", [1; 32]).0);
    let mut log = Log::with_settings(settings);
    log.apply_all(vec![open_session(1), begin(xid(1), None, Some(1))]);
    let [mut first, mut second] = [10, 20].map(|ms| restored(&log.ledger, at(ms), Released).log);
    assert_frozen(&first, xid(1));
    first.apply_ok(open_session(2));
    second.apply_ok(open_session(3));
    for (earlier, instance) in [(&log.ledger, 1), (&first.ledger, 2)] {
        assert!(second.ledger.incarnation() > earlier.index());
        assert!(!second.ledger.admits(branch(xid(1), 1), &earlier.credential(branch(xid(1), 1)).unwrap()));
        let (epoch, _) = earlier.session(&till(), Instance([instance; 16])).unwrap();
        assert_eq!(second.apply(begin(xid_created_at(DAY_MS, 2), None, Some(epoch))), Err(Refusal::Fenced));
    }
    assert!(second.ledger.settings().tokens.is_empty());
}

#[test]
fn a_late_branch_waits_after_the_close_and_another_restore() {
    let mut first = restored(&Log::new().ledger, at(10), Closed);
    first.thaw(&forced(Outcome::Committed, &[(1, Evidence::Prepared)])).unwrap();
    first.replicate_ack(xid(1), 1);
    first.log.advance_to(9 * DAY_MS);
    assert_eq!(first.log.ledger.outcome_count(), 0);
    let mut second = restored(&first.log.ledger, first.log.now, Closed);
    assert_frozen(&second.log, xid(2));
    assert_eq!(second.log.ledger.status(xid(2)).state, State::Expired);
    let commit = Instruction::Commit(second.outcome(xid(1)));
    assert_eq!([1, 2].map(|it| second.log.ledger.instruction(branch(xid(1), it))), [commit, Instruction::Wait]);
    second.thaw(&forced(Outcome::Aborted, &[(2, Evidence::Prepared)])).unwrap_err();
    second.thaw(&forced(Outcome::Committed, &[(2, Evidence::Prepared)])).unwrap();
    assert_eq!(second.log.ledger.instruction(branch(xid(1), 2)), commit);
}

#[test]
fn every_truncation_and_every_flipped_bit_of_a_backup_is_refused() {
    let file = backup_file(&Log::new().ledger);
    Backup::decode(&file).unwrap();
    for place in 0..file.len() {
        Backup::decode(&file[..place]).unwrap_err();
        for bit in 0..8 {
            let mut damaged = file.clone();
            damaged[place] ^= 1 << bit;
            Backup::decode(&damaged).unwrap_err();
        }
    }
}
