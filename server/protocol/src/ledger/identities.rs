//! The identities of databases, so that a failover is remembered by every later leader.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Ledger;
use crate::{Answer, Refusal, ResourceName};

/// What leaders have found in a database. The log stores the position of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownIdentity {
    /// Counts the records of this resource, from 1.
    pub number: u64,
    /// The identity that was found last.
    pub found: String,
    /// Whether the identity has changed since it was last confirmed, even if it has changed back.
    pub is_doubted: bool,
    /// The last confirmation that took effect. It clears no later doubt.
    pub used_confirmation: Option<String>,
}

pub(crate) type Identities = BTreeMap<ResourceName, KnownIdentity>;

#[must_use]
pub fn known_identity<'a>(ledger: &'a Ledger, resource: &ResourceName) -> Option<&'a KnownIdentity> {
    ledger.identities.get(resource)
}

impl Ledger {
    /// A late or repeated record does not have the next number, and is refused.
    pub(super) fn record_identity(&mut self, resource: &ResourceName, identity: &KnownIdentity) -> Answer {
        if identity.number != self.identities.get(resource).map_or(1, |known| known.number + 1) {
            return Err(Refusal::Mismatch);
        }
        let known = self.identities.insert(resource.clone(), identity.clone());
        if known.is_some_and(|known| known.used_confirmation != identity.used_confirmation) {
            self.confirm_losses(resource);
        }
        self.forget_removed_resources();
        Ok(())
    }
}
