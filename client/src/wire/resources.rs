//! Conversions for the state of participants.

use std::time::Duration;

use verdict_proto::v1;
use verdict_types::{BranchId, Outcome, ResourceName, State};

use super::{FromWire, WireError};
use crate::{PreparedBranch, ResourceStatus};

impl FromWire<v1::ResourceStatus> for ResourceStatus {
    fn from_wire(wire: v1::ResourceStatus) -> Result<Self, WireError> {
        Ok(Self {
            resource: ResourceName::try_from(wire.resource)?,
            reached: wire.reached,
            error: wire.error,
            error_kind: super::error_kind(wire.error_kind),
            unconfirmed_identity: wire.unconfirmed_identity,
            prepared_count: wire.prepared_count,
            prepared: wire.prepared.into_iter().map(PreparedBranch::from_wire).collect::<Result<_, _>>()?,
            unsettled: wire.unsettled,
            oldest: Duration::from_millis(wire.oldest_ms),
            next_attempt: Duration::from_millis(wire.next_attempt_ms),
        })
    }
}

impl FromWire<v1::PreparedBranch> for PreparedBranch {
    fn from_wire(wire: v1::PreparedBranch) -> Result<Self, WireError> {
        Ok(Self {
            branch: BranchId::from_wire(wire.branch)?,
            held: Duration::from_millis(wire.held_ms),
            state: State::from_wire(wire.state)?,
            outcome: Option::<Outcome>::from_wire(wire.outcome)?,
            presumed_in: (wire.presumed_in_ms != 0).then_some(Duration::from_millis(wire.presumed_in_ms)),
        })
    }
}
