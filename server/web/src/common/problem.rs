//! Errors as `application/problem+json` (RFC 9457).

use axum::{
    Json,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use schemars::JsonSchema;
use serde::Serialize;
use verdict_admin::connect::ClientError;
use verdict_client::{CallError, RefusalCode, Xid};
use verdict_protocol::shorten;

/// A detail may quote the request.
const MAX_DETAIL_BYTES: usize = 2_000;

/// Why a request failed.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Problem {
    /// The HTTP status.
    status: u16,
    title: String,
    /// For programs, such as `CLOSED`.
    pub(crate) code: String,
    /// For people: what is wrong, and what to do.
    pub(crate) detail: String,
    /// "unknown" if the request may or may not have taken effect. Then repeat it, or ask at `ask`.
    outcome: Option<&'static str>,
    /// Where to ask for the outcome.
    ask: Option<String>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, code: impl Into<String>, detail: impl Into<String>) -> Self {
        let title = status.canonical_reason().unwrap_or_default().to_owned();
        let detail = shorten(&detail.into(), MAX_DETAIL_BYTES).into_owned();
        Self { status: status.as_u16(), title, code: code.into(), detail, outcome: None, ask: None }
    }

    pub(crate) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, RefusalCode::Invalid.to_string(), detail)
    }

    /// The request may have taken effect.
    pub(crate) fn unknown(detail: impl Into<String>) -> Self {
        Self { outcome: Some("unknown"), ..Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNKNOWN", detail) }
    }

    /// Names the transaction whose outcome is unknown.
    pub(crate) fn about(self, xid: Xid) -> Self {
        let ask = self.outcome.map(|_| format!("/v1/transactions/{xid}"));
        Self { ask, ..self }
    }

    pub(crate) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

impl From<CallError> for Problem {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused { code, text } => Self::new(status(code), code.to_string(), text),
            CallError::Unknown { .. } => Self::unknown(error.to_string()),
        }
    }
}

impl From<ClientError> for Problem {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Call(error) => error.into(),
            error => Self::new(StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL", error.to_string()),
        }
    }
}

fn status(code: RefusalCode) -> StatusCode {
    match code {
        RefusalCode::Invalid | RefusalCode::Skewed | RefusalCode::UnknownResource => StatusCode::BAD_REQUEST,
        RefusalCode::Forbidden => StatusCode::FORBIDDEN,
        RefusalCode::UnknownTransaction | RefusalCode::UnknownBranch => StatusCode::NOT_FOUND,
        RefusalCode::Closed
        | RefusalCode::Mismatch
        | RefusalCode::Undecided
        | RefusalCode::NeedsForce
        | RefusalCode::Heuristic
        | RefusalCode::Fenced
        | RefusalCode::Outdated => StatusCode::CONFLICT,
        RefusalCode::Expired => StatusCode::GONE,
        RefusalCode::Overloaded | RefusalCode::Frozen => StatusCode::TOO_MANY_REQUESTS,
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = (self.status(), Json(&self)).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        match self.status() {
            StatusCode::UNAUTHORIZED => {
                headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            }
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            }
            _ => {}
        }
        response
    }
}
