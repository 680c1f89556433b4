//! Identifiers and names of transactions, branches, resources, sessions and clusters. They are validated when they are
//! created.

use std::{borrow::Borrow, cmp::Ordering, fmt, sync::Arc};

use serde::{Deserialize, Serialize};
use thiserror::Error;
use uuid::{Builder, Uuid, Variant};

use crate::LogTime;

/// The id of a global transaction, created by its client: 128 bits in the layout of UUIDv7 (RFC 9562, section 5.7).
///
/// It consists of the creation time in milliseconds since the epoch (48 bits), a group number (12 bits), and random
/// bits (62).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Xid(Uuid);

/// The order of the bytes, without a call of `memcmp`: xids are the keys of all large maps.
impl Ord for Xid {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.as_u128().cmp(&other.0.as_u128())
    }
}

impl PartialOrd for Xid {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

const HOUR_MS: u64 = 3_600_000;
/// Bytes 6 to 10 of a postdated xid. The low four bits of byte 7 are `n`, and it is postdated by 2^n hours.
const POSTDATED: [u8; 5] = [0x7F, 0xE0, 0xAD, 0xA7, 0xED];
/// Bytes 6 to 9 of a marked xid, without the low two bits, which stay random.
const MARK: [u8; 4] = [0x7F, 0xD1, 0xB0, 0x1C];

impl Xid {
    /// The largest group number.
    pub const MAX_GROUP: u16 = 0x0FFF;

    /// Creates an id. Only the low 48 bits of `birth` are used, the low 12 of `group`, and the low 62 of `random`.
    #[must_use]
    pub fn new(birth: LogTime, group: u16, random: u64) -> Self {
        let mut tail = [0; 10];
        tail[..2].copy_from_slice(&group.to_be_bytes());
        tail[2..].copy_from_slice(&random.to_be_bytes());
        Self(Builder::from_unix_timestamp_millis(birth.as_millis(), &tail).into_uuid())
    }

    /// Decodes an id.
    ///
    /// # Errors
    /// [`IdError::Xid`] unless it is 16 bytes in the layout of UUIDv7.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, IdError> {
        let uuid = Uuid::from_slice(bytes).map_err(|_| IdError::Xid)?;
        if uuid.get_version_num() != 7 || uuid.get_variant() != Variant::RFC4122 {
            return Err(IdError::Xid);
        }
        Ok(Self(uuid))
    }

    /// Parses the hyphenated text form that [`fmt::Display`] writes.
    ///
    /// # Errors
    /// [`IdError::Xid`] unless it is a UUIDv7.
    pub fn parse(text: &str) -> Result<Self, IdError> {
        Self::from_slice(Uuid::try_parse(text).map_err(|_| IdError::Xid)?.as_bytes())
    }

    /// The encoded id.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 16] {
        self.0.as_bytes()
    }

    /// The time in the xid: when it was created, by the client's clock, unless it is [postdated](Self::postdated).
    #[must_use]
    #[inline]
    pub fn created_at(&self) -> LogTime {
        LogTime::from_millis(self.0.as_u64_pair().0 >> 16)
    }

    /// The xid for a saga with this time limit. Above one hour it is *postdated*: its time lies after the limit.
    ///
    /// Participants drop a record when the horizon has passed the time in its xid. So they keep the records of a postdated
    /// saga while it waits, and the horizon can move on for all other transactions.
    #[must_use]
    pub fn postdated(self, time_limit_ms: u64) -> Self {
        if time_limit_ms <= HOUR_MS {
            return self;
        }
        let exponent = (1..15).find(|exponent| HOUR_MS << exponent >= time_limit_ms).unwrap_or(15_u8);
        let mut bytes = *self.as_bytes();
        bytes[..6].copy_from_slice(&self.begun_at().plus(HOUR_MS << exponent).as_millis().to_be_bytes()[2..]);
        bytes[6..11].copy_from_slice(&POSTDATED);
        bytes[7] |= exponent;
        Self(Uuid::from_bytes(bytes))
    }

    /// Whether it is [postdated](Self::postdated).
    #[must_use]
    #[inline]
    pub fn is_postdated(&self) -> bool {
        let bytes = self.as_bytes();
        [bytes[6], bytes[7] & 0xF0, bytes[8], bytes[9], bytes[10]] == POSTDATED
    }

    /// As [`Self::created_at`], without the time by which it is [postdated](Self::postdated).
    #[must_use]
    #[inline]
    pub fn begun_at(&self) -> LogTime {
        self.created_at().minus(if self.is_postdated() { HOUR_MS << (self.as_bytes()[7] & 0x0F) } else { 0 })
    }

    /// The same with a mark, by which its client promises to send holds while branches are prepared. 50 bits stay random.
    #[doc(hidden)]
    #[must_use]
    pub fn marked(self) -> Self {
        let mut bytes = *self.as_bytes();
        bytes[6..9].copy_from_slice(&MARK[..3]);
        bytes[9] = MARK[3] | bytes[9] & 3;
        Self(Uuid::from_bytes(bytes))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_marked(&self) -> bool {
        self.marked() == *self
    }

    /// The number of its group.
    #[must_use]
    pub fn group(&self) -> u16 {
        let bytes = self.as_bytes();
        u16::from_be_bytes([bytes[6], bytes[7]]) & Self::MAX_GROUP
    }
}

