//! The service for client sessions: of several instances of a client, only the latest can commit.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;
use tonic::{Request, Response, Status};
use verdict_proto::v1::{OpenSessionRequest, OpenSessionResponse, sessions_server::Sessions};
use verdict_protocol::{self as protocol, BranchId, Reply, SessionName};

use super::{call::Call, context::ApiContext, error::ApiError, routing::LeaderCall, wire};

/// How long a call waits for undecided transactions of earlier instances. After that the error says what it waits for.
/// Shorter than the 500 ms that clients give their first attempt.
const MAX_WAIT: Duration = Duration::from_millis(300);
/// Branches that the error names.
const MAX_NAMED_BRANCHES: usize = 4;

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Sessions for Service {
    async fn open(&self, request: Request<OpenSessionRequest>) -> Result<Response<OpenSessionResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for OpenSessionRequest {
    const KIND: u32 = 12;
    const METHOD: &'static str = "Sessions/Open";
    type Reply = OpenSessionResponse;

    async fn serve(self, api: &Call<'_>) -> Result<OpenSessionResponse, ApiError> {
        let name = SessionName::try_from(self.name).map_err(|error| ApiError::Invalid(format!("name: {error}")))?;
        let name = api.session_name(name);
        let instance = wire::instance(&self.instance).map_err(ApiError::Invalid)?;
        let request = api.request(protocol::Request::OpenSession { name: name.clone(), instance });
        let Ok(reply) = timeout(MAX_WAIT, request).await else { return Err(api.session_waits(&name)) };
        let Reply::Session { epoch } = reply? else { return Err(ApiError::Interrupted) };
        Ok(OpenSessionResponse { epoch })
    }
}

impl ApiContext {
    /// The error that says which transaction and branches a session waits for.
    fn session_waits(&self, name: &SessionName) -> ApiError {
        self.group.read(|ledger, coordinator| {
            let Some(xid) = ledger.session_waits_for(name) else { return ApiError::Interrupted };
            let branches_of = ledger.transaction(xid).into_iter().flat_map(|open| &open.branches);
            let undecided = branches_of.filter(|(_, branch)| branch.vote.is_none());
            let described = undecided.take(MAX_NAMED_BRANCHES).map(|(number, branch)| {
                let blocker = coordinator.blocker(BranchId { xid, number: *number });
                let error = blocker.map_or("no answer yet", |blocker| &blocker.error.text);
                format!("branch {number} ({}: {error})", branch.resource)
            });
            let branches = described.collect::<Vec<_>>().join(", ");
            ApiError::SessionWaits { name: name.clone(), xid, branches }
        })
    }
}
