//! Logging in with a token. The browser keeps it in a cookie that no script can read.

use axum::{
    extract::State,
    http::{HeaderName, Method, header, request::Parts},
    response::{IntoResponse, Redirect, Response},
};
use maud::{Html, html};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::{
    layout::{alert, layout},
    page::{Form, Query},
};
use crate::common::visitor::{Site, TOKEN_COOKIE};

#[derive(Debug, Deserialize)]
pub(super) struct Login {
    token: String,
    #[serde(default)]
    next: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Arrival {
    /// The address that the visitor has asked for.
    next: String,
    revoked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    NoToken,
    Revoked,
}

/// Leads to the login, and from there back to the address of the request.
pub(super) fn ask(request: &Parts, cause: Cause) -> Response {
    // The address of a form has no page.
    let asked = request.uri.path_and_query().filter(|_| request.method == Method::GET);
    let next = utf8_percent_encode(asked.map_or("/", |asked| asked.as_str()), NON_ALPHANUMERIC);
    let revoked = if cause == Cause::Revoked { "&revoked=true" } else { "" };
    Redirect::to(&format!("/login?next={next}{revoked}")).into_response()
}

/// Anybody can write a link to the login, so it leads only to a path of this site. Browsers read `//host` and `/\host` as
/// another site, and skip tabs and line breaks.
fn own_address(next: &str) -> &str {
    let is_path = next.starts_with('/') && !next[1..].starts_with(['/', '\\']);
    if is_path && next.bytes().all(|byte| byte.is_ascii_graphic()) { next } else { "/" }
}

pub(super) async fn show(Query(Arrival { next, revoked }): Query<Arrival>) -> Html {
    form(revoked.then_some("Your token is not valid any more. Log in with another one."), &next)
}

fn form(problem: Option<&str>, next: &str) -> Html {
    let body = html! {
        h1 { "Log in" }
        @if let Some(problem) = problem { (alert(problem)) }
        form.decision method="post" action="/login" {
            input type="hidden" name="next" value=(next);
            label { "Token " input type="password" name="token" required autofocus autocomplete="current-password"; }
            button { "Log in" }
        }
        p { "An admin makes tokens: " code { "verdict token create NAME --role reader" } }
    };
    layout("Log in", &html! {}, &body)
}

pub(super) async fn log_in(State(site): State<Site>, Form(Login { token, next }): Form<Login>) -> Response {
    let token = token.trim();
    let checked = match site.visit(Some(token)) {
        Ok(visitor) => visitor.cluster.cluster_status().await.map_err(|error| error.to_string()),
        Err(problem) => Err(problem.detail),
    };
    match checked {
        Ok(_) => (cookie(&site, token), Redirect::to(own_address(&next))).into_response(),
        Err(problem) => form(Some(&problem), &next).into_response(),
    }
}

pub(super) async fn log_out(State(site): State<Site>) -> Response {
    (cookie(&site, ""), Redirect::to("/login")).into_response()
}

/// An empty token removes the cookie.
fn cookie(site: &Site, token: &str) -> [(HeaderName, String); 1] {
    let secure = if site.is_encrypted { "; Secure" } else { "" };
    let age = if token.is_empty() { "; Max-Age=0" } else { "" };
    [(header::SET_COOKIE, format!("{TOKEN_COOKIE}={token}; Path=/; HttpOnly; SameSite=Strict{secure}{age}"))]
}
