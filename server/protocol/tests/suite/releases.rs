//! Replays logs that the ledgers of releases have recorded, with `examples/record_ledger.rs`. A failure means that a layout
//! or a rule of a released cluster version has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    mem::discriminant,
    path::Path,
};

use bytes::Bytes;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use verdict_protocol::{
    ClusterVersion, Command, DecodeError, DecodedSnapshot, Digester, Entry, Ledger, Refusal, SnapshotError,
    VersionedEntry, apply_versioned, encode_response,
};

use crate::support::*;

#[derive(Deserialize)]
pub(crate) struct Recorded {
    pub(crate) entry: Bytes,
    answers: Bytes,
    /// The start of the SHA-256 of all that `apply` returned, as `Debug` prints it.
    events: Vec<u8>,
    /// The snapshot after this entry, or nothing.
    sections: Vec<(String, Bytes)>,
}

impl Recorded {
    fn decode(&self) -> VersionedEntry {
        VersionedEntry::decode(&self.entry).unwrap()
    }
}

/// The logs of the releases with these formats.
pub(crate) fn logs(has_format: impl Fn(u8) -> bool) -> Vec<Vec<Recorded>> {
    let folder = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases/fixtures")).unwrap();
    let files: BTreeSet<_> = folder.map(|release| release.unwrap().path().join("protocol.ledger")).collect();
    let read = |file| postcard::from_bytes::<Vec<Vec<Recorded>>>(&fs::read(file).unwrap()).unwrap();
    let logs: Vec<_> = files.iter().flat_map(read).filter(|log| has_format(log[0].entry[0])).collect();
    assert!(!logs.is_empty());
    logs
}

fn set_version(ledger: &Ledger) -> VersionedEntry {
    let configured = ([("a".try_into().unwrap(), "stream".to_owned())].into(), TIMEOUTS);
    let commands = vec![Command::SetVersion { note: operator_note(), configured: Some(configured) }];
    stored(ClusterVersion::HIGHEST, Entry { at: ledger.at(), commands })
}

#[test]
fn entries_answers_events_and_snapshots_are_those_of_the_release_to_the_byte() {
    let mut kinds = BTreeSet::new();
    for (number, log) in logs(|format| format >= 4).into_iter().enumerate() {
        let mut ledger = Ledger::new();
        for (index, recorded) in (1..).zip(log) {
            let (entry, place) = (recorded.decode(), format!("log {number}, entry {index}"));
            kinds.extend(entry.entry.commands.iter().map(|command| format!("{:?}", discriminant(command))));
            assert_eq!(entry.clone().encode(), recorded.entry, "{place}");
            let applied = apply_versioned(&mut ledger, index, &entry);
            assert_eq!(encode_response(&applied.answers), recorded.answers, "{place}: {applied:?}");
            assert_eq!(Sha256::digest(format!("{applied:?}"))[..4], recorded.events, "{place}: {applied:?}");
            if !recorded.sections.is_empty() {
                assert_eq!(sections(&ledger), recorded.sections, "{place}");
                ledger = restore(recorded.sections);
            }
        }
    }
    assert!(kinds.len() >= 17, "not every command is recorded: {kinds:?}");
}

#[test]
fn snapshots_of_format_7_are_recorded_with_identities_of_databases() {
    let mut sections = logs(|format| format == 7).into_iter().flatten().flat_map(|recorded| recorded.sections);
    assert!(sections.any(|(name, _)| name.starts_with("identities-at-")));
}

#[test]
fn a_log_of_format_1_leads_to_the_snapshots_of_its_release() {
    for (number, log) in logs(|format| format == 1).into_iter().enumerate() {
        let mut ledger = Ledger::new();
        for (index, recorded) in (1..).zip(log) {
            apply_versioned(&mut ledger, index, &recorded.decode());
            if !recorded.sections.is_empty() {
                assert_eq!(sections(&ledger), sections(&restore(recorded.sections)), "log {number}, entry {index}");
            }
        }
    }
}

