//! A map from the numbers of a transaction's branches. A `BTreeMap` would take room for eleven, and most have two.

use std::{collections::BTreeMap, vec};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::BranchNumber;

/// Ordered by number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct BranchMap<V>(Vec<(BranchNumber, V)>);

impl<V> Default for BranchMap<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V> BranchMap<V> {
    fn find(&self, number: BranchNumber) -> Result<usize, usize> {
        self.0.binary_search_by_key(&number, |(number, _)| *number)
    }

    fn insert_at(&mut self, place: usize, number: BranchNumber, value: V) {
        if self.0.len() == self.0.capacity() {
            self.0.reserve_exact(self.0.len().max(1));
        }
        self.0.insert(place, (number, value));
    }

    pub(crate) fn contains_key(&self, number: &BranchNumber) -> bool {
        self.find(*number).is_ok()
    }

    pub(crate) fn get(&self, number: &BranchNumber) -> Option<&V> {
        self.find(*number).ok().map(|place| &self.0[place].1)
    }

    pub(crate) fn get_mut(&mut self, number: &BranchNumber) -> Option<&mut V> {
        self.find(*number).ok().map(|place| &mut self.0[place].1)
    }

    pub(crate) fn get_or_default(&mut self, number: BranchNumber) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(number, V::default)
    }

    pub(crate) fn get_or_insert_with(&mut self, number: BranchNumber, new: impl FnOnce() -> V) -> &mut V {
        let place = self.find(number).unwrap_or_else(|place| {
            self.insert_at(place, number, new());
            place
        });
        &mut self.0[place].1
    }

    pub(crate) fn insert(&mut self, number: BranchNumber, value: V) {
        match self.find(number) {
            Ok(place) => self.0[place].1 = value,
            Err(place) => self.insert_at(place, number, value),
        }
    }

    pub(crate) fn remove(&mut self, number: &BranchNumber) -> Option<V> {
        self.find(*number).ok().map(|place| self.0.remove(place).1)
    }

    /// Also frees the memory.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&BranchNumber, &V)> {
        self.0.iter().map(|(number, value)| (number, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<V> FromIterator<(BranchNumber, V)> for BranchMap<V> {
    fn from_iter<I: IntoIterator<Item = (BranchNumber, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        entries.into_iter().for_each(|(number, value)| map.insert(number, value));
        map.0.shrink_to_fit();
        map
    }
}

/// Stored as a `BTreeMap` is.
impl<V: Serialize> Serialize for BranchMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(number, value)| (number, value)))
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for BranchMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(deserializer)?.into_iter().collect())
    }
}

impl<V> IntoIterator for BranchMap<V> {
    type Item = (BranchNumber, V);
    type IntoIter = vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_like_a_btree_map() {
        let (mut map, mut expected, mut random) = (BranchMap::default(), BTreeMap::new(), 1_u32);
        for value in 0..2_000 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let number = random >> 28;
            match value % 3 {
                0 => assert_eq!(map.remove(&number), expected.remove(&number)),
                1 => assert_eq!(map.get_or_default(number), expected.entry(number).or_default()),
                _ => {
                    map.insert(number, value);
                    expected.insert(number, value);
                }
            }
            assert!(map.iter().eq(&expected) && map.get(&number) == expected.get(&number));
        }
    }
}
