//! Three replicas in the simulation: nodes are killed and lose power, connections fail, and nothing acknowledged is
//! lost. The same seed gives the same history.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::{Message, TestMachine, TestNetwork, disconnect, options, start_replica};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use madsim::runtime::{Handle, NodeHandle, Runtime};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use verdict_raft_log::files::Spawn;
use verdict_raft_log::files::testing::SimDisk;
use verdict_raft_log::{MessageKind, NodeId, ProposeError, Replica};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A node of the simulation.
struct Node {
    id: NodeId,
    /// Its id in the simulation. A handle would become invalid when the node is killed.
    madsim_node: madsim::task::NodeId,
    disk: SimDisk,
    machine: TestMachine,
    replica: Option<Replica>,
}

fn handle(madsim_node: madsim::task::NodeId) -> NodeHandle {
    Handle::current().get_node(madsim_node).unwrap()
}

struct Simulation {
    net: Arc<TestNetwork>,
    nodes: Vec<Node>,
    rng: StdRng,
    trace: Arc<Mutex<Vec<String>>>,
    start: tokio::time::Instant,
}

impl Simulation {
    async fn new(seed: u64) -> Self {
        let net = Arc::new(TestNetwork::default());
        *net.delay.lock().unwrap() =
            Some(|| Duration::from_micros(madsim::rand::Rng::gen_range(&mut madsim::rand::thread_rng(), 100..3000)));
        let nodes = NODES.map(|id| Node {
            id,
            madsim_node: Handle::current().create_node().name(format!("node-{id}")).build().id(),
            disk: SimDisk::new(),
            machine: TestMachine::default(),
            replica: None,
        });
        for node in &nodes {
            let at = node.madsim_node;
            let spawner = move |work: BoxFuture<'static, ()>| drop(handle(at).spawn(work));
            net.spawners.lock().unwrap().insert(node.id, Arc::new(spawner));
        }
        let rng = StdRng::seed_from_u64(seed);
        let start = tokio::time::Instant::now();
        let mut simulation = Self { net, nodes: nodes.into(), rng, trace: Arc::default(), start };
        for at in 0..3 {
            simulation.start_node(at).await;
        }
        simulation
    }

    fn record(&self, what: String) {
        self.trace.lock().unwrap().push(format!("{:?} {what}", self.start.elapsed()));
    }

    async fn start_node(&mut self, at: usize) {
        let mut options = options(NODES[at], &NODES);
        (options.snapshot_every, options.keep_entries) = (40, 5);
        let node = &mut self.nodes[at];
        node.machine = TestMachine::default();
        let (net, machine, disk) = (Arc::clone(&self.net), node.machine.clone(), Arc::new(node.disk.mount()));
        let spawn = Spawn::Task { write: Duration::from_micros(50), sync: Duration::from_millis(1) };
        let started =
            handle(node.madsim_node).spawn(async move { start_replica(&net, options, disk, spawn, machine).await });
        node.replica = Some(started.await.unwrap());
        self.record(format!("node {} started", at + 1));
    }

    /// Kills a node's process, or cuts its power.
    fn kill(&mut self, at: usize, power: bool) {
        let node = &mut self.nodes[at];
        disconnect(&self.net, node.id);
        node.replica = None;
        Handle::current().kill(node.madsim_node);
        Handle::current().restart(node.madsim_node);
        if power {
            node.disk.crash(&mut self.rng);
        }
        self.record(format!("node {} killed, power {power}", at + 1));
    }

    fn running(&self) -> Vec<Replica> {
        self.nodes.iter().filter_map(|node| node.replica.clone()).collect()
    }

    fn describe(&self) -> String {
        let mut lines: Vec<String> = self.trace.lock().unwrap().iter().rev().take(40).rev().cloned().collect();
        lines.extend(self.running().iter().map(|replica| format!("{:?}", replica.status())));
        lines.join("\n")
    }

