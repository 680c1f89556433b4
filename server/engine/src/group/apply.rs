//! Applies entries of the replicated log to the ledger, on every node.

use std::{io, mem, sync::Arc};

use bytes::Bytes;
use verdict_protocol::{
    Applied, DecodedSnapshot, Event, LedgerSnapshot, LogTime, SagaRecord, SnapshotError, VersionedEntry, Xid,
    add_tables, apply_versioned, check_table, encode_response, is_table, take_ended_commits,
};
use verdict_raft_log::{DecodeError, Position, SectionFile, SectionInPieces, StateMachine};

use super::{EventBuffer, Group, GroupState, digests, tables::named_source};
use crate::{History, commit_details, saga_details};

/// The state machine of the replicated log. Besides the group, watchers and the history learn what each entry changed.
#[derive(Debug)]
pub(crate) struct LedgerStateMachine {
    pub(crate) group: Arc<Group>,
    pub(crate) events: Arc<EventBuffer>,
    pub(crate) history: Option<Arc<dyn History>>,
}

/// The transactions that an entry has ended, and whose details the history keeps.
struct Ended {
    sagas: Vec<(Xid, SagaRecord)>,
    /// With their encoded branches.
    commits: Vec<(Xid, Vec<u8>)>,
}

impl Group {
    /// Applies an entry to the ledger and gives its changes to the coordinator. Returns the log time of the entry,
    /// the rest of the result, and the transactions that it ended.
    fn apply(self: &Arc<Self>, position: Position, entry: &VersionedEntry) -> io::Result<(LogTime, Applied, Ended)> {
        let mut state = self.lock();
        // Otherwise the coordinator would take the steps that another leader has called for its own.
        if state.coordinator.leads() && position.term > state.term {
            drop(state);
            self.stop_leading();
            state = self.lock();
        }
        let was_initialized = state.ledger.cluster().is_some();
        let version = state.ledger.settings_version();
        let cluster_version = state.ledger.version();
        let period = digests::period(&state.ledger);
        let losses_index = state.ledger.losses_index();
        let mut applied = apply_versioned(&mut state.ledger, position.index, entry);
        let late_reads = self.check_reads(&mut state).inspect_err(|error| self.break_down(&mut state, error))?;
        // With real threads, a bucket can leave memory after the prefetch.
        assert!(!cfg!(madsim) || late_reads == 0, "the entry at {position} needed a block that was not read ahead");
        for (xid, results) in state.ledger.take_long_results() {
            state.long_results.insert(xid, results);
        }
        if digests::period(&state.ledger) != period {
            self.digests.request(&state.ledger);
        }
        let at = state.ledger.at();
        let is_initialized = state.ledger.cluster().is_some();
        if state.ledger.settings_version() != version {
            // Before the coordinator's next call to a participant.
            self.dispatcher.directory.update(&state.ledger.settings().resources);
        }
        if (is_initialized, state.ledger.settings_version(), state.ledger.version())
            != (was_initialized, version, cluster_version)
        {
            self.settings_changed.notify_one();
        }
        let changes = mem::take(&mut applied.changes);
        if let GroupState { pause: Some(pause), ledger, .. } = &mut *state {
            pause.observe(ledger, &changes, &applied.ended);
        }
        let sagas = state.ledger.take_ended_sagas();
        sagas.iter().for_each(|(xid, _)| state.web_requests.forget(*xid));
        if state.ledger.losses_index() != losses_index {
            state.activity.repaired_at = at;
        }
        let commits = self.take_commits(&mut state);
        self.handle_events(state, [Event::Applied { changes }]);
        if is_initialized != was_initialized {
            self.leadership_changed.notify_waiters();
        }
        Ok((at, applied, Ended { sagas, commits }))
    }

    /// Returns the commits that the last entry has ended, as far as the history keeps their branches.
    fn take_commits(&self, state: &mut GroupState) -> Vec<(Xid, Vec<u8>)> {
        let GroupState { ledger, activity, .. } = state;
        let mut commits = Vec::new();
        for (xid, commit) in take_ended_commits(ledger) {
            let Some(details) = commit_details::for_history(&commit, ledger) else { continue };
            commits.push((xid, details));
            for branch in commit.branches.values() {
                if activity.record_commit(&branch.resource, ledger.at()) {
                    self.database_resumed.notify_waiters();
                }
            }
        }
        commits
    }
}

impl StateMachine for LedgerStateMachine {
    type Snapshot = (LedgerSnapshot, Option<Arc<dyn History>>);
    type Decoded = DecodedSnapshot;

    fn apply(&mut self, _: Position, _: Bytes) -> Bytes {
        unreachable!("the replica calls read_and_apply")
    }

    async fn read_and_apply(&mut self, position: Position, entry: Bytes) -> Result<Bytes, DecodeError> {
        let failed = |error: io::Error| DecodeError::new(format!("the entry at {position} cannot be applied: {error}"));
        let entry = VersionedEntry::decode(&entry).map_err(io::Error::other).map_err(failed)?;
        let _blocks = self.group.prefetch_entry(&entry.entry.commands).await.map_err(failed)?;
        let (at, applied, Ended { sagas, commits }) = self.group.apply(position, &entry).map_err(failed)?;
        self.events.push(position, at, applied.transitions);
        if let Some(history) = &self.history {
            sagas.iter().for_each(|(xid, saga)| history.record_saga(*xid, saga_details::for_history(saga)));
            commits.into_iter().for_each(|(xid, details)| history.record_branches(xid, details));
            history.record(position.index, at, applied.ended, applied.actions);
        }
        Ok(encode_response(&applied.answers))
    }

    fn snapshot(&mut self) -> Self::Snapshot {
        (self.group.lock().ledger.snapshot(), self.history.clone())
    }

    fn encode((frozen, history): Self::Snapshot) -> Vec<SectionInPieces> {
        if let Some(history) = history {
            history.flush();
        }
        frozen.sections_in_pieces().into_iter().map(|(id, pieces)| SectionInPieces { id, pieces }).collect()
    }

    fn decode(sections: Vec<SectionInPieces>) -> io::Result<DecodedSnapshot> {
        let sections = sections.into_iter().map(|SectionInPieces { id, pieces }| (id, pieces)).collect();
        DecodedSnapshot::decode_pieces(sections).map_err(|error| match error {
            // The replica stops at a `DecodeError`, but another transfer can make up for a failed read.
            SnapshotError::Unreadable { source, .. } => source,
            error => io::Error::other(DecodeError::caused_by("the ledger's snapshot", error)),
        })
    }

    fn stays_on_disk(id: &str) -> bool {
        is_table(id)
    }

    fn check_file(file: SectionFile) -> io::Result<()> {
        let (name, source) = named_source(file);
        check_table(&name, &source)
    }

    fn add_files(decoded: &mut DecodedSnapshot, files: Vec<SectionFile>) -> io::Result<()> {
        add_tables(decoded, &files.into_iter().map(named_source).collect::<Vec<_>>())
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
        self.group.settings_changed.notify_one();
        if let Some(history) = &self.history {
            actions.reverse();
            history.skip_to(index, at, actions);
        }
    }
}

#[cfg(test)]
mod tests;
