//! What resources have lost, the sagas that wait because of it, and repairs.

use verdict_protocol::{
    ClusterVersion, Command, Effect, Event, KnownServer, KnownService, LogTime, LossRecord, LostCommit, LostWork,
    Outcome, Refusal, ResourceName, SagaPlan, ServerChange, ServerRecord, ServiceRecord, Settings, SettledItem,
    Settlement, Sighting, State, Survival, Tenure, UnclearPeriod, Xid, loss_revision, losses, marker_before,
};

use crate::{restore::saga, support::*};

fn seats() -> ResourceName {
    new_branch(1).resource
}

fn start(version: ClusterVersion, address: &str) -> Log {
    let resources = [(seats(), address.to_owned())].into();
    Log::of_version(version, Settings { resources, ..settings(RULES) })
}

fn first_branch_is_lost() -> LostCommit {
    LostCommit { key: None, decided_at: at(0), branches: vec![(1, seats(), Survival::Lost)] }
}

fn command(record: LossRecord) -> Command {
    Command::RecordLoss(Box::new(record))
}

fn service_has_lost(number: u64, xid: Xid) -> Command {
    command(LossRecord::Service(ServiceRecord {
        resource: seats(),
        service: KnownService { number, checked_until: at(number), latest: None },
        lost: vec![LostWork { xid, commit: first_branch_is_lost(), is_aborted: false }],
        periods: Vec::new(),
        action: None,
    }))
}

fn repair(log: &Log, xid: Xid) -> Command {
    let revision = loss_revision(losses(&log.ledger), xid).unwrap();
    command(LossRecord::Repair { xid, revision, note: operator_note() })
}

fn unrepaired(log: &Log) -> Vec<Xid> {
    let restored = restore(log.sections());
    assert_eq!(losses(&restored), losses(&log.ledger));
    let listed = losses(&restored).values().flat_map(|losses| &losses.commits);
    listed.filter(|(_, listed)| listed.confirmed_at.is_none()).map(|(xid, _)| *xid).collect()
}

/// A saga of two steps, of which the first is done.
fn with_half_a_saga(version: ClusterVersion, address: &str) -> Log {
    let mut log = start(version, address);
    let plan = SagaPlan { steps: saga().steps[..2].to_vec(), ..saga() };
    log.apply_ok(Command::Submit { xid: xid(1), plan, tenant: None, keep_aborted: false });
    log.apply_ok(vote(xid(1), 1, PREPARED));
    log
}

fn called_steps(effects: &[Effect]) -> Vec<u32> {
    let number = |effect: &Effect| if let Effect::Prepare { branch, .. } = effect { Some(branch.number) } else { None };
    effects.iter().filter_map(number).collect()
}

#[test]
fn a_saga_with_a_lost_step_commits_only_after_that_step_has_run_again() {
    let mut log = with_half_a_saga(ClusterVersion::V9, "stream");
    log.apply_ok(service_has_lost(1, xid(1)));
    assert_eq!(log.apply(service_has_lost(1, xid(2))), Err(Refusal::Mismatch), "it is late or repeated");
    let (mut leader, effects) = Leader::elected(log);
    assert_eq!(called_steps(&effects), [0; 0]);
    // An earlier leader had called the last step.
    leader.log.apply_ok(vote(xid(1), 2, PREPARED));
    leader.log.apply_ok(command(LossRecord::ConfirmService { resource: seats(), note: operator_note() }));
    assert_eq!((leader.log.outcome(xid(1)), unrepaired(&leader.log)), (None, vec![xid(1)]));

    let repair = repair(&leader.log, xid(1));
    let changes = leader.log.changes(repair.clone());
    assert_eq!(called_steps(&leader.handle(Event::Applied { changes })), [1]);
    assert_eq!((leader.log.changes(repair), leader.log.outcome(xid(1))), (Vec::new(), None));
    leader.replicate_vote(xid(1), 1, PREPARED);
    assert_eq!((leader.log.outcome(xid(1)), unrepaired(&leader.log)), (Some(Outcome::Committed), Vec::new()));
}

