//! The database `bank` fails over and is restored, and loses its last commits. `shop` stays.

mod application;
pub(crate) mod driver;
mod node_history;
mod scenarios;
pub(crate) mod server;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{ClusterSettings, ErrorKind, ResourceName, Verdict, Xid};
use verdict_engine::{DatabaseOptions, GrpcTransport, Options, ParticipantAddress};
use verdict_proto::v1::{ListLossesRequest, ListLossesResponse, LostTransaction, lost_branch};
use verdict_protocol::OperatorNote;
use verdict_raft_log::{
    NodeId,
    files::{Spawn, testing::SimDisk},
};

use self::{
    driver::{Address, Driver},
    node_history::NodeHistory,
    server::{Server, State},
};
use crate::{
    script_nodes::{connect, node_address, serve_node_with},
    scripts::Script,
};

const LISTED: &str = "I39 each transaction that a database has cut in half is listed";
const FAILOVER: &str = "I37 after a failover only recorded outcomes end branches";

pub(crate) const SCRIPTS: [Script; 2] = [
    Script {
        name: "! a database lost its last commits",
        invariant: LISTED,
        play: |random, _| Box::pin(scenarios::servers_change_under_load(random)),
    },
    Script {
        name: "! a restore brought back branches",
        invariant: FAILOVER,
        play: |random, _| Box::pin(scenarios::a_restore_brings_back_branches(random)),
    },
];

struct World {
    verdict: Verdict,
    nodes: [(NodeHandle, SimDisk, Arc<NodeHistory>); 3],
    /// `bank`, as the nodes reach it.
    for_nodes: Address,
    for_applications: Address,
    shop: Server,
}

pub(crate) fn name(resource: &str) -> ResourceName {
    resource.try_into().expect("the name is valid")
}

impl World {
    async fn start(random: &mut StdRng, configure: impl Fn(&mut Options)) -> Self {
        let (bank, shop) = (State::start(), State::start());
        let [for_nodes, for_applications, of_shop] =
            [&bank, &bank, &shop].map(|it| Arc::new(Mutex::new(Arc::clone(it))));
        let nodes = [1, 2, 3].map(|node| {
            let members = (1..=3).map(|node| (NodeId(node), node_address(node).to_string())).collect();
            let mut options = Options::new("failovers", NodeId(node), members);
            let databases = [("bank", Arc::clone(&for_nodes)), ("shop", Arc::clone(&of_shop))];
            let address = || ParticipantAddress::Database(DatabaseOptions::default());
            options.resources = databases.iter().map(|(it, _)| (name(it), address())).collect();
            configure(&mut options);
            let (disk, history) = (SimDisk::new(), Arc::new(NodeHistory::default()));
            let (own_disk, own_history) = (disk.clone(), Arc::clone(&history));
            let serve = move || {
                let log = (own_disk.clone(), Spawn::Task { write: Duration::ZERO, sync: Duration::from_millis(2) });
                let drivers = databases.iter().map(|(it, address)| (name(it), Arc::new(Driver::new(address)) as _));
                let outside = (drivers.collect(), Some(Arc::clone(&own_history) as _));
                serve_node_with(options.clone(), log, Arc::new(GrpcTransport::default()), outside)
            };
            (Handle::current().create_node().ip(node_address(node).ip()).init(serve).build(), disk, history)
        });
        let verdict = connect(1..=3, random.random(), 0).with_deadline(Duration::from_secs(5));
        verdict.limits().await.expect("the cluster forms");
        sleep(Duration::from_millis(random.random_range(1_000..2_000))).await;
        Self { verdict, nodes, for_nodes, for_applications, shop }
    }

    fn bank(&self) -> Server {
        self.for_nodes.lock().clone()
    }

    async fn restart_leader(&self, random: &mut StdRng) {
        let leader = self.verdict.cluster_status().await.expect("a node answers").leader.expect("one leads");
        let (machine, disk, _) = &self.nodes[usize::try_from(leader - 1).expect("there are three")];
        Handle::current().kill(machine.id());
        disk.crash(random);
        Handle::current().restart(machine.id());
    }

    /// The identity that an admin is asked to confirm.
    async fn awaited_identity(&self) -> Option<String> {
        let resources = self.verdict.list_resources().await.expect("the leader answers");
        let bank = resources.iter().find(|it| it.resource.as_str() == "bank")?;
        let identity = (bank.error_kind == ErrorKind::UnconfirmedIdentity).then_some(&bank.unconfirmed_identity)?;
        Some(identity.to_owned())
    }

    async fn confirm(&self) {
        let identity = self.awaited_identity().await.expect("an admin is asked to confirm the identity");
        let version = self.verdict.settings().await.expect("the leader answers").version;
        let toml = format!("[resources]\nbank = 'database:{identity}'\nshop = 'database'");
        let note = OperatorNote { who: "admin".to_owned(), why: "the data is repaired".to_owned() };
        self.verdict.change_settings(ClusterSettings { version, toml }, note, false).await.expect("it is valid");
        sleep(Duration::from_millis(1_500)).await;
    }

    async fn losses(&self) -> ListLossesResponse {
        let request = ListLossesRequest { limit: 1_000, ..ListLossesRequest::default() };
        self.verdict.list_losses(request).await.expect("the leader answers")
    }

    /// The transactions that only `shop` has. Nothing may be prepared.
    fn halves(&self) -> BTreeSet<Xid> {
        let [bank, shop] = [self.bank(), Arc::clone(&self.shop)].map(|server| {
            let state = server.lock();
            assert!(state.prepared.is_empty(), "{:?} stay prepared", state.prepared);
            state.committed.iter().map(|branch| branch.xid).collect::<BTreeSet<Xid>>()
        });
        &shop - &bank
    }
}

/// The listed transactions whose branch in `bank` has this state.
fn listed(losses: &ListLossesResponse, state: lost_branch::State) -> BTreeSet<Xid> {
    let has_state =
        |it: &&LostTransaction| it.branches.iter().any(|its| its.resource == "bank" && its.state() == state);
    losses.transactions.iter().filter(has_state).map(|it| Xid::from_slice(&it.xid).expect("it is one")).collect()
}
