//! Keeps a peer's damaged status from tonic, which panics on details that are not Base64.

use std::task::{Context, Poll};

use futures_util::{TryFutureExt as _, future::MapOk};
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use tonic::{
    Status,
    body::Body,
    metadata::MetadataMap,
    transport::{Channel, channel::ResponseFuture},
};
use tower::Service;

/// A channel whose replies have no unreadable details. Their code and message stay.
#[derive(Clone, Debug)]
pub struct CheckedChannel(Channel);

#[must_use]
pub fn check_replies(channel: Channel) -> CheckedChannel {
    CheckedChannel(channel)
}

impl Service<Request<Body>> for CheckedChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = MapOk<ResponseFuture, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(check_reply)
    }
}

/// The status is in the trailers, or in the headers of a reply without a body.
fn check_reply(mut reply: Response<Body>) -> Response<Body> {
    remove_unreadable_details(reply.headers_mut());
    reply.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                remove_unreadable_details(trailers);
            }
            frame
        }))
    })
}

fn remove_unreadable_details(headers: &mut HeaderMap) {
    let name = Status::GRPC_STATUS_DETAILS;
    let Some(details) = headers.get(&name) else { return };
    let alone = MetadataMap::from_headers(HeaderMap::from_iter([(name.clone(), details.clone())]));
    if alone.get_bin(name.as_str()).is_none_or(|details| details.to_bytes().is_err()) {
        headers.remove(name);
    }
}
