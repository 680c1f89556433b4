//! Changes of the members, and folders that are wiped, copied or foreign, in the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use madsim::runtime::{Handle, Runtime};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_raft_log::files::{Disk, Spawn, testing::SimDisk};
use verdict_raft_log::{
    Identity, MemberChange, MembersError, NodeId, Replica, StartOptions, StateMachine, create_folder, read_folder,
};

use crate::support::{TestLink, TestMachine, TestNetwork, disconnect, options, status_where};

const PAUSE: Duration = Duration::from_millis(20);
/// Time for several elections.
const A_WHILE: Duration = Duration::from_secs(3);

struct World {
    net: Arc<TestNetwork>,
    hosts: BTreeMap<u64, madsim::task::NodeId>,
    disks: BTreeMap<u64, SimDisk>,
    running: BTreeMap<u64, (Replica, TestMachine)>,
    founders: Vec<NodeId>,
    acknowledged: Vec<Bytes>,
    is_formed: bool,
    strict: bool,
    trust_folder: bool,
    rng: StdRng,
}

fn simulate<F: Future<Output = ()>>(founders: u64, scenario: fn(World) -> F) {
    for seed in 0..5 {
        println!("seed {seed}");
        let mut runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
        runtime.set_time_limit(Duration::from_secs(300));
        runtime.block_on(async move { scenario(World::form(founders, seed).await).await });
    }
}

fn change(add: &[u64], remove: &[u64]) -> MemberChange {
    let mut change = MemberChange::default();
    change.add = add.iter().map(|node| (NodeId(*node), format!("node-{node}"))).collect();
    change.remove = ids(remove);
    change
}

fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

impl World {
    async fn form(founders: u64, seed: u64) -> Self {
        let net = Arc::new(TestNetwork::default());
        *net.delay.lock().unwrap() = Some(|| Duration::from_micros(100 + madsim::rand::random::<u64>() % 3000));
        let hosts: BTreeMap<_, _> = (1..=5).map(|node| (node, Handle::current().create_node().build().id())).collect();
        for (node, host) in hosts.clone() {
            let spawner =
                move |work: BoxFuture<'static, ()>| drop(Handle::current().get_node(host).unwrap().spawn(work));
            net.spawners.lock().unwrap().insert(NodeId(node), Arc::new(spawner));
        }
        let mut world = Self {
            net,
            hosts,
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            founders: (1..=founders).map(NodeId).collect(),
            acknowledged: Vec::new(),
            is_formed: false,
            strict: false,
            trust_folder: false,
            rng: StdRng::seed_from_u64(seed),
        };
        let all = Vec::from_iter(1..=founders);
        world.start(&all).await;
        world.check(&all).await;
        world.is_formed = true;
        world
    }

    async fn start(&mut self, nodes: &[u64]) {
        for &node in nodes {
            let mut options = options(NodeId(node), &self.founders);
            (options.snapshot_every, options.keep_entries, options.join_existing) = (40, 5, self.is_formed);
            let mut start = StartOptions::default();
            (start.strict, start.trust_folder) = (self.strict, self.trust_folder);
            let (disk, machine) = (Arc::new(self.disks.entry(node).or_default().mount()), TestMachine::default());
            let link = Arc::new(TestLink { net: Arc::clone(&self.net), from: NodeId(node) });
            let spawn = Spawn::Task { write: Duration::from_micros(50), sync: Duration::from_millis(1) };
            let starting = Replica::start_with(options, start, disk, spawn, machine.clone(), link);
            let replica =
                Handle::current().get_node(self.hosts[&node]).unwrap().spawn(starting).await.unwrap().unwrap();
            self.net.replicas.lock().unwrap().insert(NodeId(node), replica.clone());
            self.running.insert(node, (replica, machine));
        }
    }

