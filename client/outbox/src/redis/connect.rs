//! Connects to the server of Redis that accepts the relay's writes.

use std::{collections::BTreeMap, sync::Arc};

use redis::{
    AsyncCommands as _, AsyncConnectionConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _, Value,
    aio::MultiplexedConnection,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::Redis;
use crate::{
    Error,
    endpoint::{CONNECT_TIMEOUT, Server, connect_to_first, parameters, split_urls},
};

impl Redis {
    pub(super) fn servers(&self) -> Result<Vec<Server<ConnectionInfo>>, Error> {
        let server = |url: &str| {
            let login = url
                .into_connection_info()
                .map_err(|error| format!("is no URL of Redis, or its password lacks percent-encoding: {error}"))?;
            let (host, port, known): (_, _, &[&str]) = match login.addr() {
                ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                    (host.clone(), *port, &["protocol"])
                }
                _ => ("localhost".to_owned(), 0, &["protocol", "db", "user", "pass"]),
            };
            parameters(url, known)?;
            let login = complete_login(url, login);
            let tls = self.endpoint.tls_if(matches!(login.addr(), ConnectionAddr::TcpTls { .. }), "rediss")?;
            let server = Server { host, port, tls, timeout: CONNECT_TIMEOUT, login };
            self.check_login(&server)?;
            Ok(server)
        };
        split_urls(&self.endpoint.urls.read()?).into_iter().map(server).collect()
    }

    fn check_login(&self, server: &Server<ConnectionInfo>) -> Result<(), Error> {
        let has_password = server.login.redis_settings().password().is_some_and(|password| !password.is_empty());
        if has_password && server.tls.is_none() {
            self.endpoint.check_plain_login(&server.host, "rediss://")?;
        }
        Ok(())
    }

    /// Connects as the relay does, for example for a consumer. Replies have no timeout.
    ///
    /// # Errors
    /// No primary accepts the connection.
    pub async fn client(&self) -> Result<MultiplexedConnection, Error> {
        connect_to_first(self.servers()?, |server| self.connect_to_primary(server)).await
    }

    async fn connect_to_primary(&self, mut server: Server<ConnectionInfo>) -> Result<MultiplexedConnection, Error> {
        let mut connection = connect(&server).await?;
        // Needs no permission. Some proxies do not know it.
        let hello: BTreeMap<String, Value> = match redis::cmd("HELLO").query_async(&mut connection).await {
            Err(error) if error.is_io_error() || error.code() == Some("NOAUTH") => return Err(error.into()),
            hello => hello.unwrap_or_default(),
        };
        let has = |name: &str, value: &str| hello.get(name) == Some(&Value::BulkString(value.into()));
        if has("mode", "sentinel") {
            return Err("Redis Sentinel is not supported: list the primary and its replicas instead".into());
        }
        if !has("mode", "cluster") {
            return if has("role", "replica") { Err("it is a replica".into()) } else { Ok(connection) };
        }
        let name = &self.name;
        if name.split_once('{').and_then(|(_, rest)| rest.split_once('}')).is_none_or(|(tag, _)| tag.is_empty()) {
            return Err(format!("in Redis Cluster all streams must share a slot: use the name \"{{{name}}}\"").into());
        }
        if let Err(error) = connection.exists::<_, bool>(format!("{name}:0:")).await
            && let Some((host, port)) = error.redirect_node().and_then(|(address, _)| address.rsplit_once(':'))
        {
            if !host.is_empty() {
                host.clone_into(&mut server.host);
            }
            server.port = port.parse()?;
            self.check_login(&server)?;
            return connect(&server).await;
        }
        Ok(connection)
    }
}

/// Reads a login as redis-cli does: `secret@host` is the default user's password, and `user:@host` has an empty one. The
/// driver would not log in with either.
fn complete_login(url: &str, login: ConnectionInfo) -> ConnectionInfo {
    let settings = login.redis_settings();
    let before_host = url.rsplit_once('@').map(|(before, _)| before).filter(|before| !before.contains('?'));
    let (Some(name), None, Some(before_host)) = (settings.username(), settings.password(), before_host) else {
        return login;
    };
    let (user, password) = if before_host.ends_with(':') { (name, "") } else { ("default", name) };
    let settings = settings.clone().set_username(user).set_password(password);
    login.set_redis_settings(settings)
}

async fn connect(server: &Server<ConnectionInfo>) -> Result<MultiplexedConnection, Error> {
    #[cfg(unix)]
    if let ConnectionAddr::Unix(path) = server.login.addr() {
        return log_in(&server.login, tokio::net::UnixStream::connect(path).await?).await;
    }
    let stream = TcpStream::connect((server.host.as_str(), server.port)).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = &server.tls else { return log_in(&server.login, stream).await };
    let stream = TlsConnector::from(Arc::new(tls.load()?)).connect(server.host.clone().try_into()?, stream).await?;
    log_in(&server.login, stream).await
}

async fn log_in(
    login: &ConnectionInfo,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<MultiplexedConnection, Error> {
    // The driver's default is half a second. The lane limits the time of a batch.
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let (connection, driver) = MultiplexedConnection::new_with_config(login.redis_settings(), stream, config).await?;
    // Ends with the connection.
    tokio::spawn(driver);
    Ok(connection)
}
