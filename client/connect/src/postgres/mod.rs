//! Connects to PostgreSQL with the connection strings of libpq.

mod changes;
mod libpq;
mod login;
mod passfile;
mod plan;

use std::{
    error::Error as _,
    hash::{BuildHasher as _, RandomState},
    io,
    sync::Arc,
    time::Instant,
};

use tokio_postgres::{
    CancelToken, Client, Config, SimpleQueryMessage, Socket,
    config::{LoadBalanceHosts, SslMode},
    error::SqlState,
    tls::MakeTlsConnect,
};
use tokio_postgres_rustls::MakeRustlsConnect;

use self::{
    changes::Changes,
    plan::{Host, Mode, Plan, Target},
};
use crate::{
    ConnectError, ReplacedServers, Secret,
    hosts::{Dialer, Failure, default_timeout, is_local, root_cause},
    tls::{Tls, Verify},
};

/// Does the I/O of a [`Client`] while it is polled.
pub type Connection = tokio_postgres::Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>;

/// Opens connections. It reads the secret, the password file and the certificates again for each one.
#[derive(Clone, Debug)]
pub struct Connector {
    secret: Option<Secret>,
    /// As it was when the connector was created.
    first: Arc<Plan>,
    changes: Changes,
    dialer: Dialer,
    refuses_unprotected: bool,
}

impl Connector {
    /// Checks the connection string and the files that it names. Does not connect.
    pub fn new(secret: impl Into<Secret>) -> Result<Self, ConnectError> {
        let secret = secret.into();
        let plan = Plan::parse(&secret.read()?)?;
        plan.tls.check_files()?;
        plan.passfile.as_deref().map(passfile::read).transpose()?;
        Ok(Self {
            secret: Some(secret),
            first: plan.into(),
            changes: Changes::default(),
            dialer: Dialer::default(),
            refuses_unprotected: false,
        })
    }

    /// Refuses to connect if a changed secret has an [unprotected host](Self::unprotected_host).
    #[must_use]
    pub fn refusing_unprotected_hosts(self) -> Self {
        Self { refuses_unprotected: true, ..self }
    }

    /// Reads the secret, and returns when it was last found changed, or its address moved. Older connections may lead to
    /// another server.
    #[doc(hidden)]
    #[must_use]
    pub fn changed_at(&self) -> Option<Instant> {
        self.changes.last(self.secret.as_ref())
    }

    /// Records that the same connection string leads to another server now.
    #[doc(hidden)]
    pub fn record_move(&self) {
        self.changes.record_move();
    }

    /// Of several hosts, these are used only if no other one answers.
    #[doc(hidden)]
    pub fn skip_servers(&self, servers: ReplacedServers) {
        self.dialer.skipped.set(servers);
    }

    /// A host on another machine for which `sslmode=allow` or `prefer` lets the network decide about TLS.
    #[must_use]
    pub fn unprotected_host(&self) -> Option<String> {
        self.first.unprotected_host()
    }

    /// The hosts, without Unix sockets.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.first.hosts.iter().map(Host::destination).filter(|host| !host.starts_with('/')).collect()
    }

    /// `user` or `dbname`, if the connection string leaves it to the default.
    #[must_use]
    pub fn missing(&self) -> Option<&'static str> {
        let config = &self.first.config;
        config.get_user().is_none().then_some("user").or(config.get_dbname().is_none().then_some("dbname"))
    }

    /// Whether `target_session_attrs` requires one kind of server among several hosts.
    #[must_use]
    pub fn chooses_host(&self) -> bool {
        self.first.hosts.len() > 1 && !matches!(self.first.target, Target::Any | Target::PreferStandby)
    }

    /// Asks an open connection whether its server is still one that this connector [chooses](Self::chooses_host). Always
    /// takes one round trip.
    pub async fn is_suitable(&self, client: &Client) -> Result<bool, tokio_postgres::Error> {
        match self.first.target.check().filter(|_| self.chooses_host()) {
            Some((query, expected, _)) => Ok(has_value(&client.simple_query(query).await?, expected)),
            None => client.simple_query("").await.map(|_| true),
        }
    }

    /// Connects. A task does the client's I/O, and ends with it.
    pub async fn connect(&self) -> Result<Client, ConnectError> {
        let (client, connection) = self.connect_raw().await?;
        drop(tokio::spawn(connection));
        Ok(client)
    }

    /// Connects. The caller must poll the connection, which also yields notifications.
    pub async fn connect_raw(&self) -> Result<(Client, Connection), ConnectError> {
        let plan = match &self.secret {
            Some(secret) => Arc::new(Plan::parse(&secret.read()?)?),
            None => Arc::clone(&self.first),
        };
        if let Some(host) = plan.unprotected_host().filter(|_| self.refuses_unprotected) {
            return Err(ConnectError::parameter("sslmode", format!("must require TLS for {host}")));
        }
        let tls = load_tls(&plan.tls)?;
        let mut hosts = plan.hosts.clone();
        if plan.config.get_load_balance_hosts() == LoadBalanceHosts::Random {
            let random = RandomState::new();
            hosts.sort_by_cached_key(|host| random.hash_one(host.to_string()));
        }
        let (plan, tls, limit) = (&*plan, &tls, plan.timeout.unwrap_or(default_timeout(hosts.len())));
        let replaced = self.dialer.skipped.among(hosts.len());
        let find = |target, skipped| {
            self.dialer.first_of(hosts.clone(), limit, move |host| connect_to(plan, host, tls, target, skipped))
        };
        match find(plan.target, replaced.as_ref()).await {
            Err(_) if plan.target == Target::PreferStandby => find(Target::Any, None).await,
            Err(_) if replaced.is_some() => find(plan.target, None).await,
            result => result,
        }
    }
}