    /// Cuts their power.
    fn kill(&mut self, nodes: &[u64]) {
        for node in nodes {
            disconnect(&self.net, NodeId(*node));
            self.running.remove(node);
            Handle::current().kill(self.hosts[node]);
            Handle::current().restart(self.hosts[node]);
            self.disks[node].crash(&mut self.rng);
        }
    }

    fn files(&self, node: u64) -> Vec<(String, Vec<u8>)> {
        let disk = &self.disks[&node];
        disk.sizes().into_iter().map(|(name, _)| (name.clone(), disk.file(&name).unwrap())).collect()
    }

    fn put_files(&self, node: u64, files: &[(String, Vec<u8>)]) {
        let disk = &self.disks[&node];
        for (name, _) in disk.sizes() {
            disk.lose_file(&name);
        }
        for (name, content) in files {
            disk.put_file(name, content);
        }
    }

    fn find_leader(&self) -> Option<Replica> {
        let leaders = self.running.values().map(|(replica, _)| replica).filter(|replica| replica.status().leads());
        leaders.max_by_key(|replica| replica.status().term).cloned()
    }

    async fn leader(&self) -> Replica {
        loop {
            sleep(PAUSE).await;
            if let Some(leader) = self.find_leader() {
                return leader;
            }
        }
    }

    async fn write(&mut self, count: usize) {
        let enough = self.acknowledged.len() + count;
        while self.acknowledged.len() < enough {
            let entry = Bytes::from(format!("entry {}", self.acknowledged.len()));
            if let Ok(Ok(_)) = timeout(A_WHILE, self.leader().await.propose(entry.clone())).await {
                self.acknowledged.push(entry);
            }
        }
    }

    /// Returns whether the change is done.
    async fn step(&self, change: &MemberChange) -> bool {
        match self.leader().await.advance_change(change.clone()).await {
            Err(MembersError::Refused(why)) => panic!("{why}"),
            result => result.is_ok_and(|progress| progress.waiting.is_none()),
        }
    }

    async fn complete(&mut self, change: &MemberChange) {
        while !self.step(change).await {
            self.write(1).await;
        }
    }

    /// Checks that these nodes are the voters, and that each has all acknowledged entries.
    async fn check(&mut self, voters: &[u64]) {
        self.write(1).await;
        for node in voters {
            let (replica, machine) = &self.running[node];
            while replica.read_barrier().await.is_err() {
                assert_eq!(replica.status().stopped, None);
                sleep(PAUSE).await;
            }
            assert_eq!(replica.roster().voters(), ids(voters));
            let applied = machine.applied.lock().unwrap();
            for entry in &self.acknowledged {
                assert!(applied.iter().any(|(_, found)| found == entry), "node {node} lacks {entry:?}");
            }
        }
    }

    async fn wait_for_reason(&self, node: u64, text: &str) {
        status_where(&self.running[&node].0, text, |status| {
            status.waiting.iter().chain(&status.stopped).any(|why| why.contains(text))
        })
        .await;
    }

    /// Stops all three nodes. Nodes 1 and 3 have acknowledged entries, and then node 3 has got an older copy.
    async fn put_back_copy(&mut self) {
        let copy = self.files(3);
        self.kill(&[2]);
        self.write(5).await;
        sleep(A_WHILE).await;
        self.kill(&[1, 3]);
        self.put_files(3, &copy);
    }

    async fn check_no_election_without_node_1(&mut self) {
        for _ in 0..2 {
            self.start(&[2, 3]).await;
            sleep(A_WHILE).await;
            assert!(self.find_leader().is_none());
            self.wait_for_reason(3, "all other members must reply").await;
            self.kill(&[2, 3]);
        }
        self.start(&[1, 2, 3]).await;
        self.check(&[1, 2, 3]).await;
    }
}

