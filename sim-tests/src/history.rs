//! The history of a run: what happened where and when. The invariants are checked on it, and its hash identifies it.
//!
//! The outcome of a request without an answer is unknown: the history has the request, and no answer.

mod text;

use std::{
    fmt::{self, Write as _},
    sync::Arc,
    time::Duration,
};

use madsim::time::TimeHandle;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use verdict_protocol::{BranchId, Outcome, Settlement, State, Vote, Xid};

use self::text::Head;
use crate::{
    plan::{Absence, Fault, Host, Moment},
    randomness::Fnv,
};

/// What a client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    Begin,
    Enlist(u32),
    Commit,
    RunSaga,
    Rollback,
    Get,
    /// Sent by an operator.
    Resolve(Outcome),
    Forget,
}

/// What a hostile caller requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intrusion {
    Rollback,
    Commit,
    Enlist,
    Get,
    List,
    Inquire,
    Attach,
    NodeMessage,
    RunSaga,
    FindSaga,
    Signal,
}

impl Intrusion {
    pub const ALL: [Self; 11] = [
        Self::Rollback,
        Self::Commit,
        Self::Enlist,
        Self::Get,
        Self::List,
        Self::Inquire,
        Self::Attach,
        Self::NodeMessage,
        Self::RunSaga,
        Self::FindSaga,
        Self::Signal,
    ];

    /// The name of its counter.
    #[must_use]
    pub const fn situation(self) -> &'static str {
        match self {
            Self::Rollback => "! an intruder tried to roll back a foreign transaction (I29)",
            Self::Commit => "! an intruder tried to commit a foreign transaction (I29)",
            Self::Enlist => "! an intruder tried to join a foreign transaction (I29)",
            Self::Get => "! an intruder tried to read a foreign transaction (I29)",
            Self::List => "! an intruder tried to list a foreign transaction (I29)",
            Self::Inquire => "! an intruder tried to inquire about a foreign branch (I29)",
            Self::Attach => "! an intruder tried to attach as another participant (I29)",
            Self::RunSaga => "! an intruder tried to run a saga with a foreign xid (I29)",
            Self::FindSaga => "! an intruder tried to read a foreign saga (I29)",
            Self::Signal => "! an intruder tried to send a signal to a foreign saga (I29)",
            Self::NodeMessage => "! an intruder tried to send a message of the nodes (I29)",
        }
    }
}

/// What a client receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Decided {
        outcome: Outcome,
        index: u64,
        reason: String,
    },
    /// The outcome of a saga, without the entry that decided it.
    SagaDecided(Outcome),
    Undecided(State),
    Done,
    Unknown,
    Refused(String),
}

/// What a branch did to its participant's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Reserved,
    Confirmed,
    Cancelled,
    /// A step of a saga took effect at once.
    Done,
    /// Its effect was compensated.
    Undone,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A client created a transaction. Of each branch: its number, its participant and its operation.
    Created {
        xid: Xid,
        branches: Vec<(u32, usize, String)>,
    },
    Requested {
        call: u64,
        xid: Xid,
        request: Request,
    },
    Answered {
        call: u64,
        xid: Xid,
        request: Request,
        answer: Answer,
    },
    /// A node accepted a participant's stream.
    Attached {
        node: u64,
    },
    /// A participant received Prepare from the leader of `term`.
    PrepareReceived {
        branch: BranchId,
        term: u64,
    },
    /// A participant was asked to run a step of a saga, with these results of the steps before it.
    StepCalled {
        branch: BranchId,
        results: Vec<(u32, String)>,
    },
    Voted {
        branch: BranchId,
        vote: Vote,
    },
    /// A participant received an outcome from the leader of `term`.
    OutcomeReceived {
        branch: BranchId,
        outcome: Outcome,
        term: u64,
    },
    Settled {
        branch: BranchId,
        outcome: Outcome,
        settlement: Settlement,
    },
    /// A participant was asked to decide the transaction, or was fenced: what it answered.
    Concluded {
        branch: BranchId,
        fence: bool,
        committed: bool,
    },
    /// An attempt acquired an idempotency key.
    KeyGranted {
        key: String,
        xid: Xid,
    },
    SessionOpened {
        name: String,
        epoch: u64,
    },
    /// A client settled a branch that it had prepared itself.
    SettledByClient {
        branch: BranchId,
    },
    /// An agent settled a branch that a client had left prepared in its database.
    SettledByAgent {
        branch: BranchId,
    },
    /// An agent without evidence learned from the database that a branch has committed.
    FoundByName {
        branch: BranchId,
    },
    /// A branch could not be settled, because the session that prepared it is still connected.
    SessionConnected {
        branch: BranchId,
    },
    /// A client voted with the credential of another branch.
    ForgedVote {
        branch: BranchId,
        accepted: bool,
    },
    /// A hostile caller tried something with a transaction that is not its own, and the cluster judged the request.
    Intruded {
        attempt: Intrusion,
        xid: Xid,
        succeeded: bool,
    },
    /// A client begins to prepare branches in databases, or drops their handle.
    Holding {
        xid: Xid,
        holds: bool,
    },
    /// An admin raised the cluster version.
    Upgraded,
    /// One of the required situations has arisen.
    Reached(&'static str),
    /// A node computed the digest of its ledger at this index.
    Digested {
        index: u64,
        sha256: String,
    },
    /// Two admins changed the settings, both based on this version.
    SettingsChangedTwice {
        version: u64,
        merged: bool,
    },
    NotAnswered {
        branch: BranchId,
        error: String,
    },
    /// A client was told that a transaction has ended.
    EndReported {
        xid: Xid,
    },
    Effect {
        branch: BranchId,
        effect: Effect,
    },
    /// After a transaction had ended, a client read the lists: of each branch, how often its list contains the
    /// transaction.
    ListsRead {
        xid: Xid,
        seen: Vec<(u32, usize)>,
    },
    Started,
    StartFailed(String),
    BecameLeader {
        term: u64,
    },
    /// The node stopped, and acknowledges nothing any more.
    Stopped(String),
    FolderRemoved,
    /// A node detected that its data folder is an older copy. It waits until the others have sent it what it lacks.
    OlderCopyDetected,
    /// A node truncated a batch that was being written when the power was lost.
    TornTail {
        file: String,
        bytes: u64,
    },
    SnapshotReceived,
    /// A node removed entries from the beginning of its log.
    LogPurged {
        up_to: u64,
    },
    /// A write or a sync of a log or ballot file failed.
    DiskFailed {
        file: String,
        error: String,
    },
    /// A node synced or acknowledged something although its disk had failed.
    AfterDiskFailed(String),
    /// A seat was refused because another branch had reserved it.
    SeatConflict {
        branch: BranchId,
    },
    /// A paused process continues. `deposed`: it led before the pause, and another node leads now. `prepared`
    /// branches were in doubt.
    Resumed {
        deposed: bool,
        prepared: usize,
    },
    /// An append was sent after messages that had been queued later.
    AppendOvertaken,
    /// A peer sent a copy of data that was damaged here.
    Repaired,
    /// `prepared` branches were in doubt at that moment.
    Killed {
        power: bool,
        led: bool,
        prepared: usize,
    },
    /// From now on all wall clocks are off by so much, in addition to their own errors.
    AllClocksSet {
        offset_ms: i64,
    },
    FaultBegan(Fault),
    FaultEnded(Fault),
    /// The host is away from now on, until everything has settled without it.
    Absent(Absence),
    Returned,
    /// No more faults strike, and no new transactions begin. Hosts that are absent stay so.
    AllFaultsEnded,
    Fault(String),
    Note(String),
}

