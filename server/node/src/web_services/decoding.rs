//! Undoes the compression and the character set of a reply.

use std::io::Read as _;

use axum::http::{HeaderMap, header};
use bytes::Bytes;
use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;

/// Returns None if the body unpacks to more than `limit`. One that is not packed as its header says stays as it is.
pub(super) fn decode(headers: &HeaderMap, mut body: Bytes, limit: usize) -> Option<Bytes> {
    let text_of = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("").to_ascii_lowercase();
    let mut plain = Vec::new();
    if text_of(header::CONTENT_ENCODING).ends_with("gzip")
        && MultiGzDecoder::new(&body[..]).take(limit as u64 + 1).read_to_end(&mut plain).is_ok()
    {
        body = (plain.len() <= limit).then(|| plain.into())?;
    }
    Some(to_utf8(&text_of(header::CONTENT_TYPE), &body).map_or(body, Bytes::from)).filter(|body| body.len() <= limit)
}

fn to_utf8(content_type: &str, body: &[u8]) -> Option<String> {
    let mut parts = content_type.split(';').map(str::trim);
    // XML names its encoding in the text.
    parts.next().filter(|kind| *kind == "text/plain" || kind.ends_with("json"))?;
    let label = parts.find_map(|part| part.strip_prefix("charset="))?;
    let encoding = Encoding::for_label(label.trim_matches('"').as_bytes())?;
    Some(encoding.decode(body).0.into_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use flate2::{Compression, read::GzEncoder};

    use super::*;

    #[test]
    fn only_text_is_converted_and_a_packed_body_has_the_same_limit() {
        let latin = "application/json; Charset=\"ISO-8859-1\"";
        for (kind, body, expected) in [
            (latin, &b"\xe9"[..], Some("é".as_bytes())),
            (latin, "é".as_bytes(), Some("Ã©".as_bytes())),
            ("text/plain;charset=utf-16be", b"\0a", Some(b"a")),
            ("application/pdf;charset=iso-8859-1", b"\xe9", Some(b"\xe9")),
            ("application/json;charset=utf-8", b"\xe9", Some("\u{fffd}".as_bytes())),
            ("application/json", &[b'a'; 100], None),
        ] {
            let headers = [(header::CONTENT_TYPE, kind), (header::CONTENT_ENCODING, "gzip")];
            let headers = HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
            let mut packed = Vec::new();
            GzEncoder::new(body, Compression::fast()).read_to_end(&mut packed).unwrap();
            for sent in [packed, body.to_vec()] {
                assert_eq!(decode(&headers, sent.into(), 99).as_deref(), expected, "{kind}");
            }
        }
    }
}
