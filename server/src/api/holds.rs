//! The service by which applications say that they are alive.

use std::sync::Arc;

use tokio::time::Instant;
use tonic::{Request, Response, Status};
use verdict_proto::v1::{HoldRequest, HoldResponse, holds_server::Holds};

use super::{
    call::{Call, Sight},
    context::ApiContext,
    error::ApiError,
    routing::LeaderCall,
    wire,
};

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Holds for Service {
    /// A follower forwards it, because the application may not reach the leader.
    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for HoldRequest {
    const KIND: u32 = 24;
    const METHOD: &'static str = "Holds/Hold";
    type Reply = HoldResponse;

    async fn serve(self, api: &Call<'_>) -> Result<HoldResponse, ApiError> {
        let now = Instant::now();
        for xid in &self.xids {
            let xid = wire::xid(xid).map_err(ApiError::Invalid)?;
            if api.sight(xid) == Sight::All {
                api.group.holds.record(xid, now);
            }
        }
        Ok(HoldResponse {})
    }
}
