//! The service by which applications say that they are alive.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Semaphore, time::Instant};
use tonic::{Request, Response, Status};
use verdict_proto::{
    peer::v1::ForwardedHold,
    v1::{HoldRequest, HoldResponse, holds_server::Holds},
};

use super::{
    access::Credentials,
    call::{Call, Sight},
    context::ApiContext,
    error::ApiError,
    paused_holds::{PausedHolds, whole_millis},
    routing::LeaderCall,
    wire,
};
use crate::group::holds::Holders;

/// If more holds wait for the leader, it is slow or missing.
const MAX_WAITING: usize = 64;

#[derive(Debug)]
pub(super) struct Service {
    api: Arc<ApiContext>,
    waiting: Semaphore,
    paused: PausedHolds,
}

#[tonic::async_trait]
impl Holds for Service {
    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        self.api.respond(self.answer(request).await)
    }
}

impl Service {
    pub(super) fn new(api: Arc<ApiContext>) -> Self {
        Self { api, waiting: Semaphore::new(MAX_WAITING), paused: PausedHolds::default() }
    }

    /// A follower forwards the hold, because the application may not reach the leader.
    async fn answer(&self, request: Request<HoldRequest>) -> Result<HoldResponse, ApiError> {
        let caller = self.api.admit_caller(&Credentials::of(&request), ForwardedHold::METHOD).await?;
        let xids = request.into_inner().xids;
        let held: Vec<_> =
            xids.iter().map(|xid| wire::xid(xid)).collect::<Result<_, _>>().map_err(ApiError::Invalid)?;
        let caller = caller.as_ref();
        let waiting = self.waiting.try_acquire();
        let holders = Holders::of(caller, &self.api.settings());
        match self.api.group.holds.take_turn(&holders, Instant::now(), waiting.is_err()) {
            // The client must learn of its pause even if no leader replies.
            Some(pause) if self.paused.add(&self.api, caller, &held, pause) => {
                Ok(HoldResponse { pause_ms: whole_millis(pause) })
            }
            _ => self.api.answer(ForwardedHold { xids, pause_ms: 0 }, caller).await,
        }
    }
}

impl LeaderCall for ForwardedHold {
    const KIND: u32 = 24;
    const METHOD: &'static str = "Holds/Hold";
    type Reply = HoldResponse;

    async fn serve(self, api: &Call<'_>) -> Result<HoldResponse, ApiError> {
        let now = Instant::now();
        if self.pause_ms > 0 {
            let holders = if api.is_client() { Holders::Clients(api.tenant.clone()) } else { Holders::Unrestricted };
            api.group.holds.record_pause(holders, Duration::from_millis(self.pause_ms.into()), now);
        }
        for xid in &self.xids {
            let xid = wire::xid(xid).map_err(ApiError::Invalid)?;
            if api.sight(xid) == Sight::All {
                api.group.record_hold(xid, now);
            }
        }
        Ok(HoldResponse::default())
    }
}
