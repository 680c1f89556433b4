//! What programs know of the actions in the audit log, which keeps only 10,000 records.

use verdict_protocol::{
    AuditRecord, BackupEnd, ClusterVersion, Command, Entry, Fact, Fingerprint, MemberStep, OperatorNote, Outcome,
    PointKind, Refusal, Resolution, ResourceName, RestorePlan, Secret, Settings, Settlement, Vote, apply_versioned,
};

use crate::support::*;

const END: BackupEnd = BackupEnd { at: verdict_protocol::LogTime::from_millis(1_234), is_recent: true };

fn bank() -> ResourceName {
    "bank".try_into().unwrap()
}

fn steps() -> Vec<MemberStep> {
    vec![
        MemberStep::Add { node: 4, address: "[::1]:7404".to_owned() },
        MemberStep::Remove { node: 1 },
        MemberStep::Move { node: 2, address: "b:1".to_owned() },
    ]
}

fn append(log: &mut Log, format: ClusterVersion, commands: Vec<Command>) -> Vec<Result<(), Refusal>> {
    log.index += 1;
    apply_versioned(&mut log.ledger, log.index, &stored(format, Entry { at: log.now, commands })).answers
}

fn upgrade(log: &mut Log) {
    append(log, ClusterVersion::V9, vec![Command::SetVersion { note: operator_note(), configured: None }]);
}

/// The texts are those of release 0.1.5.
fn actions(incarnation: u64) -> Vec<Command> {
    let audit =
        |action: &str, fact| Command::Audit { note: operator_note(), action: action.to_owned(), fact: Some(fact) };
    let doubt = OperatorNote { who: "a late XA error".to_owned(), why: format!("{}, branch 2", xid(9)) };
    vec![
        audit("dumped bank, gone at the point p1", Fact::Point { kind: PointKind::Dumps, databases: [bank()].into() }),
        audit(
            "began to change the members: add node 4 at [::1]:7404, remove node 1, move node 2 to b:1",
            Fact::MembersChange(steps()),
        ),
        audit(&format!("ran restore finish for incarnation {incarnation}"), Fact::RestoreFinishRan { incarnation }),
        Command::Audit {
            note: doubt,
            action: "hazard: branch 2".to_owned(),
            fact: Some(Fact::LateDoubt(branch(xid(9), 2))),
        },
    ]
}

/// Each has seen another state than the present one.
fn repeated_resolutions(note: &OperatorNote) -> Vec<Command> {
    let resolutions =
        [Resolution::Decide(Outcome::Aborted), Resolution::Settle { number: 1, settlement: Settlement::Done }];
    let seen = Some(Fingerprint::from(0));
    resolutions
        .map(|resolution| Command::Resolve { xid: xid(1), resolution, note: note.clone(), force: false, seen })
        .into()
}

/// A ledger with one action of each kind, but no restore.
fn with_actions(version: ClusterVersion) -> Log {
    let initial = Settings { resources: [(bank(), "database".to_owned())].into(), ..settings(RULES) };
    let mut log = Log::of_version(version, initial.clone());
    append(&mut log, version, vec![prepare(xid(1), listed(&[1, 2])), vote(xid(1), 1, Vote::Prepared)]);
    for repeat in repeated_resolutions(&operator_note()) {
        let Command::Resolve { xid, resolution, note, force, .. } = repeat else { unreachable!() };
        assert_eq!(
            append(&mut log, version, vec![Command::Resolve { xid, resolution, note, force, seen: None }]),
            [Ok(())]
        );
    }
    let mut settings = initial;
    settings.rules.max_open += 1;
    let summary = "limits.open: 1000 is now 1001".to_owned();
    let change =
        Command::ChangeSettings { based_on: log.ledger.settings_version(), settings, note: operator_note(), summary };
    // One entry, so that the change shares its index with other records.
    append(&mut log, version, [vec![change], actions(1)].concat());
    log
}

fn push_out_the_records(log: &mut Log) {
    let filler =
        |number: u32| Command::Audit { note: operator_note(), action: format!("retried {number}"), fact: None };
    for number in 0..10_000 {
        append(log, ClusterVersion::V9, vec![filler(number)]);
    }
    assert!(log.ledger.audit().all(|record| record.action.starts_with("retried")));
    log.ledger = restore(log.sections());
}

