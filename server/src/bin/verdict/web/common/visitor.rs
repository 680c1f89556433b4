//! Who asks, and the cluster as that visitor may see it.

use std::{path::PathBuf, sync::Arc};

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, StatusCode, header, request::Parts},
};
use verdict_client::Verdict;

use super::problem::Problem;
use crate::{
    admin::{
        connect::{ClientError, Target},
        summary::Summaries,
    },
    telemetry::metrics::Metrics,
};

/// The cookie with the token of a person who has logged in at the console.
pub(crate) const TOKEN_COOKIE: &str = "verdict_token";

/// What all pages share.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    /// The host name under which this port is reached.
    pub(crate) name: Arc<str>,
    /// Whether each visitor needs a token.
    pub(crate) needs_token: bool,
    pub(crate) target: Target,
    /// Whether browsers connect with TLS.
    pub(crate) is_encrypted: bool,
    cluster: Verdict,
    /// On a node: its metrics, for the curves of the console.
    pub(crate) metrics: Option<Metrics>,
    pub(crate) summaries: Arc<Summaries>,
    /// The configuration files of the outboxes that the console shows.
    pub(crate) outboxes: Arc<[PathBuf]>,
}

impl Site {
    /// A site whose visitors have the rights of `target`.
    pub(crate) fn new(name: &str, target: Target, metrics: Option<Metrics>) -> Result<Self, ClientError> {
        let cluster = target.connect()?;
        let (needs_token, is_encrypted, summaries) = (false, false, Arc::default());
        let outboxes = Arc::default();
        Ok(Self { name: name.into(), needs_token, target, is_encrypted, cluster, metrics, summaries, outboxes })
    }

    /// The same site, where each visitor needs a token.
    pub(crate) fn with_login(self, is_encrypted: bool) -> Self {
        Self { needs_token: true, is_encrypted, ..self }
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
    pub(crate) cluster: Verdict,
    /// To call single nodes.
    pub(crate) target: Target,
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
    let cookies = text(header::COOKIE).unwrap_or_default().split(';');
    let mut cookies = cookies.filter_map(|cookie| cookie.trim().strip_prefix(TOKEN_COOKIE)?.strip_prefix('='));
    bearer.map(str::trim).or_else(|| cookies.next()).filter(|token| !token.is_empty()).map(str::to_owned)
}
