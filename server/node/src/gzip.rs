//! Expands requests that arrive with gzip, in front of all services. So every limit counts the expanded bytes.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::{FutureExt as _, stream};
use http::Request;
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::{CompressionEncoding, DecodeBuf, Decoder},
};
use verdict_engine::internal::{heavy_work, request_budget::SMALL_BYTES};

use super::in_flight::Account;

const ENCODING: &str = "grpc-encoding";
/// An expanded message is in a buffer here, and in one of the service.
const COPIES: usize = 2;

pub(crate) fn is_compressed(request: &Request<Body>) -> bool {
    request.headers().get(ENCODING).is_some_and(|encoding| encoding == "gzip")
}

pub(crate) fn expand(mut request: Request<Body>, account: &Arc<Account>) -> Request<Body> {
    if !is_compressed(&request) {
        return request;
    }
    request.headers_mut().remove(ENCODING);
    request.map(|body| {
        let messages = Streaming::new_request(PlainFrames, body, Some(CompressionEncoding::Gzip), None);
        let request = Expanding { messages, account: Arc::clone(account) };
        Body::new(StreamBody::new(stream::try_unfold(request, |request| heavy_work::run(request.read().boxed()))))
    })
}

struct Expanding {
    messages: Streaming<Bytes>,
    account: Arc<Account>,
}

impl Expanding {
    async fn read(mut self) -> Result<Option<(Frame<Bytes>, Self)>, Status> {
        let message = self.messages.message().await.map_err(|status| match status.code() {
            // The code for a plain message that is too large. Clients would repeat the call after the other one.
            Code::ResourceExhausted if status.details().is_empty() => Status::out_of_range(status.message()),
            _ => status,
        });
        let Some(message) = message? else { return Ok(None) };
        // Only expanding shows the length. Few threads do that, so few messages are in memory without room.
        if message.len() > SMALL_BYTES {
            self.account.reserve(COPIES * message.len())?;
        }
        Ok(Some((Frame::data(message), self)))
    }
}

/// Gives each message the prefix of one without compression.
struct PlainFrames;

impl Decoder for PlainFrames {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let mut frame = vec![0];
        frame.put_uint(message.remaining() as u64, 4);
        frame.put(message);
        Ok(Some(frame.into()))
    }
}
