//! `verdict resource try`: whether a web service keeps the promises that sagas rely on.

use std::{io, path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use http::StatusCode;
use parking_lot::Mutex;
use rand::{TryRng as _, rngs::SysRng};
use serde::Serialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use verdict_admin::connect::ClientError;
use verdict_client::{BranchId, Clock as _, SystemClock, Xid, with_causes};
use verdict_engine::{
    WebStep,
    internal::{Answer, Attempt, Done, Heard, WebClient, WebRequest, WebResponse, idempotency_key, web_step},
};
use verdict_node::{config::load_web_services, web_services::Endpoint};
use verdict_participant::NotAnswered;
use verdict_protocol::{StepOutput, StepResult, parse_duration, shorten};
use verdict_support::{
    escape::one_line,
    output::{Format, print},
};

use super::ResourceError;

const PAUSE: Duration = Duration::from_millis(500);
const SHOWN_BYTES: usize = 120;

#[derive(Debug, Args)]
pub(crate) struct Try {
    /// Name of the service in the configuration.
    name: String,
    /// A node's configuration, or a file with only the table `[web.NAME]`.
    #[arg(long, value_name = "FILE", env = "VERDICT_CONFIG")]
    config: PathBuf,
    /// The step's payload, which the service must accept.
    #[arg(long, value_name = "TEXT")]
    payload: String,
    /// The result of an earlier step, if the requests use one. Repeat it for steps 1, 2 and so on.
    #[arg(long, value_name = "TEXT")]
    result: Vec<String>,
    /// For how long a request without a final answer is repeated.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    wait: Duration,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

#[derive(Serialize)]
struct Report {
    /// The idempotency key of the action.
    key: String,
    checks: Vec<Check>,
}

#[derive(Serialize)]
struct Check {
    promise: &'static str,
    problem: Option<String>,
}

type Reply = Result<Answer, String>;

struct Trial<'a> {
    endpoint: &'a Endpoint,
    step: WebStep,
    wait: Duration,
    /// Of each request. None if it had no reply.
    statuses: Mutex<Vec<Option<StatusCode>>>,
}

impl Try {
    pub(super) async fn run(self) -> Result<ExitCode, ResourceError> {
        let services = load_web_services(&self.config)?;
        let missing = || ResourceError::Invalid(format!("{} has no table [web.{}]", self.config.display(), self.name));
        let (name, endpoint) = services.iter().find(|(name, _)| name.as_str() == self.name).ok_or_else(missing)?;
        let result = |(number, value): (_, String)| StepResult { number, resource: name.clone(), value: value.into() };
        let results: Vec<_> = (1..).zip(self.result).map(result).collect();
        let payload = self.payload.into();
        let earlier = results.iter().map(|result| result.number).collect();
        let checked = endpoint.rules().check(&payload, None, &earlier);
        checked.map_err(|problem| ResourceError::Invalid(format!("{name}: {problem}")))?;

        let random = SysRng.try_next_u64().map_err(|error| ClientError::from(io::Error::other(error)))?;
        let xid = Xid::new(SystemClock.now(), 0, random);
        let number = results.last().map_or(1, |last| last.number + 1);
        let step = web_step(BranchId { xid, number }, payload, results);
        let key = idempotency_key(endpoint.rules().form.key, step.branch, false);
        let report =
            Report { key, checks: Trial { endpoint, step, wait: self.wait, statuses: Mutex::default() }.run().await };
        print(self.output, &report, Report::text).map_err(ClientError::from)?;
        Ok(ExitCode::from(u8::from(report.has_failed())))
    }
}

impl Trial<'_> {
    async fn run(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        let mut add = |promise, problem| checks.push(Check { promise, problem });
        if self.endpoint.rules().action.is_none() {
            add("the undo succeeds", self.undo(&Done::default()).await);
            add("a repeat of the undo succeeds", self.undo(&Done::default()).await);
            return checks;
        }
        let (mut first, mut copy) = tokio::join!(self.act(), self.act());
        if result_of(&first).is_none() {
            std::mem::swap(&mut first, &mut copy);
        }
        let Ok(Answer::Done(done)) = &first else {
            add("the action is done", Some(describe(&first)));
            return checks;
        };
        let is_too_long = done.body.as_ref().is_none_or(|body| body.len() > StepOutput::MAX_RESULT);
        add("the action is done", is_too_long.then(|| "but its reply is too long for a result".to_owned()));
        add("a copy at the same time gets the same answer", difference(&first, &copy));
        let repeat = self.act().await;
        add("a repeat gets the same answer", difference(&first, &repeat));
        if self.endpoint.rules().undo.is_none() {
            return checks;
        }
        add("the undo succeeds", self.first_undo(done).await);
        add("a repeat of the undo succeeds", self.undo(done).await);
        let late = self.act().await;
        add("a repeat of the action after the undo gets the same answer", difference(&first, &late));
        for other in [&copy, &repeat, &late].into_iter().filter(|it| difference(&first, it).is_some()) {
            if let Ok(Answer::Done(done)) = other {
                add("the undo of a different answer succeeds", self.undo(done).await);
            }
        }
        if self.endpoint.rules().is_undo_safe {
            let mut other = Trial { step: self.step.clone(), statuses: Mutex::default(), ..*self };
            other.step.branch.number += 1;
            add("the undo of a step that never ran succeeds", other.undo(&Done::default()).await);
        }
        checks
    }

    async fn act(&self) -> Reply {
        self.until_final(None).await
    }

    async fn undo(&self, done: &Done) -> Option<String> {
        self.until_final(Some(done)).await.err()
    }

    /// A status that stands for "undone already" would hide a wrong URL.
    async fn first_undo(&self, done: &Done) -> Option<String> {
        self.statuses.lock().clear();
        self.undo(done).await.or_else(|| match self.statuses.lock()[..] {
            [Some(status)] if status.is_client_error() => {
                Some(format!("its first attempt got status {}, so it has probably undone nothing", status.as_u16()))
            }
            _ => None,
        })
    }

    async fn until_final(&self, undoes: Option<&Done>) -> Reply {
        let start = Instant::now();
        let rules = self.endpoint.rules();
        loop {
            let attempt = Attempt { form: Some(&rules.form), ..Attempt::alone(self.step.clone(), undoes.cloned()) };
            match rules.attempt(self, attempt).await {
                Ok(Heard::Rejected(_) | Heard::TurnedAway(_)) | Err(_) if start.elapsed() < self.wait => {
                    sleep(PAUSE).await
                }
                heard => return heard.and_then(Heard::into_answer).map_err(|error| with_causes(&error)),
            }
        }
    }
}

