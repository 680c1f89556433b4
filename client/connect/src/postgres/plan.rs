//! What the parameters of libpq mean.

use std::{fmt, net::IpAddr, path::PathBuf, time::Duration};

use tokio_postgres::{
    Config,
    config::{self, SslMode, SslNegotiation, TargetSessionAttrs},
};

use super::{login::Login, passfile};
use crate::{
    ConnectError,
    hosts::is_local,
    parameters::Parameters,
    tls::{Tls, Verify},
};

const SYNTAX: &str =
    "connection string of PostgreSQL: write host=… user=… dbname=… or postgres://user:password@host:port/database";
const PORT: u16 = 5432;

/// Parameters that are accepted with the values that describe what the driver does anyway.
const FIXED: &[(&str, &[&str])] = &[
    ("client_encoding", &["UTF8", "UTF-8", "unicode", "auto"]),
    ("gssencmode", &["disable", "prefer"]),
    ("sslcertmode", &["allow"]),
    ("sslcompression", &["0"]),
    ("sslsni", &["1"]),
    ("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
    ("ssl_max_protocol_version", &["TLSv1.3"]),
];

/// The debug output of `Config` hides the password.
#[derive(Debug)]
pub(super) struct Plan {
    /// Without hosts, which are tried one at a time.
    pub(super) config: Config,
    pub(super) hosts: Vec<Host>,
    pub(super) mode: Mode,
    pub(super) tls: Tls,
    pub(super) target: Target,
    pub(super) timeout: Option<Duration>,
    pub(super) passfile: Option<PathBuf>,
    pub(super) login: Login,
}

#[derive(Clone, Debug)]
pub(super) struct Host {
    /// Or the folder of a Unix socket.
    name: String,
    address: Option<IpAddr>,
    port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: &[(&str, Mode)] = &[
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

const TARGETS: &[(&str, Target)] = &[
    ("any", Target::Any),
    ("read-write", Target::ReadWrite),
    ("read-only", Target::ReadOnly),
    ("primary", Target::Primary),
    ("standby", Target::Standby),
    ("prefer-standby", Target::PreferStandby),
];

pub(super) fn parse_parameters(text: &str) -> Result<Parameters, ConnectError> {
    let text = text.trim();
    let url = text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"));
    let all = url.map_or_else(|| Parameters::from_pairs(text), Parameters::from_url);
    all.ok_or(ConnectError::Syntax(SYNTAX))
}

impl Plan {
    pub(super) fn parse(text: &str) -> Result<Self, ConnectError> {
        let mut all = parse_parameters(text)?;
        let hosts = take_hosts(&mut all)?;
        let (mode, tls) = take_tls(&mut all, has_remote(&hosts))?;
        let target = all.choice("target_session_attrs", TARGETS)?.unwrap_or(Target::Any);
        let timeout = all.timeout("connect_timeout")?;
        let login = Login::take(&mut all, mode)?;
        let passfile = all.take("passfile").map(PathBuf::from);
        let config = driver_config(all)?;
        if config.get_ssl_negotiation() == SslNegotiation::Direct && mode < Mode::Require {
            return Err(ConnectError::parameter("sslnegotiation", "needs sslmode=require or stronger"));
        }
        Ok(Self { config, hosts, mode, tls, target, timeout, passfile, login })
    }

    /// The driver cannot remove hosts from a configuration, so this copies everything else.
    pub(super) fn of(from: &Config) -> Self {
        let mut config = Config::new();
        from.get_user().map(|value| config.user(value));
        from.get_password().map(|value| config.password(value));
        from.get_dbname().map(|value| config.dbname(value));
        from.get_options().map(|value| config.options(value));
        from.get_application_name().map(|value| config.application_name(value));
        from.get_tcp_user_timeout().map(|value| config.tcp_user_timeout(*value));
        from.get_keepalives_interval().map(|value| config.keepalives_interval(value));
        from.get_keepalives_retries().map(|value| config.keepalives_retries(value));
        config.keepalives(from.get_keepalives()).keepalives_idle(from.get_keepalives_idle());
        config.channel_binding(from.get_channel_binding()).ssl_negotiation(from.get_ssl_negotiation());
        config.load_balance_hosts(from.get_load_balance_hosts());
        let (names, addresses, ports) = (from.get_hosts(), from.get_hostaddrs(), from.get_ports());
        let host = |at: usize| Host {
            name: match names.get(at) {
                Some(config::Host::Tcp(name)) => name.clone(),
                Some(config::Host::Unix(path)) => path.display().to_string(),
                None => addresses[at].to_string(),
            },
            address: addresses.get(at).copied(),
            port: *ports.get(at).or(ports.first()).unwrap_or(&PORT),
        };
        let hosts: Vec<Host> = (0..names.len().max(addresses.len())).map(host).collect();
        let mode = match from.get_ssl_mode() {
            SslMode::Disable => Mode::Disable,
            // A configuration without a mode has this one.
            SslMode::Prefer if has_remote(&hosts) => Mode::VerifyFull,
            SslMode::Prefer => Mode::Prefer,
            _ => Mode::Require,
        };
        let verify = if mode == Mode::VerifyFull { Verify::Full } else { Verify::Nothing };
        Self {
            config,
            hosts,
            mode,
            tls: Tls { verify, ..Tls::default() },
            target: match from.get_target_session_attrs() {
                TargetSessionAttrs::ReadWrite => Target::ReadWrite,
                TargetSessionAttrs::ReadOnly => Target::ReadOnly,
                _ => Target::Any,
            },
            timeout: from.get_connect_timeout().copied(),
            passfile: None,
            login: Login::Any,
        }
    }

    pub(super) fn config_for(&self, host: &Host) -> Result<Config, ConnectError> {
        let mut config = self.config.clone();
        config.host(&host.name).port(host.port);
        if let Some(address) = host.address {
            config.hostaddr(address);
        }
        if let (None, Some(path)) = (config.get_password(), &self.passfile) {
            let text = passfile::read(path)?;
            let port = host.port.to_string();
            let user = config.get_user().unwrap_or_default();
            let find = |name| passfile::find(&text, [name, &port, config.get_dbname().unwrap_or(user), user]);
            if let Some(password) =
                find(&host.name).or_else(|| find("localhost").filter(|_| host.name.starts_with('/')))
            {
                config.password(password);
            }
        }
        Ok(config)
    }
}

fn take_hosts(all: &mut Parameters) -> Result<Vec<Host>, ConnectError> {
    let (mut names, addresses) = (all.list("host"), all.list("hostaddr"));
    if names.is_empty() {
        names.clone_from(&addresses);
    }
    if names.is_empty() || names.iter().any(String::is_empty) {
        return Err(ConnectError::Missing("host"));
    }
    let addresses: Option<Vec<IpAddr>> = addresses.iter().map(|address| address.parse().ok()).collect();
    let addresses = addresses
        .filter(|addresses| addresses.is_empty() || addresses.len() == names.len())
        .ok_or_else(|| ConnectError::parameter("hostaddr", "must have one IP address for each host"))?;
    let ports = all.ports(names.len(), PORT)?;
    let host = |(at, name): (usize, String)| Host { name, address: addresses.get(at).copied(), port: ports[at] };
    Ok(names.into_iter().enumerate().map(host).collect())
}

fn has_remote(hosts: &[Host]) -> bool {
    hosts.iter().any(|host| !is_local(&host.destination()))
}

/// Whatever answers at a remote address can ask for the password. So its certificate is verified unless a mode is named.
fn take_tls(all: &mut Parameters, is_remote: bool) -> Result<(Mode, Tls), ConnectError> {
    let mut ca = all.take("sslrootcert");
    let is_system = ca.take_if(|ca| ca == "system").is_some();
    let on_this_machine = all.choice("ssl", &[("true", Mode::Require)])?.unwrap_or(Mode::Prefer);
    let default = if is_remote || is_system { Mode::VerifyFull } else { on_this_machine };
    let mode = all.choice("sslmode", MODES)?.unwrap_or(default);
    let (certificate, key) = (all.take("sslcert").map(PathBuf::from), all.take("sslkey").map(PathBuf::from));
    let verify = match mode {
        Mode::VerifyFull => Verify::Full,
        // Anybody can get a certificate from a public CA.
        _ if is_system => {
            return Err(ConnectError::parameter("sslmode", "must be verify-full with sslrootcert=system"));
        }
        Mode::Disable => return Ok((mode, Tls { verify: Verify::Nothing, ..Tls::default() })),
        _ if ca.is_some() => Verify::Ca,
        Mode::VerifyCa => return Err(ConnectError::parameter("sslrootcert", "is needed for sslmode=verify-ca")),
        Mode::Allow | Mode::Prefer | Mode::Require => Verify::Nothing,
    };
    Ok((mode, Tls { verify, ca: ca.map(PathBuf::from), certificate, key }))
}

/// Passes the remaining parameters to the driver.
fn driver_config(mut all: Parameters) -> Result<Config, ConnectError> {
    for (name, values) in FIXED {
        all.choice(name, &values.iter().map(|value| (*value, ())).collect::<Vec<_>>())?;
    }
    let application = all.take("application_name").or(all.take("fallback_application_name"));
    let retries = all.number("keepalives_count")?;
    let user_timeout = all.number::<i64>("tcp_user_timeout")?;
    let mut text = String::new();
    let mut config = Config::new();
    for (name, value) in all.0.iter().filter(|(_, value)| !value.is_empty()) {
        text += &format!("{name}='{}' ", value.replace('\\', r"\\").replace('\'', r"\'"));
        config = text.parse().map_err(|_| all.unsupported(name))?;
    }
    config.application_name(application.as_deref().unwrap_or("verdict"));
    if let Some(retries) = retries.filter(|retries| *retries > 0) {
        config.keepalives_retries(retries);
    }
    // libpq counts milliseconds and the driver seconds. No network works with a limit below a second.
    if let Some(number) = user_timeout.filter(|number| *number > 0).map(i64::unsigned_abs) {
        config.tcp_user_timeout(if number < 1_000 {
            Duration::from_secs(number)
        } else {
            Duration::from_millis(number)
        });
    }
    Ok(config)
}

impl Host {
    pub(super) fn destination(&self) -> String {
        self.address.map_or_else(|| self.name.clone(), |address| address.to_string())
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} port {}", self.destination(), self.port)
    }
}

impl Target {
    /// A query, its result on a suitable server, and what is wrong with another.
    pub(super) fn check(self) -> Option<(&'static str, &'static str, &'static str)> {
        let (read_only, recovery) = ("SHOW transaction_read_only", "SELECT pg_catalog.pg_is_in_recovery()");
        match self {
            Self::Any => None,
            Self::ReadWrite => Some((read_only, "off", "the server is read-only")),
            Self::ReadOnly => Some((read_only, "on", "the server is not read-only")),
            Self::Primary => Some((recovery, "f", "the server is a standby")),
            Self::Standby | Self::PreferStandby => Some((recovery, "t", "the server is no standby")),
        }
    }
}
