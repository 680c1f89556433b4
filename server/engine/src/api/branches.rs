//! The service for branches: votes, inquiries about the outcome, and streams of participants.

use std::sync::Arc;

use tonic::{Request, Response, Status, Streaming};
use verdict_client::{
    Voted,
    wire::{FromWire as _, ToWire as _},
};
use verdict_proto::v1::{
    BranchInstruction, InquireRequest, PrepareResponse, ReportSettledRequest, ReportSettledResponse, Up, VoteRequest,
    branches_server::Branches,
};
use verdict_protocol::{self as protocol, BranchId, Instruction, OpenTransaction, Phase, Refusal, Reply};

use super::{
    access::Credentials, attach::CallStream, call::Call, context::ApiContext, error::ApiError, routing::LeaderCall,
    wire,
};

/// When a branch without an outcome asks again, in milliseconds.
const RETRY_AFTER_MS: u64 = 500;
const LONGEST_RETRY_AFTER_MS: u64 = 3_600_000;

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Branches for Service {
    type AttachStream = CallStream;

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<BranchInstruction>, Status> {
        self.0.route(request).await
    }

    async fn report_settled(
        &self,
        request: Request<ReportSettledRequest>,
    ) -> Result<Response<ReportSettledResponse>, Status> {
        self.0.route(request).await
    }

    async fn inquire(&self, request: Request<InquireRequest>) -> Result<Response<BranchInstruction>, Status> {
        self.0.route(request).await
    }

    async fn attach(&self, request: Request<Streaming<Up>>) -> Result<Response<CallStream>, Status> {
        let credentials = Credentials::of(&request);
        self.0.attach(request.into_inner(), credentials).await
    }
}

impl LeaderCall for VoteRequest {
    const KIND: u32 = 7;
    const METHOD: &'static str = "Branches/Vote";
    type Reply = BranchInstruction;

    fn named(&self) -> (&[u8], &str) {
        (self.branch.as_ref().map_or(&[], |branch| &branch.xid), "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<BranchInstruction, ApiError> {
        let branch = wire::branch_id(self.branch).map_err(ApiError::Invalid)?;
        api.check_branch(branch)?;
        let Self { vote, reason, credential, result, no_confirm, .. } = self;
        let voted = Voted::from_wire(PrepareResponse { vote, reason, result, no_confirm });
        let Voted { vote, reason, output } = voted.map_err(|error| ApiError::Invalid(error.to_string()))?;
        api.check_credential(branch, &credential)?;
        api.instruct(branch, protocol::Request::Vote { branch, vote, reason, output }).await
    }
}

impl LeaderCall for ReportSettledRequest {
    const KIND: u32 = 30;
    const METHOD: &'static str = "Branches/ReportSettled";
    type Reply = ReportSettledResponse;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<ReportSettledResponse, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        if self.branches.is_empty() {
            // Otherwise the credentials show that the caller may know of the transaction.
            api.check_transaction(xid)?;
        }
        let mut branches = Vec::new();
        for settled in self.branches {
            let branch = BranchId { xid, number: settled.number };
            api.check_branch(branch)?;
            api.check_credential(branch, &settled.credential)?;
            let settlement = wire::settlement(settled.settlement).map_err(ApiError::Invalid)?;
            branches.push((settled.number, settlement));
        }
        // A node that is no longer leader must not answer "not decided".
        if api.group.read(|ledger, _| ledger.outcome(xid)).is_none() {
            api.read_barrier().await?;
        }
        let reply = api.request(protocol::Request::ReportSettled { xid, branches }).await?;
        if matches!(reply, Reply::Done { .. }) { Ok(ReportSettledResponse {}) } else { Err(ApiError::Interrupted) }
    }
}

impl LeaderCall for InquireRequest {
    const KIND: u32 = 8;
    const METHOD: &'static str = "Branches/Inquire";
    type Reply = BranchInstruction;

    fn named(&self) -> (&[u8], &str) {
        (self.branch.as_ref().map_or(&[], |branch| &branch.xid), "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<BranchInstruction, ApiError> {
        let branch = wire::branch_id(self.branch).map_err(ApiError::Invalid)?;
        // A node that is no longer leader must not answer "wait": the branch would wait for nothing.
        if api.group.read(|ledger, _| ledger.instruction(branch)) == Instruction::Wait {
            api.read_barrier().await?;
        }
        // Afterwards, because a former leader may not know whose branch it is.
        api.check_branch(branch)?;
        api.instruct(branch, protocol::Request::Inquire { branch, held_ms: self.held_ms }).await
    }
}

impl ApiContext {
    /// Refuses a call for a branch without the branch's credential.
    ///
    /// The leader checks this, also for forwarded calls. A credential never changes, so applying the entry does not
    /// check it again.
    fn check_credential(&self, branch: BranchId, credential: &[u8]) -> Result<(), ApiError> {
        if wire::is_credential(&self.group, branch, credential) {
            Ok(())
        } else {
            Err(ApiError::Refused(Refusal::Forbidden { number: branch.number }))
        }
    }

    /// Returns what the branch has to do after the request.
    async fn instruct(&self, branch: BranchId, request: protocol::Request) -> Result<BranchInstruction, ApiError> {
        let Reply::Instruction { order, .. } = self.request(request).await? else { return Err(ApiError::Interrupted) };
        // The leader sends a step its outcome. So one that waits in a long saga has no reason to ask often.
        let now = self.group.now();
        let left_ms = self.group.read(|ledger, _| match ledger.transaction(branch.xid)? {
            OpenTransaction { saga: Some(_), phase: Phase::Voting { deadline, .. }, .. } => Some(deadline.since(now)),
            _ => None,
        });
        let retry_after_ms = left_ms.unwrap_or(0).clamp(RETRY_AFTER_MS, LONGEST_RETRY_AFTER_MS);
        Ok(wire::instruction(order, retry_after_ms, self.group.stamp().map(|stamp| stamp.to_wire())))
    }
}
