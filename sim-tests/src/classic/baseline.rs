//! The textbook's coordinator, in the variant "presumed nothing": one machine, one disk.
//!
//! Before it sends PREPARE it writes BEGIN without forcing it: the record survives a crash of the process, and takes
//! no time. When all votes are in, it forces the decision, and sends it to all participants that did not vote NO. When
//! it is restarted it reads its disk. It aborts transactions that have begun without a decision, because their votes
//! are lost, and it sends the decisions again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};
use verdict_protocol::Outcome;

use super::{
    CRASH_DELAY, FSYNC, Figures, HOP, HOT_ROW_PAUSE, OUTAGE, PARTICIPANTS, Situation,
    observed::{Observation, Observed, commits_in_a_second},
    row::Row,
    wire::sleep_exactly,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Address {
    Coordinator,
    Participant(usize),
}

#[derive(Clone, Copy, Debug)]
enum Message {
    /// From the client, on the same machine as the coordinator.
    Begin {
        transaction: u128,
        votes: [bool; 3],
    },
    Prepare {
        transaction: u128,
        yes: bool,
    },
    Vote {
        transaction: u128,
        from: usize,
        yes: bool,
    },
    Decision {
        transaction: u128,
    },
    Acknowledgement,
}

/// The capacity of an inbox: more messages than the hot-row scenario sends.
const INBOX: usize = 4_096;

/// The network and the coordinator's disk, which outlive the processes.
struct World {
    observed: Observed,
    inboxes: Mutex<BTreeMap<Address, mpsc::Sender<Message>>>,
    /// Carries messages in transit.
    wire: NodeHandle,
    /// The coordinator's records of each transaction: begun, and perhaps decided.
    disk: Mutex<BTreeMap<u128, Option<Outcome>>>,
    /// Whether the coordinator crashes as soon as COMMIT is on its disk.
    crash_after_commit: bool,
    crash: Notify,
}

impl World {
    fn start(crash_after_commit: bool) -> (Arc<Self>, NodeHandle) {
        let handle = Handle::current();
        let node = |name: &str, last: u8| {
            let ip = std::net::Ipv4Addr::new(10, 1, 0, last).into();
            handle.create_node().name(name).ip(ip)
        };
        let world = Arc::new(Self {
            observed: Observed::default(),
            inboxes: Mutex::default(),
            wire: node("wire", 1).build(),
            disk: Mutex::default(),
            crash_after_commit,
            crash: Notify::new(),
        });
        for (number, name) in (0..).zip(PARTICIPANTS) {
            let (own, row) = (Arc::clone(&world), Row::new(number, world.observed.clone()));
            let machine = node(name, 10 + u8::try_from(number).expect("three")).build();
            drop(machine.spawn(participant(own, number, row)));
        }
        let own = Arc::clone(&world);
        let coordinator = node("coordinator", 2).init(move || coordinator(Arc::clone(&own))).build();
        (world, coordinator)
    }

    fn open(&self, address: Address) -> mpsc::Receiver<Message> {
        let (sender, inbox) = mpsc::channel(INBOX);
        self.inboxes.lock().insert(address, sender);
        inbox
    }

    /// Sends a message. It arrives even if the sender dies, unless the receiver is down.
    fn send(self: &Arc<Self>, to: Address, message: Message) {
        self.observed.add(Observation::Message);
        let world = Arc::clone(self);
        drop(self.wire.spawn(async move {
            sleep_exactly(HOP).await;
            world.deliver(to, message);
        }));
    }

    fn deliver(&self, to: Address, message: Message) {
        if let Some(inbox) = self.inboxes.lock().get(&to) {
            // The inbox of a machine that is down is closed.
            let full = matches!(inbox.try_send(message), Err(mpsc::error::TrySendError::Full(_)));
            assert!(!full, "more messages than the scenario has");
        }
    }

    async fn force(&self, transaction: u128, outcome: Outcome) {
        sleep(FSYNC).await;
        self.observed.add(Observation::Forced);
        self.disk.lock().insert(transaction, Some(outcome));
        if self.crash_after_commit && outcome == Outcome::Committed {
            self.crash.notify_one();
            std::future::pending().await
        }
    }

    fn send_decision(self: &Arc<Self>, to: usize, transaction: u128, outcome: Outcome) {
        self.observed.add(Observation::DecisionSent(outcome));
        self.send(Address::Participant(to), Message::Decision { transaction });
    }
}

async fn participant(world: Arc<World>, number: usize, row: Row<u128>) {
    let mut inbox = world.open(Address::Participant(number));
    while let Some(message) = inbox.recv().await {
        let (world, row) = (Arc::clone(&world), row.clone());
        // Transactions wait for the row, but the inbox must not.
        drop(tokio::spawn(async move {
            let answer = match message {
                Message::Prepare { transaction, yes } => {
                    row.prepare(transaction, yes).await;
                    Message::Vote { transaction, from: number, yes }
                }
                Message::Decision { transaction } => {
                    row.settle(transaction).await;
                    Message::Acknowledgement
                }
                Message::Begin { .. } | Message::Vote { .. } | Message::Acknowledgement => return,
            };
            world.send(Address::Coordinator, answer);
        }));
    }
}

/// The coordinator's process.
async fn coordinator(world: Arc<World>) {
    let mut inbox = world.open(Address::Coordinator);
    let found = world.disk.lock().clone();
    for (transaction, decided) in found {
        let outcome = decided.unwrap_or(Outcome::Aborted);
        if decided.is_none() {
            world.force(transaction, outcome).await;
        }
        for to in 0..PARTICIPANTS.len() {
            world.send_decision(to, transaction, outcome);
        }
    }
    let mut votes: BTreeMap<u128, BTreeMap<usize, bool>> = BTreeMap::new();
    while let Some(message) = inbox.recv().await {
        match message {
            Message::Begin { transaction, votes: will } => {
                world.disk.lock().insert(transaction, None);
                votes.insert(transaction, BTreeMap::new());
                for (to, yes) in will.into_iter().enumerate() {
                    world.observed.add(Observation::PrepareSent);
                    world.send(Address::Participant(to), Message::Prepare { transaction, yes });
                }
            }
            Message::Vote { transaction, from, yes } => {
                // A vote after the decision changes nothing.
                let Some(so_far) = votes.get_mut(&transaction) else { continue };
                so_far.insert(from, yes);
                if so_far.len() < PARTICIPANTS.len() {
                    continue;
                }
                let all_yes = so_far.values().all(|yes| *yes);
                let outcome = if all_yes { Outcome::Committed } else { Outcome::Aborted };
                let so_far = votes.remove(&transaction).unwrap_or_default();
                world.force(transaction, outcome).await;
                for to in (0..PARTICIPANTS.len()).filter(|to| so_far.get(to) != Some(&false)) {
                    world.send_decision(to, transaction, outcome);
                }
            }
            Message::Acknowledgement => world.observed.add(Observation::Acknowledged),
            Message::Prepare { .. } | Message::Decision { .. } => {}
        }
    }
}

/// Runs one transaction in this situation.
pub(super) async fn transaction(situation: Situation) -> Figures {
    let (world, machine) = World::start(situation == Situation::CrashAfterCommit);
    sleep(Duration::from_millis(10)).await;
    world.deliver(Address::Coordinator, Message::Begin { transaction: 1, votes: situation.votes() });
    match situation {
        Situation::AllYes | Situation::OneNo => {}
        Situation::CrashAfterPrepare => {
            sleep(CRASH_DELAY).await;
            outage(&machine).await;
        }
        Situation::CrashAfterCommit => {
            world.crash.notified().await;
            outage(&machine).await;
        }
    }
    // Longer than any message is in transit.
    sleep(Duration::from_millis(100)).await;
    Figures::of(&world.observed).expect("the transaction has ended")
}

async fn outage(machine: &NodeHandle) {
    Handle::current().kill(machine.id());
    sleep(OUTAGE).await;
    Handle::current().restart(machine.id());
}

/// Runs more transactions than one row can take.
pub(super) async fn hot_row() -> usize {
    let (world, _machine) = World::start(false);
    sleep(Duration::from_millis(10)).await;
    for transaction in 1..=500 {
        world.deliver(Address::Coordinator, Message::Begin { transaction, votes: [true; 3] });
        sleep(HOT_ROW_PAUSE).await;
    }
    sleep(Duration::from_secs(2)).await;
    commits_in_a_second(&world.observed, 0)
}
