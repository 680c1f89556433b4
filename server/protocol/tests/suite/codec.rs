//! Encoding and decoding of log entries.

use proptest::prelude::*;
use verdict_protocol::{
    ClusterVersion, Command, DecodeError, DecodedSnapshot, Entry, Refusal, RestoreStage, VersionedEntry,
    decode_response, encode_response,
};

use crate::{properties::commands, support::*};

fn encode(commands: Vec<Command>) -> Vec<u8> {
    VersionedEntry::new(ClusterVersion::V4, Entry { at: at(0), commands }).encode().into()
}

#[test]
fn an_entry_of_a_newer_version_is_refused_with_a_clear_error() {
    let mut bytes = encode(vec![abort(xid(1))]);
    let known = u8::try_from(ClusterVersion::HIGHEST.number()).unwrap();
    bytes[0] = known + 1;
    let error = VersionedEntry::decode(&bytes).unwrap_err();
    assert_eq!(error, DecodeError::Version { found: known + 1, known });
    assert!(error.to_string().contains("run a newer program"), "{error}");
    assert_eq!(VersionedEntry::decode(&[]), Err(DecodeError::Empty));
}

fn release_stage() -> Command {
    Command::AdvanceRestore { stage: RestoreStage::Released, note: operator_note(), summary: String::new() }
}

#[test]
#[should_panic(expected = "an entry of its own")]
fn a_command_that_would_hide_the_others_of_its_entry_is_not_encoded() {
    drop(stored(ClusterVersion::V5, Entry { at: at(0), commands: vec![abort(xid(1)), release_stage()] }));
}

#[test]
#[should_panic(expected = "cluster version 5")]
fn a_command_that_format_4_lacks_is_not_dropped() {
    encode(vec![release_stage()]);
}

#[test]
fn the_proposer_learns_that_work_is_frozen() {
    let answers = [Err(Refusal::Frozen), Ok(()), Err(Refusal::NotInitialized)];
    assert_eq!(decode_response(&encode_response(&answers)).unwrap(), answers);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn entries_survive_encoding_and_decoding(
        commands in prop::collection::vec(commands(), 0..6),
        ms in 0_u64..1 << 40,
    ) {
        let entry = Entry { at: at(ms), commands };
        prop_assert_eq!(stored(ClusterVersion::V4, entry.clone()).entry, entry);
    }

    #[test]
    fn decoding_garbage_does_not_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..200), version in 0_u8..9) {
        let _ = decode_response(&bytes);
        if let Some(first) = bytes.first_mut() {
            *first = version;
        }
        let _ = VersionedEntry::decode(&bytes);
        let _ = DecodedSnapshot::decode(vec![("open-at-1".to_owned(), bytes.clone().into())]);
        let _ = DecodedSnapshot::decode(vec![("bucket-1".to_owned(), bytes.into())]);
    }

    #[test]
    fn decoding_a_damaged_entry_does_not_panic_and_a_truncated_one_fails(
        place in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        let commands = vec![prepare(xid(1), with_votes(&[(1, PREPARED)]))];
        let mut bytes = encode(commands);
        let place = place.index(bytes.len());
        bytes[place] ^= 1 << bit;
        let _ = VersionedEntry::decode(&bytes);
        prop_assert!(VersionedEntry::decode(&bytes[..place]).is_err() || place == 0, "a truncated entry is an error");
    }
}