#[test]
fn the_leader_is_killed_at_every_step_of_growing_and_shrinking() {
    simulate(1, |mut world| async move {
        world.start(&[2, 3, 4, 5]).await;
        for change in [change(&[2, 3], &[]), change(&[4, 5], &[]), change(&[], &[1, 2])] {
            // The leader dies soon after it has logged each new list of members.
            let mut seen = BTreeSet::new();
            loop {
                world.write(10).await;
                let leader = world.leader().await;
                let lists = || (leader.roster().members(), leader.roster().voters());
                seen.insert(lists());
                let delay = Duration::from_millis(world.rng.random_range(0..8));
                let logged = async {
                    while seen.contains(&lists()) {
                        sleep(Duration::from_millis(1)).await;
                    }
                    sleep(delay).await;
                };
                let is_done = tokio::select! { biased; () = logged => false, done = world.step(&change) => done };
                if seen.insert(lists()) {
                    let node = leader.status().node.0;
                    world.kill(&[node]);
                    world.start(&[node]).await;
                }
                if is_done {
                    break;
                }
            }
        }
        world.check(&[3, 4, 5]).await;
        world.wait_for_reason(1, "was removed").await;
    });
}

#[test]
fn a_dead_learner_is_not_promoted() {
    simulate(3, |mut world| async move {
        let add = change(&[4], &[]);
        for _ in 0..3 {
            assert!(!world.step(&add).await);
        }
        // Now it has the whole log when it dies.
        world.start(&[4]).await;
        sleep(A_WHILE).await;
        world.kill(&[4]);
        assert!(!world.step(&add).await);
        world.complete(&change(&[], &[4])).await;
        world.kill(&[3]);
        assert!(!world.step(&change(&[], &[2])).await, "nodes 1 and 3 would have no majority");
        world.start(&[3]).await;
        world.check(&[1, 2, 3]).await;
    });
}

#[test]
fn a_wiped_learner_and_the_wiped_founder_copy_first() {
    simulate(1, |mut world| async move {
        let add = change(&[2, 3], &[]);
        world.write(60).await;
        world.start(&[2, 3]).await;
        world.step(&add).await;
        sleep(A_WHILE).await;
        let during = Duration::from_millis(world.rng.random_range(20..90));
        timeout(during, world.step(&add)).await.ok();
        for node in [3, 1] {
            world.kill(&[node]);
            world.put_files(node, &[]);
            world.start(&[node]).await;
            world.complete(&add).await;
            world.check(&[1, 2, 3]).await;
        }
    });
}

#[test]
fn a_removed_node_stops_and_its_number_stays_retired() {
    simulate(3, |mut world| async move {
        world.kill(&[3]);
        world.start(&[4]).await;
        world.complete(&change(&[4], &[3])).await;
        // Afterwards only snapshots have the removal.
        world.write(100).await;
        world.kill(&[1, 2, 4]);
        world.start(&[1, 2, 4]).await;
        sleep(A_WHILE).await;
        let leader = world.leader().await;
        let term = leader.status().term;
        world.start(&[3]).await;
        world.wait_for_reason(3, "was removed").await;
        assert!(leader.advance_change(change(&[3], &[])).await.unwrap_err().to_string().contains("retired"));
        world.check(&[1, 2, 4]).await;
        assert_eq!(leader.status().term, term);
    });
}

#[test]
fn a_foreign_folder_does_not_join() {
    simulate(3, |mut world| async move {
        for (node, incarnation) in [(1, 2), (2, 2), (3, 1)] {
            world.running[&node].0.record_identity(Identity::new([7; 16], incarnation)).await.unwrap();
        }
        world.kill(&[3]);
        world.start(&[3]).await;
        world.wait_for_reason(3, "belongs to another cluster").await;
        world.write(1).await;
    });
}

