//! [`ReadIds`]: which events a store has read under which numbers.

use std::collections::BTreeMap;

use super::Advance;

/// A relay names events by their numbers, and deletes them up to a second after it has published them. If the table is
/// truncated meanwhile, new events get the same numbers. So a store changes a row only if it has the id that was read.
///
/// `Id` is the column as it is stored, which may be no UUID.
#[derive(Debug)]
pub(crate) struct ReadIds<Id> {
    /// Of the recorded batch. `None` for an event that is gone.
    recorded: BTreeMap<i64, Option<Id>>,
    /// Of the last read.
    latest: BTreeMap<i64, Id>,
}

/// A number, and the id of its event if this store has read it.
pub(crate) type EventRef<Id> = (i64, Option<Id>);

impl<Id: Clone> ReadIds<Id> {
    pub(crate) fn new() -> Self {
        Self { recorded: BTreeMap::new(), latest: BTreeMap::new() }
    }

    pub(crate) fn note_read(&mut self, found: impl IntoIterator<Item = (i64, Id)>) {
        self.latest = found.into_iter().collect();
    }

    pub(crate) fn note_batch(&mut self, numbers: &[i64], found: impl IntoIterator<Item = (i64, Id)>) {
        self.recorded = numbers.iter().map(|seq| (*seq, None)).collect();
        self.recorded.extend(found.into_iter().map(|(seq, id)| (seq, Some(id))));
    }

    pub(crate) fn note_change(&mut self, change: &Advance<'_>) {
        for seq in change.published {
            self.recorded.remove(seq);
        }
        for seq in change.batch {
            if let Some(id) = self.latest.get(seq) {
                self.recorded.entry(*seq).or_insert_with(|| Some(id.clone()));
            }
        }
    }

    /// Events of the recorded batch, without those that are known to be gone.
    pub(crate) fn recorded(&self, numbers: &[i64]) -> Vec<EventRef<Id>> {
        let refer = |seq: &i64| match self.recorded.get(seq) {
            Some(id) => Some((*seq, Some(id.clone()?))),
            None => Some((*seq, None)),
        };
        numbers.iter().filter_map(refer).collect()
    }

    /// An event to park, which is of the last read or of the recorded batch.
    pub(crate) fn to_park(&self, seq: i64) -> EventRef<Id> {
        (seq, self.latest.get(&seq).or_else(|| self.recorded.get(&seq)?.as_ref()).cloned())
    }
}
