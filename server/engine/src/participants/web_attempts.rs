//! One attempt of a web step or of its undo, within the bounds of its resource.

use std::{mem, sync::Arc};

use verdict_client::{wire::millis, with_causes};
use verdict_participant::{ErrorReply, NotAnswered};
use verdict_protocol::{
    AtAbort, Reason, ReasonCode, ResourceName, SagaRecord, StepKind, StepNote, StepNotes, callable_since,
    format_duration,
};

use super::web::{WebService, WebStep};
use crate::{
    group::{
        parking::{NEEDS_ANSWER, Park},
        web_requests::{Sending, Sent, unwanted},
    },
    web_steps::{Answer, Attempt, Bounds, Done, Doubt, Heard, WebRules},
};

/// How often a refusal is taken for "still running" before the step is parked.
const DOUBTED_REFUSALS: u32 = 10;

/// Sends the action, or the undo of `done`. An error may ask to park the step.
pub(super) async fn attempt_within_bounds(
    service: &dyn WebService,
    sending: &Sending,
    step: WebStep,
    done: Option<Done>,
) -> Result<Answer, NotAnswered> {
    let rules = service.rules()?;
    let number = step.branch.number;
    let saga = with_logged_form(sending, rules.as_ref()).await?;
    let notes = StepNotes::of(&saga, number);
    let parking = notes.parking.cloned().unwrap_or_default();
    let bounds = rules.as_ref().map_or(Bounds::NONE, |rules| rules.bounds);
    let since = callable_since(&saga, number, sending.is_undo);
    let lifetime = millis(bounds.key_lifetime);
    let key_expires_at = since.map(|since| since.max(parking.renewed_at).plus(lifetime));
    let kind = saga.transaction.saga.as_ref().map_or(StepKind::Step, |saga| saga.kind(number));
    let at_abort = if bounds.undo_earlier { AtAbort::UndoEarlier } else { AtAbort::Wait };
    let why = if kind == StepKind::Step && sending.after_decision && !sending.is_undo { NEEDS_ANSWER } else { "" };
    let park = |sent: &mut Sent, reason: String| {
        // A key that the service has never received cannot expire there.
        sent.is_parked_unsent = sent.actions == 0 && !sending.is_undo;
        let key_expires_at = key_expires_at.filter(|_| !sent.is_parked_unsent);
        Park { reason: format!("{why}{reason}"), key_expires_at, at_abort }.into_error()
    };

    // It was parked before the abort.
    if let Some(reason) = parking.reason.filter(|_| !sending.is_undo) {
        return Err(sending.with_sent(|sent| park(sent, reason))?);
    }
    if key_expires_at.is_some_and(|at| at <= sending.group.now()) {
        let errors = [true, false].into_iter().filter_map(|settles| Some(saga.call(number, settles)?.last_error));
        let last = errors.filter(|it| !it.is_empty()).map(|it| format!(": {it}")).next().unwrap_or_default();
        let reason = format!("no final answer within the key's lifetime of {}{last}", format_duration(lifetime));
        return Err(sending.with_sent(|sent| park(sent, reason))?);
    }
    sending.with_sent(|sent| {
        sent.is_parked_unsent = false;
        if sent.serial != parking.serial {
            (sent.serial, sent.attempts, sent.doubted_refusals, sent.failures) = (parking.serial, [0; 2], 0, 0);
        }
    })?;

    let attempt = Attempt { step, kind, form: notes.form, references: notes.references, undoes: done, gate: sending };
    let heard = service.attempt(attempt).await;
    sending.with_sent(|sent| {
        let is_over =
            matches!(heard, Ok(Heard::Final(_) | Heard::Doubtful(..) | Heard::Rejected(_) | Heard::TurnedAway(_)));
        sent.unanswered = sent.unanswered.saturating_sub((is_over && !sending.is_undo).into());
        let error = match heard {
            Ok(Heard::Final(answer)) => return Ok(answer),
            Ok(Heard::Doubtful(reason, doubt)) => {
                let Some(why) = why_in_doubt(doubt, sent) else {
                    return Ok(Answer::Refused(reason));
                };
                sent.doubted_refusals += 1;
                let text =
                    format!("status {} may not be a refusal, because {why}: {}", reason.source_code, reason.text);
                if sent.doubted_refusals >= DOUBTED_REFUSALS {
                    return Err(park(sent, text));
                }
                ErrorReply::wrap(text, "")
            }
            Ok(Heard::Hopeless(reason)) => return Err(park(sent, reason)),
            Ok(Heard::TurnedAway(error)) => {
                // An earlier attempt may have taken effect.
                sent.actions = sent.actions.saturating_sub((!sending.is_undo).into());
                error
            }
            Ok(Heard::Rejected(error)) | Err(error) => error,
        };
        sent.failures = sent.failures.saturating_add(mem::take(&mut sent.has_tried).into());
        let attempts = sent.attempts[usize::from(sending.is_undo)];
        if bounds.attempts.is_some_and(|most| attempts >= most.get()) {
            return Err(park(sent, format!("no final answer in attempt {attempts}: {}", with_causes(&error))));
        }
        Err(error)
    })?
}

/// The reason to abort the saga, if `error` has ended the last attempt that the resource allows.
pub(super) fn reason_to_give_up(
    service: &dyn WebService,
    sending: &Sending,
    resource: &ResourceName,
    error: &NotAnswered,
) -> Option<Reason> {
    let most = service.rules().ok()??.abort_after_attempts?;
    let failures = sending.with_sent(|sent| sent.failures).ok()?;
    let number = sending.step.number;
    (failures >= most.get() && !sending.after_decision && Park::in_error(error).is_none()).then(|| {
        let text = format!("gave up step {number} ({resource}) after attempt {failures}: {}", with_causes(error));
        Reason::new(ReasonCode::Deadline, text)
    })
}

/// None if the refusal is final after all.
fn why_in_doubt(doubt: Doubt, sent: &Sent) -> Option<&'static str> {
    match doubt {
        Doubt::StillRunning => (sent.unanswered > 0).then_some("an earlier attempt may still be running"),
        Doubt::OtherRequest => (sent.actions > 1).then_some("the action's configuration has changed between attempts"),
    }
}

/// The leader that accepted the saga may have lacked the configuration.
async fn with_logged_form(sending: &Sending, rules: Option<&Arc<WebRules>>) -> Result<SagaRecord, NotAnswered> {
    let Sending { group, step, .. } = sending;
    let saga = group.saga_record(step.xid).ok_or_else(unwanted)?;
    let notes = StepNotes::of(&saga, step.number);
    let Some(rules) = rules.filter(|_| notes.is_submitted && notes.form.is_none()) else { return Ok(saga) };
    group.log_note(*step, Some(StepNote::Form(rules.form.clone()))).await?;
    group.saga_record(step.xid).ok_or_else(unwanted)
}
