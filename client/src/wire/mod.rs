//! Conversions between Protobuf messages and domain types, shared by the client, participants and the server.
//!
//! Incoming messages are parsed once, into types that are always valid. A [`WireError`] names the invalid field.

mod error_kind;
mod history;
mod participant;
mod reports;
mod resources;
mod trace;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use thiserror::Error;
use tonic::{Code, Status};
use verdict_proto::v1;
use verdict_types::{
    BranchId, ClusterId, Credential, IdError, OperatorNote, Outcome, Reason, ReasonCode, ResourceName, SessionRef,
    Settlement, State, StepKind, StepOutput, Vote, Xid,
};

#[doc(hidden)]
pub use self::{error_kind::error_kind, trace::CallerTrace};
use crate::{Branch, Instruction, NotAnswered, Stamp, Voted, with_causes};

/// Reply metadata key of the leader's node id, in decimal.
pub const LEADER: &str = "verdict-leader";
/// Reply metadata key of the address where the leader serves clients, `host:port`.
pub const LEADER_ADDRESS: &str = "verdict-leader-address";
/// Reply metadata key of the addresses of all voters, separated by commas.
pub const MEMBERS: &str = "verdict-members";
/// Reply metadata key that is present if the node has the service `Multiplexer`.
pub const MULTIPLEXER: &str = "verdict-multiplexer";
/// The `source_code` of an abort because a branch was prepared on a server that its database has left.
#[doc(hidden)]
pub const FORMER_SERVER: &str = "FORMER_SERVER";
/// After a restore: the end of the frozen window, and the date for new xids.
pub const XID_DATE: &str = "verdict-xid-date";

