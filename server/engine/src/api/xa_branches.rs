//! The service that records doubts about branches at `xa` resources.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use tracing::{error, warn};
use verdict_proto::v1::{ReportDoubtRequest, ReportDoubtResponse, xa_branches_server::XaBranches};
use verdict_protocol::{self as protocol, BranchId, Ledger, Refusal, ResourceKind, State, shorten};

use super::{call::Call, context::ApiContext, error::ApiError, routing::LeaderCall, wire};
use crate::late_doubts;

/// Bytes of the error that go into the log.
const MAX_ERROR_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl XaBranches for Service {
    async fn report_doubt(
        &self,
        request: Request<ReportDoubtRequest>,
    ) -> Result<Response<ReportDoubtResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for ReportDoubtRequest {
    const KIND: u32 = 23;
    const METHOD: &'static str = "XaBranches/ReportDoubt";
    type Reply = ReportDoubtResponse;

    fn named(&self) -> (&[u8], &str) {
        (self.branch.as_ref().map_or(&[], |branch| &branch.xid), "")
    }

    /// It needs no credential: a caller that may serve the resource could also answer Commit with a hazard.
    async fn serve(self, api: &Call<'_>) -> Result<ReportDoubtResponse, ApiError> {
        let branch = wire::branch_id(self.branch).map_err(ApiError::Invalid)?;
        api.check_serving(&self.resource)?;
        let address = api.settings().resources.get(self.resource.as_str()).cloned();
        if address.is_none_or(|address| ResourceKind::parse(&address).xa_clients().is_none()) {
            return Err(ApiError::Invalid("resource: it must name a resource of the kind xa".to_owned()));
        }
        let error = shorten(&self.error, MAX_ERROR_BYTES).to_string();
        let find = || api.group.read(|ledger, _| Found::in_ledger(ledger, branch, &self.resource));
        if find() != Found::Unsettled {
            // A node that is no longer leader may not know the branch.
            api.read_barrier().await?;
        }
        if find() == Found::Unsettled {
            warn!(%branch, resource = %self.resource, ?error, "a branch may have ended against the decision");
            // The leader may accept a presumption until it has applied the first entry. The second one takes that along.
            for _ in 0..2 {
                api.request(protocol::Request::Doubt { branch, error: error.clone() }).await?;
            }
        }
        let found = find();
        let may_be_presumed = match found {
            Found::Unsettled | Found::Harmless => false,
            Found::Presumed => true,
            Found::Ended | Found::Expired => match api.find_in_history(branch.xid).await? {
                Some(ended) => protocol::may_be_presumed(&ended, &self.resource),
                None if found == Found::Expired => return Err(Refusal::Expired.into()),
                None => true,
            },
        };
        if may_be_presumed && !api.group.read(|ledger, _| ledger.facts().late_doubts().contains_key(&branch)) {
            error!(%branch, resource = %self.resource, ?error, "a branch that was presumed done is a hazard");
            api.request(late_doubts::record(branch, &self.resource, &error)).await?;
        }
        Ok(ReportDoubtResponse { not_presumed: !may_be_presumed })
    }
}

/// What the ledger has of the branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Unsettled,
    Presumed,
    /// Its transaction has ended, so only the history tells whether the branch was presumed done.
    Ended,
    Expired,
    /// It is settled with proof, or its resource was never told to settle it.
    Harmless,
}

impl Found {
    fn in_ledger(ledger: &Ledger, branch: BranchId, resource: &str) -> Self {
        let status = ledger.status(branch.xid);
        let Some(open) = status.transaction else {
            return match status.state {
                State::Expired => Self::Expired,
                State::Ended => Self::Ended,
                _ => Self::Harmless,
            };
        };
        match open.branches.get(&branch.number).filter(|it| open.saga.is_none() && it.resource.as_str() == resource) {
            Some(_) if ledger.is_presumed_done(branch) => Self::Presumed,
            Some(record) if record.settlement.is_none() => Self::Unsettled,
            _ => Self::Harmless,
        }
    }
}