#[test]
fn a_member_sleeps_through_two_replacements() {
    simulate(3, |mut world| async move {
        world.kill(&[3]);
        world.start(&[4, 5]).await;
        world.complete(&change(&[4], &[1])).await;
        world.complete(&change(&[5], &[2])).await;
        let mut moving = MemberChange::default();
        moving.moved = [3, 4, 5].map(|node| (NodeId(node), format!("elsewhere-{node}"))).into();
        world.complete(&moving).await;
        world.kill(&[1, 2]);
        world.write(100).await;
        world.start(&[3]).await;
        world.check(&[3, 4, 5]).await;
        assert_eq!(world.running[&3].0.roster().members(), moving.moved);
    });
}

#[test]
fn an_older_copy_elects_nobody() {
    simulate(3, |mut world| async move {
        world.put_back_copy().await;
        world.check_no_election_without_node_1().await;
    });
}

#[test]
fn a_strict_start_covers_a_copy_that_is_not_recognized() {
    simulate(3, |mut world| async move {
        world.put_back_copy().await;
        assert!(world.disks[&3].lose_file("identity.slots"));
        world.strict = true;
        world.check_no_election_without_node_1().await;
    });
}

#[test]
fn an_older_copy_keeps_waiting_when_the_longest_log_is_gone_again() {
    simulate(3, |mut world| async move {
        world.put_back_copy().await;
        world.start(&[1, 2, 3]).await;
        status_where(&world.running[&3].0, "joining", |status| status.waiting.is_none()).await;
        world.kill(&[1]);
        sleep(A_WHILE).await;
        assert!(world.find_leader().is_none());
        world.start(&[1]).await;
        world.check(&[1, 2, 3]).await;
    });
}

#[test]
fn a_node_reports_the_commits_that_a_trusted_copy_has_lost() {
    simulate(3, |mut world| async move {
        world.put_back_copy().await;
        world.trust_folder = true;
        world.start(&[2, 3]).await;
        // The new leader's term must be above that of node 1.
        for _ in 0..3 {
            world.leader().await.transfer_leadership(None).await.ok();
            world.write(1).await;
        }
        world.start(&[1]).await;
        world.wait_for_reason(1, "commits were lost").await;
    });
}

#[test]
fn a_majority_of_copies_waits_until_it_is_trusted() {
    simulate(3, |mut world| async move {
        world.kill(&[1, 2, 3]);
        for node in [2, 3] {
            world.put_files(node, &world.files(node));
        }
        world.start(&[1, 2, 3]).await;
        world.wait_for_reason(2, "a majority are copies").await;
        world.kill(&[3]);
        world.trust_folder = true;
        world.start(&[3]).await;
        world.check(&[1, 2, 3]).await;
    });
}

#[test]
fn a_folder_that_is_created_from_a_stopped_node_grows_into_a_cluster() {
    simulate(1, |mut world| async move {
        world.write(60).await;
        sleep(A_WHILE).await;
        world.kill(&[1]);
        let old: Arc<dyn Disk> = Arc::new(world.disks[&1].mount());
        let found = read_folder(&old, &options(NodeId(1), &[])).unwrap();
        assert!(found.tail.is_empty() && found.snapshot.is_some());
        let sections = found.sections.into_iter().map(|(id, body)| verdict_raft_log::Section::new(id, || body).into());
        let mut state = TestMachine::decode(sections.collect()).unwrap();
        state.extend(found.entries);

        world.founders = vec![NodeId(2)];
        let new: Arc<dyn Disk> = Arc::new(world.disks.entry(2).or_default().mount());
        let (identity, options) = (Identity::new([7; 16], 1 << 50), options(NodeId(2), &world.founders));
        let create =
            || create_folder(&new, &options, identity, 1 << 50, crate::support::sections_of(&state), &ids(&[1]));
        create().unwrap();
        assert_eq!(create().unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);
        world.start(&[2, 3, 4]).await;
        world.complete(&change(&[3, 4], &[])).await;
        world.check(&[2, 3, 4]).await;
        let roster = world.running[&4].0.roster();
        assert_eq!((roster.identity(), roster.retired()), (Some(identity), ids(&[1])));
    });
}
