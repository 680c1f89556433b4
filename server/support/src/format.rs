//! Times, durations and numbers as text for people.

use std::time::Duration;

use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Milliseconds since the epoch, in the form of RFC 3339.
pub fn format_time(at_ms: u64) -> String {
    let at = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(at_ms);
    // Fails only for years that have more than four digits.
    at.format(&Rfc3339).unwrap_or_default()
}

/// Such as `250 ms`, `4.2 s` or `3 h 5 min`.
pub fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    match millis {
        0..1_000 => format!("{millis} ms"),
        1_000..60_000 => format!("{:.1} s", duration.as_secs_f64()),
        60_000..3_600_000 => format!("{} min {} s", millis / 60_000, millis / 1_000 % 60),
        3_600_000..86_400_000 => format!("{} h {} min", millis / 3_600_000, millis / 60_000 % 60),
        _ => format!("{} d {} h", millis / 86_400_000, millis / 3_600_000 % 24),
    }
}

/// Such as `1,234,567`.
pub fn format_number(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Such as `1 branch waits` or `2,000 branches wait`.
pub fn format_count(count: u64, one: &str, many: &str) -> String {
    format!("{} {}", format_number(count), if count == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_numbers() {
        assert_eq!(format_duration(Duration::from_millis(61_500)), "1 min 1 s");
        assert_eq!(format_number(1_234_567), "1,234,567");
        assert_eq!(format_number(123), "123");
    }
}