/// `SslMode::Prefer`, the default, verifies a host on another machine against the system's CAs.
impl From<Config> for Connector {
    fn from(config: Config) -> Self {
        Self {
            secret: None,
            first: Plan::of(&config).into(),
            changes: Changes::default(),
            dialer: Dialer::default(),
            refuses_unprotected: false,
        }
    }
}

/// Asks the server to cancel a session's statement, with TLS if the session may use it. The request has no login and no
/// data, so the certificate is not checked.
pub async fn cancel(token: CancelToken) -> Result<(), ConnectError> {
    let sent = token.cancel_query(load_tls(&Tls { verify: Verify::Nothing, ..Tls::default() })?).await;
    sent.map_err(|error| ConnectError::Unreachable { hosts: "the session's server".to_owned(), source: error.into() })
}

fn load_tls(tls: &Tls) -> Result<MakeRustlsConnect, ConnectError> {
    let mut config = tls.load()?;
    // `sslnegotiation=direct` requires it.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(config))
}

impl Plan {
    fn unprotected_host(&self) -> Option<String> {
        let is_optional = matches!(self.mode, Mode::Allow | Mode::Prefer);
        self.hosts.iter().map(Host::destination).find(|host| is_optional && !is_local(host))
    }
}

async fn connect_to(
    plan: &Plan,
    host: Host,
    tls: &MakeRustlsConnect,
    target: Target,
    skipped: Option<&ReplacedServers>,
) -> Result<(Client, Connection), Failure> {
    let mut config = plan.config_for(&host)?;
    let (first, second) = match plan.mode {
        _ if host.destination().starts_with('/') => (SslMode::Disable, None),
        Mode::Disable => (SslMode::Disable, None),
        Mode::Allow => (SslMode::Disable, Some(SslMode::Require)),
        Mode::Prefer => (SslMode::Prefer, Some(SslMode::Disable)),
        Mode::Require | Mode::VerifyCa | Mode::VerifyFull => (SslMode::Require, None),
    };
    let (client, mut connection) = match (config.ssl_mode(first).connect(tls.clone()).await, second) {
        (Err(error), Some(second)) if may_depend_on_tls(&error) => {
            config.ssl_mode(second).connect(tls.clone()).await.map_err(|again| {
                let (one, other) = (root_cause(&error), root_cause(&again));
                if one == other { Failure::from(error) } else { format!("{one}; then: {other}").into() }
            })?
        }
        (result, _) => result?,
    };
    if let Some((query, expected, otherwise)) = target.check() {
        let reply = ask(&client, &mut connection, query).await?;
        if !has_value(&reply, expected) {
            return Err(format!("target_session_attrs: {otherwise}").into());
        }
    }
    if let Some(ReplacedServers { name_query, names }) = skipped {
        let reply = ask(&client, &mut connection, name_query).await?;
        if names.iter().any(|name| has_value(&reply, name)) {
            return Err("the server has been replaced".into());
        }
    }
    Ok((client, connection))
}

async fn ask(client: &Client, connection: &mut Connection, query: &str) -> Result<Vec<SimpleQueryMessage>, Failure> {
    tokio::select! {
        reply = client.simple_query(query) => Ok(reply?),
        _ = connection => Err("the server closed the connection".into()),
    }
}

fn has_value(reply: &[SimpleQueryMessage], expected: &str) -> bool {
    reply.iter().any(|message| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some(expected)))
}

/// Whether `pg_hba.conf` refused the connection, or the handshake failed.
fn may_depend_on_tls(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
        || cause.is_some_and(|cause| matches!(cause.kind(), io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput))
}

#[cfg(test)]
impl Connector {
    pub(crate) fn verifies(&self) -> bool {
        self.first.mode == Mode::VerifyFull && self.first.tls.verify == Verify::Full
    }

    /// The servers and the database that the string names.
    pub(crate) fn destination(&self) -> (Vec<String>, Option<String>) {
        (self.first.hosts.iter().map(Host::to_string).collect(), self.first.config.get_dbname().map(str::to_owned))
    }
}
