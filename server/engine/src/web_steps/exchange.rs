//! Sends one request for a step, and reads its reply.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, Uri, header};
use serde::de::IgnoredAny;
use verdict_participant::{ErrorReply, NotAnswered};
use verdict_protocol::{ErrorKind, NamedTexts, Reason, RequestForm, StepKind, shorten};

use super::{
    Encoding, Gate, Meaning, Shape, WebClient, WebRequest, WebResponse, WebRules,
    answers::{NOT_IN_REFUSE, NOT_IN_UNDONE, Reading},
    references::{resolve, resolve_declared, with_references},
    released_form,
    shape::Filled,
    target::location,
    template::LOCATION,
    unsendable,
};
use crate::{WebReply, WebStep, participants::error_kinds::error_reply};

/// Reading this much JSON costs about as much as passing it to another thread.
const QUICK_BYTES: usize = 4_096;
const EXCERPT_BYTES: usize = 200;
const MAX_KEPT_HEADER: usize = 2_048;
/// With these a service says that it has not begun the request.
const REJECTIONS: [u16; 4] = [401, 407, 429, 503];

#[derive(Debug)]
pub struct Attempt<'a> {
    pub step: WebStep,
    pub kind: StepKind,
    /// None for a saga that began before cluster version 6.
    pub form: Option<&'a RequestForm>,
    pub references: Option<&'a NamedTexts>,
    /// None for the action.
    pub undoes: Option<Done>,
    pub gate: &'a dyn Gate,
}

/// The final answer for a key. An undo is never refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Done(Done),
    Refused(Reason),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// None if it was too long to read.
    pub body: Option<Vec<u8>>,
    /// Those that the undo needs.
    pub headers: NamedTexts,
    /// Why the undo could not be sent.
    pub undo_problem: Option<String>,
}

/// What an attempt has shown. After an error instead, the request may still be running.
#[derive(Debug)]
pub enum Heard {
    Final(Answer),
    /// A refusal, unless there were earlier attempts.
    Doubtful(Reason, Doubt),
    /// This attempt no longer runs. A proxy may have answered so after the request took effect.
    Rejected(NotAnswered),
    /// This attempt has had no effect, as the configuration promises for its status.
    TurnedAway(NotAnswered),
    /// A repeat would not help.
    Hopeless(String),
}

/// What else a refusal may mean.
#[derive(Clone, Copy, Debug)]
pub enum Doubt {
    StillRunning,
    /// The key was used for a request with another configuration.
    OtherRequest,
}

impl Attempt<'_> {
    /// For a step that belongs to no saga.
    #[must_use]
    pub fn alone(step: WebStep, undoes: Option<Done>) -> Self {
        Self { step, kind: StepKind::Step, form: None, references: None, undoes, gate: &() }
    }
}

impl Heard {
    /// For a caller that knows of no earlier attempt.
    ///
    /// # Errors
    /// Unless it is final.
    pub fn into_answer(self) -> Result<Answer, NotAnswered> {
        match self {
            Self::Final(answer) => Ok(answer),
            Self::Doubtful(reason, _) => Ok(Answer::Refused(reason)),
            Self::Rejected(error) | Self::TurnedAway(error) => Err(error),
            Self::Hopeless(reason) => Err(ErrorReply::wrap(reason, "")),
        }
    }
}

/// Runs `work` here, unless it reads many bytes.
async fn run<T: Send + 'static>(
    client: &impl WebClient,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NotAnswered> {
    if bytes > QUICK_BYTES { client.compute(work).await } else { Ok(work()) }
}

fn size_of_inputs(step: &WebStep) -> usize {
    step.payload.len() + step.results.iter().map(|result| result.value.len()).sum::<usize>()
}

/// The step with its references filled in, or why that is impossible.
async fn resolved(
    client: &impl WebClient,
    step: WebStep,
    form: &RequestForm,
    declared: Option<NamedTexts>,
) -> Result<Result<WebStep, String>, NotAnswered> {
    if declared.is_none() && !(form.searches_payload && with_references(&step.payload).is_some()) {
        return Ok(Ok(step));
    }
    let bytes = size_of_inputs(&step);
    let work = move || match declared {
        Some(declared) => Ok(WebStep { payload: resolve_declared(&step.payload, &declared, &step.results)?, ..step }),
        None => Ok(WebStep { payload: resolve(&step.payload, &step.results)?, ..step }),
    };
    run(client, bytes, work).await
}

async fn build(
    client: &impl WebClient,
    shape: &Arc<Shape>,
    inputs: &Arc<(WebStep, RequestForm)>,
    undoes: Option<Done>,
) -> Result<Result<Filled, String>, NotAnswered> {
    let shape = Arc::clone(shape);
    let inputs = Arc::clone(inputs);
    let bytes = size_of_inputs(&inputs.0) + undoes.as_ref().and_then(|done| done.body.as_ref()).map_or(0, Vec::len);
    let reads_json = shape.reads_json() || inputs.1.key_field.is_some();
    run(client, if reads_json { bytes } else { 0 }, move || shape.build(&inputs.0, &inputs.1, undoes)).await
}

