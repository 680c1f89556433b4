//! Encoding and decoding of log entries.

use proptest::prelude::*;
use verdict_protocol::{ClusterVersion, DecodeError, DecodedSnapshot, Entry, decode_answers};

use crate::{properties::commands, support::*};

#[test]
fn an_entry_of_a_newer_version_is_refused_with_a_clear_error() {
    let mut bytes = Entry { at: at(0), commands: vec![abort(xid(1))] }.encode().to_vec();
    let known = u8::try_from(ClusterVersion::HIGHEST.number()).unwrap();
    bytes[0] = known + 1;
    let error = Entry::decode(&bytes).unwrap_err();
    assert_eq!(error, DecodeError::Version { found: known + 1, known });
    assert!(error.to_string().contains("run a newer program"), "{error}");
    assert_eq!(Entry::decode(&[]), Err(DecodeError::Empty));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn entries_survive_encoding_and_decoding(
        commands in prop::collection::vec(commands(), 0..6),
        ms in 0_u64..1 << 40,
    ) {
        let entry = Entry { at: at(ms), commands };
        prop_assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    }

    #[test]
    fn decoding_garbage_does_not_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..200), version in 0_u8..7) {
        let _ = decode_answers(&bytes);
        if let Some(first) = bytes.first_mut() {
            *first = version;
        }
        let _ = Entry::decode(&bytes);
        let _ = DecodedSnapshot::decode(vec![("open-at-1".to_owned(), bytes.clone().into())]);
        let _ = DecodedSnapshot::decode(vec![("bucket-1".to_owned(), bytes.into())]);
    }

    #[test]
    fn decoding_a_damaged_entry_does_not_panic_and_a_truncated_one_fails(
        place in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        let commands = vec![prepare(xid(1), with_votes(&[(1, PREPARED)]))];
        let mut bytes = Entry { at: at(0), commands }.encode().to_vec();
        let place = place.index(bytes.len());
        bytes[place] ^= 1 << bit;
        let _ = Entry::decode(&bytes);
        prop_assert!(Entry::decode(&bytes[..place]).is_err() || place == 0, "a truncated entry is an error");
    }
}
