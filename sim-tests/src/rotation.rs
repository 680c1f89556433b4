//! The part of the seeds and seeded bugs that a test run takes.
//!
//! The shares are fixed. If each has passed on some code, every turn passes on that code.

use std::env::{self, VarError};

/// The number of shares.
pub const SHARES: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    All,
    /// The share of this turn, which may be any number.
    Turn(u64),
}

impl Share {
    /// Reads `VERDICT_TEST_FULL` and `VERDICT_TEST_TURN`.
    ///
    /// # Errors
    /// One of them is not a number.
    pub fn from_env() -> Result<Self, String> {
        Ok(if number("VERDICT_TEST_FULL")? == 0 { Self::Turn(number("VERDICT_TEST_TURN")?) } else { Self::All })
    }

    /// Whether the seed, batch or seeded bug with this number belongs to the share.
    #[must_use]
    pub fn contains(self, number: u64) -> bool {
        match self {
            Self::All => true,
            Self::Turn(turn) => turn % SHARES == number % SHARES,
        }
    }
}

fn number(name: &str) -> Result<u64, String> {
    match env::var(name) {
        Err(VarError::NotPresent) => Ok(0),
        Err(error) => Err(format!("{name}: {error}")),
        Ok(text) if text.is_empty() => Ok(0),
        Ok(text) => text.parse().map_err(|_| format!("{name} must be a whole number of 0 or more, not {text:?}")),
    }
}
