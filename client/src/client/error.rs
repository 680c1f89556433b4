//! Errors of calls to the cluster, and the classification of gRPC errors.

use std::{error::Error as _, fmt, io, iter, sync::Arc, time::Duration};

use thiserror::Error;
use tonic::{Code, Status};
use verdict_proto::v1::error_detail;

use crate::wire;

/// Why a call failed.
#[derive(Debug, Error)]
pub enum CallError {
    /// No node answered within the deadline. It is unknown whether the call took effect: repeat it, or look the
    /// transaction up with [`Verdict::get`](crate::Verdict::get). Until then, leave everything that belongs to the
    /// transaction as it is.
    #[error(
        "no answer within {waited:.1?} after {attempts} attempts; last error, from {node}: {}",
        last.message()
    )]
    Unknown {
        waited: Duration,
        attempts: u32,
        /// The address of the node that the last attempt was sent to.
        node: String,
        /// The error of the last attempt.
        last: Box<Status>,
    },
    /// The cluster refuses the call. Repeating it does not help, except after [`RefusalCode::Overloaded`].
    #[error("{code}: {text}")]
    Refused {
        code: RefusalCode,
        /// What is wrong and what to do about it.
        text: String,
    },
}

impl CallError {
    /// Whether the last attempt ended without a reply, and not with an error.
    #[doc(hidden)]
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::Unknown { last, .. } if last.code() == Code::DeadlineExceeded)
    }

    pub(super) fn heuristic(text: &str) -> Self {
        Self::Refused { code: RefusalCode::Heuristic, text: text.to_owned() }
    }

    /// Whether a branch that this client drives has ended against the decision, or may have. Check the data, and do not
    /// run the work again. A repeated commit or rollback has the same error.
    #[must_use]
    pub fn is_heuristic(&self) -> bool {
        self.code() == Some(RefusalCode::Heuristic)
    }

    /// Whether the call may have taken effect. It has not if it was refused, or if this client has never reached a node.
    #[must_use]
    pub fn may_have_committed(&self) -> bool {
        let Self::Unknown { last, .. } = self else { return false };
        !last.source().is_some_and(|cause| cause.is::<NeverReached>())
    }

    /// Whether a restored cluster holds the call's transaction back.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        matches!(self, Self::Unknown { last, .. } if wire::is_frozen(last))
    }

    /// The refusal's code. `None` for [`CallError::Unknown`].
    #[must_use]
    pub fn code(&self) -> Option<RefusalCode> {
        match self {
            Self::Unknown { .. } => None,
            Self::Refused { code, .. } => Some(*code),
        }
    }
}

/// Why the cluster refuses a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RefusalCode {
    /// The transaction is older than what the cluster keeps. It cannot commit any more, and whether it committed is
    /// no longer known.
    Expired,
    /// The client's clock is too far ahead of the cluster's.
    Skewed,
    /// The commit has started, so no branch can be added.
    Closed,
    /// The transaction already has other branches than these, or the branch has other contents. Look the transaction up
    /// for its outcome.
    Mismatch,
    /// The cluster had no room for new work before the deadline. This call had no effect; earlier calls for the same
    /// transaction did.
    Overloaded,
    /// An argument is invalid.
    Invalid,
    /// The cluster does not know the transaction.
    UnknownTransaction,
    /// The transaction has no such branch.
    UnknownBranch,
    /// The cluster's configuration has no such resource.
    UnknownResource,
    /// Not all branches have prepared yet, or the transaction has no outcome yet.
    Undecided,
    /// The operation can break atomicity and needs `force`.
    NeedsForce,
    /// Another instance has opened the session since, or it was never opened. Stop working in it.
    Fenced,
    /// The credential does not belong to the branch.
    Forbidden,
    /// The cluster's settings have changed since the given version. Read them again.
    Outdated,
    /// A branch that this client drives has [ended against the decision](CallError::is_heuristic), or may have.
    Heuristic,
    /// The transaction began before this client knew that the cluster was restored. Nothing has happened: start a new one.
    Frozen,
}

impl fmt::Display for RefusalCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "EXPIRED",
            Self::Skewed => "SKEWED",
            Self::Closed => "CLOSED",
            Self::Mismatch => "MISMATCH",
            Self::Overloaded => "OVERLOADED",
            Self::Invalid => "INVALID",
            Self::UnknownTransaction => "UNKNOWN_TRANSACTION",
            Self::UnknownBranch => "UNKNOWN_BRANCH",
            Self::UnknownResource => "UNKNOWN_RESOURCE",
            Self::Undecided => "UNDECIDED",
            Self::NeedsForce => "NEEDS_FORCE",
            Self::Fenced => "FENCED",
            Self::Forbidden => "FORBIDDEN",
            Self::Outdated => "OUTDATED",
            Self::Heuristic => "HEURISTIC",
            Self::Frozen => "FROZEN",
        })
    }
}

