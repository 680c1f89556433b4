//! Protects visitors against pages of others that call this port from their browser.

use std::net::IpAddr;

use axum::{
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use verdict_engine::internal::heavy_work;

use super::{
    body::{self, ReadBody},
    problem::Problem,
    visitor::Site,
};

/// Only files of this port are loaded, and no other page can show this one in a frame.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                              connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

pub(crate) async fn check(State(site): State<Site>, request: Request, next: Next) -> Response {
    if let Some(problem) = find_problem(&site, &request) {
        return problem.into_response();
    }
    if let Some(response) = site.secret.as_ref().and_then(|secret| secret.intercept(&request)) {
        return response;
    }
    let (parts, body) = request.into_parts();
    let ReadBody { bytes, room: _room } = match body::read(&site, &parts.headers, body).await {
        Ok(read) => read,
        // What is left of the body would be taken for the next request.
        Err(problem) => return ([(header::CONNECTION, "close")], problem).into_response(),
    };
    let is_light = parts.method == Method::POST && bytes.len() <= heavy_work::LIGHT_BYTES;
    let response = next.run(Request::from_parts(parts, bytes.into()));
    if is_light { response.await } else { heavy_work::run(Box::pin(response)).await }
}

/// Why a request may have been made by a page of another site.
fn find_problem(site: &Site, request: &Request) -> Option<Problem> {
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    // HTTP/2 has it in the address.
    let host = request.uri().authority().map(|host| host.as_str()).or(header(header::HOST)).unwrap_or_default();
    // A name of somebody else's may lead here. Where a token is needed, the browser does not send it under that name.
    if !site.needs_token && !is_own_name(host, &site.name) && !site.other_names.iter().any(|it| is_own_name(host, it)) {
        let text = format!(
            "this port does not serve the host {host:?}: use {}, localhost or an IP address, or add it to http_hosts",
            site.name
        );
        return Some(Problem::new(StatusCode::MISDIRECTED_REQUEST, "WRONG_HOST", text));
    }
    let is_reading = matches!(*request.method(), Method::GET | Method::HEAD);
    let origin = header(header::ORIGIN).map(|origin| origin.split_once("://").map_or(origin, |(_, host)| host));
    let is_foreign = !is_reading && origin.is_some_and(|origin| origin != host);
    is_foreign
        .then(|| Problem::new(StatusCode::FORBIDDEN, "WRONG_ORIGIN", "the request comes from a page of another site"))
}

/// Whether no other site can have this name: the configured one, localhost, or an address.
fn is_own_name(host: &str, own: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address: Result<IpAddr, _> = name.trim_matches(['[', ']']).parse();
    name.eq_ignore_ascii_case(own) || name == "localhost" || name.ends_with(".localhost") || address.is_ok()
}

pub(crate) async fn add_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_another_site_can_have_is_refused() {
        for host in ["127.0.0.1:7480", "[::1]:7480", "localhost", "localhost:9000", "verdict.lan:7480", "10.0.0.7"] {
            assert!(is_own_name(host, "verdict.lan"), "{host}");
        }
        for host in ["", "evil.example", "evil.example:7480", "localhost.evil.example", "verdict.lan.evil.example:80"] {
            assert!(!is_own_name(host, "verdict.lan"), "{host}");
        }
    }
}
