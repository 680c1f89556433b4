//! [`Participants`]: inquiries about branches in doubt, callers that go away, and shutdown.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tonic::{Code, Request};
use verdict_client::{BranchId, ClusterId, Conclusion, LogTime, ResourceName, Verdict, Vote, Xid, wire::ToWire};
use verdict_participant::{
    InquiryOptions, NotAnswered, OnePhase, ParticipantOptions, Participants, Prepare, ResourceManager, Settle, Settled,
    Stamp, Voted, memory::Memory, rules::Record,
};
use verdict_proto::v1::{self, branch_instruction, error_detail::Code as Detail, participant_server::Participant};

use crate::common::{
    Seats,
    cluster::{Answer, Node, dead, fails, options},
};

const STAMP: Stamp = Stamp { cluster: ClusterId([7; 16]), incarnation: 1, term: 1, horizon: LogTime::from_millis(1) };

fn branch(n: u64) -> BranchId {
    BranchId { xid: Xid::new(LogTime::from_millis(1_700_000_000_000), 0, n), number: 1 }
}

fn seats() -> ResourceName {
    "seats".try_into().unwrap()
}

fn prepare(n: u64) -> Prepare {
    let payload = Bytes::from_static(b"one seat");
    Prepare {
        stamp: STAMP,
        branch: branch(n),
        resource: seats(),
        payload,
        vote_timeout: Duration::from_secs(9),
        credential: None,
        step: None,
    }
}

fn fast_inquiries() -> ParticipantOptions {
    let inquiry = InquiryOptions {
        inquire_after: Duration::from_millis(100),
        sweep_every: Duration::from_millis(20),
        deadline: Duration::from_millis(400),
        max_concurrent: 4,
    };
    ParticipantOptions { inquiry, ..ParticipantOptions::default() }
}

fn instruct(instruction: branch_instruction::Instruction) -> Answer {
    Answer::Instruction(v1::BranchInstruction {
        instruction: instruction.into(),
        retry_after_ms: 30,
        stamp: Some(STAMP.to_wire()),
    })
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(10), wait).await.is_ok(), "not within 10 s: {what}");
}

#[tokio::test]
async fn a_participant_asks_about_a_branch_in_doubt_until_it_gets_an_outcome() {
    for (outcome, record, confirmed) in [
        (branch_instruction::Instruction::Commit, Record::Committed, 1),
        (branch_instruction::Instruction::Rollback, Record::RolledBack, 0),
    ] {
        let node = Node::start(move |before| match before {
            0 => fails(Code::Unavailable, Detail::NotLeader, None, 10),
            1 | 2 => instruct(branch_instruction::Instruction::Wait),
            3 => instruct(branch_instruction::Instruction::Unspecified),
            _ => instruct(outcome),
        });
        let memory = Memory::new(Seats::default());
        // As if the process that prepared it had died.
        assert_eq!(memory.open().prepare(prepare(1)).await.unwrap().vote, Vote::Prepared);
        let verdict = Verdict::new(options(&[node.address])).unwrap();
        let participants = Participants::start([(seats(), Arc::new(memory.open()) as _)], verdict, fast_inquiries());
        eventually("settled", || memory.record(branch(1)) == Some(record)).await;
        assert_eq!((memory.service().reserved, memory.service().confirmed), (0, confirmed));
        let calls = node.call_count();
        assert!(calls >= 5);
        assert!(node.xids().iter().all(|xid| *xid == branch(1).xid));
        participants.stop().await;
    }
}

#[tokio::test]
async fn a_branch_settled_in_time_needs_no_inquiry_and_one_without_an_answer_stays_prepared() {
    let node = Node::start(|_| instruct(branch_instruction::Instruction::Rollback));
    let memory = Memory::new(Seats::default());
    let manager = memory.open();
    let mut slow_inquiries = fast_inquiries();
    slow_inquiries.inquiry.inquire_after = Duration::from_secs(60);
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let (counted, sweeps) = Counted::new(memory.open());
    let participants = Participants::start([(seats(), Arc::new(counted) as _)], verdict, slow_inquiries);
    manager.prepare(prepare(1)).await.unwrap();
    sweeps.acquire_many(10).await.unwrap().forget();
    let settle = Settle { stamp: STAMP, branch: branch(1), resource: seats(), payload: Bytes::new() };
    assert_eq!(manager.commit(settle).await.unwrap(), Settled::DONE);
    participants.stop().await;
    assert_eq!(node.call_count(), 0);

    manager.prepare(prepare(2)).await.unwrap();
    let (counted, sweeps) = Counted::new(memory.open());
    let verdict = Verdict::new(options(&[dead()])).unwrap();
    let participants = Participants::start([(seats(), Arc::new(counted) as _)], verdict, fast_inquiries());
    // Sweeps continue while the cluster is unreachable.
    let swept = tokio::time::timeout(Duration::from_secs(20), sweeps.acquire_many(12)).await.unwrap();
    drop(swept);
    assert_eq!(memory.record(branch(2)), Some(Record::Prepared));
    participants.stop().await;
}

/// Adds a permit to `sweeps` for each sweep.
#[derive(Debug)]
struct Counted<M> {
    manager: M,
    sweeps: Arc<Semaphore>,
}

impl<M> Counted<M> {
    fn new(manager: M) -> (Self, Arc<Semaphore>) {
        let sweeps = Arc::new(Semaphore::new(0));
        (Self { manager, sweeps: sweeps.clone() }, sweeps)
    }
}

