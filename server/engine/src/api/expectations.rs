//! What a caller expects of the cluster, in the headers of a call: its id, and the kinds of its resources.
//!
//! An application that prepares branches itself names them after both. If one is wrong, nobody finds the branches that it
//! leaves behind.

use tonic::metadata::MetadataMap;
use verdict_protocol::{Caller, ResourceKind, Role};

use super::{access::check_serving, context::ApiContext, error::ApiError};

#[derive(Clone, Debug, Default)]
pub(super) struct Expectations {
    cluster: Option<String>,
    /// Such as `bank=database,orders=xa`.
    resources: Option<String>,
}

impl Expectations {
    pub(super) fn of(headers: &MetadataMap) -> Self {
        let text = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_encoded_bytes()).into_owned());
        Self { cluster: text("verdict-cluster"), resources: text("verdict-resources") }
    }
}

impl ApiContext {
    pub(super) fn check_expectations(&self, expected: &Expectations, caller: Option<&Caller>) -> Result<(), ApiError> {
        if let Some(expected) = &expected.cluster {
            let own = hex::encode(self.group.read(|ledger, _| ledger.cluster()).ok_or(ApiError::NoLeader)?.0);
            if !own.eq_ignore_ascii_case(expected) {
                return Err(ApiError::Invalid(format!(
                    "this is cluster {own}, and the caller belongs to cluster {expected}: correct its nodes or its cluster \
                     id, and restart it"
                )));
            }
        }
        let pairs = expected.resources.iter().flat_map(|list| list.split(',')).filter(|pair| !pair.trim().is_empty());
        pairs.into_iter().try_for_each(|pair| {
            let invalid = || ApiError::Invalid(format!("verdict-resources: write NAME=KIND instead of {pair:?}"));
            let (name, kind) = pair.split_once('=').ok_or_else(invalid)?;
            self.check_kind(name.trim(), kind.trim(), caller)
        })
    }

    fn check_kind(&self, name: &str, kind: &str, caller: Option<&Caller>) -> Result<(), ApiError> {
        let settings = self.settings();
        let client = caller.filter(|caller| caller.role == Role::Client);
        let found = settings.resources.get_key_value(name);
        // Another tenant's resource looks as if it did not exist.
        let found = found.filter(|(name, _)| client.is_none_or(|it| settings.may_use(settings.tenant_of(it), name)));
        let problem = match found.map(|(_, address)| ResourceKind::parse(address)) {
            None => format!("there is no resource {name}"),
            Some(other) if other.name() != kind => {
                return Err(ApiError::NoSuchResource(format!(
                    "resource {name} is of the kind {}, not {kind}: check the name, and the application's driver and \
                     URL. `verdict resource list` shows the kinds",
                    other.name()
                )));
            }
            Some(found) if found.xa_clients().is_some() => return check_serving(&settings, caller, name),
            Some(_) => return Ok(()),
        };
        let remedy = match (ResourceKind::from_name(kind), client) {
            (Some(expected), _) if expected.is_database() => {
                format!("add it to each node's [databases], and run `verdict resource add {name} database`")
            }
            (Some(expected), Some(client)) if expected.xa_clients().is_some() => {
                format!("run `verdict resource add {name} xa:{}`", client.name)
            }
            _ => format!("run `verdict resource add {name} {kind}`"),
        };
        Err(ApiError::NoSuchResource(format!("{problem}: correct the name, or {remedy}")))
    }
}
