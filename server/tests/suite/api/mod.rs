//! The gRPC and HTTP APIs: each method and route, invalid input, the history and watches.

pub(crate) mod every_method;
pub(crate) mod every_route;
mod fuzz;
mod history;
mod http;
mod invalid_requests;
mod large_backlog;
mod multiplexer;
mod oversized;
mod oversized_settings;
#[cfg(feature = "traces")]
mod traces;
mod watch;
