//! Faults that strike all nodes alike, deadlocks, and calls between services. The cluster's reactions must keep their budgets.

mod database;
mod row_locks;
mod scenarios;
mod services;
mod shared_rows;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use madsim::runtime::{Handle, NodeHandle};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{BranchId, Outcome, ResourceName, Verdict, Xid};
use verdict_engine::{DatabaseOptions, GrpcTransport, Options, ParticipantAddress};
use verdict_raft_log::{
    NodeId,
    files::{Pace, Spawn, testing::SimDisk},
};

use self::database::{Pool, Server};
use crate::{
    script_nodes::{connect, node_address, serve_node_with},
    scripts::Script,
};

const STATUS: &str = "I12 a status never goes back";
const SESSIONS: &str = "I35 a database gets a bounded number of sessions and statements";
const HANDOVERS: &str = "I36 the leadership moves only if that can help";
const FAILOVER: &str = "I37 after a failover only recorded outcomes end branches";
const DEADLOCKS: &str = "I38 a deadlock ends soon, and harms only its victim";

pub(crate) const SCRIPTS: [Script; 8] = [
    Script {
        name: "! orders called services",
        invariant: "I43 an order across services commits all its calls once, or none",
        play: |random, _| Box::pin(services::run(random)),
    },
    Script {
        name: "! transactions deadlocked across databases",
        invariant: DEADLOCKS,
        play: |random, _| Box::pin(shared_rows::run(random)),
    },
    Script {
        name: "! the leader lost its peers",
        invariant: STATUS,
        play: |random, _| Box::pin(scenarios::the_leader_loses_its_peers(random)),
    },
    Script {
        name: "! every leader was stalled",
        invariant: HANDOVERS,
        play: |random, _| Box::pin(scenarios::every_leader_is_stalled(random)),
    },
    Script {
        name: "! a database blocked commits",
        invariant: SESSIONS,
        play: |random, _| Box::pin(scenarios::commits_are_blocked(random)),
    },
    Script {
        name: "! all disks were slow",
        invariant: HANDOVERS,
        play: |random, _| Box::pin(scenarios::all_disks_are_slow(random)),
    },
    Script {
        name: "! a database failed over",
        invariant: FAILOVER,
        play: |random, _| Box::pin(scenarios::the_database_fails_over(random)),
    },
    Script {
        name: "! the nodes were far apart",
        invariant: HANDOVERS,
        play: |random, _| Box::pin(scenarios::the_nodes_are_far_apart(random)),
    },
];

/// Three nodes with default timeouts, and the databases `bank` and `shop`.
struct World {
    verdict: Verdict,
    nodes: [(NodeHandle, SimDisk); 3],
    databases: BTreeMap<&'static str, Server>,
    connections: usize,
    /// Of all disks.
    pace: Pace,
}

fn name(resource: &str) -> ResourceName {
    resource.try_into().expect("the name is valid")
}

impl World {
    async fn start(random: &mut StdRng) -> Self {
        let databases = BTreeMap::from(["bank", "shop"].map(|name| (name, Server::default())));
        let (connections, pace) = (random.random_range(2..=8), Pace::default());
        let nodes = [1, 2, 3].map(|node| {
            let members = (1..=3).map(|node| (NodeId(node), node_address(node).to_string())).collect();
            let mut options = Options::new("bad-day", NodeId(node), members);
            let address = || ParticipantAddress::Database(DatabaseOptions::default());
            options.resources = databases.keys().map(|it| (name(it), address())).collect();
            let disk = SimDisk::new();
            let (own_disk, databases, pace) = (disk.clone(), databases.clone(), pace.clone());
            let serve = move || {
                let pools = databases
                    .iter()
                    .map(|(it, server)| (name(it), Arc::new(Pool::new(node, server, connections)) as _));
                let log = (own_disk.clone(), Spawn::PacedTask(pace.clone()));
                serve_node_with(options.clone(), log, Arc::new(GrpcTransport::default()), (pools.collect(), None))
            };
            (Handle::current().create_node().ip(node_address(node).ip()).init(serve).build(), disk)
        });
        let verdict = connect(1..=3, random.random(), 0).with_deadline(Duration::from_secs(60));
        verdict.limits().await.expect("the cluster forms");
        sleep(Duration::from_millis(random.random_range(1_000..2_000))).await;
        Self { verdict, nodes, databases, connections, pace }
    }

    async fn term(&self) -> u64 {
        self.verdict.cluster_status().await.expect("a node answers").term
    }

    fn prepare(&self, resource: &str, xid: Xid) -> BranchId {
        let branch = BranchId { xid, number: 1 };
        self.databases[resource].lock().prepared.insert(branch);
        branch
    }

    /// The application leaves the branch to the agent.
    async fn commit(&self, resource: &str) -> BranchId {
        let mut transaction = self.verdict.without_holds().transaction();
        let branch = self.prepare(resource, transaction.xid());
        transaction.set_vote_timeout(Duration::from_secs(60));
        transaction.add(name(resource), Bytes::new()).expect("the branch is valid");
        assert_eq!(transaction.commit().await.expect("the cluster decides").outcome, Outcome::Committed);
        branch
    }

    fn outcome(&self, resource: &str, branch: BranchId) -> Option<Outcome> {
        self.databases[resource].lock().ended.get(&branch).copied()
    }

    async fn restart_nodes(&self, random: &mut StdRng) {
        for (machine, disk) in &self.nodes {
            Handle::current().kill(machine.id());
            disk.crash(random);
        }
        sleep(Duration::from_millis(100)).await;
        self.nodes.iter().for_each(|(machine, _)| Handle::current().restart(machine.id()));
        self.verdict.limits().await.expect("the cluster forms again");
    }
}
