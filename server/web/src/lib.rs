//! The HTTP port of a node, or of `verdict console`: the JSON API, the console, and a node's probes and metrics.
//!
//! ```text
//!   browser, curl ──▶ guard ──┬─▶ api, console ──▶ Visitor ──▶ the cluster's gRPC, with the visitor's token
//!                             └─▶ probes, metrics of this node
//! ```
//!
//! The port has no rights of its own: a visitor can do what its token allows. Without TLS, on this machine, it needs none.

mod api;
mod common;
mod console;
mod node;

use std::{io, pin::pin, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request, State},
    middleware,
};
use futures_util::{StreamExt as _, future::BoxFuture};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use verdict_client::tls::Tls;
use verdict_support::{
    connections::{self, ConnectionLimits},
    turns::Turns,
};

use self::common::guard;
pub use self::{
    common::{console_secret::ConsoleSecret, visitor::Site},
    node::NodePages,
};

/// How long a browser may take to send the head of a request, and how long a connection may be idle.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves a site until the future is dropped.
pub fn serve(listener: TcpListener, tls: Option<Tls>, site: Site, node: Option<NodePages>) -> BoxFuture<'static, ()> {
    Box::pin(accept_connections(listener, tls, site, node))
}

async fn accept_connections(listener: TcpListener, tls: Option<Tls>, mut site: Site, node: Option<NodePages>) {
    site.services = node.as_ref().map(|node| node.services.clone());
    let pages = Router::new().merge(api::router()).merge(console::router());
    let pages = pages.method_not_allowed_fallback(console::not_allowed);
    let pages = pages.layer(middleware::from_fn_with_state(site.clone(), guard::check)).with_state(site.clone());
    let pages = pages.merge(node.map(|node| node.router(site)).unwrap_or_default());
    let pages = pages.layer(middleware::map_response(guard::add_headers));
    let turns = Turns::start(|_| ());
    let pages = pages.layer(middleware::map_request_with_state(Arc::clone(&turns), take_turn));

    let limits = ConnectionLimits::for_browsers(connections::raise_open_files());
    let mut connections = pin!(connections::accept(listener, limits));
    while let Some(Ok(connection)) = connections.next().await {
        let turns = Arc::clone(&turns);
        let tls = tls.clone();
        let pages = pages.clone();
        tokio::spawn(async move {
            match tls {
                None => answer(turns.wrap(connection), pages).await,
                Some(tls) => match connections::handshake(async move { tls.accept_browser(connection).await }).await {
                    Some(Ok(stream)) => answer(turns.wrap(stream), pages).await,
                    Some(Err(error)) => log_handshake(&error),
                    None => {}
                },
            }
        });
    }
}

/// A few bytes can ask for a whole page, so each request takes a turn too.
async fn take_turn(State(turns): State<Arc<Turns>>, request: Request) -> Request {
    turns.take().await;
    request
}

fn log_handshake(error: &io::Error) {
    tracing::debug!(%error, "a browser broke off the TLS handshake: it may not trust the authority of the cluster");
}

/// Answers the requests of one connection.
async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, pages: Router) {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    server.http2().timer(TokioTimer::new()).keep_alive_interval(HEAD_TIMEOUT);
    // An error means that the browser is gone.
    drop(server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(pages)).await);
}
