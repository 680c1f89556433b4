//! `require_auth`: the ways of logging in that a server may ask for.
//!
//! The driver answers every request for a password. It has only two restrictions: channel binding, which needs SCRAM, and
//! having no password. Each list of methods becomes one of these, or is refused.

use super::plan::Mode;
use crate::{ConnectError, parameters::Parameters};

const NAME: &str = "require_auth";
const SCRAM: &str = "scram-sha-256";
const NONE: &str = "none";
const OF_DRIVER: [&str; 4] = ["password", "md5", SCRAM, NONE];
const OF_LIBPQ_ONLY: [&str; 3] = ["gss", "sspi", "oauth"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Login {
    Any,
    BoundScram,
    WithoutPassword,
}

impl Login {
    /// Replaces the parameter with those that enforce it.
    pub(super) fn take(all: &mut Parameters, mode: Mode) -> Result<Self, ConnectError> {
        let login = Self::parse(&all.list(NAME))?;
        match login {
            Self::Any => {}
            Self::BoundScram => {
                let binding = all.0.insert("channel_binding".to_owned(), "require".to_owned());
                if mode == Mode::Disable || binding.as_deref() == Some("disable") {
                    return Err(ConnectError::parameter(NAME, "needs TLS and channel binding: do not disable them"));
                }
            }
            Self::WithoutPassword => all.0.retain(|name, _| name != "password" && name != "passfile"),
        }
        Ok(login)
    }

    fn parse(list: &[String]) -> Result<Self, ConnectError> {
        let Some(first) = list.first() else { return Ok(Self::Any) };
        let is_negated = first.starts_with('!');
        let mut named = Vec::new();
        for entry in list {
            let method = if is_negated { entry.strip_prefix('!') } else { Some(entry.as_str()) };
            let method = method.filter(|method| OF_DRIVER.contains(method) || OF_LIBPQ_ONLY.contains(method));
            let problem = "must list methods such as scram-sha-256, all with a ! before them or all without";
            named.push(method.ok_or_else(|| ConnectError::parameter(NAME, problem))?);
        }
        let allows = |method: &str| named.contains(&method) != is_negated;
        if OF_DRIVER.into_iter().all(allows) {
            Ok(Self::Any)
        } else if allows(SCRAM) {
            Ok(Self::BoundScram)
        } else if allows(NONE) {
            Ok(Self::WithoutPassword)
        } else {
            Err(ConnectError::parameter(NAME, "can be enforced only if it allows scram-sha-256 or none"))
        }
    }
}
