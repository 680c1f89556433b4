//! What each page starts with: who asks, and a summary of the cluster.

use std::sync::Arc;

use axum::{
    extract::{FromRequest, FromRequestParts, Request},
    http::{Method, StatusCode, Uri, request::Parts},
    response::{IntoResponse, Response},
};
use maud::{Html, html};
use serde::de::DeserializeOwned;
use verdict_admin::{outbox::Outbox, summary::Summary};
use verdict_client::RefusalCode;
use verdict_telemetry::metrics::Metrics;

use super::{
    layout::{alert, layout, menu},
    login::{self, Cause},
};
use crate::common::{
    problem::Problem,
    visitor::{Site, Visitor},
};

/// A visitor of the console, with what its pages need.
#[derive(Debug)]
pub(crate) struct Page {
    pub(super) visitor: Visitor,
    pub(super) summary: Arc<Summary>,
    pub(super) metrics: Option<Metrics>,
    /// The outboxes to show.
    pub(super) outboxes: Arc<[Box<dyn Outbox>]>,
    /// Whether the visitor has logged in with a token.
    pub(super) has_login: bool,
}

impl FromRequestParts<Site> for Page {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, site: &Site) -> Result<Self, Response> {
        let visitor = Visitor::from_request_parts(parts, site).await.map_err(|_| login::ask(parts, Cause::NoToken))?;
        let summary = match site.summaries.get(&visitor.target, &visitor.cluster).await {
            Ok(summary) => summary,
            Err(error) => return Err(reject(parts, &visitor, error.into()).await),
        };
        let has_login = visitor.target.token.is_some();
        let metrics = site.metrics.clone();
        let outboxes = Arc::clone(&site.outboxes);
        Ok(Self { visitor, summary, metrics, outboxes, has_login })
    }
}

/// The query of a page's address. If it is invalid, the reply is an error page.
#[derive(Debug)]
pub(super) struct Query<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let query = axum::extract::Query::from_request_parts(parts, state).await;
        query.map(|axum::extract::Query(query)| Self(query)).map_err(|error| Problem::invalid(error.body_text()).into())
    }
}

/// What a person has filled in. If it is invalid, the reply is an error page.
#[derive(Debug)]
pub(super) struct Form<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Form<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let form = axum::Form::from_request(request, state).await;
        form.map(|axum::Form(form)| Self(form)).map_err(|error| Problem::invalid(error.body_text()).into())
    }
}

/// Asks for another token, or shows why there is no page.
async fn reject(parts: &Parts, visitor: &Visitor, problem: Problem) -> Response {
    if problem.status() == StatusCode::FORBIDDEN && visitor.target.token.is_some() {
        // Each role may call this, so a refusal means that the token itself is not accepted.
        let version = visitor.cluster.node_version().await;
        if version.is_err_and(|error| error.code() == Some(RefusalCode::Forbidden)) {
            return login::ask(parts, Cause::Revoked);
        }
    }
    Failure(problem).into_response()
}

/// An error as a page.
#[derive(Debug)]
pub(super) struct Failure(pub(super) Problem);

impl<E: Into<Problem>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Self(problem) = self;
        let body = html! {
            h1 { "That did not work" }
            (alert(&problem.detail))
            @if problem.status() == StatusCode::FORBIDDEN { p { a href="/login" { "Log in with another token" } } }
        };
        (problem.status(), layout("Error", &menu("Error", None), &body)).into_response()
    }
}

/// The reply for an address that does not exist.
pub(super) async fn not_found(uri: Uri) -> Response {
    fail(&uri, Problem::new(StatusCode::NOT_FOUND, "NOT_FOUND", format!("there is nothing at {}", uri.path())))
}

/// The reply if the address has no such operation.
pub(crate) async fn not_allowed(method: Method, uri: Uri) -> Response {
    let text = format!("{} cannot be called with {method}", uri.path());
    fail(&uri, Problem::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", text))
}

/// For programs as JSON, for people as a page.
fn fail(uri: &Uri, problem: Problem) -> Response {
    if uri.path().split('/').nth(1) == Some("v1") { problem.into_response() } else { Failure(problem).into_response() }
}

pub(super) type HtmlResult = Result<Html, Failure>;