impl EventKind {
    const fn moment(&self) -> Option<Moment> {
        Some(match self {
            Self::Requested { request: Request::Commit | Request::RunSaga, .. } => Moment::CommitSent,
            Self::PrepareReceived { .. } => Moment::PrepareReceived,
            Self::Effect { effect: Effect::Reserved | Effect::Done, .. } => Moment::BranchPrepared,
            Self::Concluded { .. } => Moment::DelegateDecided,
            Self::OutcomeReceived { .. } => Moment::OutcomeReceived,
            Self::Settled { .. } => Moment::BranchSettled,
            Self::LogPurged { .. } => Moment::LogPurged,
            Self::BecameLeader { .. } => Moment::LeaderElected,
            Self::Started => Moment::ProcessStarted,
            Self::SnapshotReceived => Moment::SnapshotReceived,
            _ => return None,
        })
    }
}

/// What happened, where and when.
#[derive(Clone, Debug)]
pub struct Event {
    /// Simulated time since the start of the run.
    pub at: Duration,
    pub host: Host,
    pub kind: EventKind,
}

/// The events so far. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    events: Vec<Event>,
    hash: Fnv,
    lines: u64,
    /// Also keeps notes of single messages. Otherwise these only go into the hash.
    full_trace: bool,
    requests: u64,
    waiting: Vec<(Moment, oneshot::Sender<()>)>,
}

impl History {
    #[must_use]
    pub fn new(full_trace: bool) -> Self {
        Self(Arc::new(Mutex::new(Inner { full_trace, ..Inner::default() })))
    }

    pub fn record(&self, host: Host, kind: EventKind) {
        if let Some(moment) = kind.moment() {
            self.announce(moment);
        }
        let event = Event { at: now(), host, kind };
        let mut inner = self.0.lock();
        inner.feed(format_args!("{event}"));
        inner.events.push(event);
    }

    /// Records something frequent: it is hashed, and kept only in a full trace.
    pub fn note(&self, host: Host, text: fmt::Arguments<'_>) {
        let at = now();
        let mut inner = self.0.lock();
        inner.feed(format_args!("{}{text}", Head { at, host }));
        if inner.full_trace {
            inner.events.push(Event { at, host, kind: EventKind::Note(text.to_string()) });
        }
    }

    /// Wakes the tasks that wait for this moment. They run before any message that is sent now arrives.
    pub(crate) fn announce(&self, moment: Moment) {
        self.0.lock().waiting.retain(|(wanted, _)| *wanted != moment);
    }

    pub(crate) async fn wait_for(&self, moment: Moment) {
        let (sender, dropped) = oneshot::channel();
        self.0.lock().waiting.push((moment, sender));
        drop(dropped.await);
    }

    /// Numbers a request.
    pub fn next_request(&self) -> u64 {
        let mut inner = self.0.lock();
        inner.requests += 1;
        inner.requests
    }

    /// The hash of all events and notes, and their number.
    #[must_use]
    pub fn hash(&self) -> (u64, u64) {
        let inner = self.0.lock();
        (inner.hash.value(), inner.lines)
    }

    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        self.0.lock().events.clone()
    }
}

impl Inner {
    fn feed(&mut self, line: fmt::Arguments<'_>) {
        writeln!(self.hash, "{line}").expect("a hash takes any text");
        self.lines += 1;
    }
}

/// Simulated time since the start of the run.
#[must_use]
pub fn now() -> Duration {
    TimeHandle::current().elapsed()
}