#[tonic::async_trait]
impl<M: ResourceManager> ResourceManager for Counted<M> {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.manager.prepare(request).await
    }
    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.manager.commit(request).await
    }
    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.manager.rollback(request).await
    }
    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.manager.commit_one_phase(request).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.sweeps.add_permits(1);
        self.manager.recover(limit).await
    }
}

/// Waits for a permit of `gate` before it prepares. Panics on commit.
#[derive(Debug)]
struct Gated<M> {
    manager: M,
    started: Arc<Semaphore>,
    gate: Arc<Semaphore>,
}

#[tonic::async_trait]
impl<M: ResourceManager> ResourceManager for Gated<M> {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.started.add_permits(1);
        self.gate.acquire().await.unwrap().forget();
        self.manager.prepare(request).await
    }
    async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
        panic!("a bug in the service")
    }
    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.manager.rollback(request).await
    }
    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.manager.commit_one_phase(request).await
    }
    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.manager.recover(limit).await
    }
}

#[tokio::test]
async fn requests_complete_without_their_callers_and_stop_waits_for_them() {
    let memory = Memory::new(Seats::default());
    let (started, gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let gated = Gated { manager: memory.open(), started: started.clone(), gate: gate.clone() };
    let verdict = Verdict::new(options(&[dead()])).unwrap();
    let limited = ParticipantOptions { in_flight: 2, ..ParticipantOptions::default() };
    let participants = Participants::start([(seats(), Arc::new(gated) as _)], verdict, limited);
    let handlers = participants.handlers();

    for n in 1..=2 {
        // Drops the call, as tonic does at its deadline.
        let call = handlers.prepare(Request::new(prepare(n).to_wire()));
        let started = started.acquire();
        tokio::select! {
            biased;
            _ = call => panic!("the gate is closed"),
            permit = started => permit.unwrap().forget(),
        }
    }
    let full = handlers.prepare(Request::new(prepare(3).to_wire())).await.unwrap_err();
    assert_eq!(full.code(), Code::ResourceExhausted);

    let stopping = tokio::spawn(participants.stop());
    let refused = tokio::time::timeout(Duration::from_secs(9), async {
        loop {
            let refused = handlers.prepare(Request::new(prepare(3).to_wire())).await.unwrap_err();
            if refused.code() == Code::Unavailable {
                return refused;
            }
            tokio::task::yield_now().await;
        }
    });
    assert!(refused.await.unwrap().message().contains("stopping"));
    assert!(!stopping.is_finished());
    gate.add_permits(2);
    stopping.await.unwrap();
    assert_eq!(memory.record(branch(1)), Some(Record::Prepared));
    assert_eq!(memory.record(branch(2)), Some(Record::Prepared));
    assert_eq!(memory.record(branch(3)), None);
}

#[tokio::test]
async fn invalid_requests_and_panics_have_different_errors() {
    let memory = Memory::new(Seats::default());
    let gated =
        Gated { manager: memory.open(), started: Arc::new(Semaphore::new(0)), gate: Arc::new(Semaphore::new(0)) };
    let verdict = Verdict::new(options(&[dead()])).unwrap();
    let participants = Participants::start([(seats(), Arc::new(gated) as _)], verdict, ParticipantOptions::default());
    let handlers = participants.handlers();

    let good = prepare(1).to_wire();
    let other = v1::PrepareRequest { resource: "wallet".to_owned(), ..good.clone() };
    let status = handlers.prepare(Request::new(other)).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    assert!(status.message().contains("no resource wallet here, only seats"), "{status}");
    for (invalid, expected) in [
        (v1::PrepareRequest { stamp: None, ..good.clone() }, "stamp is missing"),
        (v1::PrepareRequest { branch: None, ..good.clone() }, "branch is missing"),
        (v1::PrepareRequest { branch: Some(v1::BranchId::default()), ..good.clone() }, "an xid is 16 bytes"),
        (v1::PrepareRequest { resource: "Seats!".to_owned(), ..good.clone() }, "a resource name is"),
    ] {
        let status = handlers.prepare(Request::new(invalid)).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains(expected), "{status}");
    }
    let settle = Settle { stamp: STAMP, branch: branch(1), resource: seats(), payload: Bytes::new() };
    let status = handlers.commit(Request::new(settle.clone().to_wire())).await.unwrap_err();
    assert_eq!(status.code(), Code::Internal);
    // After a panic, other requests still work.
    assert!(handlers.rollback(Request::new(settle.to_wire())).await.is_ok());
    participants.stop().await;
}

#[tokio::test]
async fn without_tls_only_callers_on_this_machine_are_answered() {
    for (caller, insecure, is_answered) in [
        ("127.0.0.1:9", false, true),
        ("[::ffff:127.0.0.1]:9", false, true),
        ("192.0.2.1:9", false, false),
        ("192.0.2.1:9", true, true),
    ] {
        let verdict = Verdict::new(verdict_client::Options { insecure, ..options(&[dead()]) }).unwrap();
        let manager = Arc::new(Memory::new(Seats::default()).open());
        let participants = Participants::start([(seats(), manager as _)], verdict, ParticipantOptions::default());
        let mut request = Request::new(prepare(1).to_wire());
        let remote_addr = Some(caller.parse().unwrap());
        request.extensions_mut().insert(tonic::transport::server::TcpConnectInfo { local_addr: None, remote_addr });
        let refusal = participants.handlers().prepare(request).await.err().map(|status| status.code());
        assert_eq!(refusal, (!is_answered).then_some(Code::PermissionDenied), "{caller}");
    }
}
