//! Conversions of the kinds of errors.

use verdict_proto::v1::ErrorKind as Wire;
use verdict_types::ErrorKind;

use super::ToWire;

impl ToWire for ErrorKind {
    type Wire = Wire;

    fn to_wire(self) -> Wire {
        match self {
            Self::Other => Wire::Other,
            Self::StillRunning => Wire::StillRunning,
            Self::Parked => Wire::Parked,
            Self::NotLogged => Wire::NotLogged,
            Self::UnlistedRefusal => Wire::UnlistedRefusal,
            Self::UnlistedUndo => Wire::UnlistedUndo,
            Self::Unauthorized => Wire::Unauthorized,
            Self::RateLimited => Wire::RateLimited,
            Self::NeedsAnswer => Wire::NeedsAnswer,
            Self::NeverSent => Wire::NeverSent,
            Self::MayHaveHappened => Wire::MayHaveHappened,
            Self::NoUndo => Wire::NoUndo,
            Self::OnlyRead => Wire::OnlyRead,
            Self::NoConnectionString => Wire::NoConnectionString,
            Self::Unreadable => Wire::Unreadable,
            Self::UnconfirmedIdentity => Wire::UnconfirmedIdentity,
        }
    }
}

/// A kind that only later nodes know is no reason to refuse their reply.
#[must_use]
pub fn error_kind(wire: i32) -> ErrorKind {
    match Wire::try_from(wire).unwrap_or_default() {
        Wire::Unspecified | Wire::Other => ErrorKind::Other,
        Wire::StillRunning => ErrorKind::StillRunning,
        Wire::Parked => ErrorKind::Parked,
        Wire::NotLogged => ErrorKind::NotLogged,
        Wire::UnlistedRefusal => ErrorKind::UnlistedRefusal,
        Wire::UnlistedUndo => ErrorKind::UnlistedUndo,
        Wire::Unauthorized => ErrorKind::Unauthorized,
        Wire::RateLimited => ErrorKind::RateLimited,
        Wire::NeedsAnswer => ErrorKind::NeedsAnswer,
        Wire::NeverSent => ErrorKind::NeverSent,
        Wire::MayHaveHappened => ErrorKind::MayHaveHappened,
        Wire::NoUndo => ErrorKind::NoUndo,
        Wire::OnlyRead => ErrorKind::OnlyRead,
        Wire::NoConnectionString => ErrorKind::NoConnectionString,
        Wire::Unreadable => ErrorKind::Unreadable,
        Wire::UnconfirmedIdentity => ErrorKind::UnconfirmedIdentity,
    }
}
