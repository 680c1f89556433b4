//! Steps that cause trouble whatever the faults are. Their payload tells the participant how.

use std::time::Duration;

/// Longer than an attempt.
pub(crate) const SLOW_STEP: Duration = Duration::from_millis(4_500);
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(7);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// Each call gets an error.
    Fails,
    /// No call gets a reply.
    Hangs,
    /// It succeeds after [`SLOW_STEP`].
    IsSlow,
}

impl Trouble {
    pub(crate) const ALL: [Self; 3] = [Self::Fails, Self::Hangs, Self::IsSlow];

    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::Fails => "fails",
            Self::Hangs => "hangs",
            Self::IsSlow => "is slow",
        }
    }

    pub(crate) fn of(payload: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|trouble| payload.ends_with(trouble.suffix().as_bytes()))
    }
}
