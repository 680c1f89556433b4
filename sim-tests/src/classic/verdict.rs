//! Runs the situations on Verdict: three nodes, three participants and a client, all of the production crates.
//!
//! The leader is the coordinator in the figures. Its links and the participants' rows are observed.

mod watched;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::sleep};
use tonic::transport::Server;
use verdict_client::{Clock, LogTime, Verdict, wire::millis};
use verdict_engine::{Databases, Environment, Node, Options, ParticipantAddress, Services};
use verdict_participant::{
    ParticipantOptions, Participants, Reservation, ResourceManager,
    memory::{Memory, MemoryService},
};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{branches_server::BranchesServer, operator_server::OperatorServer, transactions_server::TransactionsServer},
};
use verdict_protocol::{BranchId, Outcome, Reason, ResourceName};
use verdict_raft_log::{
    NodeId,
    files::{Spawn, testing::SimDisk},
};

use self::watched::{WatchedDisk, WatchedLinks, WatchedRow};
use super::{
    CRASH_DELAY, FSYNC, Figures, HOT_ROW_PAUSE, OUTAGE, PARTICIPANTS, Situation,
    observed::{Observed, commits_in_a_second},
    row::Row,
};
use crate::history::now;

const NODES: u64 = 3;
const CLUSTER: &str = "classic";
const NODE_PORT: u16 = 7100;
/// The payload of a branch that votes NO.
const NO: &str = "no";

fn node_ip(node: u64) -> IpAddr {
    Ipv4Addr::new(10, 2, 0, u8::try_from(node).expect("three")).into()
}

fn node_name(node: u64) -> String {
    format!("node-{node}")
}

fn row_ip(row: usize) -> IpAddr {
    Ipv4Addr::new(10, 2, 1, u8::try_from(row + 1).expect("three")).into()
}

fn resource(row: usize) -> ResourceName {
    PARTICIPANTS[row].try_into().expect("a short name")
}

/// What the machines share. It outlives their processes.
struct World {
    observed: Observed,
    /// Carries messages in transit.
    wire: NodeHandle,
    /// The services of the running nodes.
    services: Mutex<BTreeMap<u64, (NodeHandle, Services)>>,
    disks: BTreeMap<u64, SimDisk>,
    participants: Vec<(NodeHandle, Arc<WatchedRow>)>,
    /// The leader's number, or 0.
    leader: AtomicU64,
    /// The number of votes that the leader has received.
    votes: AtomicUsize,
    /// Notified when PREPARE is sent.
    prepare_sent: Notify,
    /// Notified when the decision is on the leader's disk.
    decided: Notify,
}

impl World {
    fn services(&self) -> MutexGuard<'_, BTreeMap<u64, (NodeHandle, Services)>> {
        self.services.lock()
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("observed", &self.observed).finish_non_exhaustive()
    }
}

/// A participant's data: nothing but the lock of its row.
#[derive(Clone, Debug)]
struct NoData;

impl MemoryService for NoData {
    fn reserve(&mut self, _: BranchId, payload: &[u8]) -> Reservation {
        if payload == NO.as_bytes() {
            return Reservation::Refused(Reason::refused("the wallet is empty", "FUNDS", false));
        }
        Reservation::Reserved
    }

    fn confirm(&mut self, _: BranchId, _: &[u8]) {}

    fn cancel(&mut self, _: BranchId, _: &[u8]) {}
}

/// Simulated time, without errors.
#[derive(Clone, Copy, Debug)]
struct TrueClock;

impl Clock for TrueClock {
    fn now(&self) -> LogTime {
        LogTime::from_millis(1_900_000_000_000 + millis(now()))
    }
}

fn options(node: u64) -> Options {
    let address = |node| (NodeId(node), format!("{}:{NODE_PORT}", node_ip(node)));
    let mut options = Options::new(CLUSTER, NodeId(node), (1..=NODES).map(address).collect());
    // The simulated disks outlive their run, so segments of the default size would add up to gigabytes.
    options.log.segment_bytes = 1 << 20;
    // Only the names are used: [`WatchedLinks`] needs no addresses.
    options.resources =
        (0..PARTICIPANTS.len()).map(|row| (resource(row), ParticipantAddress::Endpoint(String::new()))).collect();
    options
}

pub(super) fn election_max() -> Duration {
    options(1).log.election_max
}

fn client(seed: u64) -> Verdict {
    let nodes = (1..=NODES).map(|node| format!("{}:{NODE_PORT}", node_ip(node)));
    let mut options = verdict_client::Options::new(nodes);
    options.clock = Arc::new(TrueClock);
    options.seed = Some(seed);
    Verdict::new(options).expect("the addresses are right")
}

