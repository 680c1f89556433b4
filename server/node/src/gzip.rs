//! Expands requests that arrive with gzip, in front of all services. So every limit counts the expanded bytes.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::{FutureExt as _, stream};
use http::Request;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::{CompressionEncoding, DecodeBuf, Decoder},
};
use verdict_engine::internal::heavy_work;

const ENCODING: &str = "grpc-encoding";
/// Smaller messages need no room.
const UNIT_BYTES: usize = 64 << 10;
/// For unfinished requests. Without this bound, each could hold a thousand times the bytes that its caller has sent.
static ROOM: Semaphore = Semaphore::const_new((256 << 20) / UNIT_BYTES);

pub(crate) fn expand(mut request: Request<Body>) -> Request<Body> {
    if request.headers().get(ENCODING).is_none_or(|encoding| encoding != "gzip") {
        return request;
    }
    request.headers_mut().remove(ENCODING);
    request.map(|body| {
        let messages = Streaming::new_request(PlainFrames, body, Some(CompressionEncoding::Gzip), None);
        let request = Expanding { messages, room: Vec::new() };
        Body::new(StreamBody::new(stream::try_unfold(request, |request| heavy_work::run(request.read().boxed()))))
    })
}

struct Expanding {
    messages: Streaming<Bytes>,
    /// For the largest message so far, because buffers do not shrink.
    room: Vec<SemaphorePermit<'static>>,
}

impl Expanding {
    async fn read(mut self) -> Result<Option<(Frame<Bytes>, Self)>, Status> {
        let message = self.messages.message().await.map_err(|status| match status.code() {
            // The code for a plain message that is too large. Clients would repeat the call after the other one.
            Code::ResourceExhausted => Status::out_of_range(status.message()),
            _ => status,
        });
        let Some(message) = message? else { return Ok(None) };
        while self.room.len() < message.len() / UNIT_BYTES {
            let full = |_| Status::resource_exhausted("this node reads too many large compressed requests: call again");
            self.room.push(ROOM.try_acquire().map_err(full)?);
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
