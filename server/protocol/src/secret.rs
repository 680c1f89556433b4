//! How credentials are computed: as a keyed hash of the branch id, with a secret that only nodes of the cluster know.

use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;

use crate::{BranchId, Credential, Ledger};

/// 32 random bytes created when the cluster is initialized. Only its nodes know them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    #[must_use]
    pub fn credential(&self, branch: BranchId) -> Credential {
        compute(self.keyed_hash(), branch)
    }

    /// Whether this is the branch's credential. Takes constant time, so that an attacker cannot guess it byte by byte.
    #[must_use]
    pub fn admits(&self, branch: BranchId, credential: &Credential) -> bool {
        are_equal(&self.credential(branch), credential)
    }

    fn keyed_hash(&self) -> Hmac<Sha256> {
        Hmac::new_from_slice(&self.0).expect("HMAC accepts keys of any length")
    }
}

fn compute(mut hash: Hmac<Sha256>, branch: BranchId) -> Credential {
    hash.update(branch.xid.as_bytes());
    hash.update(&branch.number.to_be_bytes());
    Credential::from_slice(&hash.finalize().into_bytes()[..Credential::LEN]).expect("the hash is longer")
}

fn are_equal(one: &Credential, other: &Credential) -> bool {
    one.as_bytes().ct_eq(other.as_bytes()).into()
}

/// Computes a ledger's credentials, and keeps the latest: a client presents one soon after it has received it.
#[derive(Default)]
pub struct CredentialCache {
    keyed: Option<(Secret, Hmac<Sha256>)>,
    /// Each branch has one place, which a later branch may take.
    recent: Vec<Option<(BranchId, Credential)>>,
}

impl CredentialCache {
    const PLACES: usize = 4_096;

    /// As [`Ledger::credential`].
    pub fn get(&mut self, ledger: &Ledger, branch: BranchId) -> Option<Credential> {
        let secret = ledger.secret?;
        self.keyed.take_if(|(known, _)| *known != secret);
        let (_, hash) = self.keyed.get_or_insert_with(|| {
            self.recent = vec![None; Self::PLACES];
            (secret, secret.keyed_hash())
        });
        let [.., high, low] = *branch.xid.as_bytes();
        let random = u32::from_be_bytes([0, 0, high, low]);
        let place = &mut self.recent[random.wrapping_add(branch.number) as usize % Self::PLACES];
        place.take_if(|(known, _)| *known != branch);
        Some(place.get_or_insert_with(|| (branch, compute(hash.clone(), branch))).1)
    }

    /// As [`Ledger::admits`].
    pub fn admits(&mut self, ledger: &Ledger, branch: BranchId, credential: &Credential) -> bool {
        self.get(ledger, branch).is_some_and(|own| are_equal(&own, credential))
    }
}

impl fmt::Debug for CredentialCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CredentialCache(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogTime, Xid};

    #[test]
    fn the_cache_tells_branches_of_one_place_apart_and_follows_a_new_secret() {
        let branch = |at, random, number| BranchId { xid: Xid::new(LogTime::from_millis(at), 0, random), number };
        let (first, others) = (branch(1, 2, 1), [branch(2, 2, 1), branch(1, 1, 2), branch(1, 2, 4_097)]);
        let (mut cache, mut ledger) = (CredentialCache::default(), Ledger::new());
        assert_eq!(cache.get(&ledger, first), None);
        for secret in [Secret([1; 32]), Secret([2; 32])] {
            ledger.secret = Some(secret);
            for other in others {
                assert_eq!(cache.get(&ledger, first), Some(secret.credential(first)));
                assert!(!cache.admits(&ledger, other, &secret.credential(first)));
                assert!(cache.admits(&ledger, first, &secret.credential(first)));
            }
        }
    }
}
