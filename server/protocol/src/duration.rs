//! Times as people write them.

use std::time::Duration;

/// Units of time with their length in milliseconds, the longest first.
const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Parses `500ms`, `5s`, `2m`, `1h` or `7d`.
///
/// # Errors
/// A hint for people.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit()).unwrap_or(text.len()));
    let unit = UNITS.into_iter().find(|(name, _)| *name == unit);
    match (number.parse::<u64>(), unit) {
        (Ok(number), Some((_, millis))) => Ok(Duration::from_millis(number.saturating_mul(millis))),
        _ => Err("write a number and its unit: 500ms, 5s, 2m, 1h or 7d".to_owned()),
    }
}

/// Writes a time so that [`parse_duration`] reads it, in the longest unit that fits.
#[must_use]
pub fn format_duration(millis: u64) -> String {
    let fits = |(_, length): &(&str, u64)| millis.is_multiple_of(*length) && millis >= *length;
    let (unit, length) = UNITS.into_iter().find(fits).unwrap_or(("ms", 1));
    format!("{}{unit}", millis / length)
}
