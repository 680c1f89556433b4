//! A cluster in one process: replicas, an in-memory network that can be partitioned, and a state machine that records
//! the entries it applied.

#![allow(
    dead_code,
    unreachable_pub,
    missing_debug_implementations,
    clippy::unwrap_used,
    reason = "shared by several test files, each of which uses a part"
)]

#[cfg(not(madsim))]
pub mod cluster;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use verdict_raft_log::files::{Disk, RealDisk, Spawn};
use verdict_raft_log::{
    DecodeError, LinkError, MessageKind, NodeId, Options, PeerLink, Position, Replica, Section, SectionInPieces,
    StartError, StateMachine, Status,
};

/// The applied entries, oldest first.
pub type Applied = Vec<(Position, Bytes)>;

/// Records all applied entries. Its snapshots have sealed sections of 50 entries each, and one open section.
#[derive(Clone, Default)]
pub struct TestMachine {
    pub applied: Arc<Mutex<Applied>>,
    pub restores: Arc<Mutex<u64>>,
}

/// An entry that no machine can apply.
pub const UNREADABLE_ENTRY: &str = "an entry of a newer format";
/// An entry that makes each snapshot with it unreadable.
pub const UNREADABLE_IN_SNAPSHOT: &str = "a section of a newer format";

const SECTION_ENTRIES: usize = 50;

pub fn sections_of(snapshot: &Applied) -> Vec<Section> {
    let sections = snapshot.chunks(SECTION_ENTRIES).map(|entries| {
        let entries = entries.to_vec();
        let last = entries.last().unwrap().0.index;
        let sealed = entries.len() == SECTION_ENTRIES;
        let id = if sealed { format!("sealed-{last}") } else { format!("open-{last}") };
        Section::new(id, move || {
            let rows: Vec<(Position, Vec<u8>)> = entries.into_iter().map(|(at, entry)| (at, entry.to_vec())).collect();
            postcard::to_vec(&rows).unwrap().into()
        })
    });
    sections.collect()
}

impl StateMachine for TestMachine {
    type Snapshot = Applied;
    type Decoded = Applied;

    fn apply(&mut self, at: Position, entry: Bytes) -> Bytes {
        let mut applied = self.applied.lock().unwrap();
        if let Some((last, _)) = applied.last() {
            assert!(last.index < at.index, "{at} was applied after {last}");
        }
        applied.push((at, entry));
        Bytes::from(applied.len().to_string())
    }

    fn try_apply(&mut self, at: Position, entry: Bytes) -> Result<Bytes, DecodeError> {
        if entry == UNREADABLE_ENTRY { Err(DecodeError::new(UNREADABLE_ENTRY)) } else { Ok(self.apply(at, entry)) }
    }

    fn snapshot(&mut self) -> Applied {
        self.applied.lock().unwrap().clone()
    }

    fn encode(snapshot: Applied) -> Vec<SectionInPieces> {
        sections_of(&snapshot).into_iter().map(SectionInPieces::from).collect()
    }

    fn decode(sections: Vec<SectionInPieces>) -> io::Result<Applied> {
        let mut all = Vec::new();
        for section in sections {
            let what = format!("section {}", section.id);
            let rows: Vec<(Position, Vec<u8>)> = postcard::from_bytes(&section.into_whole()?)
                .map_err(|e| io::Error::other(DecodeError::caused_by(what, e)))?;
            all.extend(rows.into_iter().map(|(at, entry)| (at, Bytes::from(entry))));
        }
        if all.iter().any(|(_, entry)| entry == UNREADABLE_IN_SNAPSHOT) {
            return Err(io::Error::other(DecodeError::new(UNREADABLE_IN_SNAPSHOT)));
        }
        Ok(all)
    }

    fn restore(&mut self, decoded: Applied) {
        *self.restores.lock().unwrap() += 1;
        *self.applied.lock().unwrap() = decoded;
    }
}

/// Spawns a task on a node of the simulation.
pub type TaskSpawner = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

pub type Message = (NodeId, NodeId, MessageKind, Bytes);

/// The network of a cluster.
#[derive(Default)]
pub struct TestNetwork {
    pub replicas: Mutex<BTreeMap<NodeId, Replica>>,
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// The number of sent messages, by sender, receiver and kind.
    pub sent: Mutex<BTreeMap<(NodeId, NodeId, u32), u64>>,
    /// The sent chunks of snapshot sections.
    pub chunks: Mutex<Vec<Bytes>>,
    /// Once it is set, it gets each delivered message with its sender and receiver.
    pub copies: Mutex<Option<Vec<Message>>>,
    /// How many of the next messages of each kind are lost.
    pub lose: Mutex<BTreeMap<u32, u64>>,
    /// The latency of each message.
    pub delay: Mutex<Option<fn() -> Duration>>,
    /// Spawns the tasks that handle a node's messages. Without one, they are handled on the sender's task.
    pub spawners: Mutex<BTreeMap<NodeId, TaskSpawner>>,
}

impl TestNetwork {
    /// Drops all messages between this node and the others.
    pub fn isolate(&self, node: NodeId, nodes: &[NodeId]) {
        let mut cut = self.cut.lock().unwrap();
        for other in nodes.iter().filter(|other| **other != node) {
            cut.extend([(node, *other), (*other, node)]);
        }
    }

    pub fn heal(&self) {
        self.cut.lock().unwrap().clear();
    }

    /// The number of messages of this kind that a node sent.
    pub fn sent_by(&self, from: NodeId, kind: MessageKind) -> u64 {
        let sent = self.sent.lock().unwrap();
        let those = sent.iter().filter(|((sender, _, k), _)| *sender == from && *k == u32::from(kind));
        those.map(|(_, count)| count).sum()
    }