async fn node(world: Arc<World>, node: u64) {
    let environment = Environment {
        disk: Arc::new(WatchedDisk { mount: world.disks[&node].mount(), node, world: Arc::clone(&world) }),
        log_driver: Spawn::Task { write: Duration::ZERO, sync: FSYNC },
        clock: Arc::new(TrueClock),
        seed: node,
        transport: Arc::new(WatchedLinks { node, world: Arc::clone(&world) }),
        databases: Databases::new(),
        history: None,
    };
    let started = Node::start(options(node), environment).await.expect("nothing is wrong with its disk");
    let services = started.services().clone();
    let machine = Handle::current().get_node(node_name(node)).expect("it runs on it");
    world.services().insert(node, (machine, services.clone()));
    drop(tokio::spawn(async move {
        let served = Server::builder()
            .add_service(TransactionsServer::new(services.transactions()))
            .add_service(BranchesServer::new(services.branches()))
            .add_service(OperatorServer::new(services.operator()))
            .add_service(PeerServer::new(services.peer()))
            .serve(SocketAddr::new(node_ip(node), NODE_PORT))
            .await;
        served.expect("a simulated server ends with its machine");
    }));
    let mut status = started.status();
    loop {
        if status.leads() {
            world.leader.store(node, Ordering::Relaxed);
        }
        status = started.status_changed(&status).await;
    }
}

/// The process of a participant. It inquires about branches that have been prepared for long.
async fn participant(manager: Arc<WatchedRow>, row: usize) {
    let managers = [(resource(row), manager as Arc<dyn ResourceManager>)];
    let _inquiring = Participants::start(managers, client(100 + row as u64), ParticipantOptions::default());
    std::future::pending().await
}

struct Machines {
    world: Arc<World>,
    nodes: BTreeMap<u64, NodeHandle>,
    client: NodeHandle,
}

impl Machines {
    /// Starts everything, and waits until there is a leader with all its connections.
    async fn start() -> Self {
        let handle = Handle::current();
        let observed = Observed::default();
        let participants = (0..).zip(PARTICIPANTS).map(|(row, name)| {
            let manager = Memory::new(NoData).open();
            let manager = Arc::new(WatchedRow { row: Row::new(row, observed.clone()), manager });
            let machine = handle.create_node().name(name).ip(row_ip(row)).build();
            drop(machine.spawn(participant(Arc::clone(&manager), row)));
            (machine, manager)
        });
        let participants = participants.collect();
        let world = Arc::new(World {
            disks: (1..=NODES).map(|node| (node, SimDisk::new())).collect(),
            wire: handle.create_node().name("wire").ip(Ipv4Addr::new(10, 2, 3, 1).into()).build(),
            services: Mutex::default(),
            participants,
            observed,
            leader: AtomicU64::new(0),
            votes: AtomicUsize::new(0),
            prepare_sent: Notify::new(),
            decided: Notify::new(),
        });
        let mut nodes = BTreeMap::new();
        for number in 1..=NODES {
            let own = Arc::clone(&world);
            let init = move || node(Arc::clone(&own), number);
            nodes.insert(number, handle.create_node().name(node_name(number)).ip(node_ip(number)).init(init).build());
        }
        let ip = Ipv4Addr::new(10, 2, 2, 1).into();
        let client = handle.create_node().name("client").ip(ip).build();
        let machines = Self { world, nodes, client };
        // The first transaction is not measured.
        machines.commit(1, [true; 3]);
        while Figures::of(&machines.world.observed).is_none_or(|figures| figures.outcome != Outcome::Committed) {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(Duration::from_secs(1)).await;
        machines.world.observed.clear();
        machines.world.votes.store(0, Ordering::Relaxed);
        machines
    }

    /// Repeats Commit until the client receives an outcome.
    fn commit(&self, seed: u64, votes: [bool; 3]) {
        drop(self.client.spawn(async move {
            let verdict = client(seed);
            let mut transaction = verdict.transaction();
            for (row, yes) in votes.into_iter().enumerate() {
                let payload = if yes { "yes" } else { NO };
                transaction.add(resource(row), payload.into()).expect("three branches are not too many");
            }
            while transaction.commit().await.is_err() {}
        }));
    }

    /// Stops the leader for the time of the outage.
    async fn outage(&self) {
        let node = self.world.leader.load(Ordering::Relaxed);
        let leader = &self.nodes[&node];
        self.world.services().remove(&node);
        Handle::current().kill(leader.id());
        sleep(OUTAGE).await;
        Handle::current().restart(leader.id());
    }
}

/// Runs one transaction in this situation.
pub(super) async fn transaction(situation: Situation) -> Figures {
    let machines = Machines::start().await;
    let world = &machines.world;
    // Only notifications after this point count.
    let prepare_sent = world.prepare_sent.notified();
    let decided = world.decided.notified();
    machines.commit(2, situation.votes());
    match situation {
        Situation::AllYes | Situation::OneNo => sleep(Duration::from_secs(1)).await,
        Situation::CrashAfterPrepare => {
            prepare_sent.await;
            sleep(CRASH_DELAY).await;
            machines.outage().await;
        }
        Situation::CrashAfterCommit => {
            decided.await;
            machines.outage().await;
        }
    }
    // The restarted node must not change anything.
    sleep(Duration::from_secs(2)).await;
    Figures::of(&world.observed).expect("the transaction has ended")
}

/// Runs more transactions than one row can take.
pub(super) async fn hot_row() -> usize {
    let machines = Machines::start().await;
    for number in 0..500 {
        machines.commit(1_000 + number, [true; 3]);
        sleep(HOT_ROW_PAUSE).await;
    }
    sleep(Duration::from_secs(2)).await;
    commits_in_a_second(&machines.world.observed, 0)
}
