//! Parks steps that must not be called again, and retries them for an operator.

use std::{error::Error, iter::successors, sync::Arc};

use thiserror::Error;
use tracing::warn;
use verdict_participant::{ErrorReply, NotAnswered};
use verdict_protocol::{
    AtAbort, BranchId, BranchNumber, ErrorKind, LogTime, Outcome, Parking, Refusal, Reply, Request, StepKind, StepNote,
    StepNotes, Xid, shorten,
};

use super::Group;
use crate::participants::error_kinds::with_kind;

/// A participant begins an error with one of these to have its step parked.
const MARKERS: [(&str, AtAbort); 3] = [
    ("VERDICT_PARK: ", AtAbort::Wait),
    ("VERDICT_PARK_AND_UNDO_EARLIER: ", AtAbort::UndoEarlier),
    ("VERDICT_PARK_UNTIL_ABORT: ", AtAbort::RollBack),
];
/// Begins the error of an undo that fails, or is parked, because of the step's action.
pub(crate) const NEEDS_ANSWER: &str = "the undo needs the action's answer: ";
const REASON_BYTES: usize = 512;

/// The cause of an error after which a step is parked.
#[derive(Clone, Debug, Error)]
#[error("{reason}")]
pub(crate) struct Park {
    pub(crate) reason: String,
    pub(crate) key_expires_at: Option<LogTime>,
    pub(crate) at_abort: AtAbort,
}

impl Park {
    pub(crate) fn into_error(self) -> NotAnswered {
        ErrorReply::wrap("it needs an operator".to_owned(), self)
    }

    pub(crate) fn in_error(error: &NotAnswered) -> Option<Self> {
        successors(Some(error as &dyn Error), |error| Error::source(*error)).find_map(|cause| {
            let status = cause.downcast_ref::<tonic::Status>();
            let text = status.map_or_else(|| cause.to_string(), |status| status.message().to_owned());
            let marked = |(marker, at_abort)| {
                Some(Self { reason: text.strip_prefix(marker)?.to_owned(), key_expires_at: None, at_abort })
            };
            cause.downcast_ref().cloned().or_else(|| MARKERS.into_iter().find_map(marked))
        })
    }
}

pub(crate) fn describe(parking: &Parking) -> String {
    format!("parked: {}", parking.reason.as_deref().unwrap_or_default())
}

impl Group {
    /// Returns when an entry with the note is applied, which also shows that this node leads.
    pub(crate) async fn log_note(self: &Arc<Self>, step: BranchId, note: Option<StepNote>) -> Result<(), NotAnswered> {
        let notes = note.into_iter().map(|note| (step.number, note)).collect();
        match self.request(Request::Note { xid: step.xid, notes }).await {
            Ok(Reply::Recorded) => Ok(()),
            _ => {
                Err(with_kind(NotAnswered::unavailable("the leader could not append to its log"), ErrorKind::NotLogged))
            }
        }
    }

    /// If it fails, the next attempt of the step comes here again.
    pub(crate) async fn park(self: &Arc<Self>, step: BranchId, (term, after_decision): (u64, bool), park: Park) {
        let parking = {
            let state = &mut *self.lock();
            let at = state.now();
            let ledger = &state.ledger;
            let Some(saga) = ledger.saga_record(step.xid) else { return };
            let last = StepNotes::of(&saga, step.number).parking.cloned().unwrap_or_default();
            let is_aborted = ledger.outcome(step.xid).is_some_and(|outcome| outcome.value() == Outcome::Aborted);
            let parking = Parking {
                after_decision,
                at_abort: park.at_abort,
                serial: last.serial.saturating_add(1),
                at,
                reason: Some(shorten(&park.reason, REASON_BYTES).into_owned()),
                key_expires_at: park.key_expires_at,
                undo_earlier: last.undo_earlier || park.at_abort == AtAbort::UndoEarlier && is_aborted,
                renewed_at: last.renewed_at,
            };
            let [is_due, is_parked] = [&parking, &last].map(|it| it.holds(&saga.transaction, step.number));
            if state.term != term || !is_due || is_parked {
                return;
            }
            parking
        };
        if self.log_note(step, Some(StepNote::Parking(parking))).await.is_ok() {
            warn!(%step, reason = park.reason, "parked a step: see `verdict parked list`");
        }
    }

    /// Parks a participant's step again after an abort, if its rollback would repeat it. Returns the reason.
    pub(crate) async fn keep_parked(self: &Arc<Self>, step: BranchId, term: u64) -> Option<String> {
        let park = self.read(|ledger, _| {
            let last = StepNotes::in_ledger(ledger, step).parking?;
            let open = ledger.transaction(step.xid)?;
            let is_unanswered = open.saga.as_ref()?.kind(step.number) == StepKind::Step
                && open.branches.get(&step.number)?.vote.is_none();
            let stays = !last.after_decision
                && last.at_abort != AtAbort::RollBack
                && is_unanswered
                && Parking { after_decision: true, ..last.clone() }.holds(open, step.number);
            let reason = format!("{NEEDS_ANSWER}{}", last.reason.as_ref()?);
            stays.then_some(Park { reason, key_expires_at: last.key_expires_at, at_abort: last.at_abort })
        })?;
        self.park(step, (term, true), park.clone()).await;
        Some(park.reason)
    }

    /// The notes with which the parked steps of a saga are called again.
    pub(crate) fn notes_to_retry(&self, xid: Xid, force: bool) -> Result<Vec<(BranchNumber, StepNote)>, Refusal> {
        let state = &mut *self.lock();
        let at = state.now();
        let ledger = &state.ledger;
        let mut notes = Vec::new();
        for &number in ledger.transaction(xid).into_iter().flat_map(|open| open.branches.keys()) {
            let Some(parking) = Parking::of(ledger, BranchId { xid, number }) else { continue };
            if parking.has_expired(at) && !force {
                let what = format!("the key of step {number} has expired, so a repeat may take effect twice");
                return Err(Refusal::NeedsForce { what });
            }
            // The key of a step that was never sent has no expiry, and its lifetime begins now.
            let renewed_at =
                if parking.key_expires_at.is_none_or(|expiry| expiry <= at) { at } else { parking.renewed_at };
            let serial = parking.serial.saturating_add(1);
            notes.push((number, StepNote::Parking(Parking { serial, at, reason: None, renewed_at, ..*parking })));
        }
        Ok(notes)
    }
}