impl WebClient for Trial<'_> {
    async fn send(&self, request: WebRequest<'_>) -> Result<WebResponse, NotAnswered> {
        let reply = self.endpoint.send(request).await;
        self.statuses.lock().push(reply.as_ref().ok().map(|reply| reply.status));
        reply
    }

    async fn compute<T>(&self, work: impl FnOnce() -> T + Send) -> Result<T, NotAnswered> {
        Ok(work())
    }
}

fn result_of(reply: &Reply) -> Option<&[u8]> {
    if let Ok(Answer::Done(done)) = reply { Some(done.body.as_deref().unwrap_or_default()) } else { None }
}

fn describe(reply: &Reply) -> String {
    match reply {
        Ok(Answer::Done(Done { body: result, .. })) => {
            shorten(&String::from_utf8_lossy(result.as_deref().unwrap_or_default()), SHOWN_BYTES).to_string()
        }
        Ok(Answer::Refused(reason)) => format!("a refusal ({}): {}", reason.source_code, reason.text),
        Err(error) => error.clone(),
    }
}

/// JSON is compared by its values.
fn difference(first: &Reply, other: &Reply) -> Option<String> {
    if let (Ok(Answer::Done(first)), Ok(Answer::Done(other))) = (first, other)
        && first.headers != other.headers
    {
        return Some(format!("its headers are {:?} instead of {:?}", other.headers, first.headers));
    }
    let json = |reply| serde_json::from_slice::<Value>(result_of(reply)?).ok();
    match (json(first), json(other)) {
        (Some(first @ Value::Object(_)), Some(other @ Value::Object(_))) => {
            let mut names = [&first, &other].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
            let name = names.find(|name| first.get(name) != other.get(name))?;
            let [first, other] = [&first, &other].map(|it| shorten(&it[name].to_string(), SHOWN_BYTES).to_string());
            Some(format!("{name} is {other} instead of {first}"))
        }
        (Some(first), Some(other)) if first == other => None,
        _ if other.is_err() => Some(describe(other)),
        _ => (first != other).then(|| format!("it got {}", describe(other))),
    }
}

impl Report {
    fn has_failed(&self) -> bool {
        self.checks.iter().any(|check| check.problem.is_some())
    }

    fn text(&self) -> String {
        let line = |Check { promise, problem }: &Check| match problem {
            None => format!("ok      {promise}\n"),
            Some(problem) => format!("FAILED  {promise}: {}\n", one_line(problem)),
        };
        let advice = match self.has_failed() {
            true => "Effects may be left at the service: look into its records",
            false => "Only the replies were compared: see in the service's records that each request has run once",
        };
        format!("{}\n{advice}. The action's key is {}.", self.checks.iter().map(line).collect::<String>(), self.key)
    }
}
