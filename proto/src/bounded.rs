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

use crate::v1;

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
    let limit = MAX_ENTRIES.load(Relaxed);
    if bytes.len() as u64 > limit
        && let Some(count) = lists::<M>().iter().map(|path| count_entries(&bytes, path)).find(|count| *count > limit)
    {
        return Err(Status::out_of_range(format!("a list has {count} entries, far more than allowed")));
    }
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The lists of messages or texts that a request has, each as a path of field numbers. A list of numbers grows at most
/// fourfold.
fn lists<M: 'static>() -> &'static [&'static [u32]] {
    let with_branches = [
        TypeId::of::<v1::CommitRequest>(),
        TypeId::of::<v1::EnlistRequest>(),
        TypeId::of::<v1::RunSagaRequest>(),
        TypeId::of::<v1::ReportSettledRequest>(),
    ];
    match TypeId::of::<M>() {
        id if with_branches.contains(&id) => &[&[2]],
        id if id == TypeId::of::<v1::Up>() => &[&[2], &[1, 1]],
        id if id == TypeId::of::<v1::CallFrame>() => &[&[1]],
        _ => &[],
    }
}

/// Counts the entries at `path`, up to the first malformed field, which the decoder will report.
fn count_entries(mut bytes: &[u8], path: &[u32]) -> u64 {
    let Some((wanted, inner)) = path.split_first() else { return 1 };
    let mut count = 0;
    while let Ok((number, kind)) = decode_key(&mut bytes) {
        let value = bytes;
        if skip_field(kind, number, &mut bytes, DecodeContext::default()).is_err() {
            break;
        }
        let mut value = &value[..value.len() - bytes.len()];
        if number == *wanted && kind == WireType::LengthDelimited && decode_varint(&mut value).is_ok() {
            count += count_entries(value, inner);
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_is_what_the_decoder_would_allocate_even_in_a_damaged_message() {
        let hello = Some(v1::Hello { resources: vec!["seats".to_owned(); 3] });
        let frame = v1::Up { hello, replies: vec![v1::Reply::default(); 5], credit: 300, leaving: true };
        // Concatenated messages are merged.
        let whole = frame.encode_to_vec().repeat(2);
        let count = |bytes: &[u8]| lists::<v1::Up>().iter().map(|path| count_entries(bytes, path)).collect::<Vec<_>>();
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