    /// Proposes an entry once on the apparent leader. Returns whether it was acknowledged.
    async fn propose(&self, entry: &str) -> bool {
        // A deposed leader may not know yet that another one was elected.
        let leads = self.running().into_iter().filter(|replica| replica.status().leads());
        let Some(replica) = leads.max_by_key(|replica| replica.status().term) else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            return false;
        };
        let proposed = replica.propose(Bytes::from(entry.to_owned()));
        let answer = match tokio::time::timeout(Duration::from_secs(2), proposed).await {
            Ok(Ok(applied)) => Some(applied.position),
            Ok(Err(ProposeError::TooLarge { .. })) => unreachable!("entries are small"),
            Ok(Err(_)) | Err(_) => None,
        };
        self.record(format!("{entry}: {answer:?}"));
        if answer.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        answer.is_some()
    }

    async fn write(&self, numbers: std::ops::Range<u32>) -> Vec<String> {
        let entries: Vec<_> = numbers.map(|number| format!("entry {number}")).collect();
        for entry in &entries {
            while !self.propose(entry).await {}
        }
        entries
    }

    fn leader(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.replica.as_ref().is_some_and(|replica| replica.status().leads()))
    }

    async fn repeat(&self, (from, to, kind, body): Message) {
        let node = self.nodes.iter().find(|node| node.id == to).unwrap();
        if let Some(replica) = node.replica.clone() {
            let handled = handle(node.madsim_node).spawn(async move { replica.handle_message(from, kind, body).await });
            drop(handled.await.unwrap());
        }
    }
}

/// Runs a history and returns its trace.
fn history(seed: u64) -> Vec<String> {
    // On a new thread, because hash maps choose their keys once per thread.
    let run = move || {
        Runtime::with_seed_and_config(seed, madsim::Config::default()).block_on(async move {
            let mut simulation = Simulation::new(seed).await;
            let mut acknowledged = Vec::new();
            let mut down: Option<usize> = None;
            for i in 0..400 {
                if i % 25 == 24 {
                    match down.take() {
                        Some(at) => simulation.start_node(at).await,
                        None => {
                            let at = simulation.rng.random_range(0..3);
                            match simulation.rng.random_range(0..3) {
                                0 => {
                                    simulation.net.isolate(NODES[at], &NODES);
                                    tokio::time::sleep(Duration::from_millis(700)).await;
                                    simulation.net.heal();
                                }
                                kind => {
                                    simulation.kill(at, kind == 1);
                                    down = Some(at);
                                }
                            }
                        }
                    }
                }
                let entry = format!("entry {i}");
                if simulation.propose(&entry).await {
                    acknowledged.push(entry);
                }
            }
            if let Some(at) = down {
                simulation.start_node(at).await;
            }
            check(&mut simulation, &acknowledged).await;
            let trace = simulation.trace.lock().unwrap().clone();
            trace
        })
    };
    std::thread::spawn(run).join().unwrap()
}

/// Checks that all nodes have applied the same entries, including all acknowledged ones.
async fn check(simulation: &mut Simulation, acknowledged: &[String]) {
    assert!(acknowledged.len() > 150, "only {} entries got through", acknowledged.len());
    let mut i = 0;
    while !simulation.propose(&format!("last {i}")).await {
        i += 1;
        assert!(i < 1000, "no node leads in the end:\n{}", simulation.describe());
    }
    for replica in simulation.running() {
        let caught_up = async {
            while replica.read_barrier().await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), caught_up).await.expect("a node does not catch up");
    }
    let machines: Vec<_> = simulation.nodes.iter().map(|node| node.machine.applied.lock().unwrap().clone()).collect();
    assert_eq!(machines[0], machines[1]);
    assert_eq!(machines[0], machines[2]);
    let applied: BTreeSet<&[u8]> = machines[0].iter().map(|(_, entry)| &entry[..]).collect();
    for entry in acknowledged {
        assert!(applied.contains(entry.as_bytes()), "{entry} was acknowledged and is lost");
    }
    simulation.record(format!("{machines:?}"));
    simulation.record(format!("{:?} {}", simulation.net.sent.lock().unwrap(), madsim::rand::random::<u64>()));
}

