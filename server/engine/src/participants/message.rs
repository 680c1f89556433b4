//! What the leader asks of a participant, and the event that each reply becomes.

use std::{error::Error as _, sync::Arc, time::Duration};

use verdict_participant::{ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Stamp, Voted};
use verdict_protocol::{
    BranchId, CallFailure, Conclusion, ErrorKind, Event, Outcome, Recorded, ResourceName, Settlement, Vote,
};

use super::{contacts::Failure, streams::Interrupted};
use crate::group::Group;

/// The reason with which a participant acknowledges the abort of a step that it has begun, and cannot undo.
const NO_UNDO: &str = "VERDICT_NO_UNDO";
/// The reason with which it acknowledges the abort of a step whose effect is elsewhere, if it has no record of that effect.
const NO_RECORD: &str = "VERDICT_NO_RECORD";

#[derive(Clone, Debug)]
pub(crate) enum Message {
    /// Prepare a branch, or do a step.
    Prepare(Prepare),
    /// Commit the last resource or the pivot, which decides the transaction.
    Decide(OnePhase),
    /// Run a retriable step of a committed saga, or learn that a step was settled by hand.
    SettleStep(OnePhase),
    /// Commit, roll back or undo.
    Settle { request: Settle, outcome: Recorded<Outcome>, is_step: bool },
}

impl Message {
    pub(crate) fn head(&self) -> (BranchId, &ResourceName, &Stamp) {
        match self {
            Self::Prepare(Prepare { branch, resource, stamp, .. })
            | Self::Decide(OnePhase { branch, resource, stamp, .. })
            | Self::SettleStep(OnePhase { branch, resource, stamp, .. })
            | Self::Settle { request: Settle { branch, resource, stamp, .. }, .. } => (*branch, resource, stamp),
        }
    }

    /// Whether it belongs to a saga, whose work may take minutes.
    pub(crate) fn is_step(&self) -> bool {
        match self {
            Self::Prepare(Prepare { step, .. }) | Self::Decide(OnePhase { step, .. }) => step.is_some(),
            Self::SettleStep(_) => true,
            Self::Settle { is_step, .. } => *is_step,
        }
    }

    /// Whether it takes an undecided saga towards its commit.
    pub(super) fn advances_saga(&self) -> bool {
        self.is_step() && !self.follows_decision() && !self.is_fence()
    }

    /// Whether it undoes or confirms work, instead of doing it.
    pub(crate) fn settles(&self) -> bool {
        matches!(self, Self::Settle { .. } | Self::SettleStep(OnePhase { fence: true, .. }))
    }

    /// Whether a reply to `earlier`, a message for the same branch, answers this one too.
    pub(super) fn repeats(&self, earlier: &Self) -> bool {
        self.head().2.term == earlier.head().2.term
            && match (self, earlier) {
                (Self::Prepare(new), Self::Prepare(old)) => new.payload == old.payload,
                // Whatever the participant concludes is final, whether or not it is fenced afterwards.
                (Self::Decide(_), Self::Decide(_)) | (Self::Settle { .. }, Self::Settle { .. }) => true,
                (Self::SettleStep(new), Self::SettleStep(old)) => new.fence == old.fence,
                _ => false,
            }
    }

    pub(super) fn is_fence(&self) -> bool {
        matches!(self, Self::Decide(OnePhase { fence: true, .. }))
    }

    /// How long the reply is of use. An outcome has no such limit.
    pub(super) fn time_left(&mut self) -> Option<&mut Duration> {
        if let Self::Prepare(request) = self { Some(&mut request.vote_timeout) } else { None }
    }