impl fmt::Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.hyphenated().fmt(f)
    }
}

impl fmt::Debug for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The number of a branch within its transaction, chosen by the client.
pub type BranchNumber = u32;

/// The id of a branch: one participant's part of a transaction (XA's gtrid and bqual).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BranchId {
    pub xid: Xid,
    pub number: BranchNumber,
}

impl fmt::Display for BranchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.xid, self.number)
    }
}

/// Defines short names: 1 to 64 of `a-z`, `0-9`, `-`, `_`, `.`.
macro_rules! short_names {
    ($($(#[$doc:meta])* $name:ident, $error:ident;)+) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(Arc<str>);

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl $name {
            /// The maximum length, in bytes.
            pub const MAX_LEN: usize = 64;

            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = IdError;

            fn try_from(name: String) -> Result<Self, IdError> {
                let fits = (1..=Self::MAX_LEN).contains(&name.len())
                    && name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'));
                if fits { Ok(Self(name.into())) } else { Err(IdError::$error(name)) }
            }
        }

        impl TryFrom<&str> for $name {
            type Error = IdError;

            fn try_from(name: &str) -> Result<Self, IdError> {
                name.to_owned().try_into()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.as_str().to_owned()
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )+};
}

short_names! {
    /// The name of a participant.
    ResourceName, Resource;
    /// The name of a tenant: a group of clients whose transactions no other client sees.
    TenantName, Tenant;
}

/// Separates the tenant from the rest of a name. Clients cannot use it, because it is a control character.
const TENANT_END: char = '\u{1f}';

/// Defines names that clients choose: 1 to 128 bytes of text without control characters.
macro_rules! text_names {
    ($($(#[$doc:meta])* $name:ident, $error:ident;)+) => {$(
        $(#[$doc])*
        ///
        /// Each tenant has names of its own.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(String);

        impl $name {
            /// The maximum length, in bytes.
            pub const MAX_LEN: usize = 128;

            /// The name as its client chose it.
            #[must_use]
            pub fn as_str(&self) -> &str {
                self.0.split_once(TENANT_END).map_or(&self.0, |(_, name)| name)
            }

            /// The same name among those of a tenant.
            #[must_use]
            pub fn of_tenant(self, tenant: &TenantName) -> Self {
                Self(format!("{tenant}{TENANT_END}{}", self.as_str()))
            }

            /// The tenant that it belongs to.
            #[must_use]
            pub fn tenant(&self) -> Option<&str> {
                self.0.split_once(TENANT_END).map(|(tenant, _)| tenant)
            }
        }

        impl TryFrom<String> for $name {
            type Error = IdError;

            fn try_from(text: String) -> Result<Self, IdError> {
                let fits = (1..=Self::MAX_LEN).contains(&text.len()) && !text.chars().any(char::is_control);
                if fits { Ok(Self(text)) } else { Err(IdError::$error) }
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.as_str().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    )+};
}

text_names! {
    /// An idempotency key: only one transaction at a time can hold it, and a committed one keeps it.
    Key, Key;
    /// The name of a client session. One instance at a time works in it.
    SessionName, Session;
}

/// Identifies a running instance of a client: a random value that stays the same until the process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Instance(pub [u8; 16]);

/// A session, as the client's calls name it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionRef {
    pub name: SessionName,
    /// Incremented when another instance opens the session. Calls with an older epoch are fenced.
    pub epoch: u64,
}

/// 16 random bytes that identify a cluster, created when it is formed. Names of branches in databases begin with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

/// An invalid id or name.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IdError {
    #[error("an xid is 16 bytes in UUIDv7's layout (in text: 8-4-4-4-12 hex digits, version 7)")]
    Xid,
    #[error("an idempotency key is 1 to 128 bytes of text without control characters")]
    Key,
    #[error("a session's name is 1 to 128 bytes of text without control characters")]
    Session,
    #[error("a resource name is 1 to 64 of a-z 0-9 - _ . but this is {:?}", crate::shorten(.0, 100))]
    Resource(String),
    #[error("a tenant's name is 1 to 64 of a-z 0-9 - _ . but this is {:?}", crate::shorten(.0, 100))]
    Tenant(String),
    #[error("a caller is its role and its name, such as client/checkout, but this is {:?}", crate::shorten(.0, 100))]
    Caller(String),
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use super::*;

    #[test]
    fn tenants_have_names_of_their_own() {
        let key = || Key::try_from("order 7".to_owned()).unwrap();
        let (shop, bank) = (TenantName::try_from("shop").unwrap(), TenantName::try_from("bank").unwrap());
        let of_shop = key().of_tenant(&shop);
        assert!(of_shop != key() && of_shop != key().of_tenant(&bank));
        assert_eq!(
            (of_shop.tenant(), of_shop.as_str(), String::from(of_shop.clone())),
            (Some("shop"), "order 7", "order 7".into())
        );
        Key::try_from(format!("shop{TENANT_END}order 7")).unwrap_err();
    }
}
