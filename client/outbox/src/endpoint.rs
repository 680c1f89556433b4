//! [`Endpoint`]: where a broker is, and how to log in. No error shows a URL, which may contain a password.
#![cfg_attr(
    not(all(feature = "nats", feature = "rabbitmq", feature = "redis")),
    allow(dead_code, reason = "each broker uses a part")
)]

use std::{net::IpAddr, time::Duration};

use tokio::time::timeout;
use url::Url;
use verdict_connect::{Secret, tls::Tls};

use crate::Error;

/// For one server to accept the connection and the login.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A broker's servers. All files are read again for each connection.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub(crate) urls: Secret,
    pub(crate) tls: Option<Tls>,
    pub(crate) is_insecure: bool,
}

impl Endpoint {
    /// One URL, or several with commas between them.
    pub fn new(urls: impl Into<Secret>) -> Self {
        Self { urls: urls.into(), tls: None, is_insecure: false }
    }

    /// Requires TLS, with this CA or client certificate.
    #[must_use]
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Lets a password or token cross the network without TLS. In a relay's file this is `insecure = true`.
    #[must_use]
    pub fn insecure(self) -> Self {
        Self { is_insecure: true, ..self }
    }

    /// Checks a host that would get a password without TLS. `remedy` turns TLS on. The error names no host, because a
    /// part of a password that lacks its escapes can pass for one.
    pub(crate) fn check_plain_login(&self, host: &str, remedy: &str) -> Result<(), Error> {
        if self.is_insecure || is_local(host) {
            return Ok(());
        }
        Err(format!(
            "the password or token would reach another machine without TLS: use {remedy}, or set insecure = true if you \
             trust everybody on that network"
        )
        .into())
    }

    /// The settings for a server whose scheme decides about TLS.
    pub(crate) fn tls_if(&self, is_secure: bool, scheme: &str) -> Result<Option<Tls>, Error> {
        if !is_secure && self.tls.is_some() {
            return Err(format!("certificates are set, but the URL has no TLS: begin it with {scheme}://").into());
        }
        Ok(is_secure.then(|| self.tls.clone().unwrap_or_default()))
    }
}

/// One server of a broker.
pub(crate) struct Server<T> {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) tls: Option<Tls>,
    pub(crate) timeout: Duration,
    /// What else the driver needs.
    pub(crate) login: T,
}

/// Tries the servers in order, each for its own time.
pub(crate) async fn connect_to_first<T, C, F: Future<Output = Result<C, Error>>>(
    servers: Vec<Server<T>>,
    connect: impl Fn(Server<T>) -> F,
) -> Result<C, Error> {
    let mut failures = Vec::new();
    for server in servers {
        let address = format!("{}:{}", server.host, server.port);
        let limit = server.timeout;
        match timeout(limit, connect(server)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => failures.push(format!("{address}: {error}")),
            Err(_) => failures.push(format!("{address}: no answer within {limit:?}")),
        }
    }
    Err(format!("cannot connect to the broker: {}", failures.join("; ")).into())
}

/// Checks the certificates. Returns a host on another machine that is reached without TLS.
pub(crate) fn validate<T>(servers: Vec<Server<T>>) -> Result<Option<String>, Error> {
    for tls in servers.iter().filter_map(|server| server.tls.as_ref()) {
        tls.load()?;
    }
    Ok(servers.into_iter().find(|server| server.tls.is_none() && !is_local(&server.host)).map(|server| server.host))
}

pub(crate) fn is_local(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Splits at the commas before a scheme. Others may be part of a password.
pub(crate) fn split_urls(mut text: &str) -> Vec<&str> {
    let begins_url = |rest: &str| {
        rest.split_once("://").is_some_and(|(scheme, _)| scheme.trim().chars().all(|char| char.is_ascii_alphabetic()))
    };
    let mut urls = Vec::new();
    while let Some((at, _)) = text.match_indices(',').find(|(at, _)| begins_url(&text[at + 1..])) {
        urls.push(text[..at].trim());
        text = &text[at + 1..];
    }
    urls.push(text.trim());
    urls
}

/// The parameters of a URL. Refuses those that are not `known`, which drivers would ignore.
pub(crate) fn parameters(url: &str, known: &[&str]) -> Result<Vec<(String, String)>, Error> {
    const ADVICE: &str = "percent-encode special characters of a password";
    if url.contains('#') {
        return Err(format!("a fragment (#) is not supported: {ADVICE}").into());
    }
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let all: Vec<(String, String)> = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    match all.iter().find(|(name, _)| !known.contains(&name.as_str())) {
        Some(_) if query.contains('@') => Err(format!("the URL has an @ after a ?: {ADVICE}").into()),
        Some((name, _)) => Err(format!("the parameter {name:?} is not supported").into()),
        None => Ok(all),
    }
}

/// The decoded user and password.
pub(crate) fn login(url: &Url) -> Result<(String, Option<String>), Error> {
    let decode = |text: &str| percent_encoding::percent_decode_str(text).decode_utf8().map(String::from);
    Ok((decode(url.username())?, url.password().map(decode).transpose()?))
}
