//! Steps at HTTP services that know nothing of Verdict, and remember only idempotency keys.
//!
//! Such a service cannot be told that a step must never run. So an undo first repeats the step with its key until it
//! answers: after that, a late copy is a duplicate. The coordinator sends an undo only if the step may have been sent.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use verdict_participant::{ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted};
use verdict_protocol::{BranchId, BranchNumber, Conclusion, Reason, StepOutput, StepResult, internal::Request};

use crate::group::Group;

const MAX_RESULT: usize = StepOutput::MAX_RESULT;
const PIVOT_REPLY_TOO_LONG: &str = "the pivot has taken effect, but its reply is too long to keep; \
    after a cancel or the time limit the saga commits without this result";

/// The two requests of a web service. Each has the step's idempotency key.
#[tonic::async_trait]
pub trait WebService: fmt::Debug + Send + Sync + 'static {
    /// Looks at a step before its saga is accepted. It will get the results of the `earlier` steps.
    ///
    /// # Errors
    /// Why the payload cannot be sent.
    fn check(&self, _payload: &Bytes, _earlier: &BTreeSet<BranchNumber>) -> Result<(), String> {
        Ok(())
    }

    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the step has taken effect.
    async fn act(&self, step: &WebStep) -> Result<WebReply, NotAnswered>;

    /// Undoes a step that has returned `result`.
    ///
    /// # Errors
    /// [`NotAnswered`] unless it is undone.
    async fn undo(&self, step: &WebStep, result: &[u8]) -> Result<(), NotAnswered>;

    /// # Errors
    /// [`NotAnswered`] if the service accepts no connection.
    async fn probe(&self) -> Result<(), NotAnswered>;
}

/// What is sent to a [`WebService`]. It is the same for each attempt of each leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WebStep {
    pub branch: BranchId,
    pub payload: Bytes,
    /// Of the steps before it.
    pub results: Vec<StepResult>,
}

/// The final answer of a [`WebService`] for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebReply {
    /// With the body of the reply, unless it was too long to read.
    Done(Option<Vec<u8>>),
    Refused(Reason),
}

/// Makes a web service a participant.
pub(super) struct WebParticipant {
    pub(super) service: Arc<dyn WebService>,
    pub(super) group: Weak<Group>,
}

impl WebParticipant {
    /// The step of an open saga, and its output if that is in the log.
    fn find_step(&self, branch: BranchId) -> Result<Option<(WebStep, Option<StepOutput>)>, NotAnswered> {
        let group = self.group.upgrade().ok_or_else(|| NotAnswered::unavailable("this node is stopping"))?;
        Ok(group.read(|ledger, _| {
            let open = ledger.transaction(branch.xid)?;
            let output = open.saga.as_ref()?.output(branch.number).cloned();
            let payload = open.branches.get(&branch.number)?.payload.clone();
            Some((WebStep { branch, payload, results: open.results_before(branch.number) }, output))
        }))
    }
}

/// The resource became a web service after the transaction began.
fn only_in_sagas() -> Reason {
    Reason::refused("a web service can only be a step of a saga", "", false)
}

#[tonic::async_trait]
impl ResourceManager for WebParticipant {
    async fn prepare(&self, Prepare { branch, payload, step, .. }: Prepare) -> Result<Voted, NotAnswered> {
        let Some(step) = step else { return Ok(Voted::refused(only_in_sagas())) };
        match self.service.act(&WebStep { branch, payload, results: step.results }).await? {
            WebReply::Done(Some(result)) if result.len() <= MAX_RESULT => {
                Ok(Voted { output: StepOutput { result, no_confirm: true }, ..Voted::PREPARED })
            }
            // Not a refusal: the step has taken effect, and has to be undone.
            WebReply::Done(_) => {
                let problem = format!("the reply of step {} has more than {MAX_RESULT} bytes", branch.number);
                if let Some(group) = self.group.upgrade() {
                    let reason = Reason::refused(problem.clone(), "RESULT_TOO_LONG", false);
                    // If this fails, the next attempt comes here again.
                    drop(group.request(Request::Rollback { xid: branch.xid, reason }).await);
                }
                Err(ErrorReply::wrap(problem, ""))
            }
            WebReply::Refused(reason) => Ok(Voted::refused(reason)),
        }
    }

    async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let Some((step, recorded)) = self.find_step(request.branch)? else { return Ok(Settled::DONE) };
        let reply = match recorded {
            Some(output) => WebReply::Done(Some(output.result)),
            None => self.service.act(&step).await?,
        };
        if let WebReply::Done(result) = reply {
            self.service.undo(&step, &result.unwrap_or_default()).await?;
        }
        Ok(Settled::DONE)
    }

    /// A fence stops nothing: the pivot may have been sent, so only the service's answer tells.
    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let OnePhase { branch, payload, step, fence, .. } = request;
        let Some(step) = step else { return Ok(Conclusion::Fenced(Some(only_in_sagas()))) };
        Ok(match self.service.act(&WebStep { branch, payload, results: step.results }).await? {
            WebReply::Done(result) => {
                if result.is_none() && !step.retriable {
                    if !fence {
                        return Err(ErrorReply::wrap(PIVOT_REPLY_TOO_LONG.to_owned(), ""));
                    }
                    tracing::warn!(%branch, "dropped the result of a pivot, because it is too long");
                }
                Conclusion::Committed(result.unwrap_or_default())
            }
            WebReply::Refused(reason) => Conclusion::Fenced(Some(reason)),
        })
    }

    async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.service.probe().await.map(|()| Vec::new())
    }
}

/// The group contains its participants.
impl fmt::Debug for WebParticipant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.service.fmt(f)
    }
}