/// Why a message is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WireError {
    #[error("{field} is missing")]
    Missing { field: &'static str },
    #[error("{field} has an invalid value: {value}")]
    Invalid { field: &'static str, value: i32 },
    #[error("a cluster id has 16 bytes, not {0}")]
    Cluster(usize),
    #[error("a credential has {len} bytes, not {0}", len = Credential::LEN)]
    Credential(usize),
    #[error("the result of a step has {0} bytes, at most {max} are kept", max = StepOutput::MAX_RESULT)]
    Result(usize),
    #[error(transparent)]
    Id(#[from] IdError),
}

impl From<WireError> for Status {
    /// The status has no [`v1::ErrorDetail`]. A node of the cluster adds one with [`status`].
    fn from(error: WireError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Conversion to a Protobuf message, enum or field.
pub trait ToWire {
    /// The Protobuf type.
    type Wire;
    /// Converts the value.
    fn to_wire(self) -> Self::Wire;
}

/// Conversion from a Protobuf message, enum or field.
pub trait FromWire<W>: Sized {
    /// Parses the value.
    ///
    /// # Errors
    /// [`WireError`] if a field is missing or invalid.
    fn from_wire(wire: W) -> Result<Self, WireError>;
}

/// `google.rpc.Status`, which gRPC libraries of all languages use for error details.
#[derive(Clone, PartialEq, Message)]
struct RichStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

const DETAIL_TYPE: &str = "type.googleapis.com/verdict.v1.ErrorDetail";
/// The text of an error travels in headers, once percent-encoded and once in Base64. Clients accept 8 KiB of headers.
const MAX_ERROR_BYTES: usize = 1_500;

/// The name in the gRPC specification, such as FAILED_PRECONDITION.
#[doc(hidden)]
#[must_use]
pub fn code_name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// Makes a gRPC error with a detail.
#[must_use]
pub fn status(code: Code, text: impl Into<String>, detail: &v1::ErrorDetail) -> Status {
    let message = verdict_types::shorten(&text.into(), MAX_ERROR_BYTES).into_owned();
    let details = vec![Any { type_url: DETAIL_TYPE.to_owned(), value: detail.encode_to_vec() }];
    let rich = RichStatus { code: code.into(), message: message.clone(), details };
    Status::with_details(code, message, rich.encode_to_vec().into())
}

/// Reads the detail of a gRPC error. Returns `None` if the error does not come from Verdict but from the transport or a
/// proxy.
#[must_use]
pub fn detail(status: &Status) -> Option<v1::ErrorDetail> {
    let rich = RichStatus::decode(status.details()).unwrap_or_default();
    let detail = rich.details.iter().find(|detail| detail.type_url == DETAIL_TYPE)?;
    v1::ErrorDetail::decode(&*detail.value).ok()
}

/// Whether a restored cluster holds the call's transaction back.
#[must_use]
pub fn is_frozen(status: &Status) -> bool {
    detail(status).is_some_and(|detail| detail.frozen)
}

fn present<T>(field: &'static str, value: Option<T>) -> Result<T, WireError> {
    value.ok_or(WireError::Missing { field })
}

/// Whole milliseconds, as in messages.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl ToWire for Xid {
    type Wire = Bytes;

    fn to_wire(self) -> Bytes {
        Bytes::copy_from_slice(self.as_bytes())
    }
}

impl FromWire<Bytes> for Xid {
    fn from_wire(wire: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_slice(&wire)?)
    }
}

impl ToWire for BranchId {
    type Wire = v1::BranchId;

    fn to_wire(self) -> v1::BranchId {
        v1::BranchId { xid: self.xid.to_wire(), number: self.number }
    }
}

impl FromWire<v1::BranchId> for BranchId {
    fn from_wire(wire: v1::BranchId) -> Result<Self, WireError> {
        Ok(Self { xid: Xid::from_wire(wire.xid)?, number: wire.number })
    }
}

impl FromWire<Option<v1::BranchId>> for BranchId {
    fn from_wire(wire: Option<v1::BranchId>) -> Result<Self, WireError> {
        Self::from_wire(present("branch", wire)?)
    }
}

/// Converts between a domain enum and the Protobuf enum of the same name. `Unspecified` becomes `None` for
/// `Option<enum>`, and an error for the plain enum.
macro_rules! convert_enum {
    ($domain:ident, $field:literal, $($case:ident),+) => {
        impl ToWire for $domain {
            type Wire = v1::$domain;

            fn to_wire(self) -> v1::$domain {
                match self {
                    $(Self::$case => v1::$domain::$case,)+
                }
            }
        }

        impl FromWire<i32> for Option<$domain> {
            fn from_wire(wire: i32) -> Result<Self, WireError> {
                match v1::$domain::try_from(wire) {
                    Ok(v1::$domain::Unspecified) => Ok(None),
                    $(Ok(v1::$domain::$case) => Ok(Some($domain::$case)),)+
                    Err(_) => Err(WireError::Invalid { field: $field, value: wire }),
                }
            }
        }

        impl FromWire<i32> for $domain {
            fn from_wire(wire: i32) -> Result<Self, WireError> {
                present($field, Option::from_wire(wire)?)
            }
        }
    };
}

convert_enum!(Vote, "vote", Prepared, ReadOnly, Refused);
convert_enum!(Outcome, "outcome", Committed, Aborted);
convert_enum!(State, "state", Active, Voting, Delegated, Decided, Ended, Expired, Unknown);
convert_enum!(Settlement, "settlement", Done, HeuristicCommit, HeuristicRollback, HeuristicMixed, HeuristicHazard);

impl ToWire for StepKind {
    type Wire = v1::StepKind;

    fn to_wire(self) -> v1::StepKind {
        match self {
            Self::Step => v1::StepKind::Step,
            Self::Pivot => v1::StepKind::Pivot,
            Self::Retriable => v1::StepKind::Retriable,
        }
    }
}

impl FromWire<i32> for StepKind {
    fn from_wire(wire: i32) -> Result<Self, WireError> {
        match v1::StepKind::try_from(wire) {
            Ok(v1::StepKind::Step) => Ok(Self::Step),
            Ok(v1::StepKind::Pivot) => Ok(Self::Pivot),
            Ok(v1::StepKind::Retriable) => Ok(Self::Retriable),
            Err(_) => Err(WireError::Invalid { field: "kind", value: wire }),
        }
    }
}

impl ToWire for Reason {
    type Wire = v1::Reason;

    fn to_wire(self) -> v1::Reason {
        v1::Reason {
            code: self.code.to_string(),
            text: self.text,
            source_code: self.source_code,
            retryable: self.retryable,
        }
    }
}

/// Never fails: an unknown code, from a newer version, becomes REFUSED with the code in front of the text.
impl FromWire<v1::Reason> for Reason {
    fn from_wire(wire: v1::Reason) -> Result<Self, WireError> {
        let v1::Reason { code, text, source_code, retryable } = wire;
        let known = match code.as_str() {
            "DEADLINE" => Some(ReasonCode::Deadline),
            "TIMEOUT" => Some(ReasonCode::Timeout),
            "ROLLBACK" => Some(ReasonCode::Rollback),
            "REFUSED" | "" => Some(ReasonCode::Refused),
            "SKEWED" => Some(ReasonCode::Skewed),
            "LIMIT" => Some(ReasonCode::Limit),
            "PRESUMED" => Some(ReasonCode::Presumed),
            "OPERATOR" => Some(ReasonCode::Operator),
            "FENCED" => Some(ReasonCode::Fenced),
            _ => None,
        };
        let text = if known.is_some() { text } else { format!("{code}: {text}") };
        Ok(Self { code: known.unwrap_or(ReasonCode::Refused), ..Self::refused(text, source_code, retryable) })
    }
}

fn reason(wire: Option<v1::Reason>) -> Result<Option<Reason>, WireError> {
    wire.map(Reason::from_wire).transpose()
}

impl ToWire for ClusterId {
    type Wire = Bytes;

    fn to_wire(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

impl FromWire<Bytes> for ClusterId {
    fn from_wire(wire: Bytes) -> Result<Self, WireError> {
        wire.as_ref().try_into().map(Self).map_err(|_| WireError::Cluster(wire.len()))
    }
}

impl From<NotAnswered> for Status {
    fn from(error: NotAnswered) -> Self {
        let text = with_causes(&error);
        match error {
            NotAnswered::Unavailable { .. } => Self::unavailable(text),
            NotAnswered::WrongCluster { .. } | NotAnswered::StaleIncarnation { .. } | NotAnswered::StaleTerm { .. } => {
                Self::failed_precondition(text)
            }
        }
    }
}

impl ToWire for Credential {
    type Wire = Bytes;

    fn to_wire(self) -> Bytes {
        Bytes::copy_from_slice(self.as_bytes())
    }
}

impl FromWire<&[u8]> for Credential {
    fn from_wire(wire: &[u8]) -> Result<Self, WireError> {
        Self::from_slice(wire).ok_or(WireError::Credential(wire.len()))
    }
}

/// An empty field means `None`.
impl FromWire<&[u8]> for Option<Credential> {
    fn from_wire(wire: &[u8]) -> Result<Self, WireError> {
        if wire.is_empty() { Ok(None) } else { Credential::from_wire(wire).map(Some) }
    }
}

impl ToWire for Branch {
    type Wire = v1::Branch;

    fn to_wire(self) -> v1::Branch {
        let (vote, reason) = match self.vote {
            None => (v1::Vote::Unspecified, None),
            Some(Voted { vote, reason, .. }) => (vote.to_wire(), reason.map(ToWire::to_wire)),
        };
        v1::Branch {
            number: self.number,
            resource: self.resource.into(),
            payload: self.payload,
            vote: vote.into(),
            reason,
            credential: Bytes::new(),
            may_be_prepared: false,
            forgotten: false,
        }
    }
}

impl FromWire<v1::Branch> for Branch {
    fn from_wire(wire: v1::Branch) -> Result<Self, WireError> {
        let reason = reason(wire.reason)?;
        let vote: Option<Vote> = Option::from_wire(wire.vote)?;
        Ok(Self {
            number: wire.number,
            resource: ResourceName::try_from(wire.resource)?,
            payload: wire.payload,
            vote: vote.map(|vote| Voted { vote, reason, output: StepOutput::NONE }),
        })
    }
}

impl ToWire for SessionRef {
    type Wire = v1::SessionRef;

    fn to_wire(self) -> v1::SessionRef {
        v1::SessionRef { name: self.name.into(), epoch: self.epoch }
    }
}

impl ToWire for OperatorNote {
    type Wire = v1::OperatorNote;

    fn to_wire(self) -> v1::OperatorNote {
        v1::OperatorNote { who: self.who, why: self.why, at_ms: 0 }
    }
}

impl FromWire<v1::BranchInstruction> for Instruction {
    fn from_wire(wire: v1::BranchInstruction) -> Result<Self, WireError> {
        use v1::branch_instruction::Instruction as Wire;
        match Wire::try_from(wire.instruction) {
            Ok(Wire::Wait) => Ok(Self::Wait { retry_after: Duration::from_millis(wire.retry_after_ms) }),
            Ok(Wire::Commit) => Ok(Self::Commit(Stamp::from_wire(wire.stamp)?)),
            Ok(Wire::Rollback) => Ok(Self::Rollback(Stamp::from_wire(wire.stamp)?)),
            Ok(Wire::Unspecified) => Err(WireError::Missing { field: "instruction" }),
            Err(_) => Err(WireError::Invalid { field: "instruction", value: wire.instruction }),
        }
    }
}

impl FromWire<v1::RecoverResponse> for Vec<BranchId> {
    fn from_wire(wire: v1::RecoverResponse) -> Result<Self, WireError> {
        wire.prepared.into_iter().map(BranchId::from_wire).collect()
    }
}
