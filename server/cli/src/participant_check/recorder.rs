//! [`Recorder`], which keeps the calls of a case and their replies for the report.

use std::{error::Error as _, sync::Arc};

use parking_lot::Mutex;
use serde::Serialize;
use tonic::{Code, Status};
use verdict_client::{BranchId, Conclusion, Reason, wire::ToWire as _, wire::code_name, with_causes};
use verdict_participant::{ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Stamp, Voted};

/// A call and its reply, as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Exchange {
    pub(super) sent: String,
    pub(super) reply: String,
}

/// Passes calls on to a participant, and records them in the order of their replies.
#[derive(Debug)]
pub(super) struct Recorder {
    pub(super) participant: Arc<dyn ResourceManager>,
    calls: Mutex<Vec<Exchange>>,
    /// Whether the participant implements CommitOnePhase. Its first reply decides, so a partial implementation fails.
    has_one_phase: Mutex<Option<bool>>,
}

impl Recorder {
    /// `has_one_phase` is what earlier cases have found.
    pub(super) fn new(participant: Arc<dyn ResourceManager>, has_one_phase: Option<bool>) -> Self {
        Self { participant, calls: Mutex::default(), has_one_phase: Mutex::new(has_one_phase) }
    }

    pub(super) fn has_one_phase(&self) -> Option<bool> {
        *self.has_one_phase.lock()
    }

    pub(super) fn record(&self, sent: impl Into<String>, reply: impl Into<String>) {
        self.calls.lock().push(Exchange { sent: sent.into(), reply: reply.into() });
    }

    pub(super) fn take_calls(&self) -> Vec<Exchange> {
        std::mem::take(&mut *self.calls.lock())
    }

    fn record_reply<T>(&self, sent: String, reply: &Result<T, NotAnswered>, describe: impl FnOnce(&T) -> String) {
        self.record(sent, reply.as_ref().map_or_else(describe_error, describe));
    }
}

#[tonic::async_trait]
impl ResourceManager for Recorder {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let sent = describe_request("Prepare", request.branch, &request.payload, request.stamp);
        let reply = self.participant.prepare(request).await;
        self.record_reply(sent, &reply, |voted| with_reason(voted.vote.to_wire().as_str_name(), voted.reason.as_ref()));
        reply
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let sent = describe_request("Commit", request.branch, &request.payload, request.stamp);
        let reply = self.participant.commit(request).await;
        self.record_reply(sent, &reply, describe_settled);
        reply
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let sent = describe_request("Rollback", request.branch, &request.payload, request.stamp);
        let reply = self.participant.rollback(request).await;
        self.record_reply(sent, &reply, describe_settled);
        reply
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let name = if request.fence { "CommitOnePhase with fence" } else { "CommitOnePhase" };
        let sent = describe_request(name, request.branch, &request.payload, request.stamp);
        let reply = self.participant.commit_one_phase(request).await;
        self.record_reply(sent, &reply, |conclusion| match conclusion {
            Conclusion::Committed(_) => "COMMITTED".to_owned(),
            Conclusion::Fenced(reason) => with_reason("FENCED", reason.as_ref()),
        });
        let is_missing = reply.as_ref().is_err_and(is_unimplemented);
        let has_one_phase = *self.has_one_phase.lock().get_or_insert(!is_missing);
        // A call that does not exist commits nothing. So a case about other calls can go on.
        if is_missing && !has_one_phase { Ok(Conclusion::Fenced(None)) } else { reply }
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        let reply = self.participant.recover(limit).await;
        self.record_reply("Recover, without a stamp".to_owned(), &reply, |prepared| {
            format!("[{}]", prepared.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
        });
        reply
    }
}

fn describe_request(name: &str, branch: BranchId, payload: &[u8], stamp: Stamp) -> String {
    format!(
        "{name} {branch}, payload {:?}, cluster {}…, incarnation {}, term {}, horizon_ms {}",
        String::from_utf8_lossy(payload),
        hex::encode(&stamp.cluster.0[..2]),
        stamp.incarnation,
        stamp.term,
        stamp.horizon.as_millis()
    )
}

fn describe_settled(settled: &Settled) -> String {
    with_reason(settled.settlement.to_wire().as_str_name(), settled.reason.as_ref())
}

fn with_reason(reply: &str, reason: Option<&Reason>) -> String {
    match reason {
        Some(reason) => format!("{reply}, reason {:?}", reason.text),
        None => reply.to_owned(),
    }
}

/// The status that the participant itself has sent. A status of the transport has a source.
fn sent_status(error: &NotAnswered) -> Option<&Status> {
    let status = error.source()?.downcast_ref::<Status>()?;
    status.source().is_none().then_some(status)
}

fn is_unimplemented(error: &NotAnswered) -> bool {
    match sent_status(error) {
        Some(status) => status.code() == Code::Unimplemented,
        None => matches!(ErrorReply::http_status(error), Some(404 | 501)),
    }
}

pub(super) fn describe_error(error: &NotAnswered) -> String {
    match sent_status(error) {
        Some(status) => format!("gRPC status {}, message {:?}", code_name(status.code()), status.message()),
        None => with_causes(error),
    }
}
