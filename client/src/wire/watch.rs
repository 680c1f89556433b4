//! Conversions for watch events.

use verdict_proto::v1;
use verdict_types::{LogTime, Outcome, Reason, ResourceName, Settlement, Xid};

use super::{FromWire, WireError, reason};
use crate::{Step, Transition};

/// From the log index, the number and the message of a transition.
impl FromWire<(u64, u32, v1::Transition)> for Transition {
    fn from_wire((index, number, wire): (u64, u32, v1::Transition)) -> Result<Self, WireError> {
        use v1::transition::Step as Wire;
        let resources = wire.resources.into_iter().map(ResourceName::try_from).collect::<Result<_, _>>()?;
        let reason: Option<Reason> = reason(wire.reason)?;
        let branch = wire.branch;
        let step = match Wire::try_from(wire.step) {
            Ok(Wire::Begun) => Step::Begun,
            Ok(Wire::Voting) => Step::Voting,
            Ok(Wire::Delegated) => Step::Delegated { branch },
            Ok(Wire::Refused) => Step::Refused { branch, reason },
            Ok(Wire::Decided) => Step::Decided { outcome: Outcome::from_wire(wire.outcome)?, reason },
            Ok(Wire::Settled) => Step::Settled { branch, settlement: Settlement::from_wire(wire.settlement)? },
            Ok(Wire::PromiseBroken) => Step::PromiseBroken { branch },
            Ok(Wire::Ended) => Step::Ended,
            Ok(Wire::Unspecified) => return Err(WireError::Missing { field: "step" }),
            Err(_) => return Err(WireError::Invalid { field: "step", value: wire.step }),
        };
        let xid = Xid::from_wire(wire.xid)?;
        let at = LogTime::from_millis(wire.at_ms);
        Ok(Self { index, number, at, xid, term: wire.term, is_saga: wire.saga, resources, step })
    }
}
