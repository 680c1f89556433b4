//! The participants run in this process, so the command of `--run` only sleeps.

#![allow(clippy::unwrap_used, reason = "a test")]

use clap::Parser;
use tonic::Status;
use verdict_client::{BranchId, Conclusion, Options, Verdict};
use verdict_participant::{
    NotAnswered, OnePhase, ParticipantOptions, Participants, Prepare, Reservation, Settle, Settled, Voted,
    memory::{Memory, MemoryManager, MemoryService},
};

use super::*;

#[derive(Clone, Debug)]
struct Rooms;

impl MemoryService for Rooms {
    fn reserve(&mut self, _: BranchId, _: &[u8]) -> Reservation {
        Reservation::Reserved
    }

    fn confirm(&mut self, _: BranchId, _: &[u8]) {}

    fn cancel(&mut self, _: BranchId, _: &[u8]) {}
}

#[derive(Debug)]
pub(super) enum Fault {
    None,
    RejectsStamps,
    OmitsReasons,
    LacksFence,
    /// CommitOnePhase goes to this server.
    OnePhaseAt(Arc<dyn ResourceManager>),
}

#[derive(Debug)]
struct Faulty {
    manager: MemoryManager<Rooms>,
    fault: Fault,
}

pub(super) fn participant(fault: Fault) -> Arc<dyn ResourceManager> {
    Arc::new(Faulty { manager: Memory::new(Rooms).open(), fault })
}

fn error_reply(status: Status) -> NotAnswered {
    NotAnswered::Unavailable { what: "answered with an error".to_owned(), source: Some(Box::new(status)) }
}

#[tonic::async_trait]
impl ResourceManager for Faulty {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let voted = self.manager.prepare(request).await?;
        match self.fault {
            Fault::RejectsStamps => Err(error_reply(Status::failed_precondition("another cluster"))),
            Fault::OmitsReasons => Ok(Voted { reason: None, ..voted }),
            _ => Ok(voted),
        }
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.manager.commit(request).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.manager.rollback(request).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        match &self.fault {
            Fault::LacksFence if request.fence => Err(error_reply(Status::unimplemented("no fence"))),
            Fault::OnePhaseAt(server) => server.commit_one_phase(request).await,
            _ => self.manager.commit_one_phase(request).await,
        }
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.manager.recover(limit).await
    }
}

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    check: ParticipantCheck,
}

fn command() -> ParticipantCheck {
    Arguments::parse_from(["check", "http://unused", "--payload", "room 7", "--run", "exec sleep 600"]).check
}

async fn printed(fault: impl Fn() -> Fault) -> String {
    let (mut views, mut lines) = (Vec::new(), Vec::new());
    let record = |view| {
        views.push(view);
        lines.extend(report::last_case(&views));
        Ok(())
    };
    command().check_all(|| participant(fault()), record).await.unwrap();
    format!("{}\n{}", lines.join("\n"), report::summary(&views))
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(*part), "{part:?} is missing in:\n{text}");
    }
}

#[tokio::test]
async fn inquiries_are_checked_only_on_request() {
    let text = printed(|| Fault::None).await;
    assert_contains(&text, &["ok       OnePhaseCommitsOnce", "skipped  Inquire: it needs --inquire", ", 0 failed"]);
}

#[tokio::test]
async fn a_failure_shows_the_request_the_status_and_the_rule() {
    let text = printed(|| Fault::RejectsStamps).await;
    assert_contains(&text, &["without a stamp", "> Prepare ", "payload \"room 7\"", "incarnation 2, term 5"]);
    assert_contains(&text, &["< gRPC status FAILED_PRECONDITION, message \"another cluster\""]);
    assert_contains(&text, &[Case::CommitAndRollback.rule()]);
}

#[tokio::test]
async fn the_first_cause_is_named_instead_of_its_consequences() {
    let text = printed(|| Fault::RejectsStamps).await;
    assert_contains(&text, &["FAILED   CommitAndRollback", "they need CommitAndRollback to pass", ", 1 failed"]);
    assert!(text.lines().count() < 12, "{text}");

    let text = printed(|| Fault::OmitsReasons).await;
    assert_contains(&text, &["REFUSED must have a reason", "RollbackTwice failed in the same way"]);
}

#[tokio::test]
async fn an_unimplemented_commit_in_one_phase_is_skipped() {
    // Neither server has the call.
    let grpc = MockNode::start().await.unwrap();
    let json = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = [format!("http://{}", grpc.address), format!("http+json://{}", json.local_addr().unwrap())];
    tokio::spawn(axum::serve(json, axum::Router::<()>::new()).into_future());
    for address in addresses {
        let servers = GrpcTransport::default().participants(&BTreeMap::from([(command().resource, address)])).unwrap();
        let server = servers.into_values().next().unwrap();
        let text = printed(|| Fault::OnePhaseAt(Arc::clone(&server))).await;
        assert_eq!(text.matches(ONE_PHASE).count(), ONE_PHASE_CASES.len(), "{text}");
        assert_contains(&text, &["ok       DeletedTombstone", ", 0 failed"]);
    }
}

#[tokio::test]
async fn a_commit_in_one_phase_without_its_fence_fails() {
    let text = printed(|| Fault::LacksFence).await;
    assert_contains(&text, &["FAILED   FenceBeforeOnePhase", "< gRPC status UNIMPLEMENTED"]);
}

#[tokio::test]
async fn a_participant_that_inquires_passes() {
    let (check, manager, node) = (command(), participant(Fault::None), MockNode::start().await.unwrap());
    let verdict = Verdict::new(Options::new([node.address.to_string()])).unwrap();
    let managers = [(check.resource.clone(), Arc::clone(&manager))];
    let participants = Participants::start(managers, verdict, ParticipantOptions::default());
    let view = check.check_inquiry(manager, &node, inquiry::TIMEOUT).await.unwrap();
    assert!(view.passed, "{view:?}");
    participants.stop().await;
}

#[tokio::test]
async fn a_participant_that_never_inquires_fails() {
    let node = MockNode::start().await.unwrap();
    let view = command().check_inquiry(participant(Fault::None), &node, Duration::ZERO).await.unwrap();
    assert_contains(&report::last_case(&[view]).unwrap(), &["FAILED   Inquire", "no Inquire arrived"]);
}
