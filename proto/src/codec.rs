//! The gRPC codec. It counts the entries of a request's lists before it decodes them: an empty entry has two bytes on
//! the wire and a hundred times as many in memory.

use std::{
    any::TypeId,
    marker::PhantomData,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use prost::{
    Message,
    bytes::Buf as _,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder},
};
use tonic_prost::ProstEncoder;

use crate::v1;

/// Generated services construct their codec without arguments, so the bound belongs to the process.
static MAX_ENTRIES: AtomicU64 = AtomicU64::new(4_096);

/// Lets this process decode lists of this length, if that is more than before. A node passes `limits.branches`.
pub fn allow_entries(entries: u64) {
    MAX_ENTRIES.fetch_max(entries, Relaxed);
}

/// The lists of messages or texts that a request has, each as a path of field numbers.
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

/// Encodes `T` and decodes `U`.
#[derive(Debug)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for BoundedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(buffers())
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T, U: Message + Default + 'static> Decoder for BoundedCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let (bytes, limit) = (buffer.copy_to_bytes(buffer.remaining()), MAX_ENTRIES.load(Relaxed));
        if bytes.len() as u64 > limit
            && let Some(count) =
                lists::<U>().iter().map(|path| count_entries(&bytes, path)).find(|count| *count > limit)
        {
            // The same code as for a message with too many bytes.
            return Err(Status::out_of_range(format!("a list has {count} entries, far more than allowed")));
        }
        U::decode(bytes).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Most messages are small, and a waiting call keeps its buffers. tonic would begin with 8 KiB for each.
fn buffers() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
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
