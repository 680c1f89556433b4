//! Resources that have no participant. The leader carries out their steps itself.
//!
//! They keep no state that a new leader could query. So such a step begins only when the steps before it are in the log.
//! The log then shows since when a timer runs, and whether a web service may have been called.

use crate::{Ledger, ResourceName, parse_duration, resource::ResourceKind};

/// Reads the payload of a timer: `3d`, as text or as a JSON string.
///
/// # Errors
/// A hint for people.
pub fn timer_delay_ms(payload: &[u8]) -> Result<u64, String> {
    let text = str::from_utf8(payload).unwrap_or_default();
    let text = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    let delay = parse_duration(text).map_err(|hint| format!("the payload of a timer is its time: {hint}"))?;
    Ok(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX))
}

impl Ledger {
    pub(crate) fn is_built_in(&self, resource: &ResourceName) -> bool {
        ResourceKind::of(resource, self.settings()).is_some_and(ResourceKind::is_built_in)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_text_or_a_json_string() {
        assert_eq!([&b"90s"[..], b"\"90s\""].map(timer_delay_ms), [Ok(90_000), Ok(90_000)]);
        assert_eq!(timer_delay_ms(b"18446744073709551615d"), Ok(u64::MAX));
        for wrong in [&b""[..], b"\"", b"\"90s", b"90", b"-1s", b"1.5h", b"{\"s\":1}", b"\xff"] {
            assert!(timer_delay_ms(wrong).is_err(), "{wrong:?}");
        }
    }
}
