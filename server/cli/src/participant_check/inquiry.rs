//! The case for Inquire, and [`MockNode`], which the participant asks in it.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{Path, State},
    routing::post,
};
use bytes::Bytes;
use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    task::JoinHandle,
    time::{Instant, sleep},
};
use tonic::{Request, Response, Status, Streaming, service::Routes};
use verdict_client::{
    BranchId, Clock as _, ClusterId, LogTime, Settlement, SystemClock, Vote, Xid,
    wire::{FromWire as _, ToWire as _},
};
use verdict_participant::{
    Prepare, ResourceManager as _, Settle, Stamp,
    conformance::{Effects, Subject},
};
use verdict_proto::v1::{
    self,
    branch_instruction::Instruction,
    branches_server::{Branches, BranchesServer},
};

use super::recorder::{Recorder, describe_error};

pub(super) const CASE: &str = "Inquire";
pub(super) const RULE: &str = "The participant inquires about each prepared branch, even after a restart, with a held_ms \
    that grows. After an error or WAIT the branch stays prepared, and the participant asks again. It applies COMMIT and \
    ROLLBACK.";
/// How long the participant may take for three inquiries about a branch.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_AFTER_MS: u64 = 500;
const STAMP: Stamp = Stamp { cluster: ClusterId([7; 16]), incarnation: 2, term: 5, horizon: LogTime::from_millis(0) };

/// Answers inquiries over gRPC and JSON, at one port of the loopback interface.
pub(super) struct MockNode {
    pub(super) address: SocketAddr,
    script: Script,
    server: JoinHandle<io::Result<()>>,
}

impl MockNode {
    pub(super) async fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let script = Script::default();
        let json: Router =
            Router::new().route("/v1/transactions/{xid}/inquire", post(inquire_with_json)).with_state(script.clone());
        let router = Routes::new(BranchesServer::new(script.clone())).into_axum_router().merge(json);
        Ok(Self { address, script, server: tokio::spawn(axum::serve(listener, router).into_future()) })
    }
}

impl Drop for MockNode {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// A branch of the case gets an error, then WAIT, then its outcome. All other branches get WAIT.
#[derive(Clone, Default)]
struct Script(Arc<Mutex<BTreeMap<BranchId, ScriptedBranch>>>);

struct ScriptedBranch {
    outcome: Instruction,
    /// The time in each inquiry so far, as it was sent.
    held: Vec<String>,
    has_outcome: bool,
    recorder: Arc<Recorder>,
}

impl Script {
    /// `None` stands for an error.
    fn reply(&self, branch: BranchId, held: String) -> Option<Instruction> {
        let mut branches = self.0.lock();
        let Some(scripted) = branches.get_mut(&branch) else { return Some(Instruction::Wait) };
        // If the time stood still, a real node would never presume an abort.
        scripted.has_outcome |= scripted.held.len() >= 2 && scripted.held[0] != held;
        let instruction = if scripted.has_outcome { scripted.outcome } else { Instruction::Wait };
        let reply = (!scripted.held.is_empty()).then_some(instruction);
        let text = reply.map_or("UNAVAILABLE", |instruction| instruction.as_str_name());
        // The first inquiries are enough to show what is wrong.
        if scripted.held.len() < 5 {
            scripted.recorder.record(format!("from the participant: Inquire {branch}, {held}"), text);
        }
        scripted.held.push(held);
        reply
    }

    /// Whether all branches have ended. Fails if one has ended too early, or if `is_late` and one has not.
    fn check_progress(&self, prepared: &[BranchId], is_late: bool) -> Result<bool, String> {
        let branches = self.0.lock();
        for (branch, scripted) in branches.iter() {
            let problem = match (prepared.contains(branch), scripted.has_outcome) {
                (false, false) => "Recover no longer lists it, although no outcome was sent",
                (true, true) if is_late => "it is still prepared, although Inquire returned its outcome",
                (true, false) if is_late => match scripted.held.len() {
                    0 => "no Inquire arrived at the address in VERDICT_NODES",
                    1 => "the participant did not inquire again after an error",
                    2 => "the participant did not inquire again after WAIT",
                    _ => "held_ms does not grow",
                },
                _ => continue,
            };
            return Err(format!("branch {branch}: {problem}"));
        }
        Ok(branches.keys().all(|branch| !prepared.contains(branch)))
    }
}

#[tonic::async_trait]
impl Branches for Script {
    type AttachStream = futures_util::stream::Empty<Result<v1::Down, Status>>;

    async fn inquire(&self, request: Request<v1::InquireRequest>) -> Result<Response<v1::BranchInstruction>, Status> {
        let v1::InquireRequest { branch, held_ms } = request.into_inner();
        let reply = self.reply(BranchId::from_wire(branch)?, format!("held_ms {held_ms}"));
        let instruction = reply.ok_or_else(|| Status::unavailable("the check fails the first inquiry: ask again"))?;
        Ok(Response::new(v1::BranchInstruction {
            instruction: instruction.into(),
            retry_after_ms: RETRY_AFTER_MS,
            stamp: Some(STAMP.to_wire()),
        }))
    }

    async fn vote(&self, _: Request<v1::VoteRequest>) -> Result<Response<v1::BranchInstruction>, Status> {
        Err(only_inquire())
    }

    async fn report_settled(
        &self,
        _: Request<v1::ReportSettledRequest>,
    ) -> Result<Response<v1::ReportSettledResponse>, Status> {
        Err(only_inquire())
    }

