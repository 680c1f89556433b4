//! What the parameters of a `mysql://` URL mean: those of MySQL's own clients, and those of the driver.

use std::{fmt, path::PathBuf, time::Duration};

use mysql_async::{ClientIdentity, Opts, OptsBuilder, SslOpts, UrlError};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{
    ConnectError,
    hosts::{default_timeout, is_local},
    parameters::Parameters,
    tls::{Tls, Verify},
};

const SYNTAX: &str = "URL of MariaDB's or MySQL's: write mysql://user:password@host:port/database";
/// How long a pool keeps an idle connection. The driver's default closes it at once.
const IDLE_SECONDS: &str = "60";

/// To skip the check of the host name, mysql_async 0.37 looks for this word in the text of rustls' error. That text now
/// has only the expected name, so the word is passed as the name. The chain is verified before the name.
const ANY_NAME: &str = "NotValidForName.invalid";

#[derive(Debug)]
pub(super) struct Plan {
    /// At least one.
    pub(super) hosts: Vec<Host>,
    /// `None` if all hosts are on this machine, and the URL has no parameter about TLS.
    pub(super) mode: Option<Mode>,
    pub(super) tls: Tls,
    pub(super) timeout: Duration,
}

#[derive(Clone)]
pub(super) struct Host(pub(super) Opts);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Disabled,
    Preferred,
    Required,
    VerifyCa,
    VerifyIdentity,
}

pub(super) const MODES: &[(&str, Mode)] = &[
    ("DISABLED", Mode::Disabled),
    ("PREFERRED", Mode::Preferred),
    ("REQUIRED", Mode::Required),
    ("VERIFY_CA", Mode::VerifyCa),
    ("VERIFY_IDENTITY", Mode::VerifyIdentity),
];
const FLAG: &[(&str, bool)] = &[("true", true), ("false", false), ("1", true), ("0", false)];

/// Other spellings, each with the one that is read.
const ALIASES: &[(&str, &str)] = &[
    ("ssl_mode", "ssl-mode"),
    ("sslmode", "ssl-mode"),
    ("sslMode", "ssl-mode"),
    ("ssl_ca", "ssl-ca"),
    ("ssl_cert", "ssl-cert"),
    ("ssl_key", "ssl-key"),
    ("connect_timeout", "connect-timeout"),
    ("default-character-set", "charset"),
    ("enable-cleartext-plugin", "enable_cleartext_plugin"),
];

impl Plan {
    pub(super) fn parse(text: &str) -> Result<Self, ConnectError> {
        let is_known = |scheme: &str| ["mysql", "mariadb"].contains(&scheme.to_ascii_lowercase().as_str());
        let url = text.trim().split_once("://").filter(|(scheme, _)| is_known(scheme));
        let mut all = url.and_then(|(_, rest)| Parameters::from_url(rest)).ok_or(ConnectError::Syntax(SYNTAX))?;
        all.refuse_repeated(&["host", "port", "dbname", "socket"])?;
        for (alias, name) in ALIASES {
            if all.take(alias).is_some_and(|value| all.0.insert((*name).to_owned(), value).is_some()) {
                return Err(ConnectError::parameter(alias, format!("repeats {name}")));
            }
        }
        let mut names = all.list("host");
        let socket = all.take("socket");
        if names.is_empty() && socket.is_some() {
            names.push("localhost".to_owned());
        }
        if names.is_empty() || names.iter().any(String::is_empty) {
            return Err(ConnectError::Missing("host"));
        }
        let ports = all.ports(names.len(), 3306)?;
        let timeout = all.timeout("connect-timeout")?.unwrap_or(default_timeout(names.len()));
        // The driver always uses utf8mb4, which includes the others.
        all.choice("charset", &[("utf8mb4", ()), ("utf8mb3", ()), ("utf8", ())])?;
        let is_remote = socket.is_none() && !names.iter().all(|name| is_local(name));
        let (mode, tls, ssl_options) = take_tls(&mut all, is_remote)?;
        let options = driver_options(all)?;
        let host = |(name, port): (String, u16)| {
            let socket = socket.clone().or_else(|| name.starts_with('/').then(|| name.clone()));
            // The driver has no TLS on Unix sockets.
            let tls = ssl_options.clone().filter(|_| socket.is_none());
            Host(options.clone().ip_or_hostname(name).tcp_port(port).socket(socket).ssl_opts(tls).into())
        };
        Ok(Self { hosts: names.into_iter().zip(ports).map(host).collect(), mode, tls, timeout })
    }

    pub(super) fn of(options: Opts) -> Self {
        let name = options.ip_or_hostname().trim_matches(['[', ']']).to_owned();
        let is_remote = options.socket().is_none() && !is_local(&name);
        let verifying = || {
            let roots = Tls::default().trusted().unwrap_or_default();
            SslOpts::default().with_root_certs(roots.iter().map(|root| root.to_vec().into()).collect())
        };
        let ssl_options = options.ssl_opts().cloned().or_else(|| is_remote.then(verifying));
        let mode = Some(if ssl_options.is_some() { Mode::Required } else { Mode::Disabled });
        let options = OptsBuilder::from_opts(options).ip_or_hostname(name).prefer_socket(false).ssl_opts(ssl_options);
        let host = Host(options.into());
        Self { hosts: vec![host], mode, tls: Tls::default(), timeout: default_timeout(1) }
    }

    pub(super) fn requires_tls(&self) -> bool {
        self.mode >= Some(Mode::Required)
    }

    pub(super) fn tcp_hosts(&self) -> impl Iterator<Item = String> {
        self.hosts.iter().filter(|host| host.0.socket().is_none()).map(|host| host.0.ip_or_hostname().to_owned())
    }

