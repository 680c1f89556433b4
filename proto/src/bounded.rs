//! Counts the entries of a request's lists before it decodes them: an empty entry has two bytes on the wire and a hundred
//! times as many in memory.

use std::{
    any::TypeId,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use prost::{
    Message,
    bytes::Bytes,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tonic::Status;

/// The branches that a participant holds. There may be many, and each has an xid.
const PREPARED: &str = "replies.recover.prepared";
const XID_BYTES: u64 = 16;
/// Ends the path of a list of numbers.
const NUMBERS: u32 = 0;
const MAX_NUMBERS: u64 = 65_536;

/// Generated services construct their codec without arguments, so the bound belongs to the process.
static MAX_ENTRIES: AtomicU64 = AtomicU64::new(4_096);

/// Lets this process decode lists of this length, if that is more than before. A node passes `limits.branches`.
pub fn allow_entries(entries: u64) {
    MAX_ENTRIES.fetch_max(entries, Relaxed);
}

/// Decodes a message, unless one of its lists is too long.
///
/// # Errors
/// OUT_OF_RANGE for a list that is too long, as for a message with too many bytes. INTERNAL for a malformed message.
pub fn decode<M: Message + Default + 'static>(bytes: Bytes) -> Result<M, Status> {
    let (usual, length) = (MAX_ENTRIES.load(Relaxed), bytes.len() as u64);
    for (name, path) in if length > usual { lists::<M>() } else { &[] } {
        let limit = match path {
            [.., NUMBERS] => usual.max(MAX_NUMBERS),
            _ if *name == PREPARED => usual.max(length / XID_BYTES),
            _ => usual,
        };
        let count = count_entries(&bytes, path);
        if count > limit {
            return Err(Status::out_of_range(format!(
                "{name}: the list has {count} entries, and at most {limit} are read"
            )));
        }
    }
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The lists that a request has, each with its name and its path of field numbers.
fn lists<M: 'static>() -> &'static [(&'static str, &'static [u32])] {
    include!(concat!(env!("OUT_DIR"), "/lists.rs"))
}

/// Counts the entries at `path`, up to the first malformed field, which the decoder will report.
fn count_entries(mut bytes: &[u8], path: &[u32]) -> u64 {
    let Some((wanted, inner)) = path.split_first() else { return 1 };
    if *wanted == NUMBERS {
        return bytes.iter().filter(|byte| **byte < 0x80).count() as u64;
    }
    let mut count = 0;
    while let Ok((number, kind)) = decode_key(&mut bytes) {
        let value = bytes;
        if skip_field(kind, number, &mut bytes, DecodeContext::default()).is_err() {
            break;
        }
        let mut value = &value[..value.len() - bytes.len()];
        if number == *wanted && kind == WireType::LengthDelimited && decode_varint(&mut value).is_ok() {
            count += count_entries(value, inner);
        } else if number == *wanted && inner == [NUMBERS] {
            count += 1;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn a_participant_may_list_many_branches_but_not_many_empty_ones() {
        let is_read = |branch: v1::BranchId| {
            let body = Some(v1::reply::Body::Recover(v1::RecoverResponse { prepared: vec![branch; 20_000] }));
            let frame = v1::Up { replies: vec![v1::Reply { id: 1, body }], ..Default::default() };
            decode::<v1::Up>(frame.encode_to_vec().into()).is_ok()
        };
        assert!(is_read(v1::BranchId { xid: vec![7; 16].into(), number: 0 }));
        assert!(!is_read(v1::BranchId::default()));
    }

    #[test]
    fn numbers_are_counted_whether_or_not_they_are_packed() {
        for (count, is_read) in [(65_536, true), (65_537, false)] {
            let packed = v1::UpgradeRequest { without: vec![300; count], note: None }.encode_to_vec();
            let single = [packed[0] & !7, 1].repeat(count);
            assert_eq!([packed, single].map(|it| decode::<v1::UpgradeRequest>(it.into()).is_ok()), [is_read; 2]);
        }
    }

    #[test]
    fn the_count_is_what_the_decoder_would_allocate_even_in_a_damaged_message() {
        let hello = Some(v1::Hello { resources: vec!["seats".to_owned(); 3] });
        let frame = v1::Up { hello, replies: vec![v1::Reply::default(); 5], credit: 300, leaving: true };
        // Concatenated messages are merged.
        let whole = frame.encode_to_vec().repeat(2);
        let count = |bytes: &[u8]| [&[2][..], &[1, 1]].map(|path| count_entries(bytes, path));
        assert_eq!(count(&whole), [10, 6]);
        for (place, byte) in (0..whole.len()).flat_map(|place| (0..=255).map(move |byte| (place, byte))) {
            let mut bytes = whole.clone();
            bytes[place] = byte;
            let counted = count(&bytes);
            if let Ok(v1::Up { hello, replies, .. }) = v1::Up::decode(&*bytes) {
                assert_eq!(counted, [replies.len() as u64, hello.unwrap_or_default().resources.len() as u64]);
            }
        }
    }
}
