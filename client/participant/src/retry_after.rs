//! [`RetryAfter`], the pauses that an HTTP service has asked for.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use http::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{ErrorReply, NotAnswered};

const MAX_PAUSE: Duration = Duration::from_secs(3_600);
/// Expired pauses are removed whenever their number is a multiple of this.
const CLEAN_EVERY: usize = 1_024;

/// The pauses of one service. With status 429 the header applies to all requests, otherwise to the one that got it.
#[derive(Debug, Default)]
pub struct RetryAfter(Mutex<BTreeMap<Option<String>, Instant>>);

impl RetryAfter {
    /// `request` identifies a request and its retries.
    ///
    /// # Errors
    /// If the request must not be sent yet.
    pub fn check(&self, request: &str) -> Result<(), NotAnswered> {
        let pauses = self.0.lock();
        let until = pauses.get(&None).max(pauses.get(&Some(request.to_owned())));
        let left = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return Ok(());
        }
        let what =
            format!("it has asked for a pause with Retry-After, {} s are left", left.as_millis().div_ceil(1_000));
        Err(ErrorReply::wrap(what, ""))
    }

    /// Records the `Retry-After` of an error response.
    pub fn record(&self, request: &str, status: StatusCode, headers: &HeaderMap) {
        let text = headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        let Some(pause) = text.and_then(|text| parse(text, SystemTime::now())) else { return };
        let now = Instant::now();
        let mut pauses = self.0.lock();
        if pauses.len().is_multiple_of(CLEAN_EVERY) {
            pauses.retain(|_, until| *until > now);
        }
        let until = pauses.entry((status != StatusCode::TOO_MANY_REQUESTS).then(|| request.to_owned())).or_insert(now);
        *until = (*until).max(now + pause);
    }
}

/// Reads seconds or a date.
fn parse(text: &str, now: SystemTime) -> Option<Duration> {
    let text = text.trim();
    let pause = if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().map_or(MAX_PAUSE, Duration::from_secs)
    } else {
        httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?
    };
    Some(pause.min(MAX_PAUSE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
        for (text, seconds) in [
            (" 5", Some(5)),
            ("99999999999999999999999", Some(3_600)),
            ("Thu, 01 Jan 1970 00:00:30 GMT", Some(20)),
            ("Thu, 01 Jan 1970 00:00:05 GMT", None),
            ("-1", None),
            ("", None),
        ] {
            assert_eq!(parse(text, now), seconds.map(Duration::from_secs), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_status_429_pauses_other_requests() {
        let (pauses, headers) = (RetryAfter::default(), HeaderMap::from_iter([(header::RETRY_AFTER, 5.into())]));
        let may_send = || ["one", "other"].map(|request| pauses.check(request).is_ok());
        for (status, expected) in [(StatusCode::CONFLICT, [false, true]), (StatusCode::TOO_MANY_REQUESTS, [false; 2])] {
            pauses.record("one", status, &headers);
            tokio::time::advance(Duration::from_millis(4_999)).await;
            assert_eq!(may_send(), expected);
            tokio::time::advance(Duration::from_millis(1)).await;
            assert_eq!(may_send(), [true; 2]);
        }
    }
}
