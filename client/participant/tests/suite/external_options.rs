//! The options of an external step: what an abort sends, and when the step is parked.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use verdict_client::{StepContext, Verdict, Vote, wire::ToWire as _};
use verdict_participant::{
    DoNotRetry, Done, ExternalHandler, ExternalStep, Journal, OnePhase, ParticipantOptions, Participants, Prepare,
    ProviderError, ResourceManager, Settle, StepCall, StepError,
    sqlite::{BranchTable, TableOptions},
};
use verdict_proto::v1::participant_server::Participant as _;

use crate::common::{
    cluster::{dead, options},
    tables::{one_phase, prepare, settle, unanswered},
};

const LOST: &str = r#""lost""#;

/// The input names the error of each request.
#[derive(Clone)]
struct Provider {
    folder: Arc<tempfile::TempDir>,
    sent: Arc<Mutex<Vec<&'static str>>>,
}

impl Provider {
    fn new() -> Self {
        Self { folder: Arc::new(tempfile::tempdir().unwrap()), sent: Arc::default() }
    }

    fn open(&self) -> ExternalStep<BranchTable, Self> {
        let table = BranchTable::open(self.folder.path().join("a.db"), Journal, TableOptions::default());
        ExternalStep::new(table.unwrap(), self.clone())
    }

    fn execute(&self, sql: &str) -> usize {
        rusqlite::Connection::open(self.folder.path().join("a.db")).unwrap().execute(sql, []).unwrap()
    }

    fn send(&self, what: &'static str, input: &str) -> ProviderError {
        self.sent.lock().push(what);
        if input == "closed" { DoNotRetry::because(input) } else { input.into() }
    }
}

#[tonic::async_trait]
impl ExternalHandler for Provider {
    type Input = String;

    async fn connect(&self, step: &StepCall<String>) -> Result<(), ProviderError> {
        let error = self.send("connect", &step.input);
        if step.input == "down" { Err(error) } else { Ok(()) }
    }

    async fn call(&self, step: &StepCall<String>) -> Result<Done, StepError<ProviderError>> {
        Err(self.send("call", &step.input).into())
    }

    async fn undo(&self, step: &StepCall<String>) -> Result<(), ProviderError> {
        assert_eq!(step.raw_own_result(), None);
        Err(self.send("undo", &step.input))
    }
}

fn run(input: &'static str) -> Prepare {
    Prepare { step: Some(StepContext::default()), ..prepare(1, input) }
}

fn undo(input: &'static str) -> Settle {
    Settle { payload: input.into(), ..settle(1) }
}

#[tokio::test]
async fn a_step_that_never_connected_is_not_called() {
    let (provider, down) = (Provider::new(), r#""down""#);
    let step = provider.open();
    assert_eq!(unanswered(step.prepare(run(down)).await), "down");
    step.rollback(undo(down)).await.unwrap();
    assert_eq!(step.prepare(run(down)).await.unwrap().vote, Vote::Refused);
    assert_eq!(*provider.sent.lock(), ["connect"]);
}

#[tokio::test]
async fn without_an_undo_an_abort_calls_nothing() {
    let provider = Provider::new();
    let step = provider.open().without_undo();
    unanswered(step.prepare(run(LOST)).await);
    unanswered(step.prepare(run(LOST)).await);
    for _ in 0..2 {
        assert_eq!(step.rollback(undo(LOST)).await.unwrap().reason.unwrap().text, "VERDICT_NO_UNDO");
    }
    assert_eq!(step.prepare(run(LOST)).await.unwrap().vote, Vote::Refused);
    assert_eq!(*provider.sent.lock(), ["connect", "call", "call"]);
}

#[tokio::test]
async fn a_safe_undo_needs_no_answer() {
    let provider = Provider::new();
    let step = provider.open().safe_undo();
    unanswered(step.prepare(run(LOST)).await);
    unanswered(step.rollback(undo(LOST)).await);
    step.prepare(run(LOST)).await.unwrap();
    unanswered(step.rollback(undo(LOST)).await);
    assert_eq!(*provider.sent.lock(), ["connect", "call", "undo", "undo"]);
}

#[tokio::test]
async fn a_pivot_needs_its_answer() {
    let provider = Provider::new();
    let step = provider.open().without_undo();
    for fence in [false, true] {
        let pivot = OnePhase { step: Some(StepContext::default()), ..one_phase(1, LOST, fence) };
        unanswered(step.commit_one_phase(pivot).await);
    }
    assert_eq!(*provider.sent.lock(), ["call", "call"]);
}

#[tokio::test]
async fn an_expired_key_is_not_sent() {
    let provider = Provider::new();
    let assert_expired = |text: String| assert!(text.starts_with("VERDICT_PARK: the key "), "{text}");
    let soon_expired = async || {
        tokio::time::sleep(Duration::from_millis(100)).await;
        provider.open().key_lifetime(Duration::from_millis(90))
    };
    assert_eq!(unanswered(provider.open().prepare(run(LOST)).await), "lost");
    assert_expired(unanswered(soon_expired().await.prepare(run(LOST)).await));

    // An intention of an earlier release counts from its next attempt.
    assert_eq!(provider.execute("UPDATE verdict_branch SET result = x''"), 1);
    assert_eq!(unanswered(provider.open().prepare(run(LOST)).await), "lost");
    assert_expired(unanswered(soon_expired().await.prepare(run(LOST)).await));

    // An intention from 1970. The undo has a time of its own.
    provider.execute("UPDATE verdict_branch SET result = x'7801' WHERE number = 0x80000001");
    assert_expired(unanswered(provider.open().rollback(undo(LOST)).await));
    assert_eq!(unanswered(provider.open().safe_undo().rollback(undo(LOST)).await), "lost");
    assert_expired(unanswered(soon_expired().await.rollback(undo(LOST)).await));
    assert_eq!(*provider.sent.lock(), ["connect", "call", "call", "undo"]);
}

#[tokio::test]
async fn attempts_start_anew_after_parking() {
    let step = Provider::new().open().attempts(2).safe_undo();
    let replies = ["lost", "VERDICT_PARK: attempt 2 was the last: lost"];
    for reply in replies.repeat(2) {
        assert_eq!(unanswered(step.prepare(run(LOST)).await), reply.replace("PARK", "PARK_UNTIL_ABORT"));
    }
    for reply in replies {
        assert_eq!(unanswered(step.rollback(undo(LOST)).await), reply);
    }
}

#[tokio::test]
async fn do_not_retry_parks_a_step_and_a_quoted_marker_does_not() {
    for (input, reply) in [
        (r#""closed""#, "VERDICT_PARK_AND_UNDO_EARLIER: closed"),
        (r#""VERDICT_PARK: quoted""#, "error: VERDICT_PARK: quoted"),
    ] {
        let step: Arc<dyn ResourceManager> = Arc::new(Provider::new().open().safe_undo().undo_earlier_when_parked());
        let verdict = Verdict::new(options(&[dead()])).unwrap();
        let participants = Participants::start([(run(input).resource, step)], verdict, ParticipantOptions::default());
        let handlers = participants.handlers();
        assert_eq!(
            handlers.prepare(tonic::Request::new(run(input).to_wire())).await.unwrap_err().message(),
            reply.replace("AND_UNDO_EARLIER", "UNTIL_ABORT")
        );
        assert_eq!(handlers.rollback(tonic::Request::new(undo(input).to_wire())).await.unwrap_err().message(), reply);
    }
}
