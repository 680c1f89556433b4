//! Answers the calls that a client sends through one stream. [`super::multiplexer`] serves the stream itself.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use prost::Message as _;
use tonic::{Request, Status};
use verdict_proto::{
    bounded,
    v1::{
        BeginRequest, CommitRequest, EnlistRequest, ReplyFrame, ReportSettledRequest, RunSagaRequest,
        multiplexed_call::Method,
    },
};

use super::{Services, access::Credentials, context::ApiContext, routing::LeaderCall};
use crate::request_budget::SMALL_BYTES;

/// The caller of a stream of calls. Its rights are checked again for each call.
#[derive(Clone, Debug)]
pub struct MultiplexedCaller {
    api: Arc<ApiContext>,
    credentials: Arc<Credentials>,
}

impl Services {
    /// Admits the caller that opens a stream of calls.
    ///
    /// # Errors
    /// The error for the caller, if it may not.
    pub async fn admit_multiplexed(&self, request: Request<()>) -> Result<MultiplexedCaller, Status> {
        let api = Arc::clone(&self.0);
        let credentials = Arc::new(Credentials::of(&request));
        api.respond(api.admit_caller(&credentials, "Multiplexer/Exchange").await)?;
        Ok(MultiplexedCaller { api, credentials })
    }
}

impl MultiplexedCaller {
    /// Returns the name of the method, such as `Transactions/Commit`, and the future of its encoded reply. None for an
    /// unknown method.
    #[must_use]
    pub fn call(
        &self,
        method: Method,
        request: Bytes,
    ) -> Option<(&'static str, BoxFuture<'static, Result<Bytes, Status>>)> {
        Some(match method {
            Method::Begin => self.answer::<BeginRequest>(request),
            Method::Enlist => self.answer::<EnlistRequest>(request),
            Method::Commit => self.answer::<CommitRequest>(request),
            Method::RunSaga => self.answer::<RunSagaRequest>(request),
            Method::ReportSettled => self.answer::<ReportSettledRequest>(request),
            Method::Unspecified => return None,
        })
    }

    fn answer<C: LeaderCall>(&self, request: Bytes) -> (&'static str, BoxFuture<'static, Result<Bytes, Status>>) {
        let Self { api, credentials } = self.clone();
        let reply = async move {
            // A caller that is refused here is refused again below.
            let caller = (request.len() > SMALL_BYTES).then(|| api.authorize(&credentials, C::METHOD).ok()).flatten();
            let _room = api.room_for_call(caller.flatten().as_ref(), request.len())?;
            match api.admit_and_answer(bounded::decode::<C>(request)?, &credentials).await {
                Ok(reply) => Ok(reply.encode_to_vec().into()),
                Err(error) => Err(error.into_status(api.leader())),
            }
        };
        (C::METHOD, reply.boxed())
    }

    /// A frame without replies that names the leader and the members.
    #[must_use]
    pub fn new_frame(&self) -> ReplyFrame {
        let Some((_, leader_address)) = self.api.leader() else { return ReplyFrame::default() };
        ReplyFrame { replies: Vec::new(), leader_address, members: self.api.voter_addresses() }
    }
}
