//! An ordered map by xid that finds its entries by hash. Applying one commit looks its transaction up dozens of times.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
};

use crate::Xid;

#[allow(clippy::disallowed_types, reason = "only `order` is iterated")]
type ByHash<V> = std::collections::HashMap<u128, V, foldhash::fast::RandomState>;

#[derive(Clone)]
pub(super) struct XidTable<V> {
    order: BTreeSet<Xid>,
    values: ByHash<V>,
}

fn key(xid: &Xid) -> u128 {
    u128::from_ne_bytes(*xid.as_bytes())
}

impl<V> XidTable<V> {
    /// A table of this capacity is not worth shrinking.
    const SMALL: usize = 1_024;

    pub(super) fn new() -> Self {
        Self { order: BTreeSet::new(), values: ByHash::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn get(&self, xid: &Xid) -> Option<&V> {
        self.values.get(&key(xid))
    }

    pub(super) fn get_mut(&mut self, xid: &Xid) -> Option<&mut V> {
        self.values.get_mut(&key(xid))
    }

    pub(super) fn get_or_insert_with(&mut self, xid: Xid, new: impl FnOnce() -> V) -> &mut V {
        self.values.entry(key(&xid)).or_insert_with(|| {
            self.order.insert(xid);
            new()
        })
    }

    pub(super) fn remove(&mut self, xid: &Xid) -> Option<V> {
        let value = self.values.remove(&key(xid))?;
        self.order.remove(xid);
        // One saga that waits for days must not keep the room of a burst.
        if self.values.capacity() > Self::SMALL.max(8 * self.len()) {
            self.values.shrink_to_fit();
        }
        Some(value)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&Xid, &V)> {
        self.order.iter().map(|xid| (xid, &self.values[&key(xid)]))
    }

    pub(super) fn after(&self, xid: Option<Xid>) -> impl DoubleEndedIterator<Item = (&Xid, &V)> {
        self.order.range((xid.map_or(Unbounded, Excluded), Unbounded)).map(|xid| (xid, &self.values[&key(xid)]))
    }
}
