//! Sagas that wait: for an approval beyond the horizon, for an operator, or for a transaction of their own.
//!
//! Each scenario has a cluster of its own with a short retention, and its leader dies at random moments.

mod horizons;
mod interventions;

use std::{sync::Arc, time::Duration};

use madsim::runtime::{Handle, NodeHandle};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{CallError, SagaStep, Transaction, Verdict};
use verdict_engine::{Options, ParticipantAddress};
use verdict_participant::{TransactionHandler, TransactionStep};
use verdict_raft_log::{NodeId, files::testing::SimDisk};

use crate::{
    script_nodes::{connect, node_address, serve_node},
    script_services::{Service, Services},
    scripts::Script,
};

const I14: &str = "I14 an aborted saga undoes what took effect, the last step first";
const I27: &str = "I27 a waiting saga keeps its own records, and no others";
const I28: &str = "I28 a step by hand happens once, or is reported";
const I34: &str = "I34 a step's own transaction and a message's sender obey their saga";
/// How long after its start a transaction is behind the horizon.
const HORIZON_AFTER: Duration = Duration::from_secs(8);

pub(crate) const SCRIPTS: [Script; 4] = [
    Script {
        name: "! sagas waited beyond the horizon",
        invariant: I27,
        play: |random, _| Box::pin(horizons::scenario(random)),
    },
    Script {
        name: "! an operator undid a step by hand",
        invariant: I28,
        play: |random, _| Box::pin(interventions::by_hand(random)),
    },
    Script {
        name: "! steps had transactions of their own",
        invariant: I34,
        play: |random, _| Box::pin(interventions::own_transactions(random)),
    },
    Script {
        name: "! a step inquired out of turn",
        invariant: I14,
        play: |random, _| Box::pin(interventions::inquiry_out_of_turn(random)),
    },
];

struct World {
    verdict: Verdict,
    nodes: [(NodeHandle, SimDisk); 3],
    seats: Service,
    wallet: Service,
}

/// A step that is a transaction with one branch at the wallet.
#[derive(Debug)]
struct Move;

impl TransactionHandler for Move {
    fn run(&self, transaction: &mut Transaction, _: &[u8]) -> Result<(), CallError> {
        transaction.add(wallet(), "work".into()).map(drop)
    }

    fn undo(&self, transaction: &mut Transaction, _: &[u8]) -> Result<(), CallError> {
        transaction.add(wallet(), "work back".into()).map(drop)
    }
}

fn wallet() -> verdict_client::ResourceName {
    "wallet".try_into().expect("the name is valid")
}

fn step(resource: &str, payload: &'static str) -> SagaStep {
    SagaStep::raw(resource, payload.into())
}

impl World {
    async fn start(random: &mut StdRng, is_retention_short: bool) -> Self {
        let machine = Handle::current().create_node().ip([10, 3, 1, 1].into()).build();
        let [seats, wallet, moves] = [(); 3].map(|()| Service::new(machine.clone()));
        let seed = random.random();
        let client = machine.spawn(async move { connect(1..=3, seed, 0) }).await.expect("the machine stays up");
        let moves = moves.with_manager(Arc::new(TransactionStep::new(client, Move)));
        let services = Services([("seats", seats.clone()), ("wallet", wallet.clone()), ("moves", moves)].into());
        let nodes = [1, 2, 3].map(|node| start_node(node, &services, is_retention_short));
        let verdict = connect(1..=3, random.random(), 0);
        verdict.limits().await.expect("the cluster forms");
        Self { verdict, nodes, seats, wallet }
    }

    /// Lets some time pass. In one of two cases the leader dies meanwhile.
    async fn pass_time(&self, random: &mut StdRng) {
        sleep(Duration::from_millis(random.random_range(0..300))).await;
        let leader = self.verdict.cluster_status().await.ok().and_then(|status| status.leader);
        if let Some(leader) = leader.filter(|_| random.random_bool(0.5)) {
            let (machine, disk) = &self.nodes[usize::try_from(leader - 1).expect("there are three")];
            Handle::current().kill(machine.id());
            disk.crash(random);
            sleep(Duration::from_millis(random.random_range(0..500))).await;
            Handle::current().restart(machine.id());
        }
        sleep(Duration::from_millis(1_500)).await;
    }
}

fn start_node(node: u64, services: &Services, is_retention_short: bool) -> (NodeHandle, SimDisk) {
    let members = (1..=3).map(|node| (NodeId(node), node_address(node).to_string())).collect();
    let mut options = Options::new("waiting", NodeId(node), members);
    let endpoints = services.0.keys().map(|name| (*name, "http://10.3.1.1:7200"));
    let resource = |(name, address): (&str, &str)| {
        (name.try_into().expect("the name is valid"), ParticipantAddress::Endpoint(address.to_owned()))
    };
    options.resources = endpoints.chain([("approval", "signal")]).map(resource).collect();
    if is_retention_short {
        let half_ms = verdict_client::wire::millis(HORIZON_AFTER / 2);
        let (rules, timeouts) = (&mut options.rules, &mut options.timeouts);
        (rules.retention_ms, rules.max_lifetime_ms, rules.bucket_ms) = (half_ms, half_ms, 500);
        (timeouts.vote_ms, timeouts.max_vote_ms, timeouts.transaction_ms, timeouts.grace_ms) =
            (2_000, 2_000, 2_000, 3_500);
    }
    let (disk, services) = (SimDisk::new(), services.clone());
    let own_disk = disk.clone();
    let serve = move || serve_node(options.clone(), own_disk.clone(), Arc::new(services.clone()));
    (Handle::current().create_node().ip(node_address(node).ip()).init(serve).build(), disk)
}