/// After status 303, the result is fetched from the same server.
async fn exchange(client: &impl WebClient, request: WebRequest<'_>) -> Result<WebResponse, NotAnswered> {
    let name = request.name;
    let target = request.target;
    let key = request.key;
    let answers = request.answers;
    let uri = request.uri.clone();
    let first = client.send(request).await?;
    if first.status != StatusCode::SEE_OTHER || answers.has_rule(first.status) {
        return Ok(first);
    }
    let failed = |why: &str| ErrorReply::wrap(format!("the {name} got status 303{}, {why}", excerpt(&first)), "");
    let is_same_server = |other: &Uri| (other.scheme(), other.authority()) == (uri.scheme(), uri.authority());
    let uri = location(&uri, &first.headers).filter(is_same_server);
    let uri = uri.ok_or_else(|| failed("which names no result at the same server: add a rule for 303"))?;
    let method = Method::GET;
    let headers = HeaderMap::new();
    let body = Bytes::new();
    let request = WebRequest { name, target, method, uri, key, headers, content_type: None, body, answers, gate: &() };
    let mut result = client.send(request).await?;
    // Anything else may be a login page.
    let is_json = result.body.as_ref().is_some_and(|body| serde_json::from_slice::<IgnoredAny>(body).is_ok());
    if !(result.status.is_success() && is_json) {
        return Err(failed(&format!("where GET finds no JSON result, with status {}", result.status.as_u16())));
    }
    result.headers.extend(first.headers);
    Ok(result)
}

/// The start of an error's body, or the target of a redirect without its query.
fn excerpt(reply: &WebResponse) -> String {
    let location = reply.headers.get(header::LOCATION).and_then(|value| value.to_str().ok()?.split('?').next());
    let bytes = location.map(str::as_bytes).or(reply.body.as_deref()).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(QUICK_BYTES)]);
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() { text } else { format!(": {}", shorten(&text, EXCERPT_BYTES)) }
}

/// Whether a successful reply to a JSON request is a web page, as proxies and gateways send for a login.
///
/// Flask and Express call any text `text/html`, even "ok". So the body must begin with a tag too.
fn is_stray_page(shape: &Shape, reply: &WebResponse) -> bool {
    if shape.encoding != Encoding::Json || !reply.status.is_success() {
        return false;
    }
    let content_type = reply.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
    if !["text/html", "application/xhtml+xml"].iter().any(|html| media_type.eq_ignore_ascii_case(html)) {
        return false;
    }
    // Before its first tag, a page may have white space and a byte-order mark.
    reply.body.as_ref().is_none_or(|body| body.iter().find(|byte| byte.is_ascii_graphic()) == Some(&b'<'))
}

fn kept_headers(undo: &Shape, uri: &Uri, headers: &HeaderMap) -> NamedTexts {
    let kept = undo.needed_headers().into_iter().filter_map(|name| {
        let text = match name {
            LOCATION => location(uri, headers)?.path_and_query()?.to_string(),
            _ => str::from_utf8(headers.get(name)?.as_bytes()).ok()?.to_owned(),
        };
        (text.len() <= MAX_KEPT_HEADER).then(|| (name.to_owned(), text))
    });
    kept.collect()
}

