//! The reply that asks the cluster to park a step: to call it no more until an operator retries it.

use std::error::Error;

use tonic::Status;

use crate::NotAnswered;

pub(crate) const MARKER: &str = "VERDICT_PARK";

/// The source of an error whose text may start with the marker.
#[derive(Debug, thiserror::Error)]
#[error("{MARKER}")]
pub(crate) struct Parked;

/// Other errors may quote a provider or a client, who must not be able to park a step.
pub(crate) fn reply_status(error: NotAnswered) -> Status {
    let is_parked = error.source().is_some_and(<dyn Error>::is::<Parked>);
    let status = Status::from(error);
    if is_parked || !status.message().starts_with(MARKER) {
        return status;
    }
    Status::new(status.code(), format!("error: {}", status.message()))
}
