//! The state of the model: two nodes, one log, three branches, two clients, and the network.
//!
//! A message that was sent can be delivered at any later time, any number of times, or never. This covers delay, loss
//! and repetition. Everything that would make the search infinite (retries of the clients, elections, timers, errors,
//! restarts, inquiries) is limited by the [`Budget`].

use std::{
    hash::{Hash, Hasher},
    rc::Rc,
};

use verdict_protocol::{
    BranchId, ClientVote, ClusterId, ClusterVersion, Command, Coordinator, Entry, Event, Instance, Key, Ledger,
    ListedBranch, LogTime, NewBranch, Outcome, Phase, ProposalId, ResourceName, Secret, SessionName, SessionRef,
    Settings, State, VersionedEntry, Vote, Xid, apply,
};

use super::{
    digest::{Digest, digest_of, ledger_digest},
    oracle::Oracle,
    participants::BranchState,
    scenario::{BRANCHES, Budget, CLIENTS, CommitCall, Scenario},
    step::describe,
};

pub const GRACE_MS: u64 = 60_000;
pub const START: LogTime = LogTime::from_millis(1_000_000_000);
/// A time at which every transaction of the clients has expired.
pub const PAST_HORIZON: LogTime = LogTime::from_millis(1_000_000_000 + 3 * 3_600_000);

/// The messages that were sent between one node and the participant of one branch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Messages {
    pub prepare: bool,
    pub delegate: bool,
    pub fence: bool,
    pub concluded_committed: bool,
    pub concluded_fenced: bool,
    pub voted_prepared: bool,
    pub voted_read_only: bool,
    pub voted_refused: bool,
    pub commit: bool,
    pub rollback: bool,
    pub acknowledged: bool,
}

impl Messages {
    /// Keeps only the messages to the participant.
    pub fn forget_answers(&mut self) {
        let Self { prepare, delegate, fence, commit, rollback, .. } = *self;
        *self = Self { prepare, delegate, fence, commit, rollback, ..Self::default() };
    }
}

/// The answers to the inquiries of a participant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Instructions {
    pub commit: bool,
    pub rollback: bool,
}

/// The progress of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Client {
    pub opens_sent: u8,
    /// The epoch of its session, 0 until it has one.
    pub epoch: u64,
    pub begins_sent: u8,
    pub begun: bool,
    pub enlist_sent: bool,
    pub enlisted: bool,
    pub commits_sent: u8,
    pub rolled_back: bool,
}

#[derive(Clone, Debug)]
pub struct Proposal {
    pub id: ProposalId,
    pub commands: Rc<Vec<Command>>,
    pub digest: u64,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub ledger: Ledger,
    pub coordinator: Coordinator,
    /// How many entries of the log the node has applied.
    pub applied: usize,
    pub now: LogTime,
    pub wake_at: Option<LogTime>,
    /// Proposals that are not in the log yet.
    pub proposals: Vec<Proposal>,
    /// Acknowledgements of branches that are not in the log yet.
    pub settled: [bool; BRANCHES],
    digest: u64,
    ledger_digest: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Log {
    pub entries: Vec<LoggedEntry>,
    pub oracle: Oracle,
    /// The ledger after the last entry.
    pub ledger: Ledger,
    ledger_digest: u64,
    digest: u64,
}

#[derive(Clone, Debug)]
pub struct LoggedEntry {
    pub entry: Rc<Entry>,
    pub proposer: Option<(usize, ProposalId)>,
    digest: u64,
}

#[derive(Clone, Debug)]
pub struct World {
    pub scenario: Rc<Scenario>,
    pub nodes: [Rc<Node>; 2],
    /// The node whose proposals are replicated. The other one may still act as the leader.
    pub leader: usize,
    pub log: Rc<Log>,
    pub branches: [BranchState; BRANCHES],
    pub received_rollback: [bool; BRANCHES],
    pub messages: [[Messages; BRANCHES]; 2],
    pub instructions: [Instructions; BRANCHES],
    pub clients: [Client; CLIENTS],
    pub budget: Budget,
    /// Details of the current step, recorded only for a trace.
    pub notes: Option<Vec<String>>,
}

pub fn xid(client: usize) -> Xid {
    Xid::new(START, 1, 42 + client as u64)
}

pub fn index_of(branch: BranchId) -> usize {
    branch.number as usize - 1
}

/// All branches belong to this resource.
pub fn resource() -> ResourceName {
    "db".try_into().expect("a valid name")
}

pub fn new_branch(number: u32) -> NewBranch {
    NewBranch { number, resource: resource(), payload: vec![0].into() }
}

pub fn session_name() -> SessionName {
    "till".to_owned().try_into().expect("a valid name")
}

pub fn key() -> Key {
    "order 7".to_owned().try_into().expect("a valid key")
}

impl World {
    pub fn new(scenario: &Rc<Scenario>) -> Self {
        let node = Rc::new(Node {
            ledger: Ledger::new(),
            coordinator: Coordinator::new(),
            applied: 0,
            now: START,
            wake_at: None,
            proposals: Vec::new(),
            settled: [false; BRANCHES],
            digest: 0,
            ledger_digest: 0,
        });
        let mut branches = [BranchState::Working; BRANCHES];
        for branch in scenario.clients.iter().flat_map(|plan| plan.prepared()) {
            branches[branch] = BranchState::Prepared;
        }
        let mut world = Self {
            scenario: Rc::clone(scenario),
            nodes: [Rc::clone(&node), node],
            leader: 0,
            log: Rc::new(Log::default()),
            branches,
            received_rollback: [false; BRANCHES],
            messages: [[Messages::default(); BRANCHES]; 2],
            instructions: [Instructions::default(); BRANCHES],
            clients: [Client::default(); CLIENTS],
            budget: scenario.budget,
            notes: None,
        };
        let (cluster, secret) = (ClusterId([1; 16]), Secret([1; 32]));
        let settings = Settings { timeouts: scenario.timeouts(), ..Settings::default() };
        let init = Command::InitCluster { cluster, secret, settings };
        world.append(None, vec![init]).expect("the first entry decides nothing");
        world.catch_up(0).expect("the first entry is applied");
        world.handle(0, Event::BecameLeader).expect("there are no transactions yet");
        world.update_digests(None);
        world
    }

