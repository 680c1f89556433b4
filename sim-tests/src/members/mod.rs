//! A cluster grows from one node and goes through random changes, while its leaders lose power.
//!
//! Invariants: each change ends; all voters agree on the cluster, its members and the retired numbers; none stops; and every
//! acknowledged outcome keeps its place in the log.

mod machines;
mod replacement;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    mem,
    sync::Arc,
    time::Duration,
};

use rand::{RngExt as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::{sleep, timeout};
use verdict_client::{CallError, Decision, MemberChange, Verdict};
use verdict_engine::Node;
use verdict_protocol::OperatorNote;
use verdict_raft_log::NodeId;

use self::machines::{Machine, address};
pub(crate) use self::replacement::replace_node;
use crate::{folders::replace_files, history::History, randomness::pick, script_nodes::AheadClock, scripts::Script};

/// Time for several elections.
const A_WHILE: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);
/// How often something that must happen is tried, with a pause each time.
const ATTEMPTS: usize = 200;

type Checked<T = ()> = Result<T, String>;

struct Cluster {
    history: History,
    /// How long a sync takes.
    sync: Duration,
    random: StdRng,
    /// Configured with the founder only.
    client: Verdict,
    machines: BTreeMap<u64, Machine>,
    voters: Vec<u64>,
    retired: BTreeSet<NodeId>,
    acknowledged: Vec<Decision>,
}

pub(crate) const SCRIPT: Script = Script {
    name: "! the members of a cluster were changed",
    invariant: "members",
    play: |random, history| Box::pin(play(random, history)),
};

async fn play(mut random: StdRng, history: History) {
    let mut options = verdict_client::Options::new([address(1)]);
    options.clock = Arc::new(AheadClock(0));
    options.seed = Some(random.random());
    let mut cluster = Cluster {
        history,
        sync: Duration::from_millis(*pick(&mut random, &[1, 1, 3, 10])),
        random,
        client: Verdict::new(options).expect("the address is right"),
        machines: BTreeMap::new(),
        voters: Vec::new(),
        retired: BTreeSet::new(),
        acknowledged: Vec::new(),
    };
    cluster.run_scenarios().await.unwrap_or_else(|violation| panic!("{violation}"));
}

impl Cluster {
    async fn run_scenarios(&mut self) -> Checked {
        self.voters = vec![self.add_machine().await];
        self.write(3).await?;
        self.machine(1).join = vec![address(1)];
        self.node(1).services().set_join(vec![address(1)]);
        self.change(2, &[]).await?;
        for _ in 0..2 {
            self.check().await?;
            self.voters.shuffle(&mut self.random);
            let (first, second, third) = (self.voters[0], self.voters[1], self.voters[2]);
            match self.random.random_range(0..7) {
                0 => {
                    self.change(2, &[]).await?;
                    self.change(0, &[first, second]).await?;
                    // Afterwards only snapshots have the removal.
                    self.write(50).await?;
                    let voters = self.voters.clone();
                    self.kill(&voters);
                    self.start(&voters).await;
                    self.start(&[first]).await;
                }
                1 => self.add_dead_learner().await?,
                2 => {
                    self.kill(&[first]);
                    replace_files(&self.machine(first).disk, Vec::new());
                    self.start(&[first]).await;
                }
                3 => self.start_foreign_folder(first).await?,
                4 => {
                    self.kill(&[third]);
                    self.change(1, &[first]).await?;
                    self.change(1, &[second]).await?;
                    self.start(&[third]).await;
                }
                5 => self.lose_longest_log_after_strict_start().await?,
                _ => {
                    let copy = self.machine(third).files();
                    self.kill(&[second]);
                    self.write(3).await?;
                    self.kill(&[first, third]);
                    replace_files(&self.machine(third).disk, copy);
                    self.start(&[second, third]).await;
                    sleep(A_WHILE).await;
                    if let Some(leader) = self.leader() {
                        return Err(format!("node {leader} was elected with the older copy of node {third}"));
                    }
                    self.start(&[first]).await;
                }
            }
        }
        self.check().await
    }

    async fn add_dead_learner(&mut self) -> Checked {
        let learner = self.add_machine().await;
        let change = MemberChange::default().add_node(learner, address(learner));
        while !self.voters.iter().any(|node| self.node(*node).roster().address(NodeId(learner)).is_some()) {
            self.step(&change).await?;
        }
        self.kill(&[learner]);
        for _ in 0..2 {
            if self.step(&change).await? {
                return Err(format!("node {learner} was promoted while it was down"));
            }
        }
        self.change(0, &[learner]).await
    }

    /// The other nodes wait for an entry that only the former leader had.
    async fn lose_longest_log_after_strict_start(&mut self) -> Checked {
        let (Some(leader), voters) = (self.leader(), self.voters.clone()) else { return Ok(()) };
        self.kill(&Vec::from_iter(voters.iter().copied().filter(|node| *node != leader)));
        drop(timeout(PAUSE, self.client.transaction().rollback("an outcome without a majority")).await);
        self.kill(&[leader]);
        self.machines.values_mut().for_each(|machine| machine.is_strict = true);
        self.start(&voters).await;
        self.machines.values_mut().for_each(|machine| machine.is_strict = false);
        sleep(PAUSE).await;
        self.kill(&[leader]);
        replace_files(&self.machine(leader).disk, Vec::new());
        // The founder knows only its own address, and no leader calls it.
        self.machine(leader).join = voters.into_iter().map(address).collect();
        self.start(&[leader]).await;
        self.write(1).await
    }

