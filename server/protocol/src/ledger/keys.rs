//! Idempotency keys: which transaction holds a key, because it is undecided or has committed. An aborted transaction
//! frees its key, unless it is a saga that asked to keep it or has left an effect.
//!
//! Keys of committed transactions are stored in buckets by the log time of the decision, and kept until no retry can
//! arrive any more. Like a bucket of outcomes, a bucket that lies before log time never changes.

use std::{collections::BTreeMap, sync::Arc};

pub(crate) use super::key_bucket::Bucket;
use super::{
    claims::WorkDigest,
    key_bucket::{Holder, KeyHash},
};
use crate::{
    ClusterVersion, Key, LogTime, Rules, TenantName, Xid,
    sealed::{Place, Prefetch, Sealable as _, Sealed},
};

/// A bucket of keys covers this many times the time span of a bucket of outcomes, because a lookup searches all
/// buckets.
pub(super) const WIDTH_FACTOR: u64 = 60;

/// No entry has this index.
pub(super) const ABORTED: u64 = 0;

#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    pub(crate) open: BTreeMap<Key, Xid>,
    pub(crate) committed: BTreeMap<u64, Arc<Bucket>>,
    pub(crate) sealed: Sealed<Bucket>,
    /// How many keys each tenant has. No count is 0.
    tenants: BTreeMap<String, u64>,
}

impl Keys {
    /// The transaction that holds the key, and the log index of its decision if it has committed.
    pub(crate) fn holder(&self, key: &Key) -> Option<(Xid, Option<u64>)> {
        self.find(key, None)
    }

    pub(crate) fn find(&self, key: &Key, prefetch: Option<&mut Prefetch>) -> Option<(Xid, Option<u64>)> {
        if let Some(xid) = self.open.get(key) {
            return Some((*xid, None));
        }
        self.find_kept(key, prefetch).map(|holder| (holder.xid, Some(holder.index)))
    }

    /// The work of the decided transaction that keeps the key.
    pub(super) fn kept_work(&self, key: &Key) -> Option<WorkDigest> {
        self.find_kept(key, None)?.work
    }

    fn find_kept(&self, key: &Key, prefetch: Option<&mut Prefetch>) -> Option<&Holder> {
        let hash = KeyHash::of(key);
        let sealed = || {
            self.sealed.places(hash, 0, prefetch).find_map(|place| match place {
                Place::Bucket(bucket) => bucket.get(key, hash),
                Place::Record(holder) => Some(holder),
            })
        };
        self.committed.values().rev().find_map(|bucket| bucket.get(key, hash)).or_else(sealed)
    }

    pub(crate) fn seal(&mut self, at: LogTime, index: u64, rules: &Rules) {
        self.sealed.seal(&mut self.committed, number(at, rules), index);
    }

    /// A cheap copy without what is derived from the open transactions.
    pub(crate) fn stored(&self) -> Self {
        Self { committed: self.committed.clone(), sealed: self.sealed.clone(), ..Self::default() }
    }

    pub(crate) fn of_tenant(&self, tenant: &TenantName) -> u64 {
        self.tenants.get(tenant.as_str()).copied().unwrap_or(0)
    }

    /// Lets an open transaction hold a key.
    pub(crate) fn hold(&mut self, key: Key, xid: Xid) {
        if key.tenant().is_some() && self.holder(&key).is_none() {
            self.add(&key);
        }
        self.open.insert(key, xid);
    }

    /// Frees the key of an open transaction.
    pub(super) fn release(&mut self, key: &Key) {
        if self.open.remove(key).is_some() {
            self.subtract(key);
        }
    }

    fn add(&mut self, key: &Key) {
        if let Some(tenant) = key.tenant() {
            *self.tenants.entry(tenant.to_owned()).or_default() += 1;
        }
    }

    fn subtract(&mut self, key: &Key) {
        key.tenant().into_iter().for_each(|tenant| self.subtract_from(tenant, 1));
    }

    fn subtract_from(&mut self, tenant: &str, keys: u64) {
        let Some(count) = self.tenants.get_mut(tenant) else { return };
        *count -= keys;
        self.tenants.retain(|_, count| *count > 0);
    }

    /// Counts the keys again after a snapshot was read.
    pub(crate) fn count_tenants(&mut self) {
        self.tenants.clear();
        let growing = self.committed.values().flat_map(|bucket| bucket.count_by_tenant());
        for (tenant, keys) in self.sealed.counts().flat_map(|counts| counts.tenants.clone()).chain(growing) {
            *self.tenants.entry(tenant).or_default() += keys;
        }
        for tenant in self.open.keys().filter_map(Key::tenant) {
            *self.tenants.entry(tenant.to_owned()).or_default() += 1;
        }
    }

    /// Keeps the key of an open transaction beyond its end. `index` is that of its commit, or [`ABORTED`].
    pub(super) fn keep(
        &mut self,
        key: &Key,
        index: u64,
        work: Option<WorkDigest>,
        at: LogTime,
        rules: &Rules,
        version: ClusterVersion,
    ) {
        let Some(xid) = self.open.remove(key) else { return };
        let bucket = self.committed.entry(number(at, rules)).or_default();
        Arc::make_mut(bucket).insert(key, Holder { xid, index, work }, version);
    }

    /// Drops buckets that lie entirely before `horizon`.
    pub(super) fn forget_before(&mut self, horizon: LogTime, rules: &Rules) {
        let first_kept = number(horizon, rules);
        for (tenant, keys) in self.sealed.forget_before(first_kept).iter().flat_map(|counts| &counts.tenants) {
            self.subtract_from(tenant, *keys);
        }
        while let Some(entry) = self.committed.first_entry() {
            if *entry.key() >= first_kept {
                break;
            }
            let dropped = entry.remove();
            dropped.count_by_tenant().iter().for_each(|(tenant, keys)| self.subtract_from(tenant, *keys));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len() + self.sealed.len() + self.committed.values().map(|bucket| bucket.count()).sum::<usize>()
    }
}

pub(crate) fn number(at: LogTime, rules: &Rules) -> u64 {
    at.as_millis() / width_ms(rules)
}

pub(crate) fn width_ms(rules: &Rules) -> u64 {
    rules.bucket_ms.saturating_mul(WIDTH_FACTOR)
}

/// For how long a key is kept at most.
#[must_use]
pub fn longest_key_life_ms(rules: &Rules) -> u64 {
    rules.key_retention_ms.saturating_add(width_ms(rules))
}
