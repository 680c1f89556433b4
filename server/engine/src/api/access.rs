//! What each caller may do.
//!
//! The node that a call reaches checks it, and so does the leader for a call that was forwarded: it gets the name of the
//! original caller.

use std::sync::Arc;

use tonic::Request;
use verdict_protocol::{Caller, Refusal, ResourceKind, RestoreStage, Role, Settings};

use super::{context::ApiContext, error::ApiError, expectations::Expectations};

/// Whether callers with this role may call a method, such as `Transactions/Commit`. Nodes call each other through a service
/// of their own.
fn is_allowed(role: Role, method: &str) -> bool {
    use Role::{Admin, Client, Operator, Participant, Reader};
    let allowed: &[Role] = match method {
        "Transactions/Begin" | "Transactions/Commit" | "Transactions/RunSaga" | "Sessions/Open" => &[Client, Admin],
        "Sagas/Run" | "WebSteps/RunSaga" => &[Client, Admin],
        "Transactions/Enlist" | "Multiplexer/Exchange" | "Databases/CheckDatabase" => &[Client, Participant, Admin],
        "Transactions/Rollback" | "Sagas/Signal" => &[Client, Operator, Admin],
        "Transactions/Get" => &[Client, Participant, Reader, Operator, Admin],
        "Transactions/List" | "Transactions/Watch" | "Sagas/Find" => &[Client, Reader, Operator, Admin],
        "Branches/Vote" | "Branches/ReportSettled" | "Holds/Hold" => &[Client, Participant, Admin],
        "Branches/Inquire" => &[Participant, Admin],
        "Branches/Attach" | "XaBranches/ReportDoubt" => &[Client, Participant, Admin],
        "Operator/ClusterStatus" | "Cluster/GetVersion" => &[Client, Participant, Reader, Operator, Admin],
        "Doctor/ListLateNodes" | "Doctor/CanStop" => &[Client, Participant, Reader, Operator, Admin],
        "Operator/ListHistory"
        | "Operator/ListResources"
        | "Doctor/ListFindings"
        | "Doctor/ListLockWaits"
        | "Doctor/ListLosses"
        | "Operator/GetLimits"
        | "Operator/GetSettings"
        | "Operator/ListAudit" => &[Reader, Operator, Admin],
        "Cluster/ResolveUnchanged" | "WebSteps/ForceRetry" | "Doctor/ListUndos" => &[Operator, Admin],
        "Operator/Resolve" | "Operator/Forget" | "Operator/Retry" | "Operator/TransferLeader" => &[Operator, Admin],
        "Operator/ChangeSettings" | "Cluster/Upgrade" => &[Admin],
        "Cluster/ChangeMembers" | "Doctor/RecordRepair" => &[Admin],
        "Backups/GetRestore" | "SagaLists/List" | "WebSteps/ListParked" => &[Reader, Operator, Admin],
        "Backups/Backup" | "Backups/AdvanceRestore" | "Backups/ListFrozen" | "Backups/Thaw" => &[Admin],
        "BackupLog/ReadLog" | "BackupLog/ReadSnapshot" => &[Admin],
        "Points/PauseCommits" | "Points/ResumeCommits" | "Points/RecordPoint" => &[Admin],
        "Restores/Review" | "Restores/ScanRecords" | "Restores/Close" => &[Admin],
        _ => &[],
    };
    allowed.contains(&role)
}

/// Who opened a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ConnectionOwner {
    /// The node does without TLS: a caller without a token may do everything.
    #[default]
    Unchecked,
    /// The owner of the certificate.
    Certified(Caller),
    /// There is no certificate: each call needs a token.
    Anonymous,
}

/// What a request shows about its caller.
#[derive(Clone, Debug)]
pub(super) struct Credentials {
    owner: ConnectionOwner,
    token: Option<String>,
    expectations: Expectations,
}

impl Credentials {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        let token = request.metadata().get("authorization").and_then(|value| value.to_str().ok());
        let token = token.map(|value| value.strip_prefix("Bearer ").unwrap_or(value).to_owned());
        Self {
            owner: request.extensions().get().cloned().unwrap_or_default(),
            token,
            expectations: Expectations::of(request.metadata()),
        }
    }
}

impl ApiContext {
    pub(crate) fn settings(&self) -> Arc<Settings> {
        self.group.read(|ledger, _| Arc::clone(ledger.settings()))
    }

    pub(super) fn settings_version(&self) -> u64 {
        self.group.read(|ledger, _| ledger.settings_version())
    }

    /// Like [`Self::authorize`], for a new call. A node that starts or lags may not know a token yet, so it catches up before
    /// it refuses one. If it cannot, the client tries another node. The same holds for a resource that the caller expects.
    pub(super) async fn admit_caller(
        &self,
        credentials: &Credentials,
        method: &'static str,
    ) -> Result<Option<Caller>, ApiError> {
        let admit = || {
            let caller = self.authorize(credentials, method)?;
            self.check_expectations(&credentials.expectations, caller.as_ref())?;
            Ok(caller)
        };
        match admit() {
            Err(ApiError::InvalidToken | ApiError::NoSuchResource(_)) => self.read_barrier().await?,
            known => return known,
        }
        admit()
    }