    async fn attach(&self, _: Request<Streaming<v1::Up>>) -> Result<Response<Self::AttachStream>, Status> {
        Err(only_inquire())
    }
}

fn only_inquire() -> Status {
    Status::unimplemented("the mock node of `verdict participant check` answers only Inquire")
}

#[derive(Deserialize)]
struct JsonInquiry {
    branch: u32,
    #[serde(default)]
    held: Value,
}

/// Like a real node, it accepts any content type.
async fn inquire_with_json(
    State(script): State<Script>,
    Path(xid): Path<String>,
    body: Bytes,
) -> Result<Json<Value>, StatusCode> {
    let xid = Xid::parse(&xid).map_err(|_| StatusCode::BAD_REQUEST)?;
    let inquiry: JsonInquiry = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let reply = script.reply(BranchId { xid, number: inquiry.branch }, format!("held {}", inquiry.held));
    let instruction = reply.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    let retry_after_ms = (instruction == Instruction::Wait).then_some(RETRY_AFTER_MS);
    Ok(Json(json!({"instruction": instruction.as_str_name(), "retry_after_ms": retry_after_ms})))
}

/// Prepares two branches, restarts the participant, and waits until its inquiries have ended both.
pub(super) async fn check(
    subject: &mut dyn Subject,
    recorder: &Arc<Recorder>,
    node: &MockNode,
    timeout: Duration,
) -> Result<(), String> {
    let resource = subject.resource();
    let payload = subject.payload(Vote::Prepared).unwrap_or_default();
    let [committed, aborted] = [1, 2].map(|random| BranchId { xid: Xid::new(SystemClock.now(), 0, random), number: 1 });
    for branch in [committed, aborted] {
        let resource = resource.clone();
        let payload = payload.clone();
        let vote_timeout = TIMEOUT;
        let request = Prepare { stamp: STAMP, branch, resource, payload, vote_timeout, credential: None, step: None };
        if !recorder.prepare(request).await.is_ok_and(|voted| voted.vote == Vote::Prepared) {
            return Err("prepare: expected PREPARED".to_owned());
        }
    }
    subject.restart().await;
    for (branch, outcome) in [(committed, Instruction::Commit), (aborted, Instruction::Rollback)] {
        let scripted = ScriptedBranch { outcome, held: Vec::new(), has_outcome: false, recorder: Arc::clone(recorder) };
        node.script.0.lock().insert(branch, scripted);
    }

    let deadline = Instant::now() + timeout;
    loop {
        let prepared = recorder.participant.recover(usize::MAX).await;
        let prepared = prepared.map_err(|error| format!("recover: {}", describe_error(&error)))?;
        if node.script.check_progress(&prepared, Instant::now() >= deadline)? {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }

    if subject.effects().await.is_some_and(|effects| effects != Effects { reserved: 0, confirmed: 1 }) {
        return Err("the participant's data: expected 0 reserved and 1 confirmed".to_owned());
    }
    // Both have ended, so a branch that ended in the other way replies with a heuristic outcome.
    let commit = Settle { stamp: STAMP, branch: committed, resource, payload };
    let rollback = Settle { branch: aborted, ..commit.clone() };
    let replies = [recorder.commit(commit).await, recorder.rollback(rollback).await];
    if replies.into_iter().all(|reply| reply.is_ok_and(|settled| settled.settlement == Settlement::Done)) {
        Ok(())
    } else {
        Err("the outcomes that Inquire had returned were sent again: expected DONE for both".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{Fault, participant},
        *,
    };

    fn script() -> (Script, BranchId) {
        let (script, branch) = (Script::default(), BranchId { xid: Xid::new(SystemClock.now(), 0, 1), number: 1 });
        let recorder = Arc::new(Recorder::new(participant(Fault::None), None));
        let scripted = ScriptedBranch { outcome: Instruction::Commit, held: Vec::new(), has_outcome: false, recorder };
        script.0.lock().insert(branch, scripted);
        (script, branch)
    }

    #[test]
    fn each_mistake_in_inquiries_is_named() {
        let (script, branch) = script();
        for (held, reply, expected) in [
            ("1", None, "again after an error"),
            ("1", Some(Instruction::Wait), "again after WAIT"),
            ("1", Some(Instruction::Wait), "does not grow"),
            ("2", Some(Instruction::Commit), "still prepared"),
        ] {
            assert!(script.check_progress(&[], false).is_err_and(|problem| problem.contains("no outcome was sent")));
            assert_eq!(script.reply(branch, held.to_owned()), reply);
            assert_eq!(script.check_progress(&[branch], false), Ok(false));
            assert!(script.check_progress(&[branch], true).is_err_and(|problem| problem.contains(expected)));
        }
        assert_eq!(script.check_progress(&[], true), Ok(true));
    }

    #[tokio::test]
    async fn inquiries_with_json_get_an_error_then_wait_then_the_outcome() {
        let (script, branch) = script();
        for (held, expected) in
            [("1s", Err(StatusCode::SERVICE_UNAVAILABLE)), ("2s", Ok(json!("WAIT"))), ("3s", Ok(json!("COMMIT")))]
        {
            let body = Bytes::from(json!({"branch": 1, "held": held}).to_string());
            let reply = inquire_with_json(State(script.clone()), Path(branch.xid.to_string()), body).await;
            assert_eq!(reply.map(|reply| reply.0["instruction"].clone()), expected);
        }
    }
}
