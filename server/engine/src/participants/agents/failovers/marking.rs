//! Reads and advances the marker of a database.
//!
//! A copy proves the commits that had ended before its marker, so the marker follows each commit within a second. An idle
//! database is not written to.

use tracing::{debug, warn};
use verdict_client::with_causes;
use verdict_participant::xa::failovers::Setup;
use verdict_protocol::{ClusterId, KnownServer, LogTime, LossRecord, Sighting, marker_before};

use super::{Follower, RECORD_EVERY_MS};
use crate::group::activity::MARK_EVERY_MS;

const PAUSE_AFTER_ERROR_MS: u64 = 10_000;
/// The number of failed reads after which a new server is recorded without its marker.
const MAX_FAILED_READS: u32 = 5;

/// What this node has done about the marker of the present server.
#[derive(Debug, Default)]
pub(super) struct Marking {
    attempt: Option<Attempt>,
    read_at: LogTime,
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

impl Follower<'_> {
    /// Whether the database has changed since the last attempt to write its marker.
    fn is_marker_outdated(&self, now: LogTime) -> bool {
        let Some(Attempt { at, result, .. }) = self.marking.attempt else { return true };
        match result {
            Written::Failed => now.since(at) >= PAUSE_AFTER_ERROR_MS,
            Written::Yes | Written::NotYet if now.since(at) < MARK_EVERY_MS => false,
            Written::Yes | Written::NotYet => self.inquirer.group.changed_at(&self.database.name) >= at,
        }
    }

    /// Each sweep of an idle database would otherwise take two more statements.
    fn needs_read(&self, known: &KnownServer, now: LogTime) -> bool {
        let last_at = self.marking.read_at;
        let is_watched = known.change.as_ref().is_some_and(|change| change.watched_until.is_some());
        let is_doubted = self.read().1.is_some_and(|identity| identity.is_doubted);
        let is_asked = self.inquirer.group.look_asked_at() >= last_at;
        let is_old = now.since(last_at) >= RECORD_EVERY_MS;
        is_watched || is_doubted || is_asked || is_old || self.is_marker_outdated(now)
    }

    /// A later sighting of the same server, which also describes the data. None if another server has answered.
    pub(super) async fn with_contents(
        &mut self,
        cluster: ClusterId,
        known: &KnownServer,
        found: Sighting,
    ) -> Option<Sighting> {
        let Some(markers) = self.failovers.markers() else { return Some(found) };
        let (last, now) = (&known.present.last, self.inquirer.group.now());
        let is_present = found.mark.is_same_server(&last.mark);
        if is_present
            && !self.needs_read(known, now)
            && let Some(mark) = markers.presume_unchanged(&found.mark, &last.mark)
        {
            return Some(Sighting { mark, ..found });
        }
        match markers.read(cluster, &last.mark).await {
            Ok(mark) if mark.is_same_server(&found.mark) => {
                (self.marking.read_at, self.marking.failed_reads) = (now, 0);
                return Some(Sighting { mark, at: now, ..found });
            }
            Ok(_) => return None,
            Err(error) => {
                debug!(resource = %self.database.name, error = with_causes(&error), "could not read the marker")
            }
        }
        self.marking.failed_reads += 1;
        // A restore may hold a lock on the marker. The last sighting stays, to be compared with what follows.
        if is_present { Some(last.clone()) } else { (self.marking.failed_reads >= MAX_FAILED_READS).then_some(found) }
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
        let Some(markers) = self.failovers.markers() else { return };
        let (Some(mut known), Some(identity)) = self.read() else { return };
        // The review needs the marker that the copy came with.
        let is_unreviewed = known.change.as_ref().is_some_and(|change| change.reviewed_at.is_none());
        let is_read = self.marking.failed_reads == 0
            && self.marking.read_at == found.at
            && found.mark.is_same_server(&known.present.last.mark);
        let marker = markers.time_in(&found.mark);
        let is_pending = self.marking.attempt.is_some_and(|attempt| attempt.result == Written::NotYet);
        let is_due = is_pending || self.is_marker_outdated(found.at);
        if is_unreviewed || !is_read || !is_due || marker >= Some(found.at) {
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
