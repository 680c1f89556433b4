//! Reads and advances the marker of a database, from cluster version 9.
//!
//! A copy proves the commits that had ended before its marker, so the marker follows each commit within a second. An idle
//! database is not written to.

use tracing::{debug, warn};
use verdict_client::with_causes;
use verdict_participant::xa::failovers::{Markers, Setup};
use verdict_protocol::{ClusterId, ClusterVersion, KnownServer, LogTime, LossRecord, Sighting, marker_before};

use super::Follower;
use crate::group::activity::MARK_EVERY_MS;

const PAUSE_AFTER_ERROR_MS: u64 = 10_000;
/// The number of failed reads after which a new server is recorded without its marker.
const MAX_FAILED_READS: u32 = 5;

/// What this node has done about the marker of the present server.
#[derive(Debug, Default)]
pub(super) struct Marking {
    attempt: Option<Attempt>,
    failed_reads: u32,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    at: LogTime,
    had_marker: bool,
    result: Written,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    Yes,
    NotYet,
    Failed,
}

impl<'a> Follower<'a> {
    /// An older leader could not read the marks that describe the data.
    pub(super) fn markers(&self) -> Option<&'a dyn Markers> {
        self.failovers.markers().filter(|_| self.inquirer.group.version() >= ClusterVersion::V9)
    }

    fn is_marker_due(&self, now: LogTime) -> bool {
        let Some(Attempt { at, result, .. }) = self.marking.attempt else { return true };
        match result {
            Written::Yes => now.since(at) >= MARK_EVERY_MS && self.inquirer.group.changed_at(&self.database.name) >= at,
            Written::NotYet => now.since(at) >= MARK_EVERY_MS,
            Written::Failed => now.since(at) >= PAUSE_AFTER_ERROR_MS,
        }
    }

    /// A later sighting of the same server, which also describes the data. None if there is nothing to do now.
    pub(super) async fn with_contents(
        &mut self,
        cluster: ClusterId,
        known: &KnownServer,
        found: Sighting,
    ) -> Option<Sighting> {
        let Some(markers) = self.markers() else { return Some(found) };
        let (last, now) = (&known.present.last, self.inquirer.group.now());
        let is_present = found.mark.is_same_server(&last.mark);
        let is_watched = known.change.as_ref().is_some_and(|change| change.watched_until.is_some());
        let is_fresh = now.since(last.at) < MARK_EVERY_MS && self.inquirer.group.look_asked_at() < last.at;
        if is_present && !is_watched && is_fresh && !self.is_marker_due(now) {
            return None;
        }
        match markers.read(cluster, &last.mark).await {
            Ok(mark) if mark.is_same_server(&found.mark) => {
                self.marking.failed_reads = 0;
                return Some(Sighting { mark, at: now, ..found });
            }
            Ok(_) => return None,
            Err(error) => {
                debug!(resource = %self.database.name, error = with_causes(&error), "could not read the marker")
            }
        }
        self.marking.failed_reads += 1;
        // A restore may hold a lock on the marker. The last sighting stays, to be compared with what follows.
        if is_present {
            Some(last.clone())
        } else {
            Some(found).filter(|_| self.marking.failed_reads >= MAX_FAILED_READS)
        }
    }

    /// Whether the recorded server has had its data replaced since its last sighting.
    pub(super) fn has_gone_back(&self, known: &KnownServer, found: &Sighting) -> bool {
        let group = &self.inquirer.group;
        let logged = group.read(|ledger, _| marker_before(ledger, &self.database.name, LogTime::from_millis(u64::MAX)));
        let written_since = logged.unwrap_or_default().max(known.present.first.at);
        self.failovers.has_gone_back(&known.present.last.mark, &found.mark, written_since)
    }

    /// `found` is the latest sighting of the recorded server.
    pub(super) async fn advance_marker(&mut self, cluster: ClusterId, found: Sighting) {
        let Some(markers) = self.markers() else { return };
        let (Some(mut known), Some(identity)) = self.read() else { return };
        // The review needs the marker that the copy came with.
        let is_unreviewed = known.change.as_ref().is_some_and(|change| change.reviewed_at.is_none());
        let is_read = self.marking.failed_reads == 0 && found.mark.is_same_server(&known.present.last.mark);
        let marker = markers.time_in(&found.mark);
        if is_unreviewed || !is_read || !self.is_marker_due(found.at) || marker >= Some(found.at) {
            return;
        }
        let is_changing = identity.is_doubted || known.change.as_ref().is_some_and(|it| it.watched_until.is_some());
        let setup = match self.marking.attempt {
            Some(Attempt { had_marker: true, .. }) if marker.is_none() => Setup::Forbidden,
            Some(Attempt { at, .. }) if self.inquirer.group.committed_at(&self.database.name) >= at => Setup::InUse,
            _ if is_changing => Setup::Forbidden,
            _ => Setup::Quiet,
        };
        let written = markers.advance(cluster, &found.mark, found.at, setup).await;
        let result = match &written {
            Ok(Some(_)) => Written::Yes,
            Ok(None) => Written::NotYet,
            Err(error) => {
                if self.marking.attempt.is_none_or(|attempt| attempt.result != Written::Failed) {
                    warn!(resource = %self.database.name, error = with_causes(error), "could not write the marker");
                }
                Written::Failed
            }
        };
        let written = written.ok().flatten();
        let new_marker = written.as_ref().and_then(|mark| markers.time_in(mark));
        self.marking.attempt = Some(Attempt { at: found.at, had_marker: marker.or(new_marker).is_some(), result });
        let Some(mark) = written else { return };
        known.present.last = Sighting { mark, ..found };
        self.last = Some(known.present.last.clone());
        let record = self.new_record(&known);
        match new_marker.filter(|marker| *marker == known.present.last.at) {
            Some(marker) => self.propose_loss(LossRecord::Marker { record, marker }).await,
            None => self.propose(record).await,
        };
    }
}
