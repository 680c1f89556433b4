//! The service by which applications say that they are alive.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};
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
    routing::LeaderCall,
    wire,
};

/// If more holds wait for the leader, it is slow or missing.
const MAX_WAITING: usize = 64;
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Service {
    api: Arc<ApiContext>,
    waiting: Arc<Semaphore>,
}

#[tonic::async_trait]
impl Holds for Service {
    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        self.api.respond(self.answer(request).await)
    }
}

impl Service {
    pub(super) fn new(api: Arc<ApiContext>) -> Self {
        Self { api, waiting: Arc::new(Semaphore::new(MAX_WAITING)) }
    }

    /// A follower forwards the hold, because the application may not reach the leader.
    async fn answer(&self, request: Request<HoldRequest>) -> Result<HoldResponse, ApiError> {
        let caller = self.api.admit_caller(&Credentials::of(&request), ForwardedHold::METHOD).await?;
        let xids = request.into_inner().xids;
        xids.iter().try_for_each(|xid| wire::xid(xid).map(drop)).map_err(ApiError::Invalid)?;
        let waiting = Arc::clone(&self.waiting).try_acquire_owned();
        let Some(pause) = self.api.group.holds.take_turn(Instant::now(), waiting.is_err()) else {
            return self.api.answer(ForwardedHold { xids, pause_ms: 0 }, caller.as_ref()).await;
        };
        let (api, pause_ms) = (Arc::clone(&self.api), u32::try_from(pause.as_millis()).unwrap_or(u32::MAX));
        // The client must learn of its pause even if no leader replies.
        drop(tokio::spawn(async move {
            let _waiting = waiting;
            drop(timeout(FORWARD_TIMEOUT, api.answer_once(ForwardedHold { xids, pause_ms }, caller.as_ref())).await);
        }));
        Ok(HoldResponse { pause_ms })
    }
}

impl LeaderCall for ForwardedHold {
    const KIND: u32 = 24;
    const METHOD: &'static str = "Holds/Hold";
    type Reply = HoldResponse;

    async fn serve(self, api: &Call<'_>) -> Result<HoldResponse, ApiError> {
        let now = Instant::now();
        if self.pause_ms > 0 {
            api.group.holds.record_pause(Duration::from_millis(self.pause_ms.into()), now);
        }
        for xid in &self.xids {
            let xid = wire::xid(xid).map_err(ApiError::Invalid)?;
            if api.sight(xid) == Sight::All {
                api.group.holds.record(xid, now);
            }
        }
        Ok(HoldResponse::default())
    }
}