    pub fn node(&mut self, node: usize) -> &mut Node {
        Rc::make_mut(&mut self.nodes[node])
    }

    pub fn leads(&self, node: usize) -> bool {
        self.nodes[node].coordinator.leads()
    }

    pub fn branch_id(&self, index: usize) -> BranchId {
        let number = u32::try_from(index).expect("three branches") + 1;
        BranchId { xid: xid(self.scenario.client_of_branch[index]), number }
    }

    /// The outcome of a client's transaction.
    pub fn outcome(&self, client: usize) -> Option<Outcome> {
        self.log.oracle.outcome(xid(client))
    }

    /// The outcome of a branch's transaction.
    pub fn outcome_of(&self, branch: usize) -> Option<Outcome> {
        self.outcome(self.scenario.client_of_branch[branch])
    }

    pub fn session(&self, client: usize) -> Option<SessionRef> {
        self.scenario.clients[client].instance?;
        Some(SessionRef { name: session_name(), epoch: self.clients[client].epoch })
    }

    pub fn instance(&self, client: usize) -> Option<Instance> {
        self.scenario.clients[client].instance.map(|instance| Instance([instance; 16]))
    }

    pub fn note(&mut self, note: impl FnOnce() -> String) {
        if let Some(notes) = &mut self.notes {
            notes.push(note());
        }
    }

    /// Appends an entry to the log, and checks the decisions that it makes.
    pub fn append(&mut self, proposer: Option<(usize, ProposalId)>, commands: Vec<Command>) -> Result<(), String> {
        let at = proposer.map_or(self.nodes[self.leader].now, |(node, _)| self.nodes[node].now);
        let entry = Entry { at, commands };
        let before: Vec<_> = (0..CLIENTS).map(|client| self.outcome(client)).collect();
        let bug = self.scenario.bug;
        let log = Rc::make_mut(&mut self.log);
        let (length, entry) = (log.entries.len() + 1, Rc::new(entry));
        let digest = digest_of(&(proposer, VersionedEntry::new(ClusterVersion::V4, Entry::clone(&entry)).encode()));
        log.entries.push(LoggedEntry { entry: Rc::clone(&entry), proposer, digest });
        log.oracle.apply(length as u64, &entry);
        let applied = bug.entry(&entry, &log.ledger);
        apply(&mut log.ledger, length as u64, &applied);
        log.ledger_digest = ledger_digest(&log.ledger);
        log.digest = digest_of(&(log.ledger_digest, log.oracle.digest()));
        self.note(|| format!("log {length}: {}", entry.commands.iter().map(describe).collect::<Vec<_>>().join(", ")));
        for (client, before) in before.into_iter().enumerate() {
            if let Some(outcome) = self.outcome(client).filter(|_| before.is_none()) {
                self.note(|| format!("decided: {outcome}"));
                self.check_decision(client, outcome)?;
            }
        }
        Ok(())
    }

    /// Applies the rest of the log. The coordinator does not learn about it.
    pub fn catch_up(&mut self, node: usize) -> Result<(), String> {
        while self.nodes[node].applied < self.log.entries.len() {
            self.apply_next(node)?;
        }
        Ok(())
    }

