//! The nodes start on folders of a cluster version that they do not serve, and die while their leader converts them.
//!
//! The folders are written by the replicated log and the ledger alone, in the formats of that version.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use madsim::{
    net::NetSim,
    runtime::{Handle, NodeHandle},
};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{BeginOnce, Clock as _, State, Verdict};
use verdict_engine::Options;
use verdict_protocol::{
    BranchId, ClientVote, ClusterId, ClusterVersion, Command, DecodedSnapshot, Entry, Ledger, LedgerSnapshot,
    ListedBranch, NewBranch, Outcome, Secret, Settings, SettledItem, Settlement, VersionedEntry, Vote, Xid,
    apply_versioned,
};
use verdict_raft_log::{
    self as log, LinkError, MessageKind, NodeId, PeerLink, Position, Replica, SectionInPieces, StateMachine,
    files::{Spawn, testing::SimDisk},
};

use crate::{
    script_nodes::{AheadClock, connect, node_address, serve_node},
    script_services::{Service, Services},
    scripts::Script,
};

pub(crate) const SCRIPT: Script = Script {
    name: "! old folders were converted",
    invariant: "I42 an old folder opens whole, at the lowest served version",
    play: |random, _| Box::pin(scenario(random)),
};

const NODES: [u64; 3] = [1, 2, 3];
const RESOURCES: [&str; 2] = ["seats", "wallet"];
/// Version 1 is only read, so this program cannot write its folders.
const UNSERVED_VERSIONS: [ClusterVersion; 5] =
    [ClusterVersion::V4, ClusterVersion::V5, ClusterVersion::V6, ClusterVersion::V7, ClusterVersion::V8];

/// A transaction in the old folders.
struct Work {
    xid: Xid,
    key: String,
    /// None if its branches were not asked for their votes yet.
    outcome: Option<Outcome>,
}

impl Work {
    fn draw(number: u64, random: &mut StdRng) -> Self {
        let outcome = [Some(Outcome::Committed), Some(Outcome::Aborted), None][random.random_range(0..3)];
        Self { xid: Xid::new(AheadClock(0).now(), 1, number), key: format!("work {number}"), outcome }
    }

    fn commands(&self) -> Vec<Command> {
        let Self { xid, key, outcome } = self;
        let vote = outcome.map(|outcome| if outcome == Outcome::Committed { Vote::Prepared } else { Vote::Refused });
        let listed = |(number, resource): (u32, &str)| ListedBranch {
            branch: NewBranch {
                number,
                resource: resource.try_into().expect("the name is valid"),
                payload: key.clone().into(),
            },
            vote: vote.map(|vote| ClientVote { vote, reason: None, proven: true, may_be_prepared: false }),
        };
        let key = Some(key.clone().try_into().expect("the key is valid"));
        let branches = (1..).zip(RESOURCES).map(listed).collect();
        let mut commands = vec![
            Command::Begin { xid: *xid, timeout_ms: 60_000, key, session: None, tenant: None },
            Command::Prepare {
                xid: *xid,
                branches,
                vote_timeout_ms: 60_000,
                delegate: None,
                session: None,
                tenant: None,
            },
        ];
        if outcome.is_some() {
            let done = |number| SettledItem { branch: BranchId { xid: *xid, number }, settlement: Settlement::Done };
            commands.push(Command::Settled { items: vec![done(1), done(2)] });
        }
        commands
    }
}

struct OldLedger(Ledger);

impl StateMachine for OldLedger {
    type Snapshot = LedgerSnapshot;
    type Decoded = DecodedSnapshot;

    fn apply(&mut self, at: Position, entry: Bytes) -> Bytes {
        let applied = apply_versioned(&mut self.0, at.index, &VersionedEntry::decode(&entry).expect("it is whole"));
        assert!(applied.answers.iter().all(Result::is_ok), "the old work was refused: {:?}", applied.answers);
        Bytes::new()
    }

    fn snapshot(&mut self) -> LedgerSnapshot {
        self.0.snapshot()
    }

    fn encode(snapshot: LedgerSnapshot) -> Vec<SectionInPieces> {
        snapshot.sections_in_pieces().into_iter().map(|(id, pieces)| SectionInPieces { id, pieces }).collect()
    }

    fn decode(sections: Vec<SectionInPieces>) -> std::io::Result<DecodedSnapshot> {
        let sections = sections.into_iter().map(|SectionInPieces { id, pieces }| (id, pieces)).collect();
        DecodedSnapshot::decode_pieces(sections).map_err(std::io::Error::other)
    }

    fn restore(&mut self, decoded: DecodedSnapshot) {
        self.0.restore(decoded);
    }
}

/// Calls the other replicas directly.
struct DirectLink {
    from: NodeId,
    replicas: Arc<OnceLock<BTreeMap<NodeId, Replica>>>,
}

impl PeerLink for DirectLink {
    fn call(&self, to: NodeId, kind: MessageKind, body: Bytes, _: Duration) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            let replicas = self.replicas.get().ok_or(LinkError::TimedOut)?;
            let reply = replicas[&to].handle_message(self.from, kind, body).await;
            reply.map_err(|error| LinkError::Refused(error.to_string()))
        })
    }
}

fn members() -> BTreeMap<NodeId, String> {
    NODES.map(|node| (NodeId(node), node_address(node).to_string())).into()
}

