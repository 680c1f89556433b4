//! Details of ended transactions for the history of a node. The protocol does not use them.

use std::sync::Arc;

use super::{Ledger, Phase, Step};
use crate::{ClusterVersion, EndedTransaction, Outcome, Xid};

impl Ledger {
    /// Records that a decided transaction ends with the entry that is being applied.
    pub(super) fn record_end(&mut self, xid: Xid) {
        let ended_at = self.at;
        let resources = self.resources_of(xid);
        let is_saga = self.is_saga(xid);
        self.push_transition(xid, Arc::clone(&resources), Step::Ended);
        self.ended_sagas.extend(self.saga_record(xid).map(|record| (xid, record)));
        let ended = match self.transaction(xid) {
            Some(open) => {
                let Phase::Decided { outcome, reason, at, .. } = &open.phase else { return };
                EndedTransaction {
                    xid,
                    outcome: *outcome,
                    reason: self.marked_reason(xid, open, reason.as_ref()),
                    began_at: Some(open.began_at),
                    decided_at: *at,
                    ended_at,
                    resources,
                    session: open.session.as_ref().map(|session| session.name.clone()),
                    key: open.key.clone(),
                    is_saga,
                }
            }
            None => {
                let Some(record) = self.outcomes.get(xid, &self.settings.rules) else { return };
                EndedTransaction {
                    xid,
                    outcome: record.outcome,
                    reason: record.reason.as_deref().cloned(),
                    began_at: None,
                    decided_at: ended_at,
                    ended_at,
                    resources,
                    session: None,
                    key: None,
                    is_saga,
                }
            }
        };
        if ended.outcome == Outcome::Committed && !is_saga && self.version >= ClusterVersion::V8 {
            self.ended_commits.extend(self.open.get(&xid).map(|open| (xid, Arc::clone(open))));
        }
        self.ended.push(ended);
    }
}
