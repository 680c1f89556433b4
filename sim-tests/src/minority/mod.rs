//! A minority of the nodes stays faulty, in sequences that random runs draw too seldom.

mod handovers;
mod health;
pub(crate) mod links;
mod narrow;
mod watching;

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use madsim::{
    net::NetSim,
    runtime::{Handle, NodeHandle},
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_client::{Outcome, ResourceName, SagaStep, Verdict, Xid};
use verdict_engine::{Options, ParticipantAddress};
use verdict_participant::{ParticipantOptions, Participants};
use verdict_raft_log::{NodeId, files::testing::SimDisk};

use self::links::{Links, Network};
use crate::{
    script_nodes::{connect, node_address, serve_node},
    script_services::{Service, Services},
    scripts::Script,
};

const PROGRESS: &str = "I7 nothing is blocked for long while a minority is faulty";
const STAYING: &str = "I36 a leader stays if no other node would do better";
const NARROW: &str = "I44 replication advances on any link that carries bytes";
const HEALTH: &str = "I45 late nodes are named, and commits go on without a node that may be stopped";
const WATCHING: &str = "a watcher receives every event or a gap";

const SECOND: Duration = Duration::from_secs(1);
/// The bound of I7.
const BOUND: Duration = Duration::from_secs(6);
const RESOURCES: [&str; 2] = ["seats", "wallet"];

pub(crate) const SCRIPTS: [Script; 8] = [
    Script {
        name: "! two nodes missed participants in turn",
        invariant: PROGRESS,
        play: |random, _| Box::pin(handovers::two_nodes_miss_participants(random)),
    },
    Script {
        name: "! the leader lost a stream while another node missed an endpoint",
        invariant: PROGRESS,
        play: |random, _| Box::pin(handovers::the_leader_loses_a_stream(random)),
    },
    Script {
        name: "! a successor died",
        invariant: PROGRESS,
        play: |random, _| Box::pin(handovers::the_successor_dies(random)),
    },
    Script {
        name: "! a participant came back for all but the leader",
        invariant: PROGRESS,
        play: |random, _| Box::pin(handovers::a_participant_comes_back(random)),
    },
    Script {
        name: "! a participant stalled for all nodes",
        invariant: STAYING,
        play: |random, _| Box::pin(handovers::a_participant_stalls(random)),
    },
    Script {
        name: "! a transfer was asked for during an election",
        invariant: STAYING,
        play: |random, _| Box::pin(handovers::a_transfer_is_asked_for_during_an_election(random)),
    },
    Script {
        name: "! the leader had slow links",
        invariant: PROGRESS,
        play: |random, _| Box::pin(handovers::the_leader_has_slow_links(random)),
    },
    Script {
        name: "! a watched follower lost its replies",
        invariant: WATCHING,
        play: |random, _| Box::pin(watching::the_replies_of_a_follower_are_lost(random)),
    },
];

pub(crate) const NARROW_SCRIPTS: [Script; 4] = [
    Script {
        name: "! a large entry crossed narrow links",
        invariant: NARROW,
        play: |random, _| Box::pin(narrow::a_large_entry_crosses_narrow_links(random)),
    },
    Script {
        name: "! a very slow entry was sent once",
        invariant: NARROW,
        play: |random, _| Box::pin(narrow::a_very_slow_entry_is_sent_once(random)),
    },
    Script {
        name: "! a follower caught up over a narrow link",
        invariant: NARROW,
        play: |random, _| Box::pin(narrow::a_follower_catches_up_over_a_narrow_link(random)),
    },
    Script {
        name: "! an operator asked whether a node can be stopped",
        invariant: HEALTH,
        play: |random, _| Box::pin(health::a_node_is_stopped_with_consent(random)),
    },
];

/// Nodes with default timeouts, and the participants of [`RESOURCES`].
struct World {
    verdict: Verdict,
    nodes: BTreeMap<u64, Node>,
    network: Arc<Network>,
    /// Where the participants run.
    machine: NodeHandle,
}

struct Node {
    machine: NodeHandle,
    /// The participants as this node reaches them.
    services: Services,
    disk: Arc<Mutex<SimDisk>>,
}

fn name(resource: &str) -> ResourceName {
    resource.try_into().expect("the name is valid")
}

impl Node {
    fn start(node: u64, count: u64, participants: &Services, attached: &[&str], network: &Arc<Network>) -> Self {
        let members = (1..=count).map(|node| (NodeId(node), node_address(node).to_string())).collect();
        let mut options = Options::new("minority", NodeId(node), members);
        // A follower that misses a few entries needs a snapshot.
        options.log.keep_entries = 4;
        let endpoint = || ParticipantAddress::Endpoint("http://10.3.1.1:7200".to_owned());
        options.resources = RESOURCES.iter().map(|resource| (name(resource), endpoint())).collect();
        options.resources.extend(attached.iter().map(|resource| (name(resource), ParticipantAddress::Stream)));
        options.resources.insert(name("approval"), ParticipantAddress::Endpoint("signal".to_owned()));
        let services = Services(participants.0.iter().map(|(name, it)| (*name, it.with_own_link())).collect());
        let links = Arc::new(Links { services: services.clone(), network: Arc::clone(network) });
        let disk = Arc::new(Mutex::new(SimDisk::new()));
        let mounted = Arc::clone(&disk);
        let serve = move || serve_node(options.clone(), mounted.lock().clone(), Arc::clone(&links) as _);
        let machine = Handle::current().create_node().ip(node_address(node).ip()).init(serve).build();
        Self { machine, services, disk }
    }

    fn lose(&self, resource: &str) {
        self.services.0[resource].set_down(true);
    }

    fn reach_all(&self) {
        self.services.0.values().for_each(|service| service.set_down(false));
    }

    fn kill(&self) {
        Handle::current().kill(self.machine.id());
    }

    fn lose_folder(&self) {
        *self.disk.lock() = SimDisk::new();
    }

    fn restart(&self) {
        Handle::current().restart(self.machine.id());
    }
}

impl World {
    async fn start(random: &mut StdRng, count: u64) -> Self {
        Self::start_with_streams(random, count, &[]).await
    }

    /// The participants of the `attached` resources open streams. The others have endpoints.
    async fn start_with_streams(random: &mut StdRng, count: u64, attached: &[&str]) -> Self {
        let network = Arc::default();
        let machine = Handle::current().create_node().ip([10, 3, 1, 1].into()).build();
        let participants = Services(RESOURCES.map(|name| (name, Service::new(machine.clone()))).into());
        let nodes =
            (1..=count).map(|node| (node, Node::start(node, count, &participants, attached, &network))).collect();
        for resource in attached {
            let manager = (name(resource), Arc::new(participants.0[resource].clone()) as _);
            let seed = random.random();
            machine.spawn(async move {
                let mut served =
                    Participants::start([manager], connect(1..=count, seed, 0), ParticipantOptions::default());
                served.attach();
                pending::<()>().await;
            });
        }
        let verdict = connect(1..=count, random.random(), 0).with_deadline(SECOND * 60);
        verdict.limits().await.expect("the cluster forms");
        sleep(Duration::from_millis(random.random_range(1_000..2_000))).await;
        Self { verdict, nodes, network, machine }
    }

    async fn leader(&self) -> u64 {
        self.verdict.cluster_status().await.expect("a node answers").leader.expect("one leads")
    }

    async fn term(&self) -> u64 {
        self.verdict.cluster_status().await.expect("a node answers").term
    }

    fn others(&self, node: u64) -> Vec<u64> {
        self.nodes.keys().copied().filter(|other| *other != node).collect()
    }

    /// Drops the messages in one direction.
    fn cut(&self, from: u64, to: u64) {
        self.network.cuts.lock().insert((NodeId(from), NodeId(to)));
    }

    fn cut_streams(&self, node: u64) {
        let (network, node) = (NetSim::current(), self.nodes[&node].machine.id());
        network.clog_link(self.machine.id(), node);
        network.clog_link(node, self.machine.id());
    }

    /// Only a leader that reaches all participants can do this.
    async fn commit(&self) -> Xid {
        self.commit_at(&RESOURCES).await
    }

    async fn commit_at(&self, resources: &[&str]) -> Xid {
        let mut transaction = self.verdict.transaction();
        let xid = transaction.xid();
        transaction.set_vote_timeout(SECOND * 60);
        for resource in resources {
            transaction.add(name(resource), "work".into()).expect("the branch is valid");
        }
        assert_eq!(transaction.commit().await.expect("the cluster decides").outcome, Outcome::Committed);
        xid
    }

    /// It waits for an approval, so its payloads stay in the ledger. They all travel in one entry.
    async fn start_saga(&self, bytes: usize) {
        const STEPS: usize = 16;
        // The caller knows the link, and sets the bound.
        let patient = self.verdict.with_deadline(SECOND * 300);
        let mut saga = patient.saga(format!("{:x}", madsim::rand::random::<u64>())).time_limit(SECOND * 300);
        saga.step(SagaStep::raw("approval", Bytes::new())).expect("the step is valid");
        for _ in 0..STEPS {
            saga.step(SagaStep::raw("seats", vec![b'.'; bytes / STEPS].into())).expect("the step is valid");
        }
        saga.start().await.expect("the cluster accepts it");
    }

    async fn commit_in_time(&self, after: &str) -> Xid {
        timeout(BOUND, self.commit())
            .await
            .unwrap_or_else(|_| panic!("nothing was committed for {BOUND:?} after {after}"))
    }
}
