//! Resources that have no participant. The leader carries out their steps itself.
//!
//! They keep no state that a new leader could query. So such a step begins only when the steps before it are in the log.
//! The log then shows since when a timer runs, and whether a web service may have been called.

use crate::{ResourceName, Settings, parse_duration};

/// The kind of such a resource. Its name is the resource's address in the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BuiltIn {
    /// An HTTP service that supports idempotency keys.
    Web,
    /// Done when somebody approves it.
    Signal,
    /// Done after the time in its payload.
    Timer,
}

impl BuiltIn {
    #[must_use]
    pub fn parse(address: &str) -> Option<Self> {
        [Self::Web, Self::Signal, Self::Timer].into_iter().find(|kind| kind.name() == address)
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Signal => "signal",
            Self::Timer => "timer",
        }
    }

    /// Whether its steps only wait, and call nothing.
    #[must_use]
    pub fn waits(self) -> bool {
        matches!(self, Self::Signal | Self::Timer)
    }

    /// Reads the payload of a timer: `3d`, as text or as a JSON string.
    ///
    /// # Errors
    /// A hint for people.
    pub fn delay_ms(payload: &[u8]) -> Result<u64, String> {
        let text = str::from_utf8(payload).unwrap_or_default();
        let text = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
        let delay = parse_duration(text).map_err(|hint| format!("the payload of a timer is its time: {hint}"))?;
        Ok(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX))
    }
}

impl Settings {
    #[must_use]
    pub fn built_in(&self, resource: &ResourceName) -> Option<BuiltIn> {
        BuiltIn::parse(self.resources.get(resource)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_text_or_a_json_string() {
        assert_eq!([&b"90s"[..], b"\"90s\""].map(BuiltIn::delay_ms), [Ok(90_000), Ok(90_000)]);
        assert_eq!(BuiltIn::delay_ms(b"18446744073709551615d"), Ok(u64::MAX));
        for wrong in [&b""[..], b"\"", b"\"90s", b"90", b"-1s", b"1.5h", b"{\"s\":1}", b"\xff"] {
            assert!(BuiltIn::delay_ms(wrong).is_err(), "{wrong:?}");
        }
    }
}