    /// Applies one entry, and compares the ledger with the oracle.
    pub fn apply_next(&mut self, node: usize) -> Result<(Vec<verdict_protocol::Change>, ApplyAnswer), String> {
        let logged = self.log.entries[self.nodes[node].applied].clone();
        let bug = self.scenario.bug;
        let state = self.node(node);
        state.applied += 1;
        let index = state.applied as u64;
        let entry = bug.entry(&logged.entry, &state.ledger);
        let applied = apply(&mut state.ledger, index, &entry);
        for client in 0..CLIENTS {
            self.check_ledger(node, client)?;
        }
        // After the last entry the digest is known already.
        let log = Rc::clone(&self.log);
        let state = self.node(node);
        state.ledger_digest =
            if state.applied == log.entries.len() { log.ledger_digest } else { ledger_digest(&state.ledger) };
        let changes = bug.changes(&logged.entry, applied.changes);
        let answer = logged.proposer.filter(|(proposer, _)| *proposer == node).map(|(_, id)| (id, applied.answers));
        Ok((changes, answer))
    }

    /// The ledger agrees with the oracle, or the transaction has expired.
    fn check_ledger(&self, node: usize, client: usize) -> Result<(), String> {
        let (ledger, xid, index) = (&self.nodes[node].ledger, xid(client), self.nodes[node].applied as u64);
        let history = self.log.oracle.transaction(xid);
        let found = ledger.outcome(xid).map(|outcome| (outcome.value(), outcome.index()));
        let expected = history.and_then(|history| history.outcome).filter(|(_, decided_at)| *decided_at <= index);
        let status = ledger.status(xid);
        let forgotten = found.is_none() && status.state == State::Expired && xid.created_at() < ledger.horizon();
        if found != expected && !forgotten {
            return Err(format!("I3: at entry {index} the ledger has {found:?}, the oracle {expected:?}"));
        }
        if index < self.log.entries.len() as u64 || forgotten || expected.is_some() {
            return Ok(());
        }
        let open = ledger.transaction(xid);
        let registered: Vec<u32> = open.into_iter().flat_map(|open| open.branches.keys().copied()).collect();
        let actual = (
            open.is_some(),
            open.is_some_and(|open| !matches!(open.phase, Phase::Active { .. })),
            open.is_some_and(|open| matches!(open.phase, Phase::Delegated { .. })),
            registered,
        );
        let expected = history.map_or((false, false, false, Vec::new()), |history| {
            (true, history.closed, history.delegated, history.registered.keys().copied().collect())
        });
        if actual == expected {
            Ok(())
        } else {
            Err(format!("I3: (open, closed, delegated, list) is {actual:?} in the ledger, {expected:?} in the oracle"))
        }
    }

    /// Recomputes the digest of each node that has changed since `before`.
    pub fn update_digests(&mut self, before: Option<&Self>) {
        self.forget_irrelevant();
        for node in 0..2 {
            if before.is_some_and(|before| Rc::ptr_eq(&self.nodes[node], &before.nodes[node])) {
                continue;
            }
            let state = self.node(node);
            let mut hasher = Digest::default();
            (&state.coordinator, state.ledger_digest, state.now, state.wake_at, state.settled).hash(&mut hasher);
            for proposal in &state.proposals {
                (proposal.id, proposal.digest).hash(&mut hasher);
            }
            state.digest = hasher.finish();
        }
    }

    /// Equal for states with the same future. Of the log, only its result counts, and the entries that a leading node
    /// has not applied: any other node applies the whole log before it leads.
    pub fn digest(&self) -> u64 {
        let mut hasher = Digest::default();
        (self.leader, self.log.digest).hash(&mut hasher);
        for node in 0..2 {
            let state = &self.nodes[node];
            if !self.leads(node) {
                state.now.hash(&mut hasher);
                continue;
            }
            state.digest.hash(&mut hasher);
            for logged in &self.log.entries[state.applied..] {
                logged.digest.hash(&mut hasher);
            }
        }
        (self.branches, self.received_rollback, self.messages, self.instructions, self.clients, self.budget)
            .hash(&mut hasher);
        hasher.finish()
    }

    pub fn listed(call: CommitCall) -> Vec<ListedBranch> {
        let vote = |number| {
            let forged = call.forged_votes.contains(number);
            (forged || call.votes.contains(number)).then(|| ClientVote { proven: !forged, ..prepared_vote() })
        };
        call.list.iter().map(|number| ListedBranch { branch: new_branch(*number), vote: vote(number) }).collect()
    }
}

pub fn prepared_vote() -> ClientVote {
    ClientVote { vote: Vote::Prepared, reason: None, proven: true, may_be_prepared: false }
}

/// The result of a proposal, for the node that made it.
pub type ApplyAnswer = Option<(ProposalId, Vec<verdict_protocol::Answer>)>;
