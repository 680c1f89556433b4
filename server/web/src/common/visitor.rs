//! Who asks, and the cluster as that visitor may see it.

use std::sync::Arc;

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, StatusCode, header, request::Parts},
};
use cookie::Cookie;
use verdict_admin::{
    connect::{ClientError, Target},
    outbox::Outbox,
    summary::Summaries,
};
use verdict_client::{Clock, Verdict};
use verdict_engine::Services;
use verdict_telemetry::metrics::Metrics;

use super::{console_secret::ConsoleSecret, problem::Problem};

/// The cookie with the token of a person who has logged in at the console.
pub(crate) const TOKEN_COOKIE: &str = "verdict_token";

/// What all pages share.
#[derive(Clone, Debug)]
pub struct Site {
    /// The host name under which this port is reached.
    pub(crate) name: Arc<str>,
    pub other_names: Arc<[String]>,
    /// Whether each visitor needs a token.
    pub(crate) needs_token: bool,
    /// For `verdict console`: what each request must show.
    pub secret: Option<ConsoleSecret>,
    pub target: Target,
    /// Whether browsers connect with TLS.
    pub(crate) is_encrypted: bool,
    cluster: Verdict,
    /// On a node: its metrics, for the curves of the console.
    pub metrics: Option<Metrics>,
    /// On a node: the node, which knows most tokens.
    pub services: Option<Services>,
    pub(crate) summaries: Arc<Summaries>,
    /// The outboxes that the console shows.
    pub outboxes: Arc<[Box<dyn Outbox>]>,
}

impl Site {
    /// A site whose visitors have the rights of `target`.
    pub fn new(name: &str, target: Target, metrics: Option<Metrics>) -> Result<Self, ClientError> {
        let cluster = target.connect()?;
        let needs_token = false;
        let is_encrypted = false;
        let summaries = Arc::default();
        let outboxes = Arc::default();
        Ok(Self {
            name: name.into(),
            other_names: Arc::default(),
            needs_token,
            secret: None,
            target,
            is_encrypted,
            cluster,
            metrics,
            services: None,
            summaries,
            outboxes,
        })
    }

    /// The same site, where new xids have the time of this clock.
    pub fn with_clock(self, clock: Arc<dyn Clock>) -> Result<Self, ClientError> {
        Ok(Self { cluster: self.target.connect_with_clock(clock)?, ..self })
    }

    /// The same site, where each visitor needs a token.
    pub fn with_login(self, is_encrypted: bool) -> Self {
        Self { needs_token: true, is_encrypted, ..self }
    }

    /// As [`Self::visit`], and refuses a wrong token at once, before its request is read.
    pub(crate) async fn admit(&self, headers: &HeaderMap) -> Result<Visitor, Problem> {
        let token = token(headers);
        let visitor = self.visit(token.as_deref())?;
        let is_known =
            |token: &str| self.services.as_ref().is_some_and(|it| it.settings().owner_of_token(token).is_some());
        if token.is_some_and(|token| !is_known(&token)) {
            // Each role may call this.
            visitor.cluster.node_version().await?;
        }
        Ok(visitor)
    }

    /// The cluster as the owner of this token sees it.
    pub(crate) fn visit(&self, token: Option<&str>) -> Result<Visitor, Problem> {
        let invalid = || Problem::new(StatusCode::UNAUTHORIZED, "FORBIDDEN", "the token is not valid");
        let (cluster, target) = match token {
            None if self.needs_token => {
                let text =
                    "a token is needed: `verdict token create` makes one. Send it as Authorization: Bearer TOKEN";
                return Err(Problem::new(StatusCode::UNAUTHORIZED, "FORBIDDEN", text));
            }
            None => (self.cluster.clone(), self.target.clone()),
            Some(token) => (
                self.cluster.with_token(token).map_err(|_| invalid())?,
                Target { token: Some(token.to_owned()), ..self.target.clone() },
            ),
        };
        Ok(Visitor { cluster, target })
    }
}

/// A visitor, with the rights of its token.
#[derive(Clone, Debug)]
pub(crate) struct Visitor {
    pub cluster: Verdict,
    /// To call single nodes.
    pub target: Target,
}

impl FromRequestParts<Site> for Visitor {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, site: &Site) -> Result<Self, Problem> {
        site.visit(token(&parts.headers).as_deref())
    }
}

/// The token of a request: of a program in a header, of a browser in a cookie.
pub(crate) fn token(headers: &HeaderMap) -> Option<String> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let bearer = text(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
    bearer.map(str::trim).or_else(|| cookie(headers, TOKEN_COOKIE)).filter(|token| !token.is_empty()).map(str::to_owned)
}

pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // HTTP/2 may send a header for each cookie, and those of other programs on this host may have any bytes.
    let cookies =
        headers.get_all(header::COOKIE).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    let mut cookies = cookies.filter_map(|bytes| Cookie::parse(str::from_utf8(bytes).ok()?).ok());
    cookies.find(|cookie| cookie.name() == name)?.value_raw()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use axum::http::HeaderValue;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use verdict_protocol::{Role, Settings, Token};

    use super::*;

    #[test]
    fn damaged_tokens_and_cookies_admit_nobody_and_hide_no_valid_cookie() {
        let (kept, text) = Token::issue(Role::Reader, "anna", [7; 32]);
        let settings = Settings { tokens: [("anna".to_owned(), kept)].into(), ..Settings::default() };
        let admits = |headers: &HeaderMap| token(headers).and_then(|token| settings.owner_of_token(&token)).is_some();
        let cookie = format!("{TOKEN_COOKIE}={text}");
        let mut random = StdRng::seed_from_u64(1);
        for (name, valid) in [(header::AUTHORIZATION, format!("Bearer {text}")), (header::COOKIE, cookie.clone())] {
            for _ in 0..5_000 {
                let mut bytes = valid.clone().into_bytes();
                for _ in 0..random.random_range(1..4) {
                    let at = random.random_range(0..bytes.len());
                    match random.random_range(0..3) {
                        0 => bytes[at] = random.random(),
                        1 => bytes.insert(at, b"_;= "[at % 4]),
                        _ => bytes.truncate(at + 1),
                    }
                }
                let Ok(value) = HeaderValue::from_bytes(&bytes) else { continue };
                let damaged = String::from_utf8_lossy(&bytes);
                let mut headers = HeaderMap::new();
                headers.append(name.clone(), value);
                assert!(!admits(&headers) || damaged.contains(&text), "{damaged}");
                if name == header::COOKIE && !damaged.contains(TOKEN_COOKIE) {
                    headers.append(header::COOKIE, HeaderValue::from_str(&cookie).unwrap());
                    assert!(admits(&headers), "{damaged}");
                }
            }
        }
    }
}
