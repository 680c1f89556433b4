//! What operators and admins have done.

use std::{collections::VecDeque, sync::Arc};

use super::Ledger;
use crate::{AuditRecord, Fact, OperatorNote};

/// Records that are kept; then the oldest entries of the log are dropped. All nodes must use the same value.
const MAX_RECORDS: usize = 10_000;

/// A client repeats a call whose reply was lost. Within this time, the same call is taken for such a repetition.
const REPEATED_MS: u64 = 10_000;

/// The latest records, the oldest first.
pub(crate) type Audit = Arc<VecDeque<AuditRecord>>;

impl Ledger {
    /// What operators and admins have done lately, the latest first. It is for people: programs read [`Ledger::facts`].
    pub fn audit(&self) -> impl Iterator<Item = &AuditRecord> {
        self.audit.iter().rev()
    }

    /// Records a call that changes nothing in the ledger.
    pub(super) fn record_call(&mut self, note: &OperatorNote, action: &str, fact: Option<Fact>) {
        let is_same = |last: &&AuditRecord| last.note == *note && last.action == action;
        if self.audit.back().filter(is_same).is_none_or(|last| self.at.since(last.at) > REPEATED_MS) {
            self.record_action(note, action.to_owned(), fact);
        }
    }

    pub(crate) fn record_action(&mut self, note: &OperatorNote, action: String, fact: Option<Fact>) {
        let record = AuditRecord { index: self.index, at: self.at, note: note.clone(), action };
        if let Some(fact) = fact {
            self.keep_fact(&record, fact);
        }
        self.actions.push(record.clone());
        let audit = Arc::make_mut(&mut self.audit);
        audit.push_back(record);
        // An entry with several records is kept or dropped as a whole, because readers continue at an index.
        if audit.len() > MAX_RECORDS
            && let Some(oldest) = audit.front().map(|record| record.index)
        {
            while audit.front().is_some_and(|record| record.index == oldest) {
                audit.pop_front();
            }
        }
    }
}