#[test]
fn an_aborted_saga_is_not_listed_for_a_lost_step_in_either_order() {
    for commands in [[service_has_lost(1, xid(1)), abort(xid(1))], [abort(xid(1)), service_has_lost(1, xid(1))]] {
        let mut log = with_half_a_saga(ClusterVersion::V9, "stream");
        commands.into_iter().for_each(|command| log.apply_ok(command));
        assert_eq!((log.outcome(xid(1)), unrepaired(&log)), (Some(Outcome::Aborted), Vec::new()));
    }
}

#[test]
fn a_repair_ends_a_heuristic_outcome_and_a_late_one_does_not_cover_a_new_loss() {
    let mut log = start(ClusterVersion::V9, "stream");
    log.apply_ok(prepare(xid(1), with_votes(&[(1, PREPARED)])));
    let item = SettledItem { branch: branch(xid(1), 1), settlement: Settlement::HeuristicHazard };
    log.apply_ok(Command::Settled { items: vec![item] });
    log.apply_ok(service_has_lost(1, xid(1)));
    assert!(log.ledger.needs_operator(xid(1)));
    let first = repair(&log, xid(1));
    log.apply_ok(first.clone());
    assert_eq!((log.ledger.status(xid(1)).state, unrepaired(&log)), (State::Ended, Vec::new()));

    log.apply_ok(service_has_lost(2, xid(1)));
    assert_eq!((log.apply(first), unrepaired(&log)), (Err(Refusal::Mismatch), vec![xid(1)]));
}

/// The record of a server whose predecessor was last seen at this time.
fn server_record(number: u64, last_seen_ms: u64, lost: &[Xid]) -> ServerRecord {
    let seen = |ms| Sighting { at: at(ms), ..Sighting::default() };
    let former = Tenure { first: seen(0), last: seen(last_seen_ms) };
    let server = KnownServer {
        number,
        present: Tenure { first: seen(last_seen_ms + 1), last: seen(last_seen_ms + 1) },
        change: Some(ServerChange { former, ..ServerChange::default() }),
        ..KnownServer::default()
    };
    let commits = lost.iter().map(|xid| (*xid, first_branch_is_lost())).collect();
    ServerRecord { commits, ..ServerRecord::new(seats(), server) }
}

#[test]
fn an_older_copy_withdraws_what_was_listed_about_later_servers() {
    let mut log = start(ClusterVersion::V9, "database");
    let periods = vec![UnclearPeriod { first: None, last: at(300), why: String::new() }];
    log.apply_ok(Command::RecordServer(Box::new(server_record(1, 100, &[xid(1)]))));
    log.apply_ok(Command::RecordServer(Box::new(ServerRecord { periods, ..server_record(2, 300, &[xid(2), xid(3)]) })));
    let copy = command(LossRecord::OlderCopy { record: server_record(3, 400, &[xid(3)]), made_at: at(200) });
    log.apply_ok(copy.clone());
    assert_eq!(log.apply(copy), Err(Refusal::Mismatch));
    assert_eq!((unrepaired(&log), losses(&log.ledger)[&seats()].periods.len()), (vec![xid(1), xid(3)], 0));
}

#[test]
fn a_marker_counts_after_its_entry_and_only_for_its_server() {
    let mut log = start(ClusterVersion::V9, "database");
    for (number, ms) in [(1, 1_000), (2, 2_000)] {
        log.advance_to(ms + 10);
        log.apply_ok(command(LossRecord::Marker { record: server_record(number, 0, &[]), marker: at(ms) }));
    }
    let before = |log: &Log, ms| marker_before(&restore(log.sections()), &seats(), at(ms));
    let found: [Option<LogTime>; 3] = [1_010, 2_010, 2_011].map(|ms| before(&log, ms));
    assert_eq!(found, [None, Some(at(1_000)), Some(at(2_000))]);
    log.apply_ok(Command::RecordServer(Box::new(server_record(3, 2_500, &[]))));
    assert_eq!(before(&log, 3_000), None);
}

#[test]
fn at_version_8_a_listed_transaction_is_decided_as_before() {
    let mut log = with_half_a_saga(ClusterVersion::V8, "database");
    log.apply_ok(Command::RecordServer(Box::new(server_record(1, 100, &[xid(1)]))));
    log.apply_ok(vote(xid(1), 2, PREPARED));
    assert_eq!((log.outcome(xid(1)), unrepaired(&log)), (Some(Outcome::Committed), vec![xid(1)]));
}
