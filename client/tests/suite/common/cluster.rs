//! A client's view of fake nodes.

use std::{net::SocketAddr, time::Duration};

use tonic::Code;
use verdict_client::{Options, wire};
use verdict_proto::v1::{self, error_detail::Code as Detail};
pub(crate) use verdict_testkit::fake_node::{Answer, Call, Node, dead, first_node_seed, pace_clock};

/// An answer with a gRPC error that has a detail.
pub(crate) fn fails(code: Code, detail: Detail, leader: Option<SocketAddr>, retry_after_ms: u64) -> Answer {
    let leader_address = leader.map(|address| address.to_string()).unwrap_or_default();
    let detail = v1::ErrorDetail { code: detail.into(), leader: 0, leader_address, retry_after_ms, frozen: false };
    Answer::Fails(wire::status(code, "chosen by the test", &detail))
}

/// Options for these nodes. The client tries the first one first.
pub(crate) fn options(nodes: &[SocketAddr]) -> Options {
    Options {
        deadline: Duration::from_secs(5),
        attempt_timeout: Duration::from_millis(200),
        seed: Some(first_node_seed(nodes.len())),
        ..Options::new(nodes.iter().map(SocketAddr::to_string))
    }
}