impl WebRules {
    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the request has taken effect.
    pub async fn attempt(&self, client: &impl WebClient, attempt: Attempt<'_>) -> Result<Heard, NotAnswered> {
        let Attempt { step, kind, form, references, undoes, gate } = attempt;
        let form = form.cloned().unwrap_or_else(|| released_form(&self.form.key_header, self.form.digest));
        let is_undo = undoes.is_some();
        let has_changed = form.digest != self.form.digest;
        let (name, shape) = if is_undo { ("undo", &self.undo) } else { ("action", &self.action) };
        let inputs = match resolved(client, step, &form, references.cloned()).await? {
            Ok(step) => Arc::new((step, form)),
            Err(problem) if is_undo || kind == StepKind::Retriable => {
                return Ok(Heard::Hopeless(unsendable(name, &problem)));
            }
            // Each attempt has the same payload and results, so none was sent.
            Err(problem) => {
                return Ok(Heard::Final(Answer::Refused(Reason::refused(problem, "INVALID_REFERENCE", false))));
            }
        };
        let undo = self.undo.as_ref().filter(|_| !is_undo && kind == StepKind::Step);
        let mut done = Done { body: Some(Vec::new()), ..Done::default() };
        if let Some(shape) = shape {
            let Filled { uri, key, headers, body } = match build(client, shape, &inputs, undoes).await? {
                Ok(filled) => filled,
                // Not a refusal: an earlier attempt may have been sent with another configuration.
                Err(problem) => return Ok(Heard::Hopeless(unsendable(name, &problem))),
            };
            let target = &shape.target;
            let answers = &shape.answers;
            let content_type = shape.content_type();
            let key = &key;
            let method = target.method.clone();
            let asked = uri.clone();
            if is_undo {
                gate.record_undo(&method, &uri, &body);
            }
            let request = WebRequest { name, target, method, uri, key, headers, content_type, body, answers, gate };
            let reply = exchange(client, request).await?;
            let shared = Arc::clone(shape);
            let bytes = reply.body.as_ref().filter(|_| answers.reads_body(reply.status)).map_or(0, Bytes::len);
            let (reading, reply) = run(client, bytes, move || (shared.answers.read(&reply), reply)).await?;
            if reading.meaning == Meaning::Done && reading.is_by_default && is_stray_page(shape, &reply) {
                let (host, port, status) = (&target.host, target.port, reply.status.as_u16());
                let text = format!(
                    "the {name} at {host} port {port} answered with an HTML page, which may be a login or an error. If it \
                     means success, add {{ status = [{status}], means = \"done\" }} to {name}_replies"
                );
                return Err(ErrorReply::wrap(text, ""));
            }
            if reading.meaning != Meaning::Done {
                let status = reply.status.as_u16();
                let mut head =
                    format!("the {name} at {} port {} answered with status {status}", target.host, target.port);
                let mut error_kind = match status {
                    401 => ErrorKind::Unauthorized,
                    429 => ErrorKind::RateLimited,
                    _ => ErrorKind::Other,
                };
                if reading.meaning == Meaning::Pending && self.not_processed.contains(&status) {
                    return Ok(Heard::TurnedAway(error_reply(error_kind, head + &excerpt(&reply))));
                }
                if answers.is_unlisted(reply.status) && kind != StepKind::Retriable {
                    head += if is_undo { NOT_IN_UNDONE } else { NOT_IN_REFUSE };
                    error_kind = if is_undo { ErrorKind::UnlistedUndo } else { ErrorKind::UnlistedRefusal };
                }
                return not_done(&head, error_kind, kind, has_changed, &reading, &reply);
            }
            done.headers = undo.map(|undo| kept_headers(undo, &asked, &reply.headers)).unwrap_or_default();
            done.body = reply.body.map(Into::into);
        }
        if let Some(undo) = undo {
            let built = build(client, undo, &inputs, Some(done.clone())).await?;
            done.undo_problem = built.err().map(|problem| unsendable("undo", &problem));
        }
        Ok(Heard::Final(Answer::Done(done)))
    }

    /// As [`WebService::act`](crate::WebService::act).
    ///
    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the step has taken effect.
    pub async fn act(&self, client: &impl WebClient, step: &WebStep) -> Result<WebReply, NotAnswered> {
        Ok(match self.attempt(client, Attempt::alone(step.clone(), None)).await?.into_answer()? {
            Answer::Done(done) => WebReply::Done(done.body),
            Answer::Refused(reason) => WebReply::Refused(reason),
        })
    }

    /// As [`WebService::undo`](crate::WebService::undo).
    ///
    /// # Errors
    /// [`NotAnswered`] unless it is undone.
    pub async fn undo(&self, client: &impl WebClient, step: &WebStep, result: &[u8]) -> Result<(), NotAnswered> {
        let done = Done { body: Some(result.into()), ..Done::default() };
        self.attempt(client, Attempt::alone(step.clone(), Some(done))).await?.into_answer().map(drop)
    }
}

fn not_done(
    head: &str,
    error_kind: ErrorKind,
    kind: StepKind,
    has_changed: bool,
    reading: &Reading,
    reply: &WebResponse,
) -> Result<Heard, NotAnswered> {
    let status = reply.status;
    let Reading { meaning, is_by_default, found } = reading;
    let text = || format!("{head}{}", found.clone().unwrap_or_else(|| excerpt(reply)));
    match meaning {
        Meaning::Park => Ok(Heard::Hopeless(text())),
        Meaning::Refused if kind == StepKind::Retriable => Ok(Heard::Rejected(ErrorReply::wrap(
            format!("a retriable step must succeed in the end, but {}", text()),
            "",
        ))),
        Meaning::Refused => {
            let text = String::from_utf8_lossy(reply.body.as_deref().unwrap_or_default());
            let text = if text.trim().is_empty() { format!("status {status}") } else { text.trim().to_owned() };
            let reason = Reason::refused(text, status.as_str(), false);
            Ok(match status.as_u16() {
                400 | 409 | 422 if has_changed => Heard::Doubtful(reason, Doubt::OtherRequest),
                422 if *is_by_default => Heard::Doubtful(reason, Doubt::StillRunning),
                _ => Heard::Final(Answer::Refused(reason)),
            })
        }
        _ if REJECTIONS.contains(&status.as_u16()) => Ok(Heard::Rejected(error_reply(error_kind, text()))),
        Meaning::Pending | Meaning::Done => Err(error_reply(error_kind, text())),
    }
}
