//! Connects to MariaDB and MySQL.

mod client_options;
mod plan;
mod pool;

use std::{io, num::NonZeroUsize, sync::Arc};

use mysql_async::{Conn, DriverError, Error, IoError, Opts, prelude::Queryable as _};

use self::plan::{Host, Mode, Plan};
pub use self::pool::Pool;
use crate::{
    ConnectError, ReplacedServers, Secret,
    hosts::{Dialer, Failure, root_cause},
};

/// Opens connections. It reads the secret and the certificates again for each one.
#[derive(Clone, Debug)]
pub struct Connector {
    secret: Option<Secret>,
    /// As it was when the connector was created.
    first: Arc<Plan>,
    dialer: Dialer,
    refuses_unprotected: bool,
}

impl Connector {
    /// Checks the URL and the files that it names. Does not connect.
    pub fn new(secret: impl Into<Secret>) -> Result<Self, ConnectError> {
        let secret = secret.into();
        let first = Plan::parse(&secret.read()?)?.into();
        Ok(Self { secret: Some(secret), first, dialer: Dialer::default(), refuses_unprotected: false })
    }

    /// Refuses to connect if a changed secret has an [unprotected host](Self::unprotected_host).
    #[must_use]
    pub fn refusing_unprotected_hosts(self) -> Self {
        Self { refuses_unprotected: true, ..self }
    }

    /// A host on another machine for which `ssl-mode=PREFERRED` lets the network decide about TLS.
    #[must_use]
    pub fn unprotected_host(&self) -> Option<String> {
        self.first.unprotected_host()
    }

    /// The hosts, without Unix sockets.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.first.tcp_hosts().collect()
    }

    /// `user` or `database`, if the URL has none.
    #[must_use]
    pub fn missing(&self) -> Option<&'static str> {
        let Host(options) = &self.first.hosts[0];
        options.user().is_none().then_some("user").or(options.db_name().is_none().then_some("database"))
    }

    /// Of several hosts, these are used only if no other one answers.
    #[doc(hidden)]
    pub fn skip_servers(&self, servers: ReplacedServers) {
        self.dialer.skipped.set(servers);
    }

    /// Connects. Of several hosts, it uses the first that is not read-only.
    pub async fn connect(&self) -> Result<Conn, ConnectError> {
        let plan = self.read_plan()?;
        if let Some(host) = plan.unprotected_host().filter(|_| self.refuses_unprotected) {
            return Err(ConnectError::parameter("ssl-mode", format!("must require TLS for {host}")));
        }
        let (plan, replaced) = (&*plan, self.dialer.skipped.among(plan.hosts.len()));
        let find =
            |skipped| self.dialer.first_of(plan.hosts.clone(), plan.timeout, move |it| connect_to(plan, it, skipped));
        match find(replaced.as_ref()).await {
            Err(_) if replaced.is_some() => find(None).await,
            result => result,
        }
    }

    fn read_plan(&self) -> Result<Arc<Plan>, ConnectError> {
        Ok(match &self.secret {
            Some(secret) => Arc::new(Plan::parse(&secret.read()?)?),
            None => Arc::clone(&self.first),
        })
    }

    /// Creates a pool of the driver. Unlike a [`Pool`], it has one host and one password for ever. On this machine it
    /// uses TLS only if the URL requires it.
    pub fn driver_pool(&self, connections: NonZeroUsize) -> Result<mysql_async::Pool, ConnectError> {
        let options = match (self.first.hosts.as_slice(), self.first.mode) {
            (_, Some(Mode::Preferred)) => {
                return Err(ConnectError::parameter("ssl-mode", "cannot be PREFERRED in a pool of the driver"));
            }
            ([host], None) => host.without_tls(),
            ([Host(options)], Some(_)) => options.clone(),
            _ => return Err(ConnectError::parameter("host", "cannot be a list in a pool of the driver")),
        };
        Ok(pool::with_size(options, connections))
    }
}

/// Turns `prefer_socket` off, because it can lead to another server. Without `ssl_opts`, a host on another machine is
/// verified against the system's CAs.
impl From<Opts> for Connector {
    fn from(options: Opts) -> Self {
        Self { secret: None, first: Plan::of(options).into(), dialer: Dialer::default(), refuses_unprotected: false }
    }
}

async fn connect_to(plan: &Plan, host: Host, skipped: Option<&ReplacedServers>) -> Result<Conn, Failure> {
    let mut connection = match Conn::new(host.0.clone()).await {
        // The server counts the abandoned handshake towards `max_connect_errors`. The login resets that count.
        Err(Error::Driver(DriverError::NoClientSslFlagFromServer)) if !plan.requires_tls() => {
            Conn::new(host.without_tls()).await?
        }
        // A URL without a mode must also work with a server whose TLS is too old for rustls.
        Err(Error::Io(IoError::Io(error))) if plan.mode.is_none() && error.kind() == io::ErrorKind::InvalidData => {
            Conn::new(host.without_tls()).await.map_err(|again| format!("{error}; then: {}", root_cause(&again)))?
        }
        result => result?,
    };
    if plan.hosts.len() > 1 && !is_writable(&mut connection).await? {
        return Err("the server is read_only".into());
    }
    if let Some(ReplacedServers { name_query, names }) = skipped
        && connection.query_first(name_query).await?.is_some_and(|name| names.contains(&name))
    {
        connection.disconnect().await?;
        return Err("the server has been replaced".into());
    }
    Ok(connection)
}

async fn is_writable(connection: &mut Conn) -> Result<bool, Error> {
    // Aurora marks its readers only with the second one.
    let row: Option<(String, String)> = connection.query_first("SELECT @@read_only, @@innodb_read_only").await?;
    Ok(row.is_some_and(|row| [row.0, row.1].iter().all(|value| value == "0" || value == "OFF")))
}

#[cfg(test)]
impl Connector {
    pub(crate) fn verifies(&self) -> bool {
        let is_strict = |tls: &mysql_async::SslOpts| !tls.accept_invalid_certs() && !tls.skip_domain_validation();
        self.first.requires_tls() && self.first.hosts[0].0.ssl_opts().is_some_and(is_strict)
    }

    /// The servers and the database that the string names.
    pub(crate) fn destination(&self) -> (Vec<String>, Option<String>) {
        (self.first.hosts.iter().map(Host::to_string).collect(), self.first.hosts[0].0.db_name().map(str::to_owned))
    }
}
