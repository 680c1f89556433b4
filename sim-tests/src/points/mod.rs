//! An admin takes points of `bank` and `shop` under load. `mainframe` is a last resource, and `stock` is in no point.

mod load;
mod scenarios;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{Verdict, Xid, wire::millis};
use verdict_engine::{DatabaseOptions, Options, ParticipantAddress};
use verdict_proto::v1::{PauseCommitsRequest, ResumeCommitsRequest};
use verdict_raft_log::{
    NodeId,
    files::{Spawn, testing::SimDisk},
};

use crate::{
    failovers::{
        driver::Driver,
        name,
        server::{Server, State},
    },
    minority::links::{Links, Network},
    script_nodes::{connect, node_address, serve_node_with},
    script_services::{Service, Services},
    scripts::Script,
};

pub(crate) const SCRIPTS: [Script; 2] = [
    Script {
        name: "! points were taken amid faults",
        invariant: "I40 the snapshots of a valid point have the same transactions",
        play: |random, _| Box::pin(scenarios::valid_points_agree(random)),
    },
    Script {
        name: "! commits waited for a point",
        invariant: "I41 a pause only delays, only its databases, and only up to its limit",
        play: |random, _| Box::pin(scenarios::pauses_only_delay(random)),
    },
];

const LIMIT: Duration = Duration::from_secs(1);

struct World {
    admin: Verdict,
    nodes: [(NodeHandle, SimDisk); 3],
    network: Arc<Network>,
    bank: Server,
    shop: Server,
    stock: Server,
    mainframe: Service,
    /// The transactions whose last resource is `mainframe`.
    delegating: Mutex<BTreeSet<Xid>>,
}

impl World {
    async fn start(random: &mut StdRng) -> Arc<Self> {
        let [bank, shop, stock] = [(); 3].map(|()| State::start());
        let machine = Handle::current().create_node().build();
        let (mainframe, seats) = (Service::new(machine.clone()), Service::new(machine));
        let services = Services([("mainframe", mainframe.clone()), ("seats", seats)].into());
        let links = Links { services, network: Arc::default() };
        let sync = Duration::from_millis(random.random_range(1..10));
        let nodes = [1, 2, 3].map(|node| {
            let members = (1..=3).map(|node| (NodeId(node), node_address(node).to_string())).collect();
            let mut options = Options::new("points", NodeId(node), members);
            let databases = [("bank", &bank), ("shop", &shop), ("stock", &stock)];
            let databases = databases.map(|(it, server)| (name(it), Arc::new(Mutex::new(Arc::clone(server)))));
            let database = || ParticipantAddress::Database(DatabaseOptions::default());
            let endpoint = || ParticipantAddress::Endpoint("http://10.3.1.1:7200".to_owned());
            options.resources = databases.iter().map(|(it, _)| (it.clone(), database())).collect();
            options.resources.extend(links.services.0.keys().map(|it| (name(it), endpoint())));
            options.allow_plaintext = true;
            let disk = SimDisk::new();
            let (own_disk, links) = (disk.clone(), Arc::new(links.clone()));
            let serve = move || {
                let log = (own_disk.clone(), Spawn::Task { write: Duration::ZERO, sync });
                let drivers = databases.iter().map(|(it, address)| (it.clone(), Arc::new(Driver::new(address)) as _));
                let outside = (drivers.collect(), None);
                serve_node_with(options.clone(), log, Arc::clone(&links) as _, outside)
            };
            (Handle::current().create_node().ip(node_address(node).ip()).init(serve).build(), disk)
        });
        let admin = connect(1..=3, random.random(), 0);
        admin.limits().await.expect("the cluster forms");
        sleep(Duration::from_secs(1)).await;
        Arc::new(Self {
            admin,
            nodes,
            network: links.network,
            bank,
            shop,
            stock,
            mainframe,
            delegating: Mutex::default(),
        })
    }

    /// Returns the request that ends the pause.
    async fn pause(&self, id: u64) -> Result<ResumeCommitsRequest, String> {
        let resources = vec!["bank".to_owned(), "shop".to_owned()];
        let request = PauseCommitsRequest { id, resources, limit_ms: millis(LIMIT), dry_run: false };
        let reply = self.admin.pause_commits(request).await.map_err(|error| error.to_string())?;
        if reply.obstacle.is_empty() {
            Ok(ResumeCommitsRequest { id, index: reply.index })
        } else {
            Err(reply.obstacle)
        }
    }

    /// `meanwhile` happens between the snapshots. An error is why the cluster has not called the point valid.
    async fn take_point(&self, id: u64, meanwhile: impl Future<Output = ()>) -> Result<(), String> {
        let snapshot = |server: &Server| server.lock().committed.iter().map(|it| it.xid).collect::<BTreeSet<Xid>>();
        let resume = self.pause(id).await?;
        let bank = snapshot(&self.bank);
        meanwhile.await;
        let (shop, books) = (snapshot(&self.shop), self.mainframe.memory.service());
        let reply = self.admin.resume_commits(resume).await.map_err(|error| error.to_string())?;
        if !reply.obstacle.is_empty() {
            return Err(reply.obstacle);
        }
        assert!(bank == shop, "only one database has {:?}", &bank ^ &shop);
        for xid in self.delegating.lock().iter() {
            let has_decided = books.0.get(&xid.to_string()).is_some_and(|(done, _)| *done > 0);
            assert_eq!(has_decided, bank.contains(xid), "the last resource and the databases differ in {xid}");
        }
        Ok(())
    }
}
