//! Conversions for the answers of participants, and for the stamp of requests to them.

use bytes::Bytes;
use verdict_proto::v1;
use verdict_types::{
    ClusterId, Conclusion, LogTime, ResourceName, Settlement, StepContext, StepOutput, StepResult, Vote,
};

use super::{FromWire, ToWire, WireError, present, reason};
use crate::{Settled, Stamp, Voted};

impl ToWire for Stamp {
    type Wire = v1::Stamp;

    fn to_wire(self) -> v1::Stamp {
        v1::Stamp {
            cluster: self.cluster.to_wire(),
            incarnation: self.incarnation,
            term: self.term,
            horizon_ms: self.horizon.as_millis(),
        }
    }
}

impl FromWire<Option<v1::Stamp>> for Stamp {
    fn from_wire(wire: Option<v1::Stamp>) -> Result<Self, WireError> {
        let v1::Stamp { cluster, incarnation, term, horizon_ms } = present("stamp", wire)?;
        Ok(Self {
            cluster: ClusterId::from_wire(cluster)?,
            incarnation,
            term,
            horizon: LogTime::from_millis(horizon_ms),
        })
    }
}

impl ToWire for Conclusion {
    type Wire = v1::OnePhaseResponse;

    fn to_wire(self) -> v1::OnePhaseResponse {
        use v1::one_phase_response::Conclusion as Wire;
        let (conclusion, reason, result) = match self {
            Self::Committed(result) => (Wire::Committed, None, result),
            Self::Fenced(reason) => (Wire::Fenced, reason, Vec::new()),
        };
        v1::OnePhaseResponse {
            conclusion: conclusion.into(),
            reason: reason.map(ToWire::to_wire),
            result: result.into(),
        }
    }
}

/// A pivot cannot be refused for a long result, as a step can. So its result is accepted up to this size in bytes.
const MAX_PIVOT_RESULT: usize = 256 << 10;

impl FromWire<v1::OnePhaseResponse> for Conclusion {
    fn from_wire(wire: v1::OnePhaseResponse) -> Result<Self, WireError> {
        use v1::one_phase_response::Conclusion as Wire;
        match Wire::try_from(wire.conclusion) {
            // It has committed, whatever it returned.
            Ok(Wire::Committed) if wire.result.len() > MAX_PIVOT_RESULT => {
                tracing::warn!(bytes = wire.result.len(), limit = MAX_PIVOT_RESULT, "dropped the result of a pivot");
                Ok(Self::COMMITTED)
            }
            Ok(Wire::Committed) => Ok(Self::Committed(wire.result.into())),
            Ok(Wire::Fenced) => Ok(Self::Fenced(reason(wire.reason)?)),
            Ok(Wire::Unspecified) => Err(WireError::Missing { field: "conclusion" }),
            Err(_) => Err(WireError::Invalid { field: "conclusion", value: wire.conclusion }),
        }
    }
}

impl ToWire for Voted {
    type Wire = v1::PrepareResponse;

    fn to_wire(self) -> v1::PrepareResponse {
        v1::PrepareResponse {
            vote: self.vote.to_wire().into(),
            reason: self.reason.map(ToWire::to_wire),
            result: self.output.result.into(),
            no_confirm: self.output.no_confirm,
        }
    }
}

impl FromWire<v1::PrepareResponse> for Voted {
    fn from_wire(wire: v1::PrepareResponse) -> Result<Self, WireError> {
        let output = StepOutput { result: step_result(wire.result)?, no_confirm: wire.no_confirm };
        Ok(Self { vote: Vote::from_wire(wire.vote)?, reason: reason(wire.reason)?, output })
    }
}

fn step_result(bytes: Bytes) -> Result<Vec<u8>, WireError> {
    if bytes.len() > StepOutput::MAX_RESULT { Err(WireError::Result(bytes.len())) } else { Ok(bytes.into()) }
}

impl ToWire for StepResult {
    type Wire = v1::StepResult;

    fn to_wire(self) -> v1::StepResult {
        v1::StepResult { number: self.number, resource: self.resource.into(), value: self.value.into() }
    }
}

impl FromWire<v1::StepResult> for StepResult {
    fn from_wire(wire: v1::StepResult) -> Result<Self, WireError> {
        let v1::StepResult { number, resource, value } = wire;
        Ok(Self { number, resource: ResourceName::try_from(resource)?, value: value.into() })
    }
}

impl ToWire for StepContext {
    type Wire = v1::StepContext;

    fn to_wire(self) -> v1::StepContext {
        let results = self.results.into_iter().map(ToWire::to_wire).collect();
        v1::StepContext { results, retriable: self.retriable, by_hand: self.by_hand }
    }
}

impl FromWire<v1::StepContext> for StepContext {
    fn from_wire(wire: v1::StepContext) -> Result<Self, WireError> {
        let results = wire.results.into_iter().map(StepResult::from_wire).collect::<Result<_, _>>()?;
        Ok(Self { results, retriable: wire.retriable, by_hand: wire.by_hand })
    }
}

impl ToWire for Settled {
    type Wire = v1::SettleResponse;

    fn to_wire(self) -> v1::SettleResponse {
        v1::SettleResponse { settlement: self.settlement.to_wire().into(), reason: self.reason.map(ToWire::to_wire) }
    }
}

impl FromWire<v1::SettleResponse> for Settled {
    fn from_wire(wire: v1::SettleResponse) -> Result<Self, WireError> {
        Ok(Self { settlement: Settlement::from_wire(wire.settlement)?, reason: reason(wire.reason)? })
    }
}
