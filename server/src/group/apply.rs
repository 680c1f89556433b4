//! Applies entries of the replicated log to the ledger, on every node.

use std::{mem, sync::Arc};

use bytes::Bytes;
use verdict_protocol::{
    DecodedSnapshot, LedgerSnapshot, LogTime, SagaRecord, Xid,
    internal::{Applied, Event, VersionedEntry, apply_versioned, encode_response},
};
use verdict_raft_log::{DecodeError, Position, Section, StateMachine};

use super::{EventBuffer, Group, digests};
use crate::{History, saga_details};

/// The state machine of the replicated log. Besides the group, watchers and the history learn what each entry changed.
#[derive(Debug)]
pub(crate) struct LedgerStateMachine {
    pub(crate) group: Arc<Group>,
    pub(crate) events: Arc<EventBuffer>,
    pub(crate) history: Option<Arc<dyn History>>,
}

impl Group {
    /// Applies an entry to the ledger and gives its changes to the coordinator. Returns the log time of the entry,
    /// the rest of the result, and the sagas that it ended.
    fn apply(
        self: &Arc<Self>,
        position: Position,
        entry: &VersionedEntry,
    ) -> (LogTime, Applied, Vec<(Xid, SagaRecord)>) {
        let mut state = self.lock();
        // Otherwise the coordinator would take the steps that another leader has called for its own.
        if state.coordinator.leads() && position.term > state.term {
            drop(state);
            self.stop_leading();
            state = self.lock();
        }
        let (was_initialized, version) = (state.ledger.cluster().is_some(), state.ledger.settings_version());
        let (cluster_version, period) = (state.ledger.version(), digests::period(&state.ledger));
        let mut applied = apply_versioned(&mut state.ledger, position.index, entry);
        for (xid, results) in state.ledger.take_long_results() {
            state.long_results.insert(xid, results);
        }
        if state.ledger.version() != cluster_version {
            state.version_since = position.index;
        }
        if digests::period(&state.ledger) != period {
            self.digests.request(&state.ledger);
        }
        let (at, is_initialized) = (state.ledger.at(), state.ledger.cluster().is_some());
        if state.ledger.settings_version() != version {
            // Before the coordinator's next call to a participant.
            self.dispatcher.directory.update(&state.ledger.settings().resources);
        }
        let (changes, sagas) = (mem::take(&mut applied.changes), state.ledger.take_ended_sagas());
        sagas.iter().for_each(|(xid, _)| state.web_requests.forget(*xid));
        self.handle_events(state, [Event::Applied { changes }]);
        if is_initialized != was_initialized {
            self.leadership_changed.notify_waiters();
        }
        (at, applied, sagas)
    }
}

impl StateMachine for LedgerStateMachine {
    type Snapshot = (LedgerSnapshot, Option<Arc<dyn History>>);
    type Decoded = DecodedSnapshot;

    fn apply(&mut self, _: Position, _: Bytes) -> Bytes {
        unreachable!("the replica calls try_apply")
    }

    fn try_apply(&mut self, position: Position, entry: Bytes) -> Result<Bytes, DecodeError> {
        let entry = VersionedEntry::decode(&entry)
            .map_err(|error| DecodeError::new(format!("the entry at {position} cannot be applied: {error}")))?;
        let (at, applied, sagas) = self.group.apply(position, &entry);
        self.events.push(position, at, applied.transitions);
        if let Some(history) = &self.history {
            sagas.iter().for_each(|(xid, saga)| history.record_saga(*xid, saga_details::for_history(saga)));
            history.record(position.index, at, applied.ended, applied.actions);
        }
        Ok(encode_response(&applied.answers))
    }

    fn snapshot(&mut self) -> Self::Snapshot {
        (self.group.lock().ledger.snapshot(), self.history.clone())
    }

    fn encode((frozen, history): Self::Snapshot) -> Vec<Section> {
        if let Some(history) = history {
            history.flush();
        }
        frozen.sections().into_iter().map(|(id, body)| Section { id, body }).collect()
    }

    fn decode(sections: Vec<(String, Bytes)>) -> Result<DecodedSnapshot, DecodeError> {
        DecodedSnapshot::decode(sections).map_err(|error| DecodeError::caused_by("the ledger's snapshot", error))
    }

    fn restore(&mut self, thawed: DecodedSnapshot) {
        // Another leader has sent it.
        if self.group.leads() {
            self.group.stop_leading();
        }
        let (index, at, mut actions) = {
            let mut state = self.group.lock();
            state.ledger.restore(thawed);
            self.group.dispatcher.directory.update(&state.ledger.settings().resources);
            (state.ledger.index(), state.ledger.at(), state.ledger.audit().cloned().collect::<Vec<_>>())
        };
        self.events.reset(index);
        if let Some(history) = &self.history {
            actions.reverse();
            history.skip_to(index, at, actions);
        }
    }
}
