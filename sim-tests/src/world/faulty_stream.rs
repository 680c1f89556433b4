//! The stream of a client's calls, over the simulated network.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};
use verdict_engine::internal::CallMonitor;
use verdict_proto::v1::{CallFrame, ReplyFrame, multiplexer_server::Multiplexer};

use super::faulty_service::{FaultyService, Frames, carry_stream, sender};
use crate::{history::EventKind, plan::Host, situations};

/// Simulated nodes have neither metrics nor a graceful stop.
pub(super) struct Unmonitored;

impl CallMonitor for Unmonitored {
    fn is_stopping(&self) -> bool {
        false
    }

    fn hold(&self) -> Box<dyn Send> {
        Box::new(())
    }

    fn finish(&self, _: &str, _: Duration, reply: Result<Bytes, Status>) -> Result<Bytes, Status> {
        reply
    }
}

#[tonic::async_trait]
impl<S: Multiplexer> Multiplexer for FaultyService<S> {
    type ExchangeStream = Frames<ReplyFrame>;

    async fn exchange(&self, request: Request<Streaming<CallFrame>>) -> Result<Response<Frames<ReplyFrame>>, Status> {
        let (network, client, node) = (&self.ingress.network, sender(&request), Host::Node(self.ingress.node));
        let calls = |frames| Streaming::from_stream(carry_stream(Arc::clone(network), client, node, frames));
        let mut unrecorded = Some(network.history.clone());
        let replies = self.inner.exchange(request.map(calls)).await?.into_inner().inspect(move |frame| {
            if let Some(history) = unrecorded.take_if(|_| frame.as_ref().is_ok_and(|it| !it.replies.is_empty())) {
                history.record(node, EventKind::Reached(situations::STREAM_OF_CALLS));
            }
        });
        Ok(Response::new(carry_stream(Arc::clone(network), node, client, replies)))
    }
}