    /// The name of the reply, for errors.
    pub(super) fn expected(&self) -> &'static str {
        match self {
            Self::Prepare(_) => "vote",
            Self::Decide(_) => "decision",
            Self::SettleStep(_) => "reply",
            Self::Settle { .. } => "acknowledgement",
        }
    }

    pub(super) fn follows_decision(&self) -> bool {
        match self {
            Self::Prepare(_) | Self::Decide(_) => false,
            Self::SettleStep(_) | Self::Settle { .. } => true,
        }
    }

    pub(super) fn failure(&self, failure: Failure) -> Event {
        let branch = self.head().0;
        let follows_decision = self.follows_decision();
        match failure {
            Failure::StillRunning(text) => Event::StillRunning {
                branch,
                follows_decision,
                error: CallFailure { kind: ErrorKind::StillRunning, text },
            },
            Failure::Unreached(error) | Failure::Replied(error) if follows_decision => {
                Event::OutcomeNotDelivered { branch, error }
            }
            Failure::Unreached(error) | Failure::Replied(error) => Event::PrepareFailed { branch, error },
        }
    }

    pub(super) async fn send(self, manager: Arc<dyn ResourceManager>, group: Arc<Group>) -> Result<Event, NotAnswered> {
        let branch = self.head().0;
        Ok(match self {
            Self::Prepare(request) => {
                let is_step = request.step.is_some();
                let Voted { vote, reason, output } = manager.prepare(request).await.inspect_err(|error| {
                    if is_step && error.source().is_some_and(|source| source.is::<Interrupted>()) {
                        group.record_interruption(branch);
                    }
                })?;
                Event::Voted { branch, vote, reason, output }
            }
            Self::Decide(request) => Event::Concluded { branch, conclusion: manager.commit_one_phase(request).await? },
            Self::SettleStep(request) => {
                let is_by_hand = request.step.as_ref().is_some_and(|step| step.by_hand);
                settled_step(branch, manager.commit_one_phase(request).await?, is_by_hand)
            }
            Self::Settle { request, outcome, is_step } => {
                let settled = match outcome.value() {
                    Outcome::Committed => manager.commit(request).await,
                    Outcome::Aborted => manager.rollback(request).await,
                }?;
                let is_undo = is_step && outcome.value() == Outcome::Aborted;
                match settled.reason.as_ref().filter(|_| is_undo).map(|reason| reason.text.as_str()) {
                    Some(NO_UNDO) => Box::pin(group.log_missing_undo(branch)).await?,
                    Some(NO_RECORD) => Box::pin(check_missing_record(&group, branch)).await?,
                    _ => {}
                }
                Event::Acknowledged { branch, settlement: settled.settlement }
            }
        })
    }
}

/// A process with another table, or one that has lost its file, would report an undo that never ran.
async fn check_missing_record(group: &Arc<Group>, step: BranchId) -> Result<(), NotAnswered> {
    let vote = group.read(|ledger, _| ledger.transaction(step.xid)?.branches.get(&step.number)?.vote);
    match vote {
        // The undo is repeated, until a process with the record gets it.
        Some(Vote::Prepared) => {
            let what = "the step is done, but this process has no record of it: give all processes of the resource the \
                        same lasting database, or undo the step by hand";
            Err(ErrorReply::wrap(what.to_owned(), NO_RECORD))
        }
        // The record may have ended with the process that had the step.
        None if group.was_interrupted(step) => group.log_missing_undo(step).await,
        _ => Ok(()),
    }
}

fn settled_step(branch: BranchId, conclusion: Conclusion, is_by_hand: bool) -> Event {
    match (conclusion, is_by_hand) {
        (Conclusion::Committed(_), false) | (Conclusion::Fenced(_), true) => {
            Event::Acknowledged { branch, settlement: Settlement::Done }
        }
        // The service had done or undone it as well.
        (Conclusion::Committed(_), true) => Event::Acknowledged { branch, settlement: Settlement::HeuristicMixed },
        (Conclusion::Fenced(reason), false) => {
            let why = reason.map_or_else(|| "no reason given".to_owned(), |reason| reason.text);
            let error =
                CallFailure::other(format!("it refused a retriable step, which must succeed in the end: {why}"));
            Event::OutcomeNotDelivered { branch, error }
        }
    }
}
