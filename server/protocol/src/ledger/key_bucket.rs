//! A bucket of idempotency keys in memory. From version 6 only a key's hash is kept.

use std::{cmp::Ordering, collections::BTreeMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::claims::WorkDigest;
use crate::{
    ClusterVersion, Key, Xid,
    formats::codec::{self, decode_whole},
    sealed::{FULL_BUCKET, PREFIX_BYTES, Sealable},
};

/// The transaction that keeps a key: a committed one, or an aborted saga.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(from = "StoredHolder", into = "StoredHolder")]
pub(crate) struct Holder {
    pub(super) xid: Xid,
    /// Of its decision in the log, or [`super::keys::ABORTED`].
    pub(super) index: u64,
    /// None before version 9, and if its client did not say what the work is.
    pub(super) work: Option<WorkDigest>,
}

/// Tables are never written again, so all versions must share one layout. Postcard writes a small `u128` as it writes
/// a `u64`. So the digest is the upper half of the index, and a record without one has the bytes of version 8.
#[derive(Serialize, Deserialize)]
struct StoredHolder {
    xid: Xid,
    work_and_index: u128,
}

impl From<Holder> for StoredHolder {
    fn from(Holder { xid, index, work }: Holder) -> Self {
        let work = work.map_or(0, WorkDigest::get);
        Self { xid, work_and_index: u128::from(work) << u64::BITS | u128::from(index) }
    }
}

impl From<StoredHolder> for Holder {
    #[expect(clippy::cast_possible_truncation, reason = "the lower half is wanted")]
    fn from(StoredHolder { xid, work_and_index }: StoredHolder) -> Self {
        let work = WorkDigest::new((work_and_index >> u64::BITS) as u64);
        Self { xid, index: work_and_index as u64, work }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyHash([u8; 16]);

impl KeyHash {
    /// Without the cluster's secret, because a restore replaces that.
    pub(super) fn of(key: &Key) -> Self {
        let tenant = key.tenant().unwrap_or_default();
        let digest = Sha256::new().chain_update(tenant).chain_update([0]).chain_update(key.as_str()).finalize();
        Self(std::array::from_fn(|place| digest[place]))
    }
}

/// The order of the bytes, without a call of `memcmp`.
impl Ord for KeyHash {
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for KeyHash {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Bucket {
    /// From before version 6.
    texts: BTreeMap<Key, Holder>,
    hashes: BTreeMap<KeyHash, Holder>,
    /// How many of the hashes each tenant has.
    tenants: BTreeMap<String, u64>,
}

impl Bucket {
    pub(super) fn get(&self, key: &Key, hash: KeyHash) -> Option<&Holder> {
        self.hashes.get(&hash).or_else(|| self.texts.get(key))
    }

    pub(super) fn insert(&mut self, key: &Key, holder: Holder, version: ClusterVersion) {
        if version < ClusterVersion::V6 {
            self.texts.insert(key.clone(), holder);
        } else if let (None, Some(tenant)) = (self.hashes.insert(KeyHash::of(key), holder), key.tenant()) {
            *self.tenants.entry(tenant.to_owned()).or_default() += 1;
        }
    }

    pub(crate) fn encode(&self, format: ClusterVersion) -> Bytes {
        if format < ClusterVersion::V6 { codec::encode(format, &self.texts) } else { codec::encode(format, self) }
    }

    pub(crate) fn decode(format: ClusterVersion, body: &[u8]) -> Result<Self, codec::Malformed> {
        if format < ClusterVersion::V6 {
            Ok(Self { texts: decode_whole(body)?, ..Self::default() })
        } else {
            decode_whole(body)
        }
    }
}

impl Sealable for Bucket {
    const NAME: &str = "sealed-keys-";
    /// Few transactions of the simulation have keys.
    const FULL: usize = if cfg!(madsim) { 2 } else { FULL_BUCKET };
    type Key = KeyHash;
    type Value = Holder;

    fn count(&self) -> usize {
        self.texts.len() + self.hashes.len()
    }

    fn records(&self) -> Vec<(KeyHash, Holder)> {
        let texts = self.texts.iter().map(|(key, holder)| (KeyHash::of(key), *holder));
        self.hashes.iter().map(|(hash, holder)| (*hash, *holder)).chain(texts).collect()
    }

    fn count_by_tenant(&self) -> BTreeMap<String, u64> {
        let mut counts = self.tenants.clone();
        self.texts.keys().filter_map(Key::tenant).for_each(|tenant| *counts.entry(tenant.to_owned()).or_default() += 1);
        counts
    }

    fn prefix(hash: &KeyHash) -> &[u8] {
        &hash.0[..PREFIX_BYTES]
    }
}