/// A node may come to `SetVersion` by a replay, from a snapshot of the release, or from one of this program.
#[test]
fn every_way_through_an_upgrade_leads_to_the_same_ledger() {
    const UPGRADE_AFTER: usize = 50;
    for log in logs(|format| u32::from(format) < ClusterVersion::HIGHEST.number()) {
        let (before, after) = log.split_at(UPGRADE_AFTER);
        let mut replayed = Ledger::new();
        for (index, recorded) in (1..).zip(before) {
            apply_versioned(&mut replayed, index, &recorded.decode());
        }
        let mut store: BTreeMap<_, _> = before.iter().flat_map(|recorded| recorded.sections.clone()).collect();
        // Like the store of a node, which never writes a known name again.
        let mut restart = |ledger: &Ledger| {
            let stored = |(id, body): (String, Bytes)| (id.clone(), store.entry(id).or_insert(body).clone());
            restore(sections(ledger).into_iter().map(stored).collect())
        };
        let (mut of_release, mut restarted) = (restore(before.last().unwrap().sections.clone()), restart(&replayed));
        let upgrade = set_version(&replayed);
        let entries = [upgrade.clone(), upgrade].into_iter().chain(after.iter().map(Recorded::decode));
        let mut digester = Digester::default();
        for (index, entry) in (replayed.index() + 1..).zip(entries) {
            let applied = apply_versioned(&mut replayed, index, &entry);
            let digest = digester.digest(replayed.snapshot());
            for other in [&mut of_release, &mut restarted] {
                assert_ne!(Digester::default().digest(other.snapshot()), digest);
                assert_eq!(apply_versioned(other, index, &entry), applied);
                assert_eq!(Digester::default().digest(other.snapshot()), digest);
            }
            restarted = restart(&restarted);
        }
        assert_eq!(restarted.version(), ClusterVersion::HIGHEST);
        assert_eq!(replayed.audit().filter(|record| record.action.contains("cluster version")).count(), 1);
    }
}

#[test]
fn commands_of_a_version_that_is_not_in_force_are_refused() {
    let mut ledger = Log::new().ledger;
    let newer = VersionedEntry::new(ClusterVersion::V5, Entry { at: at(0), commands: vec![abort(xid(1))] });
    assert_eq!(apply_versioned(&mut ledger, 2, &newer).answers, [Err(Refusal::NotInitialized)]);
    assert_eq!((ledger.version(), ledger.outcome(xid(1))), (ClusterVersion::V4, None));
    let settings = ledger.settings().clone();
    let upgrade = set_version(&ledger);
    apply_versioned(&mut ledger, 3, &upgrade);
    assert_eq!(apply_versioned(&mut ledger, 4, &newer).answers, [Ok(())]);
    assert_eq!(*ledger.settings(), settings);
}

/// M39
#[test]
fn unknown_fields_are_an_error_and_are_not_dropped() {
    for log in logs(|_| true) {
        let Recorded { entry, sections, .. } = log.last().unwrap();
        let longer = |bytes: &Bytes| Bytes::from([bytes, &[0][..]].concat());
        assert!(matches!(VersionedEntry::decode(&longer(entry)), Err(DecodeError::Malformed(_))));
        for place in 0..sections.len() {
            let mut sections = sections.clone();
            sections[place].1 = longer(&sections[place].1);
            assert!(matches!(
                DecodedSnapshot::decode(sections),
                Err(SnapshotError::Malformed { .. } | SnapshotError::Table(_))
            ));
        }
    }
}

#[test]
fn formats_that_no_release_wrote_are_refused_and_their_data_is_to_be_kept() {
    for format in [0, 2, 3] {
        let error = VersionedEntry::decode(&[format, 0, 0]).unwrap_err().to_string();
        assert!(error.contains("keep the data folder"), "{error}");
    }
}