    /// Returns the caller if it may call this method. `None` may do everything.
    pub(super) fn authorize(
        &self,
        credentials: &Credentials,
        method: &'static str,
    ) -> Result<Option<Caller>, ApiError> {
        // A token does not make up for the certificate of a removed node.
        if let ConnectionOwner::Certified(owner @ Caller { role: Role::Node, name }) = &credentials.owner
            && name.parse().is_ok_and(|node| self.peers.roster.is_retired(verdict_raft_log::NodeId(node)))
        {
            return Err(ApiError::NotAllowed {
                caller: owner.clone(),
                what: "call this cluster: it was removed".to_owned(),
            });
        }
        let caller = match (&credentials.token, &credentials.owner) {
            (Some(token), _) => Some(self.settings().owner_of_token(token).ok_or(ApiError::InvalidToken)?),
            (None, ConnectionOwner::Certified(caller)) => Some(caller.clone()),
            (None, ConnectionOwner::Unchecked) => None,
            (None, ConnectionOwner::Anonymous) => return Err(ApiError::NoCredentials),
        };
        self.check_caller(caller.as_ref(), method)?;
        Ok(caller)
    }

    /// Refuses a call that this caller may not make. The leader also checks the calls that other nodes forward.
    pub(super) fn check_caller(&self, caller: Option<&Caller>, method: &'static str) -> Result<(), ApiError> {
        let Some(caller) = caller else { return Ok(()) };
        let what = if self.settings().blocked.contains(caller) {
            "call this cluster: its settings block it".to_owned()
        } else if !is_allowed(caller.role, method) {
            format!("call {method}")
        } else if caller.role != Role::Admin && self.group.read(|ledger, _| ledger.awaits_stage(RestoreStage::Resumed))
        {
            // The caller may have been blocked after the backup.
            return Err(Refusal::Frozen.into());
        } else {
            return Ok(());
        };
        tracing::info!(%caller, method, "refused a call");
        Err(ApiError::NotAllowed { caller: caller.clone(), what })
    }
}

/// Refuses a participant that acts for another resource than its own.
pub(super) fn check_resource(caller: Option<&Caller>, resource: &str) -> Result<(), ApiError> {
    match caller {
        Some(caller) if caller.role == Role::Participant && caller.name != resource => {
            Err(ApiError::NotAllowed { caller: caller.clone(), what: format!("act for resource {resource}") })
        }
        _ => Ok(()),
    }
}

/// Refuses a caller that may not serve the resource through a stream. A client may serve an `xa` resource that lists it.
pub(super) fn check_serving(settings: &Settings, caller: Option<&Caller>, resource: &str) -> Result<(), ApiError> {
    let Some(client) = caller.filter(|caller| caller.role == Role::Client) else {
        return check_resource(caller, resource);
    };
    let is_listed = settings.resources.get_key_value(resource).is_some_and(|(name, address)| {
        settings.may_use(settings.tenant_of(client), name)
            && ResourceKind::parse(address).xa_clients().is_some_and(|mut names| names.any(|name| name == client.name))
    });
    let what = format!("serve {resource}: a client may only serve a resource with the address xa:{}", client.name);
    if is_listed { Ok(()) } else { Err(ApiError::NotAllowed { caller: client.clone(), what }) }
}

/// Refuses a message between nodes unless it comes from the node that it names.
pub(super) fn check_node<T>(request: &Request<T>) -> Result<NodeCheck, ApiError> {
    let Credentials { owner, token, .. } = Credentials::of(request);
    match owner {
        // A caller has the rights of its token, and no token is that of a node.
        _ if token.is_some() => Err(ApiError::InvalidToken),
        ConnectionOwner::Unchecked => Ok(NodeCheck(None)),
        ConnectionOwner::Certified(Caller { role: Role::Node, name }) => Ok(NodeCheck(Some(name))),
        ConnectionOwner::Certified(caller) => {
            Err(ApiError::NotAllowed { caller, what: "send messages of the nodes".to_owned() })
        }
        ConnectionOwner::Anonymous => Err(ApiError::NoCredentials),
    }
}

/// The number in the certificate of the node at the other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct NodeCheck(Option<String>);

impl NodeCheck {
    /// Whether the other end has shown a certificate.
    pub(super) fn is_certified(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn check(&self, from: u64) -> Result<(), String> {
        match &self.0 {
            Some(name) if *name != from.to_string() => {
                Err(format!("the message names node {from}, but the certificate is that of node {name}"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// All methods that clients, participants and people call.
    fn methods() -> Vec<String> {
        let files = FileDescriptorSet::decode(verdict_proto::DESCRIPTORS).unwrap().file;
        let services = files.into_iter().filter(|file| file.package() == "verdict.v1").flat_map(|file| file.service);
        // Participants serve that one themselves.
        let services = services.filter(|service| service.name() != "Participant");
        services
            .flat_map(|service| {
                let name = service.name().to_owned();
                service.method.into_iter().map(move |method| format!("{name}/{}", method.name()))
            })
            .collect()
    }

    #[test]
    fn every_method_has_a_row_and_an_admin_may_call_it() {
        let methods = methods();
        assert!(methods.len() > 20, "{methods:?}");
        for method in methods {
            assert!(is_allowed(Role::Admin, &method), "{method} is missing in the table");
            assert!(!is_allowed(Role::Node, &method), "{method}");
        }
    }

    /// A reader changes nothing.
    #[test]
    fn a_reader_is_refused_every_method_that_changes_something() {
        let reads = [
            "Get",
            "List",
            "Watch",
            "ClusterStatus",
            "ListHistory",
            "ListResources",
            "GetVersion",
            "GetLimits",
            "GetSettings",
            "GetRestore",
            "ListAudit",
            "ListParked",
            "ListFindings",
            "ListLateNodes",
            "CanStop",
            "ListLockWaits",
            "ListLosses",
            "Find",
        ];
        for method in methods() {
            let name = method.split_once('/').unwrap().1;
            assert_eq!(is_allowed(Role::Reader, &method), reads.contains(&name), "{method}");
        }
    }
}
