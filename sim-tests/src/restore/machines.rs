//! The machines of a run with a restore: nodes, two participants, and clients.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use tonic::transport::Server;
use verdict_client::{CallError, SagaOutcome, SagaStep, Verdict};
use verdict_engine::{GrpcTransport, Options, ParticipantAddress};
use verdict_participant::{
    InquiryOptions, ParticipantOptions, Participants, Reservation, ResourceManager,
    memory::{Memory, MemoryService},
};
use verdict_proto::v1::participant_server::ParticipantServer;
use verdict_protocol::{BranchId, Outcome, Reason, Xid};
use verdict_raft_log::{NodeId, files::testing::SimDisk};

use crate::{
    addresses::resource_name,
    script_nodes::{connect, node_address, serve_node},
};

pub(super) const RESTORED: u64 = 4;
pub(super) const SKEW_MS: u64 = 4_000;
pub(super) const GRACE_MS: u64 = 2_500;
const PARTICIPANTS: usize = 2;

/// Each transaction of the clients, with the outcome that they received.
pub(super) type Answers = Arc<Mutex<BTreeMap<Xid, Option<Outcome>>>>;

/// A participant's data: each transaction that reserved something, and how that ended.
#[derive(Clone, Debug, Default)]
pub(super) struct Bookings(pub(super) BTreeMap<Xid, Option<Outcome>>);

impl MemoryService for Bookings {
    fn reserve(&mut self, branch: BranchId, payload: &[u8]) -> Reservation {
        if payload == b"no" {
            return Reservation::Refused(Reason::refused("sold out", "", false));
        }
        self.0.insert(branch.xid, None);
        Reservation::Reserved
    }

    fn confirm(&mut self, branch: BranchId, _: &[u8]) {
        self.0.insert(branch.xid, Some(Outcome::Committed));
    }

    fn cancel(&mut self, branch: BranchId, _: &[u8]) {
        self.0.insert(branch.xid, Some(Outcome::Aborted));
    }
}

fn participant_address(number: usize) -> SocketAddr {
    ([10, 3, 1, u8::try_from(number + 1).expect("there are two")], 7200).into()
}

pub(super) fn start_node(node: u64, disk: &SimDisk) -> NodeHandle {
    let disk = disk.clone();
    Handle::current().create_node().ip(node_address(node).ip()).init(move || run_node(node, disk.clone())).build()
}

async fn run_node(node: u64, disk: SimDisk) {
    let members = if node == RESTORED { node..=node } else { 1..=3 };
    let members = members.map(|node| (NodeId(node), node_address(node).to_string())).collect();
    let mut options = Options::new("restored", NodeId(node), members);
    let endpoint = |number| ParticipantAddress::Endpoint(format!("http://{}", participant_address(number)));
    options.resources = (0..PARTICIPANTS).map(|number| (resource_name(number), endpoint(number))).collect();
    options.rules.max_skew_ms = SKEW_MS;
    (options.timeouts.vote_ms, options.timeouts.max_vote_ms, options.timeouts.grace_ms) = (2_000, 2_000, GRACE_MS);
    serve_node(options, disk, Arc::new(GrpcTransport::default())).await;
}

pub(super) fn start_participant(number: usize, memory: &Memory<Bookings>) -> NodeHandle {
    let (memory, ip) = (memory.clone(), participant_address(number).ip());
    Handle::current().create_node().ip(ip).init(move || run_participant(number, memory.clone())).build()
}

async fn run_participant(number: usize, memory: Memory<Bookings>) {
    let every = Duration::from_millis(500);
    let inquiry = InquiryOptions { inquire_after: every, sweep_every: every, ..InquiryOptions::default() };
    let managers = [(resource_name(number), Arc::new(memory.open()) as Arc<dyn ResourceManager>)];
    let options = ParticipantOptions { inquiry, ..ParticipantOptions::default() };
    let participants = Participants::start(managers, connect(1..=RESTORED, number as u64, 0), options);
    let service = ParticipantServer::new(participants.handlers());
    let served = Server::builder().add_service(service).serve(participant_address(number)).await;
    served.expect("a simulated server ends with its machine");
}

/// Starts transactions and sagas for ever, without waiting for earlier ones.
pub(super) async fn run_client(mut random: StdRng, answers: Answers) {
    let verdict = connect(1..=3, random.random(), random.random_range(0..SKEW_MS - 100));
    loop {
        sleep(Duration::from_millis(random.random_range(1..150))).await;
        let (is_saga, last) = (random.random_bool(0.4), if random.random_bool(0.2) { "no" } else { "yes" });
        drop(tokio::spawn(book(verdict.clone(), is_saga, last, Arc::clone(&answers))));
    }
}

pub(super) async fn book(
    verdict: Verdict,
    is_saga: bool,
    last: &'static str,
    answers: Answers,
) -> Result<Outcome, CallError> {
    let (mut saga, mut transaction) = (verdict.saga(verdict.new_xid().to_string()), verdict.transaction());
    for (number, payload) in ["yes", last].into_iter().enumerate() {
        saga.step(SagaStep::raw(resource_name(number), payload.into()))?;
        transaction.add(resource_name(number), payload.into())?;
    }
    let xid = if is_saga { saga.xid() } else { transaction.xid() };
    answers.lock().insert(xid, None);
    let outcome = if is_saga {
        match saga.run().await? {
            SagaOutcome::Committed(_) => Outcome::Committed,
            SagaOutcome::Aborted(_) => Outcome::Aborted,
        }
    } else {
        transaction.commit().await?.outcome
    };
    answers.lock().insert(xid, Some(outcome));
    Ok(outcome)
}
