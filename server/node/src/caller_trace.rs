//! A layer around all services that runs each call in the trace of its caller, also one that another node has forwarded.

use std::task::{Context, Poll};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Either},
};
use http::{Request, Response};
use tonic::body::Body;
use tower::Service;
use verdict_client::wire::{CallerTrace, MULTIPLEXER};

#[derive(Clone, Debug)]
pub(crate) struct InCallerTrace<S>(pub(crate) S);

impl<S> Service<Request<Body>> for InCallerTrace<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let trace = CallerTrace::read(request.headers());
        let response = self.0.call(request);
        if trace.is_none() {
            return response.left_future();
        }
        Either::Right(Box::pin(async move {
            let mut response = CallerTrace::scope(trace, response).await?;
            // A call in a stream of calls has no headers, so this client would lose its traces there.
            response.headers_mut().remove(MULTIPLEXER);
            Ok(response)
        }))
    }
}
