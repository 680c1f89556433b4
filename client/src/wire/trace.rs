//! The trace of a caller, in the headers of W3C Trace Context. A node passes it on unchanged.

use std::sync::Arc;

use http::HeaderMap;
use tokio::task_local;
use tonic::metadata::MetadataMap;

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";
/// The standard allows dropping what is longer.
const MAX_STATE_BYTES: usize = 512;

task_local! {
    /// Released traits and requests have no place for it, so it belongs to the future that makes the calls.
    static CURRENT: Option<Arc<CallerTrace>>;
}

#[derive(Debug)]
pub struct CallerTrace {
    parent: String,
    state: String,
}

impl CallerTrace {
    /// None unless there is exactly one `traceparent`, and it is valid.
    #[must_use]
    pub fn read(headers: &HeaderMap) -> Option<Arc<Self>> {
        let mut parents = headers.get_all(PARENT).iter();
        let parent = parse_parent(parents.next().filter(|_| parents.next().is_none())?.to_str().ok()?)?;
        let states = headers.get_all(STATE).iter().filter_map(|value| value.to_str().ok());
        let mut state = String::new();
        for entry in states.flat_map(|list| list.split(',')).map(str::trim).filter(|entry| entry.contains('=')) {
            let comma = if state.is_empty() { "" } else { "," };
            // gRPC allows no tab in metadata.
            if state.len() + comma.len() + entry.len() <= MAX_STATE_BYTES && !entry.contains('\t') {
                state.extend([comma, entry]);
            }
        }
        Some(Arc::new(Self { parent, state }))
    }

    /// Makes `trace` the current one while `work` is polled.
    pub fn scope<F: Future>(trace: Option<Arc<Self>>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(trace, work)
    }

    #[must_use]
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// The headers of the current trace, or else `fallback` as the `traceparent`.
    pub fn headers(fallback: Option<String>) -> impl Iterator<Item = (&'static str, String)> {
        let (parent, state) = match Self::current() {
            Some(trace) => (trace.parent.clone(), trace.state.clone()),
            None => (fallback.unwrap_or_default(), String::new()),
        };
        [(PARENT, parent), (STATE, state)].into_iter().filter(|(_, value)| !value.is_empty())
    }

    /// Adds [`Self::headers`] to a gRPC call.
    pub fn write(metadata: &mut MetadataMap, fallback: Option<String>) {
        for (name, value) in Self::headers(fallback) {
            if let Ok(value) = value.parse() {
                metadata.insert(name, value);
            }
        }
    }
}

/// Returns the header in version 00. Later versions may append fields.
fn parse_parent(text: &str) -> Option<String> {
    let mut fields = text.split('-');
    let is_hex = |field: &str| field.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    let mut next = |digits| fields.next().filter(|field| field.len() == digits && is_hex(field));
    let (version, trace, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
    let has_ids = [trace, span].iter().all(|id| id.bytes().any(|digit| digit != b'0'));
    (has_ids && version != "ff" && (version != "00" || fields.next().is_none()))
        .then(|| format!("00-{trace}-{span}-{flags}"))
}