    /// Returns true with this probability in percent; never if messages are not delayed.
    fn chance(&self, percent: u64) -> bool {
        let delay = *self.delay.lock().unwrap();
        delay.is_some_and(|delay| delay().as_nanos() % 100 < u128::from(percent))
    }

    fn loses(&self, kind: MessageKind) -> bool {
        let mut lose = self.lose.lock().unwrap();
        let left = lose.get_mut(&kind.into()).filter(|left| **left > 0);
        left.map(|left| *left -= 1).is_some()
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.lock().unwrap().contains(&(from, to))
    }
}

/// A node's connection to the network.
pub struct TestLink {
    pub net: Arc<TestNetwork>,
    pub from: NodeId,
}

impl TestLink {
    async fn deliver(&self, to: NodeId, kind: MessageKind, body: Bytes) -> Result<Bytes, LinkError> {
        let delay = *self.net.delay.lock().unwrap();
        let pause = move || async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay()).await;
            }
        };
        pause().await;
        if self.net.is_cut(self.from, to) {
            return Err(LinkError::Unreachable("cut".to_owned()));
        }
        if self.net.loses(kind) {
            return std::future::pending().await;
        }
        let replica = self.net.replicas.lock().unwrap().get(&to).cloned();
        let replica = replica.ok_or_else(|| LinkError::Unreachable("down".to_owned()))?;
        *self.net.sent.lock().unwrap().entry((self.from, to, kind.into())).or_default() += 1;
        if kind == MessageKind::PutSections {
            self.net.chunks.lock().unwrap().push(body.clone());
        }
        if let Some(copies) = &mut *self.net.copies.lock().unwrap() {
            copies.push((self.from, to, kind, body.clone()));
        }
        if self.net.chance(5) {
            // Sends the same message again later, and drops the reply.
            let (replica, from, body) = (replica.clone(), self.from, body.clone());
            tokio::spawn(async move {
                pause().await;
                drop(replica.handle_message(from, kind, body).await);
            });
        }
        let spawner = self.net.spawners.lock().unwrap().get(&to).cloned();
        let answer = match spawner {
            None => replica.handle_message(self.from, kind, body).await,
            Some(spawner) => {
                let (give, given) = tokio::sync::oneshot::channel();
                let from = self.from;
                spawner(async move { drop(give.send(replica.handle_message(from, kind, body).await)) }.boxed());
                given.await.map_err(|_gone| LinkError::TimedOut)?
            }
        };
        let answer = answer.map_err(|e| LinkError::Refused(e.to_string()))?;
        pause().await;
        if self.net.is_cut(to, self.from) {
            return Err(LinkError::TimedOut);
        }
        Ok(answer)
    }
}

impl PeerLink for TestLink {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        async move {
            match tokio::time::timeout(within, self.deliver(to, kind, body)).await {
                Ok(answer) => answer,
                Err(_) => Err(LinkError::TimedOut),
            }
        }
        .boxed()
    }
}

/// The options of a node in the tests.
pub fn options(node: NodeId, nodes: &[NodeId]) -> Options {
    let members = nodes.iter().map(|id| (*id, format!("node-{id}"))).collect();
    Options { segment_bytes: 64 << 10, ..Options::new(node, members) }
}

/// Starts a replica and connects it to the network.
pub async fn start_replica(
    net: &Arc<TestNetwork>,
    options: Options,
    disk: Arc<dyn Disk>,
    spawn: Spawn,
    machine: TestMachine,
) -> Replica {
    try_start_replica(net, options, disk, spawn, machine).await.unwrap()
}

pub async fn try_start_replica(
    net: &Arc<TestNetwork>,
    options: Options,
    disk: Arc<dyn Disk>,
    spawn: Spawn,
    machine: TestMachine,
) -> Result<Replica, StartError> {
    let node = options.node;
    let link = Arc::new(TestLink { net: Arc::clone(net), from: node });
    let replica = Replica::start(options, disk, spawn, machine, link).await?;
    net.replicas.lock().unwrap().insert(node, replica.clone());
    Ok(replica)
}

/// Disconnects the node from the network.
pub fn disconnect(net: &TestNetwork, node: NodeId) -> Option<Replica> {
    net.replicas.lock().unwrap().remove(&node)
}

/// Waits until the status satisfies `wanted`.
pub async fn status_where(replica: &Replica, what: &str, wanted: impl Fn(&Status) -> bool) -> Status {
    let mut status = replica.status();
    let reached = async {
        while !wanted(&status) {
            status = replica.status_changed(&status).await;
        }
    };
    let done = tokio::time::timeout(Duration::from_secs(20), reached).await;
    assert!(done.is_ok(), "{what} was not reached; the last status is {:?}", replica.status());
    status
}

/// Waits until one of these replicas leads and has applied an entry of its own leadership.
pub async fn leader(replicas: &[Replica]) -> Replica {
    let each = replicas.iter().map(|replica| {
        Box::pin(async move {
            status_where(replica, "a leader", Status::leads).await;
            replica.clone()
        })
    });
    futures_util::future::select_ok(each.map(|each| each.map(Ok::<_, ()>))).await.unwrap().0
}

/// Held until a child process runs. Before that it has copies of the open files of all tests, and so keeps their locks.
pub static STARTING_CHILD: Mutex<()> = Mutex::new(());

/// Opens a directory that this process may have had open before.
pub fn open_real_disk(dir: impl Into<PathBuf>) -> Arc<RealDisk> {
    let _no_child_starts = STARTING_CHILD.lock().unwrap();
    Arc::new(RealDisk::open(dir).unwrap())
}
