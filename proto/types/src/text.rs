//! Reads text that people or other programs have written.

use std::{borrow::Cow, fs, io, path::Path};

/// Bytes that are not UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is not UTF-8")]
pub struct NotUtf8;

/// Decodes UTF-8, which may begin with a byte-order mark, as editors on Windows write it.
///
/// # Errors
/// [`NotUtf8`] for any other encoding.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, NotUtf8> {
    let (text, has_errors) = encoding_rs::UTF_8.decode_with_bom_removal(bytes);
    if has_errors { Err(NotUtf8) } else { Ok(text) }
}

/// # Errors
/// If the file cannot be read, or is not UTF-8.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    Ok(decode_text(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?.into_owned())
}

/// A PEM file may be joined from several, each with a mark of its own. A parser would silently skip the block after one.
///
/// # Errors
/// As [`read_text`].
pub fn read_pem(path: &Path) -> io::Result<String> {
    Ok(read_text(path)?.replace('\u{feff}', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_utf_8_is_text_and_its_mark_is_dropped() {
        assert_eq!(decode_text("\u{feff}é".as_bytes()), Ok("é".into()));
        assert_eq!(decode_text("é".as_bytes()), Ok("é".into()));
        for other in [&b"\xe9"[..], b"\xff\xfea\0", b"\xef\xbb"] {
            assert_eq!(decode_text(other), Err(NotUtf8));
        }
    }
}
