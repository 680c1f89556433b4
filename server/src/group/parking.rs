//! Parks steps that must not be called again, and retries them for an operator.

use std::{error::Error, iter::successors, sync::Arc};

use thiserror::Error;
use tracing::warn;
use verdict_participant::{ErrorReply, NotAnswered};
use verdict_protocol::{
    BranchId, BranchNumber, ClusterVersion, LogTime, Outcome, Xid,
    internal::{Parking, Refusal, Reply, Request, StepNote, StepNotes},
    shorten,
};

use super::Group;

/// Begins the last error of a parked step.
pub const PARKED: &str = "parked: ";
/// A participant begins an error with one of these to have its step parked.
const MARKERS: [(&str, bool); 2] = [("VERDICT_PARK: ", false), ("VERDICT_PARK_AND_UNDO_EARLIER: ", true)];
const REASON_BYTES: usize = 512;

/// The cause of an error after which a step is parked.
#[derive(Clone, Debug, Error)]
#[error("{reason}")]
pub(crate) struct Park {
    pub(crate) reason: String,
    pub(crate) key_expires_at: Option<LogTime>,
    pub(crate) undo_earlier: bool,
}

impl Park {
    pub(crate) fn into_error(self) -> NotAnswered {
        ErrorReply::wrap("it needs an operator".to_owned(), self)
    }

    pub(crate) fn in_error(error: &NotAnswered) -> Option<Self> {
        successors(Some(error as &dyn Error), |error| Error::source(*error)).find_map(|cause| {
            let status = cause.downcast_ref::<tonic::Status>();
            let text = status.map_or_else(|| cause.to_string(), |status| status.message().to_owned());
            let marked = |(marker, undo_earlier)| {
                Some(Self { reason: text.strip_prefix(marker)?.to_owned(), key_expires_at: None, undo_earlier })
            };
            cause.downcast_ref().cloned().or_else(|| MARKERS.into_iter().find_map(marked))
        })
    }
}

pub(crate) fn describe(parking: &Parking) -> String {
    format!("{PARKED}{}", parking.reason.as_deref().unwrap_or_default())
}

impl Group {
    /// Returns when an entry with the note is applied, which also shows that this node leads.
    pub(crate) async fn log_note(self: &Arc<Self>, step: BranchId, note: Option<StepNote>) -> Result<(), NotAnswered> {
        let notes = note.into_iter().map(|note| (step.number, note)).collect();
        match self.request(Request::Note { xid: step.xid, notes }).await {
            Ok(Reply::Recorded) => Ok(()),
            _ => Err(NotAnswered::unavailable("the leader could not append to its log")),
        }
    }

    /// If it fails, the next attempt of the step comes here again.
    pub(crate) async fn park(self: &Arc<Self>, step: BranchId, (term, after_decision): (u64, bool), park: Park) {
        let parking = {
            let state = &mut *self.lock();
            let (at, ledger) = (state.now(), &state.ledger);
            let Some(saga) = ledger.saga_record(step.xid) else { return };
            let last = StepNotes::of(&saga, step.number).parking.cloned().unwrap_or_default();
            let is_aborted = ledger.outcome(step.xid).is_some_and(|outcome| outcome.value() == Outcome::Aborted);
            let parking = Parking {
                after_decision,
                serial: last.serial.saturating_add(1),
                at,
                reason: Some(shorten(&park.reason, REASON_BYTES).into_owned()),
                key_expires_at: park.key_expires_at,
                undo_earlier: last.undo_earlier || park.undo_earlier && is_aborted,
                renewed_at: last.renewed_at,
            };
            let [is_due, is_parked] = [&parking, &last].map(|it| it.holds(&saga.transaction, step.number));
            if state.term != term || ledger.version() < ClusterVersion::V6 || !is_due || is_parked {
                return;
            }
            parking
        };
        if self.log_note(step, Some(StepNote::Parking(parking))).await.is_ok() {
            warn!(%step, reason = park.reason, "parked a step: see `verdict parked list`");
        }
    }

    /// The notes with which the parked steps of a saga are called again.
    pub(crate) fn notes_to_retry(&self, xid: Xid, force: bool) -> Result<Vec<(BranchNumber, StepNote)>, Refusal> {
        let state = &mut *self.lock();
        let (at, ledger, mut notes) = (state.now(), &state.ledger, Vec::new());
        for &number in ledger.transaction(xid).into_iter().flat_map(|open| open.branches.keys()) {
            let Some(parking) = Parking::of(ledger, BranchId { xid, number }) else { continue };
            if parking.has_expired(at) && !force {
                let what = format!("the key of step {number} has expired, so a repeat may take effect twice");
                return Err(Refusal::NeedsForce { what });
            }
            let renewed_at = if parking.has_expired(at) { at } else { parking.renewed_at };
            let serial = parking.serial.saturating_add(1);
            notes.push((number, StepNote::Parking(Parking { serial, at, reason: None, renewed_at, ..*parking })));
        }
        Ok(notes)
    }
}
