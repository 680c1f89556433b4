//! What decides the fate of a web step: its idempotency keys, its requests, and which replies are final.
//! A [`WebClient`] only carries the requests.

mod answers;
mod body;
mod json_index;
mod references;
mod shape;
mod target;
mod template;

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, StatusCode, Uri};
use verdict_participant::{ErrorReply, NotAnswered};
use verdict_protocol::{BranchId, BranchNumber, Reason, StepResult};

pub use self::{
    answers::{Answers, Meaning, ReplyRule},
    body::{Body, Encoding, Fields},
    references::check_references,
    shape::Shape,
    target::Target,
    template::Template,
};
use self::{
    references::{resolve, with_references},
    shape::Filled,
};
use crate::{WebReply, WebStep};

/// Reading this much JSON costs about as much as passing it to another thread.
const QUICK_BYTES: usize = 4_096;

/// How the steps at one web service are done and undone.
#[derive(Debug)]
pub struct WebRules {
    pub action: Arc<Shape>,
    /// None if there is nothing to undo.
    pub undo: Option<Arc<Shape>>,
}

/// The request that does or undoes a step.
#[expect(missing_debug_implementations, reason = "the URL may have a secret")]
pub struct WebRequest<'a> {
    /// Its key in the configuration.
    pub name: &'static str,
    pub target: &'a Target,
    pub uri: Uri,
    /// The idempotency key.
    pub key: String,
    pub headers: HeaderMap,
    /// None if it has no body.
    pub content_type: Option<&'static str>,
    pub body: Bytes,
    pub answers: &'a Answers,
}

/// Sends requests over HTTP.
pub trait WebClient {
    /// Returns the status and the body of the reply, or no body if it is too long to read.
    ///
    /// # Errors
    /// [`NotAnswered`] unless the status may be final.
    fn send(
        &self,
        request: WebRequest<'_>,
    ) -> impl Future<Output = Result<(StatusCode, Option<Bytes>), NotAnswered>> + Send;

    /// Runs `work` where it delays neither Raft nor calls.
    ///
    /// # Errors
    /// [`NotAnswered`] if it did not finish.
    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, NotAnswered>> + Send;
}

/// Runs `work` here, unless it is slow.
async fn run<T: Send + 'static>(
    client: &impl WebClient,
    is_slow: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NotAnswered> {
    if is_slow { client.compute(work).await } else { Ok(work()) }
}

fn size_of_inputs(step: &WebStep) -> usize {
    step.payload.len() + step.results.iter().map(|result| result.value.len()).sum::<usize>()
}

/// The step with the references in its payload replaced, or why that is impossible.
async fn resolved(client: &impl WebClient, step: &WebStep) -> Result<Result<WebStep, String>, NotAnswered> {
    let is_slow = size_of_inputs(step) > QUICK_BYTES && with_references(&step.payload).is_some();
    let step = step.clone();
    run(client, is_slow, move || Ok(WebStep { payload: resolve(&step.payload, &step.results)?, ..step })).await
}

fn unsendable(name: &str, problem: &str) -> String {
    format!("its {name} cannot be sent: {problem}")
}

/// Sends the undo if there is a `result`, and otherwise the action.
async fn call(
    client: &impl WebClient,
    shape: &Arc<Shape>,
    step: WebStep,
    result: Option<&[u8]>,
) -> Result<WebReply, NotAnswered> {
    let (name, suffix) = if result.is_some() { ("undo", "/undo") } else { ("action", "") };
    let key = format!("{}/{}{suffix}", step.branch.xid, step.branch.number);
    let (shared, result) = (Arc::clone(shape), Bytes::copy_from_slice(result.unwrap_or_default()));
    let is_slow = shape.reads_json() && size_of_inputs(&step) + result.len() > QUICK_BYTES;
    let (filled, key) =
        run(client, is_slow, move || (shared.build(&key, &step.payload, &result, &step.results), key)).await?;
    // Not a refusal: an earlier attempt may have been sent with another configuration.
    let Filled { uri, headers, body } = filled.map_err(|problem| ErrorReply::wrap(unsendable(name, &problem), ""))?;
    let (target, answers, content_type) = (&shape.target, &shape.answers, shape.content_type());
    let (status, body) =
        client.send(WebRequest { name, target, uri, key, headers, content_type, body, answers }).await?;

    let is_slow = answers.reads_body(status) && body.as_ref().is_some_and(|body| body.len() > QUICK_BYTES);
    let shared = Arc::clone(shape);
    let (is_done, body) = run(client, is_slow, move || (shared.answers.is_done(status, body.as_deref()), body)).await?;
    if is_done.map_err(|reply| ErrorReply::wrap(format!("the {name} has no final answer yet: {reply}"), ""))? {
        return Ok(WebReply::Done(body.map(Into::into)));
    }
    let text = String::from_utf8_lossy(body.as_deref().unwrap_or_default());
    let text = if text.trim().is_empty() { format!("status {status}") } else { text.trim().to_owned() };
    Ok(WebReply::Refused(Reason::refused(text, status.as_str(), false)))
}

impl WebRules {
    pub const DEFAULT_REFUSE: [u16; 3] = [400, 402, 422];

    /// A step that belongs to no saga.
    #[must_use]
    pub fn trial_step(branch: BranchId, payload: Bytes, results: Vec<StepResult>) -> WebStep {
        WebStep { branch, payload, results }
    }

    /// # Errors
    /// Why a step with this payload could not be done or undone, whatever the `earlier` steps return.
    pub fn check(&self, payload: &Bytes, earlier: &BTreeSet<BranchNumber>) -> Result<(), String> {
        self.action.check(payload, earlier).map_err(|problem| unsendable("action", &problem))?;
        self.undo
            .iter()
            .try_for_each(|undo| undo.check(payload, earlier))
            .map_err(|problem| unsendable("undo", &problem))
    }

    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the step has taken effect.
    pub async fn act(&self, client: &impl WebClient, step: &WebStep) -> Result<WebReply, NotAnswered> {
        match resolved(client, step).await? {
            Ok(step) => call(client, &self.action, step, None).await,
            // Each attempt has the same payload and results, so none was sent.
            Err(problem) => Ok(WebReply::Refused(Reason::refused(problem, "INVALID_REFERENCE", false))),
        }
    }

    /// Undoes a step that has returned `result`.
    ///
    /// # Errors
    /// [`NotAnswered`] unless it is undone.
    pub async fn undo(&self, client: &impl WebClient, step: &WebStep, result: &[u8]) -> Result<(), NotAnswered> {
        let Some(shape) = &self.undo else { return Ok(()) };
        let step =
            resolved(client, step).await?.map_err(|problem| ErrorReply::wrap(unsendable("undo", &problem), ""))?;
        match call(client, shape, step, Some(result)).await? {
            WebReply::Done(_) => Ok(()),
            WebReply::Refused(reason) => Err(ErrorReply::wrap(reason.text, "")),
        }
    }
}
