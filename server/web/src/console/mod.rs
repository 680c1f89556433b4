//! The console: pages for people, made on the server. One small script refreshes them; without it they work as well.
//!
//! ```text
//!   Page (who asks, and a summary of the cluster) ──▶ a function for each page ──▶ layout
//! ```

mod audit;
mod chart;
mod cluster;
mod errors;
mod json;
mod layout;
mod list;
mod live;
mod login;
mod losses;
mod outbox;
mod overview;
mod page;
mod resolve;
mod saga;
mod saga_actions;
mod saga_calls;
mod timeline;
mod transactions;

use axum::{
    Router,
    http::header,
    response::IntoResponse,
    routing::{get, post},
};

pub(crate) use self::page::not_allowed;
use super::common::visitor::Site;

pub(crate) fn router() -> Router<Site> {
    Router::new()
        .route("/", get(overview::show))
        .route("/in-doubt", get(transactions::in_doubt))
        .route("/in-doubt/{resource}", get(transactions::waiting).post(resolve::settle_all))
        .route("/live", get(live::show))
        .route("/live/rows", get(live::rows))
        .route("/transactions", get(list::show).post(resolve::forget_all))
        .route("/transactions/{xid}", get(transactions::show))
        .route("/transactions/{xid}/resolve", get(resolve::show).post(resolve::decide))
        .route("/transactions/{xid}/retry", post(resolve::retry))
        .route("/transactions/{xid}/forget", post(resolve::forget))
        .route("/transactions/{xid}/signal", post(saga::signal))
        .route("/transactions/{xid}/cancel", post(saga::cancel))
        .route("/history", get(list::show))
        .route("/sagas", get(list::show).post(saga_actions::apply))
        .route("/sagas/find", get(saga::find))
        .route("/outbox", get(outbox::show).post(outbox::redrive))
        .route("/resources", get(cluster::resources))
        .route("/losses", get(losses::show))
        .route("/cluster", get(cluster::show))
        .route("/settings", get(cluster::settings))
        .route("/audit", get(audit::show))
        .route("/login", get(login::show).post(login::log_in))
        .route("/logout", post(login::log_out))
        .fallback(page::not_found)
        .route("/style.css", get(|| file("text/css; charset=utf-8", include_str!("style.css"))))
        .route("/script.js", get(|| file("text/javascript; charset=utf-8", include_str!("script.js"))))
}

#[allow(clippy::unused_async, reason = "a handler")]
async fn file(kind: &'static str, text: &'static str) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "max-age=300")], text)
}
