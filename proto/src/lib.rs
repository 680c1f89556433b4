//! The code generated from Verdict's `.proto` files.
//!
//! ```no_run
//! use verdict_proto::v1::{ClusterStatusRequest, operator_client::OperatorClient};
//!
//! # async fn show() -> Result<(), Box<dyn std::error::Error>> {
//! let mut node = OperatorClient::connect("http://127.0.0.1:7401").await?;
//! println!("{:?}", node.cluster_status(ClusterStatusRequest::default()).await?);
//! # Ok(())
//! # }
//! ```

#![allow(clippy::all, missing_docs, reason = "generated code")]

pub mod bounded;
#[cfg(not(madsim))]
pub mod codec;

/// The API for clients, participants and operators.
pub mod v1 {
    tonic::include_proto!("verdict.v1");
}

/// Messages between the nodes of one cluster.
pub mod peer {
    pub mod v1 {
        tonic::include_proto!("verdict.peer.v1");
    }
}

/// An encoded `FileDescriptorSet` of both packages, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/verdict.descriptors"));
