//! Outcomes of decided transactions, kept until no client can ask for them any more.
//!
//! Outcomes are stored in buckets of log time. The number of the bucket is computed from the time of the decision or
//! from the creation time of the xid, whichever is later. This has two consequences:
//!
//! 1. A bucket that lies before log time is *sealed*: nothing is ever added to it, and all later snapshots share it.
//! 2. All xids in a bucket that lies before the horizon are expired. The bucket is dropped as a whole, and none of its
//!    transactions can begin again.
//!
//! An xid that was created too far ahead of the clocks can't begin, only be aborted. Its record is kept apart, because a wrong
//! client clock would otherwise create a bucket that stays in every snapshot until that time has come. Only
//! [`MAX_AHEAD`] of these records are kept, and the oldest is dropped first. If a client asks for a dropped one, it is
//! recorded again; it can begin only when the clocks have almost reached its creation time.

use std::{collections::BTreeMap, sync::Arc};

use super::bucket::KeptOutcome;
pub(super) use super::bucket::{Bucket, OutcomeRecord};
use crate::{
    LogTime, Rules, Xid,
    sealed::{FULL_BUCKET, Place, Prefetch, Sealable, Sealed},
};

/// The maximum number of outcomes of xids that were created too far ahead of log time. All nodes must use the same
/// value.
const MAX_AHEAD: usize = 10_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) buckets: BTreeMap<u64, Arc<Bucket>>,
    pub(crate) sealed: Sealed<Bucket>,
    /// Outcomes of xids that were created too far ahead of the clocks to begin.
    pub(crate) ahead: Arc<Bucket>,
}

impl Sealable for Bucket {
    const NAME: &str = "sealed-outcomes-";
    const FULL: usize = FULL_BUCKET;
    /// By the xid alone, one postdated saga would put all new xids into the range of its table.
    type Key = (LogTime, Xid);
    type Value = KeptOutcome;

    fn count(&self) -> usize {
        self.len()
    }

    fn records(&self) -> Vec<(Self::Key, KeptOutcome)> {
        self.iter().map(|(xid, kept)| ((xid.begun_at(), xid), kept.clone())).collect()
    }
}

impl Outcomes {
    pub(crate) fn get(&self, xid: Xid, rules: &Rules) -> Option<&KeptOutcome> {
        // An outcome is never in a bucket before the creation time of its xid, and usually in the one of that time.
        let first = xid.begun_at().as_millis() / rules.bucket_ms;
        let growing = self.buckets.range(first..).find_map(|(_, bucket)| bucket.get(xid));
        growing.or_else(|| self.find_sealed(xid, rules, None)).or_else(|| self.ahead.get(xid))
    }

    pub(crate) fn find_sealed(&self, xid: Xid, rules: &Rules, prefetch: Option<&mut Prefetch>) -> Option<&KeptOutcome> {
        let birth = xid.begun_at();
        let first = birth.as_millis() / rules.bucket_ms;
        if self.sealed.ends_before(first) {
            return None;
        }
        self.sealed.places((birth, xid), first, prefetch).find_map(|place| match place {
            Place::Bucket(bucket) => bucket.get(xid),
            Place::Record(kept) => Some(kept),
        })
    }

    pub(crate) fn seal(&mut self, at: LogTime, index: u64, rules: &Rules) {
        self.sealed.seal(&mut self.buckets, at.as_millis() / rules.bucket_ms, index);
    }

    /// For an xid that was created too far ahead of the clocks to begin.
    pub(super) fn insert_ahead(&mut self, xid: Xid, record: OutcomeRecord) {
        let ahead = Arc::make_mut(&mut self.ahead);
        if ahead.len() >= MAX_AHEAD
            && let Some(oldest) = ahead.iter().min_by_key(|(_, record)| record.index).map(|(xid, _)| xid)
        {
            ahead.remove(oldest);
        }
        ahead.insert(xid, record);
    }

    /// `at` must not be before the xid's birth.
    pub(super) fn insert(&mut self, xid: Xid, at: LogTime, record: OutcomeRecord, rules: &Rules) {
        let number = at.as_millis() / rules.bucket_ms;
        Arc::make_mut(self.buckets.entry(number).or_default()).insert(xid, record);
    }

    /// Drops buckets that lie entirely before the horizon.
    pub(super) fn forget_before(&mut self, horizon: LogTime, rules: &Rules) {
        let first_kept = horizon.as_millis() / rules.bucket_ms;
        self.sealed.forget_before(first_kept);
        while let Some(entry) = self.buckets.first_entry() {
            if *entry.key() >= first_kept {
                break;
            }
            entry.remove();
        }
        let expired: Vec<Xid> =
            self.ahead.iter().map(|(xid, _)| xid).take_while(|xid| xid.created_at() < horizon).collect();
        for xid in expired {
            Arc::make_mut(&mut self.ahead).remove(xid);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.buckets.values().map(|bucket| bucket.len()).sum::<usize>() + self.sealed.len() + self.ahead.len()
    }
}