    async fn start_foreign_folder(&mut self, node: u64) -> Checked {
        let machine = self.machine(node);
        machine.cut_power();
        let own = (mem::take(&mut machine.disk), mem::take(&mut machine.join));
        let mut statuses = Vec::new();
        for listens in [false, true] {
            machine.start(listens).await;
            sleep(A_WHILE).await;
            statuses.extend(machine.process.as_ref().map(Node::status));
            machine.cut_power();
        }
        (machine.disk, machine.join) = own;
        machine.start(true).await;
        // Undisturbed, it is elected once at each start.
        if statuses[1].leads() && statuses[1].term == statuses[0].term + 1 {
            return Ok(());
        }
        Err(format!("the folder of another cluster took part: {statuses:?}"))
    }

    /// Adds `count` new nodes and removes others. The leader often loses power during a step.
    async fn change(&mut self, count: usize, remove: &[u64]) -> Checked {
        let mut change = remove.iter().copied().fold(MemberChange::default(), MemberChange::remove_node);
        for _ in 0..count {
            let node = self.add_machine().await;
            change = change.add_node(node, address(node));
            self.voters.push(node);
        }
        self.voters.retain(|node| !remove.contains(node));
        self.retired.extend(remove.iter().copied().map(NodeId));
        for attempt in 0..ATTEMPTS {
            let strikes = attempt < 12 && self.random.random_bool(0.4);
            let within = if strikes { Duration::from_millis(self.random.random_range(1..120)) } else { A_WHILE * 10 };
            // A joint membership lasts a few milliseconds, which a strike at a random moment rarely hits.
            let aim = self.random.random_bool(0.3).then(|| Duration::from_millis(self.random.random_range(0..6)));
            let (strikes, is_done) = tokio::select! {
                biased;
                () = self.wait_for_new_voters(aim) => (true, false),
                is_done = timeout(within, self.step(&change)) => (strikes, is_done.unwrap_or(Ok(false))?),
            };
            if let Some(leader) = self.leader().filter(|_| strikes) {
                self.kill(&[leader]);
                self.start(&[leader]).await;
            }
            self.write(1).await?;
            if is_done {
                self.kill(remove);
                return Ok(());
            }
            sleep(PAUSE).await;
        }
        Err(format!("the change does not end: {change:?}"))
    }

    /// Returns `delay` after the leader's voters have changed. Without a delay or a leader, it never returns.
    async fn wait_for_new_voters(&self, delay: Option<Duration>) {
        let Some((delay, leader)) = delay.zip(self.leader()) else { return pending().await };
        let before = self.node(leader).roster().voters();
        while self.node(leader).roster().voters() == before {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(delay).await;
    }

    /// Returns whether the change is complete.
    async fn step(&self, change: &MemberChange) -> Checked<bool> {
        let note = OperatorNote { who: "admin".to_owned(), why: "new machines".to_owned() };
        match self.client.change_members(change, note).await {
            Err(CallError::Refused { text, .. }) => Err(format!("{change:?} was refused: {text}")),
            reply => Ok(reply.is_ok_and(|progress| progress.waiting.is_none())),
        }
    }

    async fn write(&mut self, count: usize) -> Checked {
        for _ in 0..count {
            let decision = self.client.transaction().rollback("an outcome to keep").await;
            self.acknowledged.push(decision.map_err(|error| format!("a call failed: {error}; {:?}", self.statuses()))?);
        }
        Ok(())
    }

    async fn check(&mut self) -> Checked {
        self.write(1).await?;
        for _ in 0..ATTEMPTS {
            if self.check_voters().is_ok() {
                break;
            }
            sleep(PAUSE).await;
        }
        self.check_voters()?;
        for decision in &self.acknowledged {
            let found = self.client.get(decision.xid).await.map_err(|error| error.to_string())?.decision;
            if found.as_ref().is_none_or(|it| (it.outcome, it.log_index) != (decision.outcome, decision.log_index)) {
                return Err(format!("{decision:?} was acknowledged, and the cluster has {found:?}"));
            }
        }
        Ok(())
    }

    fn check_voters(&self) -> Checked {
        let voters: BTreeSet<NodeId> = self.voters.iter().copied().map(NodeId).collect();
        let identity = self.node(self.voters[0]).roster().identity();
        let last = self.acknowledged.last().map(|decision| decision.log_index);
        for node in &self.voters {
            let (status, roster) = (self.node(*node).status(), self.node(*node).roster());
            let agrees = roster.voters() == voters && roster.retired() == self.retired && roster.identity() == identity;
            if !agrees || status.stopped.is_some() || status.applied.map(|at| at.index) < last {
                return Err(format!("node {node} is not a current member of {voters:?}: {status:?}, {roster:?}"));
            }
        }
        Ok(())
    }

    async fn add_machine(&mut self) -> u64 {
        let node = self.machines.len() as u64 + 1;
        let join = self.voters.iter().copied().map(address).collect();
        self.machines.insert(node, Machine::new(node, join, self.sync, self.random.random(), self.history.clone()));
        self.start(&[node]).await;
        node
    }

    async fn start(&mut self, nodes: &[u64]) {
        for node in nodes {
            self.machine(*node).start(true).await;
        }
    }

    fn kill(&mut self, nodes: &[u64]) {
        for node in nodes {
            self.machine(*node).cut_power();
        }
    }

    fn machine(&mut self, node: u64) -> &mut Machine {
        self.machines.get_mut(&node).expect("the machine was added")
    }

    fn node(&self, node: u64) -> &Node {
        self.machines[&node].process.as_ref().expect("the node runs")
    }

    fn statuses(&self) -> Vec<verdict_raft_log::Status> {
        self.machines.values().filter_map(|machine| Some(machine.process.as_ref()?.status())).collect()
    }

    fn leader(&self) -> Option<u64> {
        let statuses = self.statuses().into_iter();
        statuses.filter(|status| status.leads()).max_by_key(|status| status.term).map(|status| status.node.0)
    }
}