#[test]
fn nothing_acknowledged_is_lost() {
    for seed in 0..20 {
        println!("seed {seed}");
        history(seed);
    }
}

#[test]
fn one_seed_gives_one_history() {
    for seed in 100..105 {
        let (first, second) = (history(seed), history(seed));
        for (one, two) in first.iter().zip(&second) {
            assert_eq!(one, two, "seed {seed}");
        }
        assert_eq!(first.len(), second.len(), "seed {seed}");
    }
    assert_ne!(history(1), history(2));
}

#[test]
fn a_spare_follower_gets_batches_and_steps_in_when_the_other_stalls() {
    for seed in 0..20 {
        Runtime::with_seed_and_config(seed, madsim::Config::default()).block_on(async move {
            let simulation = Simulation::new(seed).await;
            *simulation.net.delay.lock().unwrap() = Some(|| Duration::from_nanos(200_099));
            simulation.write(0..20).await;
            let leader = NODES[simulation.leader().unwrap()];
            let (before, began) = (simulation.net.sent_by(leader, MessageKind::Append), tokio::time::Instant::now());
            simulation.write(20..120).await;
            let usual = began.elapsed() / 100;
            let appends = simulation.net.sent_by(leader, MessageKind::Append) - before;
            assert!(appends < 150, "seed {seed}: {appends} appends for 100 entries");

            for number in 120..130 {
                simulation.net.lose.lock().unwrap().insert(MessageKind::Append.into(), u64::from(number == 120));
                let began = tokio::time::Instant::now();
                simulation.write(number..number + 1).await;
                assert!(began.elapsed() < 4 * usual, "seed {seed}: {:?}, and usually {usual:?}", began.elapsed());
            }
        });
    }
}

#[test]
fn late_appends_of_a_dead_leader_do_not_put_off_the_election() {
    for seed in 0..5 {
        Runtime::with_seed_and_config(seed, madsim::Config::default()).block_on(async move {
            let mut simulation = Simulation::new(seed).await;
            simulation.write(0..5).await;
            simulation.net.copies.lock().unwrap().replace(Vec::new());
            simulation.write(5..45).await;
            let late = simulation.net.copies.lock().unwrap().take().unwrap();
            simulation.write(45..50).await;
            simulation.kill(simulation.leader().unwrap(), false);
            for message in &late[..40] {
                simulation.repeat(message.clone()).await;
                tokio::time::sleep(Duration::from_millis(40)).await;
            }
            assert!(simulation.leader().is_some(), "seed {seed}: {}", simulation.describe());
        });
    }
}

#[test]
fn late_messages_of_a_snapshot_change_nothing() {
    for seed in 0..5 {
        Runtime::with_seed_and_config(seed, madsim::Config::default()).block_on(async move {
            let mut simulation = Simulation::new(seed).await;
            let mut acknowledged = simulation.write(0..5).await;
            let follower = (simulation.leader().unwrap() + 1) % 3;
            simulation.kill(follower, false);
            acknowledged.extend(simulation.write(5..160).await);
            simulation.net.copies.lock().unwrap().replace(Vec::new());
            simulation.start_node(follower).await;
            check(&mut simulation, &acknowledged).await;
            let late = simulation.net.copies.lock().unwrap().take().unwrap();
            assert!(late.iter().any(|message| message.2 == MessageKind::OfferSnapshot));
            // A restarted node has entries after its snapshot, and does not know that they are committed.
            for (round, restarted) in (2..).zip([follower, simulation.leader().unwrap()]) {
                acknowledged.extend(simulation.write(round * 100..round * 100 + 20).await);
                simulation.kill(restarted, false);
                simulation.start_node(restarted).await;
                for message in late.iter().chain(late.iter().rev()) {
                    simulation.repeat(message.clone()).await;
                }
                check(&mut simulation, &acknowledged).await;
            }
        });
    }
}
