//! The two forms of a connection string, as one map of parameters.

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::ConnectError;

/// A parameter is removed when it is read, so that those remain that nothing has handled.
#[derive(Default)]
pub(crate) struct Parameters(pub(crate) BTreeMap<String, String>, Unsure, Repeated);

/// Names that may be part of a password which lacks its quotes or escapes.
type Unsure = Vec<String>;
/// Names that were given twice. As in libpq, the last value counts.
type Repeated = Vec<String>;

/// How the names of libpq's and MySQL's parameters begin. Errors always show these.
const KNOWN: [&str; 11] =
    ["ssl", "gss", "krb", "require", "service", "replication", "oauth", "target_", "channel_", "keepalives", "load_"];

impl Parameters {
    /// Parses `key=value key='a value'`.
    #[cfg(feature = "postgres")]
    pub(crate) fn from_pairs(mut text: &str) -> Option<Self> {
        let mut all = Self::default();
        let mut is_unsure = false;
        while !text.trim().is_empty() {
            let (name, rest) = text.split_once('=')?;
            let quoted = rest.trim_start().strip_prefix('\'');
            let mut chars = quoted.unwrap_or(rest.trim_start()).chars();
            let mut value = String::new();
            loop {
                match (chars.next(), quoted) {
                    (None, Some(_)) => return None,
                    (None, None) | (Some('\''), Some(_)) => break,
                    (Some(char), None) if char.is_whitespace() => break,
                    (Some('\\'), _) => value.extend(chars.next()),
                    (Some(char), _) => value.push(char),
                }
            }
            all.insert(name.trim(), value)?;
            all.1.extend(is_unsure.then(|| name.trim().to_owned()));
            is_unsure |= name.trim() == "password" && quoted.is_none();
            text = chars.as_str();
        }
        Some(all)
    }

    /// Parses what follows the scheme: `user:password@host:port,host:port/dbname?key=value`.
    pub(crate) fn from_url(text: &str) -> Option<Self> {
        let decode = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let (login, rest) = split_login(text);
        let (user, password) = split(login, ':');
        let (rest, query) = split(rest, '?');
        let (addresses, dbname) = split(rest, '/');
        let (hosts, ports): (Vec<_>, Vec<_>) = addresses.split(',').map(split_port).collect::<Option<_>>()?;
        let (host, port) = (hosts.join(","), ports.join(","));
        let mut all = Self::default();
        for (name, value) in
            [("user", user), ("password", password), ("host", &host), ("port", &port), ("dbname", dbname)]
        {
            if !value.is_empty() {
                all.insert(name, decode(value)?)?;
            }
        }
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=')?;
            all.insert(&decode(name)?, decode(value)?)?;
            all.1.extend(decode(name).filter(|_| query.contains('@')));
        }
        Some(all)
    }

    /// Errors show names. Text that does not look like one may be part of a password.
    fn insert(&mut self, name: &str, value: String) -> Option<()> {
        let is_name = !name.is_empty() && name.chars().all(|char| char.is_ascii_alphabetic() || "_-".contains(char));
        is_name.then(|| self.2.extend(self.0.insert(name.to_owned(), value).map(|_| name.to_owned())))
    }

    /// MySQL's clients differ in which of two values they take.
    #[cfg(feature = "mysql")]
    pub(crate) fn refuse_repeated(&self, names: &[&str]) -> Result<(), ConnectError> {
        let repeated = names.iter().find(|name| self.2.iter().any(|repeated| repeated == *name));
        repeated.map_or(Ok(()), |name| Err(ConnectError::parameter(name, "is given twice: keep one")))
    }

    pub(crate) fn unsupported(&self, name: &str) -> ConnectError {
        if self.1.iter().any(|unsure| unsure == name) && !KNOWN.iter().any(|known| name.starts_with(known)) {
            return ConnectError::parameter(
                "after the password",
                "is not supported, or the password lacks quotes or escapes",
            );
        }
        ConnectError::parameter(name, "or its value is not supported: see docs/connections.md")
    }

    /// An empty value means the default.
    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    pub(crate) fn number<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, ConnectError> {
        let parse = |value: String| value.parse().map_err(|_| ConnectError::parameter(name, "must be a whole number"));
        self.take(name).map(parse).transpose()
    }

    pub(crate) fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>, ConnectError> {
        let Some(value) = self.take(name) else { return Ok(None) };
        let found = choices.iter().find(|(text, _)| text.eq_ignore_ascii_case(&value));
        found.map(|(_, choice)| Some(*choice)).ok_or_else(|| {
            let names: Vec<_> = choices.iter().map(|(text, _)| *text).collect();
            ConnectError::parameter(name, format!("supports only: {}", names.join(", ")))
        })
    }

    pub(crate) fn list(&mut self, name: &str) -> Vec<String> {
        self.take(name).map(|list| list.split(',').map(str::to_owned).collect()).unwrap_or_default()
    }

    /// One port for each host.
    pub(crate) fn ports(&mut self, hosts: usize, default: u16) -> Result<Vec<u16>, ConnectError> {
        let parse = |port: &String| if port.is_empty() { Some(default) } else { port.parse().ok() };
        match self.list("port").iter().map(parse).collect::<Option<Vec<_>>>().as_deref() {
            Some([]) => Ok(vec![default; hosts]),
            Some([port]) => Ok(vec![*port; hosts]),
            Some(ports) if ports.len() == hosts => Ok(ports.to_vec()),
            _ => Err(ConnectError::parameter("port", "must be one number, or one for each host")),
        }
    }

    /// In seconds. Zero or less means no limit.
    pub(crate) fn timeout(&mut self, name: &str) -> Result<Option<Duration>, ConnectError> {
        let limit =
            |seconds: i64| if seconds > 0 { Duration::from_secs(seconds.unsigned_abs()) } else { Duration::MAX };
        Ok(self.number(name)?.map(limit))
    }
}

/// Adds the password to a URL that has neither one nor a password file.
#[must_use]
pub fn with_default_password(url: &str, password: &str) -> String {
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    let lacks_one = |all: Parameters| !all.0.contains_key("password") && !all.0.contains_key("passfile");
    if !Parameters::from_url(rest).is_some_and(lacks_one) {
        return url.to_owned();
    }
    let separator = if split_login(rest).1.contains('?') { '&' } else { '?' };
    format!("{url}{separator}password={}", utf8_percent_encode(password, NON_ALPHANUMERIC))
}

fn split(text: &str, at: char) -> (&str, &str) {
    text.split_once(at).unwrap_or((text, ""))
}

/// Passwords often have an unescaped `@`, `/` or `?`. No part of them may become a host, which errors show.
fn split_login(text: &str) -> (&str, &str) {
    let is_in_query = |at: usize| split(split(&text[..at], '/').1, '?').1.contains('=');
    let end = text.rmatch_indices('@').map(|(at, _)| at).find(|at| !is_in_query(*at));
    end.map_or(("", text), |at| (&text[..at], &text[at + 1..]))
}

fn split_port(address: &str) -> Option<(&str, &str)> {
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => rest.split_once("]:").or_else(|| Some((rest.strip_suffix(']')?, "")))?,
        None => split(address, ':'),
    };
    port.bytes().all(|byte| byte.is_ascii_digit()).then_some((host, port))
}