fn assert_facts(log: &mut Log, records: &[AuditRecord]) {
    let facts = log.ledger.facts().into_owned();
    assert_eq!([PointKind::Dumps, PointKind::Logs].map(|kind| facts.last_point(&bank(), kind)), [Some(at(0)), None]);
    assert_eq!(facts.late_doubts()[&branch(xid(9), 2)].text, "hazard: branch 2");
    assert!(facts.is_latest_members_change(&steps(), &operator_note()));
    assert!(!facts.is_latest_members_change(&steps()[1..], &operator_note()));
    assert_eq!([1, 2].map(|incarnation| facts.has_restore_finish_run(incarnation)), [true, false]);
    let changes = records.iter().filter(|record| facts.is_settings_change(record));
    assert_eq!(changes.map(|record| &record.action).collect::<Vec<_>>(), ["limits.open: 1000 is now 1001"]);

    let version = log.ledger.version();
    let another = OperatorNote { who: "bob".to_owned(), ..operator_note() };
    for (note, answer) in [(operator_note(), Ok(())), (another, Err(Refusal::Mismatch))] {
        for repeat in repeated_resolutions(&note) {
            assert_eq!(append(log, version, vec![repeat]), std::slice::from_ref(&answer));
        }
    }
}

#[test]
fn each_fact_outlives_ten_thousand_further_records() {
    for version in [ClusterVersion::V8, ClusterVersion::V9] {
        let mut log = with_actions(version);
        let records: Vec<_> = log.ledger.audit().cloned().collect();
        assert_facts(&mut log, &records);
        upgrade(&mut log);
        push_out_the_records(&mut log);
        assert_facts(&mut log, &records);
    }
}

#[test]
fn the_end_of_a_restored_backup_outlives_them_too() {
    for version in [ClusterVersion::V8, ClusterVersion::V9] {
        let mut log = with_actions(version);
        let mut plan = RestorePlan::new(at(5).as_millis() * 1_000, Secret([1; 32]), operator_note());
        plan.backup_end = Some(END);
        log.ledger = log.ledger.into_restored(&plan).unwrap();
        log.index = log.ledger.index();
        assert_eq!(log.ledger.facts().backup_end(plan.now_us), Some(END));
        upgrade(&mut log);
        push_out_the_records(&mut log);
        assert_eq!([plan.now_us, 1].map(|incarnation| log.ledger.facts().backup_end(incarnation)), [Some(END), None]);
    }
}

#[test]
fn from_version_9_the_wording_of_a_record_means_nothing() {
    let mut log = with_actions(ClusterVersion::V9);
    let before = log.ledger.facts().into_owned();
    let untyped = |action: &str| Command::Audit { note: operator_note(), action: action.to_owned(), fact: None };
    let texts = ["recorded the log positions of bank at the point p2", "limits.open: 1 is now 2"];
    append(&mut log, ClusterVersion::V9, texts.map(untyped).into());
    assert_eq!(*log.ledger.facts(), before);
    assert!(!before.is_settings_change(log.ledger.audit().next().unwrap()));
}

#[test]
fn an_action_that_the_upgrade_overtakes_keeps_its_fact() {
    let mut log = with_actions(ClusterVersion::V8);
    upgrade(&mut log);
    append(&mut log, ClusterVersion::V8, actions(2));
    assert!(log.ledger.facts().has_restore_finish_run(2));
}

#[test]
fn resolutions_are_dropped_once_their_transaction_has_expired() {
    let mut log = with_actions(ClusterVersion::V9);
    append(&mut log, ClusterVersion::V9, vec![settle(xid(1), 2)]);
    let has_resolution = |log: &Log| format!("{:?}", log.ledger.facts()).contains(&format!("{:?}", xid(1)));
    assert!(has_resolution(&log));
    log.now = at(100_000);
    append(&mut log, ClusterVersion::V9, actions(1));
    assert!(!has_resolution(&log));
}
