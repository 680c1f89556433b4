//! The log files of a following backup. Each frame is synced before the next one is written.
//!
//! ```text
//!   frame = length (4) · CRC32C of the batch (4) · CRC32C of both (4) · LogBatch
//! ```

use bytes::Buf as _;
use crc32c::crc32c;
use prost::Message as _;
use verdict_proto::v1::LogBatch;

pub(super) fn encode(batch: &LogBatch) -> Vec<u8> {
    let body = batch.encode_to_vec();
    let head = [u32::try_from(body.len()).expect("no batch has 4 GiB"), crc32c(&body)].map(u32::to_be_bytes).concat();
    [&head[..], &crc32c(&head).to_be_bytes(), &body].concat()
}

/// Leaves out a last frame that is not whole. If an earlier one is damaged, the error is the length of those before it.
pub(super) fn decode(mut file: &[u8]) -> Result<Vec<LogBatch>, usize> {
    let mut batches = Vec::new();
    let length = file.len();
    while let Some((batch, rest)) = first_frame(file) {
        batches.push(batch);
        file = rest;
    }
    // A payload in a torn frame may look like a frame.
    let torn = read_head(file).map_or(1, |(length, ..)| length);
    (torn..file.len()).all(|start| first_frame(&file[start..]).is_none()).then_some(batches).ok_or(length - file.len())
}

fn read_head(bytes: &[u8]) -> Option<(usize, u32, &[u8])> {
    let (mut head, mut rest) = bytes.split_at_checked(8)?;
    (rest.try_get_u32().ok()? == crc32c(head)).then(|| (head.get_u32() as usize, head.get_u32(), rest))
}

fn first_frame(bytes: &[u8]) -> Option<(LogBatch, &[u8])> {
    let (length, checksum, rest) = read_head(bytes)?;
    let (body, rest) = rest.split_at_checked(length).filter(|(body, _)| crc32c(body) == checksum)?;
    Some((LogBatch::decode(body).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_end_is_left_out_and_other_damage_is_noticed() {
        let first = LogBatch { last_index: 7, ..LogBatch::default() };
        let last = LogBatch { entries: [(8, encode(&first).into())].into(), more: true, ..first.clone() };
        let (border, file) = (encode(&first).len(), [encode(&first), encode(&last)].concat());
        assert_eq!(decode(&file), Ok(vec![first.clone(), last]));
        for length in border..file.len() {
            for zeros in [0, 4_096] {
                assert_eq!(decode(&[&file[..length], &vec![0; zeros]].concat()), Ok(vec![first.clone()]));
            }
        }
        for bit in 0..border * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&[&file[..border], &damaged].concat()), Err(border));
        }
    }
}