pub(super) fn is_connection_refused(status: &Status) -> bool {
    iter::successors(status.source(), |cause| (*cause).source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[derive(Debug, Error)]
#[error("{}", .0.message())]
struct NeverReached(#[source] Status);

/// For a client that has never reached a node.
pub(super) fn explain_absence(last: Status) -> Status {
    let mut status = Status::unavailable(
        "cannot reach the cluster, so nothing has begun with this call (connection refused). Start one with \
         `verdict dev`, or check the addresses of the nodes",
    );
    status.set_source(Arc::new(NeverReached(last)));
    status
}

/// What a gRPC error means for a call that can be repeated.
#[derive(Debug)]
pub(super) enum ErrorClass {
    Refused(RefusalCode),
    /// The call was not logged because the cluster has no room. Repeat it, but not earlier than this.
    Overloaded {
        retry_after: Duration,
    },
    /// The call was not logged because the node is not the leader. Repeat it, at the leader if it is named.
    NotLeader {
        leader: Option<String>,
        retry_after: Duration,
    },
    /// The call may have been logged. Repeat it.
    Unanswered {
        leader: Option<String>,
        retry_after: Duration,
    },
}

pub(super) fn classify(status: &Status) -> ErrorClass {
    use error_detail::Code as Detail;

    let detail = wire::detail(status).unwrap_or_default();
    let retry_after = Duration::from_millis(detail.retry_after_ms);
    let leader = Some(detail.leader_address.clone()).filter(|address| !address.is_empty());
    match detail.code() {
        Detail::Expired => ErrorClass::Refused(RefusalCode::Expired),
        Detail::Skewed => ErrorClass::Refused(RefusalCode::Skewed),
        Detail::Closed => ErrorClass::Refused(RefusalCode::Closed),
        Detail::Mismatch => ErrorClass::Refused(RefusalCode::Mismatch),
        Detail::Invalid => ErrorClass::Refused(RefusalCode::Invalid),
        Detail::UnknownTransaction => ErrorClass::Refused(RefusalCode::UnknownTransaction),
        Detail::UnknownBranch => ErrorClass::Refused(RefusalCode::UnknownBranch),
        Detail::UnknownResource => ErrorClass::Refused(RefusalCode::UnknownResource),
        Detail::Undecided => ErrorClass::Refused(RefusalCode::Undecided),
        Detail::NeedsForce => ErrorClass::Refused(RefusalCode::NeedsForce),
        Detail::Fenced => ErrorClass::Refused(RefusalCode::Fenced),
        Detail::Forbidden => ErrorClass::Refused(RefusalCode::Forbidden),
        Detail::Outdated => ErrorClass::Refused(RefusalCode::Outdated),
        Detail::Overloaded => ErrorClass::Overloaded { retry_after },
        Detail::NotLeader => ErrorClass::NotLeader { leader, retry_after },
        Detail::Interrupted | Detail::Storage => ErrorClass::Unanswered { leader, retry_after },
        // Without a detail the error comes from the transport or a proxy. OUT_OF_RANGE: the message is larger than a
        // node accepts, and repeating it does not help.
        Detail::Unspecified if status.code() == Code::OutOfRange => ErrorClass::Refused(RefusalCode::Invalid),
        Detail::Unspecified if status.code() == Code::Unimplemented => ErrorClass::Refused(RefusalCode::Invalid),
        Detail::Unspecified if status.code() == Code::ResourceExhausted => ErrorClass::Overloaded { retry_after },
        Detail::Unspecified => ErrorClass::Unanswered { leader, retry_after },
    }
}

/// The text of a refusal. UNIMPLEMENTED comes from gRPC itself or from a proxy, and has no advice.
pub(super) fn refusal_text(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "the node lacks this call: it runs a release before 0.1.5, or a proxy does not pass all gRPC services of Verdict".to_owned();
    }
    status.message().to_owned()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use verdict_proto::v1::ErrorDetail;

    use super::*;

    #[derive(Deserialize)]
    struct Vectors {
        errors: Vec<Vector>,
        details: Vec<DetailVector>,
    }

    #[derive(Debug, Deserialize)]
    struct DetailVector {
        status: String,
        text: String,
        trailer: String,
        detail: Option<(i32, String, u64)>,
    }

    #[derive(Debug, Deserialize)]
    struct Vector {
        status: String,
        detail: Option<String>,
        next: String,
        refusal: Option<String>,
    }

    fn vectors() -> Vectors {
        serde_json::from_str(include_str!("../../../sdk/vectors.json")).expect("the vectors are valid")
    }

    fn code(name: &str) -> Code {
        let name = name.replace('_', "");
        let code = (0..=16).map(Code::from_i32).find(|code| format!("{code:?}").eq_ignore_ascii_case(&name));
        code.expect("the status has a code")
    }

    /// The status of a vector. A detail of a later version has a code without a name.
    fn status(vector: &Vector) -> Status {
        let code = code(&vector.status);
        let Some(detail) = &vector.detail else { return Status::new(code, "") };
        let detail = error_detail::Code::from_str_name(detail).map_or(i32::MAX, i32::from);
        wire::status(code, "", &ErrorDetail { code: detail, ..ErrorDetail::default() })
    }

    #[test]
    fn details_are_read_like_the_vectors_of_all_clients() {
        for vector in vectors().details {
            let trailer = hex::decode(&vector.trailer).expect("the trailer is hexadecimal");
            let detail = wire::detail(&Status::with_details(code(&vector.status), &vector.text, trailer.into()));
            assert_eq!(detail.map(|it| (it.code, it.leader_address, it.retry_after_ms)), vector.detail, "{vector:?}");
        }
    }

    #[test]
    fn errors_are_classified_like_the_vectors_of_all_clients() {
        for vector in vectors().errors {
            let (next, refusal) = match classify(&status(&vector)) {
                ErrorClass::Refused(code) => ("REFUSED", Some(code.to_string())),
                ErrorClass::Overloaded { .. } => ("RETRY_LATER", None),
                ErrorClass::NotLeader { .. } => ("RETRY_AT_LEADER", None),
                ErrorClass::Unanswered { .. } => ("RETRY_ANYWHERE", None),
            };
            assert_eq!((next, &refusal), (vector.next.as_str(), &vector.refusal), "{vector:?}");
        }
    }
}
