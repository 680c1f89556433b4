//! The identities of databases in the ledger.

use verdict_protocol::{
    ClusterVersion, Command, Entry, KnownIdentity, KnownServer, LostCommit, Refusal, ResourceName, ServerRecord,
    Settings, Survival, apply_versioned, known_identity, losses,
};

use crate::support::*;

#[test]
fn a_doubt_outlasts_late_records_and_snapshots_and_ends_with_its_resource() {
    let bank = ResourceName::try_from("bank").unwrap();
    let resources = [(bank.clone(), "database".to_owned())].into();
    let mut ledger = Log::of_version(ClusterVersion::V7, Settings { resources, ..settings(RULES) }).ledger;
    let entry = |command| Entry { at: at(0), commands: vec![command] };
    let record = |number, is_doubted| Command::RecordIdentity {
        resource: bank.clone(),
        identity: KnownIdentity { number, found: "7/1".to_owned(), is_doubted, used_confirmation: None },
    };
    let based_on = ledger.settings_version();
    let remove =
        Command::ChangeSettings { based_on, settings: settings(RULES), note: operator_note(), summary: String::new() };
    for (index, (command, answer, is_doubted)) in (2..).zip([
        (record(1, false), Ok(()), Some(false)),
        (record(2, true), Ok(()), Some(true)),
        (record(1, false), Err(Refusal::Mismatch), Some(true)),
        (record(2, false), Err(Refusal::Mismatch), Some(true)),
        (remove, Ok(()), None),
        (record(1, false), Ok(()), None),
    ]) {
        assert_eq!(apply_versioned(&mut ledger, index, &stored(ClusterVersion::V7, entry(command))).answers, [answer]);
        ledger = restore(sections(&ledger));
        assert_eq!(known_identity(&ledger, &bank).map(|known| known.is_doubted), is_doubted, "entry {index}");
    }
    let too_early = entry(record(1, false));
    std::panic::catch_unwind(|| stored(ClusterVersion::V6, too_early)).expect_err("older nodes could not read it");
}

#[test]
fn losses_outlast_late_records_and_snapshots_and_end_a_week_after_their_confirmation() {
    const WEEK_MS: u64 = 7 * 24 * 3_600_000;
    let bank = ResourceName::try_from("bank").unwrap();
    let resources = [(bank.clone(), "database".to_owned())].into();
    let mut ledger = Log::of_version(ClusterVersion::V8, Settings { resources, ..settings(RULES) }).ledger;
    let identity = |number, used: Option<&str>| KnownIdentity {
        number,
        found: "7/2".to_owned(),
        is_doubted: used.is_none(),
        used_confirmation: used.map(str::to_owned),
    };
    let record = |number, identity, lost: &[u64]| {
        let commit = LostCommit { key: None, decided_at: at(0), branches: vec![(1, bank.clone(), Survival::Lost)] };
        let commits = lost.iter().map(|number| (xid(*number), commit.clone())).collect();
        let record = ServerRecord::new(bank.clone(), KnownServer { number, ..KnownServer::default() });
        Command::RecordServer(Box::new(ServerRecord { identity, commits, ..record }))
    };
    let confirm = Command::RecordIdentity { resource: bank.clone(), identity: identity(2, Some("7/2")) };
    // Each step ends with the number of listed commits, and whether any waits for an admin.
    for (index, (ms, command, answer, listed)) in (2..).zip([
        (0, record(1, Some(identity(1, None)), &[1, 2]), Ok(()), Some((2, true))),
        (0, record(1, None, &[3]), Err(Refusal::Mismatch), Some((2, true))),
        (0, confirm, Ok(()), Some((2, false))),
        // It was proposed before the confirmation.
        (0, record(2, Some(identity(2, None)), &[3]), Err(Refusal::Mismatch), Some((2, false))),
        (WEEK_MS, record(2, None, &[]), Ok(()), Some((2, false))),
        (WEEK_MS + 1, record(3, None, &[]), Ok(()), None),
    ]) {
        let entry = stored(ClusterVersion::V8, Entry { at: at(ms), commands: vec![command] });
        assert_eq!(apply_versioned(&mut ledger, index, &entry).answers, [answer]);
        ledger = restore(sections(&ledger));
        let found = losses(&ledger).get(&bank).map(|losses| (losses.commits.len(), losses.await_confirmation()));
        assert_eq!(found, listed, "entry {index}");
    }
    let too_early = Entry { at: at(0), commands: vec![record(4, None, &[])] };
    std::panic::catch_unwind(|| stored(ClusterVersion::V7, too_early)).expect_err("older nodes could not read it");
}
