//! Connects to NATS. The driver ignores the login of a URL and logs the URL, so it gets them separately.

use async_nats::{Client, ConnectOptions, Event, ServerError};
use tokio::sync::watch;
use url::Url;

use super::Nats;
use crate::{
    Error,
    endpoint::{CONNECT_TIMEOUT, Server, connect_to_first, login, parameters, split_urls},
};

/// The errors that the server has sent outside of replies.
pub(super) type ServerErrors = watch::Receiver<Vec<String>>;

/// Only the first few matter: the connection is replaced after a failure.
const MAX_ERRORS: usize = 16;

impl Nats {
    pub(super) fn servers(&self) -> Result<Vec<Server<ConnectOptions>>, Error> {
        let text = self.endpoint.urls.read()?;
        let urls = split_urls(&text).into_iter().flat_map(split_hosts).map(parse).collect::<Result<Vec<_>, _>>()?;
        // As in the clients of NATS, one URL with TLS requires it for all.
        let is_secure = self.endpoint.tls.is_some() || urls.iter().any(|url| url.scheme() == "tls");
        let has_login = |url: &&Url| !url.username().is_empty() || url.password().is_some();
        let server = |url: &Url| {
            let host = url.host_str().ok_or("the URL has no host: write nats://HOST:4222")?.to_owned();
            let with_login = [url].into_iter().chain(&urls).find(has_login);
            let mut options = self.options(with_login)?;
            if with_login.is_some() && !is_secure && !self.endpoint.is_insecure {
                self.endpoint.check_plain_login(&host, "tls://")?;
                // A server on this machine may announce others, to which the driver would send the login.
                options = options.ignore_discovered_servers();
            }
            Ok(Server {
                host,
                port: url.port().unwrap_or(4222),
                tls: self.endpoint.tls_if(is_secure, "tls")?,
                timeout: CONNECT_TIMEOUT,
                login: options,
            })
        };
        urls.iter().map(server).collect()
    }

    fn options(&self, with_login: Option<&Url>) -> Result<ConnectOptions, Error> {
        Ok(match (with_login.map(login).transpose()?, &self.credentials) {
            (None, None) => ConnectOptions::new(),
            (Some((user, Some(password))), None) => ConnectOptions::with_user_and_password(user, password),
            (Some((token, None)), None) => ConnectOptions::with_token(token),
            (Some(_), Some(_)) => return Err("there is a login in the URL and a credentials file: remove one".into()),
            (None, Some(credentials)) => match credentials.read()? {
                seed if seed.starts_with("SU") => ConnectOptions::with_nkey(seed),
                text => ConnectOptions::with_credentials(&format!("{text}\n"))
                    .map_err(|_| "the credentials file holds neither a user's JWT with its seed nor a seed alone")?,
            },
        })
    }

    /// Connects as the relay does, for example for a consumer.
    ///
    /// # Errors
    /// No server accepts the connection.
    pub async fn client(&self) -> Result<Client, Error> {
        Ok(self.open().await?.0)
    }

    pub(super) async fn open(&self) -> Result<(Client, ServerErrors), Error> {
        connect_to_first(self.servers()?, connect).await
    }
}

/// Further hosts need no scheme. A comma before the last `@` belongs to a password.
fn split_hosts(url: &str) -> impl Iterator<Item = &str> {
    let host = url.rfind('@').unwrap_or(0);
    let (first, others) = url.split_at(url[host..].find(',').map_or(url.len(), |comma| host + comma));
    [first].into_iter().chain(others.split(',').skip(1))
}

fn parse(text: &str) -> Result<Url, Error> {
    let text = text.trim();
    parameters(text, &[])?;
    let url = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("nats://{text}")) };
    let url = url.map_err(|error| format!("is no URL of NATS: {error}"))?;
    match (url.scheme(), url.path()) {
        ("nats" | "tls", "" | "/") => Ok(url),
        ("nats" | "tls", _) => Err("a path is not supported in a URL of NATS".into()),
        (scheme, _) => Err(format!("the scheme {scheme:?} is not supported: use nats:// or tls://").into()),
    }
}

async fn connect(server: Server<ConnectOptions>) -> Result<(Client, ServerErrors), Error> {
    let (sender, errors) = watch::channel(Vec::new());
    let mut options = server.login.name("verdict relay").event_callback(move |event| {
        if let Event::ServerError(ServerError::Other(error)) = event {
            sender.send_modify(|errors| {
                errors.push(error);
                errors.truncate(MAX_ERRORS);
            });
        }
        std::future::ready(())
    });
    if let Some(tls) = &server.tls {
        options = options.require_tls(true).tls_client_config(tls.load()?);
    }
    // A replaced client must not try an old password for ever.
    Ok((options.max_reconnects(10).connect(format!("{}:{}", server.host, server.port)).await?, errors))
}