/// Returns when a majority has all entries.
async fn write_folders(disks: [SimDisk; 3], entries: Vec<Bytes>, snapshot_every: u64) {
    let shared = Arc::new(OnceLock::new());
    let mut replicas = BTreeMap::new();
    for (node, disk) in NODES.map(NodeId).into_iter().zip(disks) {
        let options = log::Options {
            snapshot_every,
            keep_entries: 5,
            segment_bytes: 1 << 20,
            ..log::Options::new(node, members())
        };
        let driver = Spawn::Task { write: Duration::ZERO, sync: Duration::from_millis(2) };
        let link = Arc::new(DirectLink { from: node, replicas: Arc::clone(&shared) });
        let replica = Replica::start(options, Arc::new(disk.mount()), driver, OldLedger(Ledger::new()), link).await;
        replicas.insert(node, replica.expect("the disk is empty"));
    }
    let replicas = shared.get_or_init(|| replicas);
    let has_joined = |replica: &Replica| replica.status().leader.is_some();
    let leader = loop {
        match replicas.values().find(|replica| replica.status().leads()) {
            Some(leader) if replicas.values().all(has_joined) => break leader,
            _ => sleep(Duration::from_millis(10)).await,
        }
    };
    for entry in entries {
        leader.propose(entry).await.expect("nothing disturbs the old cluster");
    }
}

async fn scenario(mut random: StdRng) {
    let version = UNSERVED_VERSIONS[random.random_range(0..UNSERVED_VERSIONS.len())];
    let work: Vec<Work> = (1..=random.random_range(3..40)).map(|number| Work::draw(number, &mut random)).collect();
    let resource = |name: &str| (name.try_into().expect("the name is valid"), "http://10.3.1.1:7200".to_owned());
    let settings = Settings { resources: RESOURCES.map(resource).into(), ..Settings::default() };
    let first = Command::InitCluster { cluster: ClusterId([7; 16]), secret: Secret([9; 32]), settings };
    let encode = |commands| VersionedEntry::new(version, Entry { at: AheadClock(0).now(), commands }).encode();
    let entries = [vec![first]].into_iter().chain(work.iter().map(Work::commands)).map(encode).collect();

    let disks = NODES.map(|_| SimDisk::new());
    let old = Handle::current().create_node().build();
    old.spawn(write_folders(disks.clone(), entries, random.random_range(5..60))).await.expect("the machine stays up");
    Handle::current().kill(old.id());
    disks.iter().for_each(|disk| disk.crash(&mut random));

    let machine = Handle::current().create_node().ip([10, 3, 1, 1].into()).build();
    let services = Services(RESOURCES.map(|name| (name, Service::new(machine.clone()))).into());
    let nodes: Vec<NodeHandle> =
        NODES.into_iter().zip(&disks).map(|(node, disk)| start_node(node, disk, &services)).collect();
    for _ in 0..random.random_range(0..12) {
        strike(&nodes, &disks, &mut random).await;
    }

    let verdict = connect(NODES.into_iter(), random.random(), 0).with_deadline(Duration::from_secs(30));
    let audit = verdict.audit(100, None).await.expect("the cluster serves");
    assert_eq!(audit.records.len(), 1, "the conversion was not recorded once: {audit:?}");
    sleep(Duration::from_secs(5)).await;
    for node in NODES {
        let found = connect([node].into_iter(), node, 0).node_version().await.expect("the node is up");
        assert_eq!(found.cluster_version, ClusterVersion::LOWEST_SERVED.number(), "the version of node {node}");
        assert!(found.differs_from.is_empty(), "the ledger of node {node} differs from {:?}", found.differs_from);
    }
    for work in &work {
        check(work, &verdict, &services).await;
    }
}

fn start_node(node: u64, disk: &SimDisk, services: &Services) -> NodeHandle {
    let options = Options::new("old", NodeId(node), members());
    let (disk, services) = (disk.clone(), services.clone());
    let serve = move || serve_node(options.clone(), disk.clone(), Arc::new(services.clone()));
    Handle::current().create_node().ip(node_address(node).ip()).init(serve).build()
}

/// Kills a node or cuts it off, for a moment.
async fn strike(nodes: &[NodeHandle], disks: &[SimDisk], random: &mut StdRng) {
    sleep(Duration::from_millis(random.random_range(0..150))).await;
    let victim = random.random_range(0..nodes.len());
    let machine = nodes[victim].id();
    let pause = Duration::from_millis(random.random_range(0..400));
    if random.random_bool(0.7) {
        Handle::current().kill(machine);
        disks[victim].crash(random);
        sleep(pause).await;
        Handle::current().restart(machine);
    } else {
        NetSim::current().clog_node(machine);
        sleep(pause).await;
        NetSim::current().unclog_node(machine);
    }
}

async fn check(Work { xid, key, outcome }: &Work, verdict: &Verdict, services: &Services) {
    let status = verdict.get(*xid).await.expect("the cluster serves");
    // Both participants are willing, and there is time enough.
    let expected = outcome.unwrap_or(Outcome::Committed);
    assert_eq!(
        (status.state, status.decision.map(|decision| decision.outcome)),
        (State::Ended, Some(expected)),
        "{key}"
    );
    for service in services.0.values() {
        assert_eq!(service.runs(key), (u32::from(outcome.is_none()), 0), "the effects of {key}");
    }
    let repeat = verdict.begin_once(key, Duration::from_secs(1)).await.expect("the cluster serves");
    assert_eq!(matches!(repeat, BeginOnce::Existing(_)), expected == Outcome::Committed, "the key of {key}");
}