    pub(super) fn unprotected_host(&self) -> Option<String> {
        self.tcp_hosts().find(|host| self.mode == Some(Mode::Preferred) && !is_local(host))
    }
}

/// Whatever answers at a remote address can ask for the password. So its certificate is verified unless a mode is named.
fn take_mode(all: &mut Parameters, is_remote: bool) -> Result<Option<Mode>, ConnectError> {
    let mut flag = |name| all.choice(name, FLAG);
    let (verify_ca, verify_identity) = (flag("verify_ca")?, flag("verify_identity")?);
    let of_driver = match (flag("require_ssl")?, verify_ca, verify_identity) {
        (None, ..) => None,
        (Some(false), ..) => Some(Mode::Disabled),
        (Some(true), Some(false), _) => Some(Mode::Required),
        (Some(true), _, Some(false)) => Some(Mode::VerifyCa),
        (Some(true), ..) => Some(Mode::VerifyIdentity),
    };
    let (ssl, verifies_server) = (flag("ssl")?, flag("ssl-verify-server-cert")?);
    let named = all.choice("ssl-mode", MODES)?;
    let remote_default = if verifies_server == Some(false) { Mode::Required } else { Mode::VerifyIdentity };
    let default = (is_remote && named.or(of_driver).is_none()).then_some(remote_default);
    let of_mariadb = match (ssl, verifies_server) {
        (_, Some(true)) => Some(Mode::VerifyIdentity),
        (Some(true), _) => default.or(Some(Mode::Required)),
        (Some(false), _) => Some(Mode::Disabled),
        (None, _) => default,
    };
    let mut modes = [named, of_driver, of_mariadb].into_iter().flatten();
    let mode = modes.next();
    if modes.any(|other| Some(other) != mode) {
        return Err(ConnectError::parameter("ssl-mode", "must agree with require_ssl and ssl: keep one of them"));
    }
    for (name, flag, least) in
        [("verify_ca", verify_ca, Mode::VerifyCa), ("verify_identity", verify_identity, Mode::VerifyIdentity)]
    {
        if flag.is_some_and(|verifies| verifies != (mode >= Some(least))) {
            return Err(ConnectError::parameter(
                name,
                "would have no effect: set require_ssl=true, or use only ssl-mode",
            ));
        }
    }
    Ok(mode)
}

fn take_tls(all: &mut Parameters, is_remote: bool) -> Result<(Option<Mode>, Tls, Option<SslOpts>), ConnectError> {
    let [ca, certificate, key] = ["ssl-ca", "ssl-cert", "ssl-key"].map(|name| all.take(name).map(PathBuf::from));
    let implied = ca.as_ref().map(|_| Mode::VerifyCa).or(certificate.as_ref().map(|_| Mode::Required));
    let mode = take_mode(all, is_remote)?.or(implied);
    let has_system_roots = all.choice("built_in_roots", FLAG)? != Some(false);
    let verify = match mode {
        Some(Mode::Disabled) => return Ok((mode, Tls::default(), None)),
        Some(Mode::VerifyIdentity) if ca.is_some() || has_system_roots => Verify::Full,
        _ if ca.is_some() => Verify::Ca,
        Some(Mode::VerifyCa | Mode::VerifyIdentity) => {
            return Err(ConnectError::parameter("ssl-ca", "is needed to verify the server's CA"));
        }
        None | Some(Mode::Preferred | Mode::Required) => Verify::Nothing,
    };
    let tls = Tls { verify, ca, certificate, key };
    // The driver reads the files itself, and its errors do not name them.
    tls.check_files()?;
    let identity = |path: PathBuf| ClientIdentity::new(path.clone().into(), tls.key.clone().unwrap_or(path).into());
    let options = SslOpts::default()
        .with_root_certs(tls.trusted()?.iter().map(|root| root.to_vec().into()).collect())
        .with_disable_built_in_roots(verify != Verify::Nothing)
        .with_danger_accept_invalid_certs(verify == Verify::Nothing)
        .with_danger_skip_domain_validation(verify == Verify::Ca)
        .with_danger_tls_hostname_override((verify == Verify::Ca).then_some(ANY_NAME))
        .with_client_identity(tls.certificate.clone().map(identity));
    Ok((mode, tls, Some(options)))
}

/// Passes the remaining parameters to the driver.
fn driver_options(mut all: Parameters) -> Result<OptsBuilder, ConnectError> {
    let [user, password, database] = ["user", "password", "dbname"].map(|name| all.take(name));
    // With `prefer_socket` the driver reconnects to the server's socket path on this machine, where another may listen.
    let mut url = format!("mysql://localhost/?prefer_socket=false&inactive_connection_ttl={IDLE_SECONDS}");
    url.extend(all.0.iter().map(|(name, value)| format!("&{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))));
    let options = Opts::from_url(&url).map_err(|error| match error {
        UrlError::UnknownParameter { param }
        | UrlError::InvalidParamValue { param, .. }
        | UrlError::FeatureRequired { param, .. } => all.unsupported(&param),
        UrlError::InvalidPoolConstraints { .. } => ConnectError::parameter("pool_min", "must not exceed pool_max"),
        UrlError::Invalid | UrlError::Parse(_) | UrlError::UnsupportedScheme { .. } => ConnectError::Syntax(SYNTAX),
    })?;
    Ok(OptsBuilder::from_opts(options).user(user).pass(password).db_name(database))
}

impl Host {
    pub(super) fn without_tls(&self) -> Opts {
        OptsBuilder::from_opts(self.0.clone()).ssl_opts(None).into()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.socket() {
            Some(socket) => f.write_str(socket),
            None => write!(f, "{} port {}", self.0.ip_or_hostname(), self.0.tcp_port()),
        }
    }
}

/// `Opts` would show the password.
impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
