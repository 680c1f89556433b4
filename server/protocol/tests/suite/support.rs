//! Short constructors for commands and effects, a ledger with its own log, and a leading coordinator.

use verdict_protocol::{
    Answer, BranchId, CallToken, Change, ClientVote, ClusterId, ClusterVersion, Command, Coordinator, DecodedSnapshot,
    Effect, Entry, Event, Key, Ledger, ListedBranch, LogTime, NewBranch, OperatorNote, Outcome, ProposalId, Reason,
    ReasonCode, Recorded, Reply, Request, Rules, Secret, Settings, SettledItem, Settlement, StepOutput, Timeouts,
    VersionedEntry, Vote, Xid, apply,
};

pub(crate) const START_MS: u64 = 1_700_000_000_000;
pub(crate) const PREPARED: Vote = Vote::Prepared;
pub(crate) const READ_ONLY: Vote = Vote::ReadOnly;
pub(crate) const REFUSED: Vote = Vote::Refused;

pub(crate) const RULES: Rules = Rules {
    retention_ms: 10_000,
    max_lifetime_ms: 10_000,
    longest_lifetime_ms: 60_000,
    max_skew_ms: 1_000,
    bucket_ms: 1_000,
    max_open: 1_000,
    max_branches: 4,
    max_open_per_resource: 1_000,
    key_retention_ms: 120_000,
    max_keys: 1_000,
    max_sessions: 100,
};

pub(crate) fn settings(rules: Rules) -> Settings {
    Settings { rules, timeouts: TIMEOUTS, ..Settings::default() }
}

/// The log time `ms` milliseconds after the start.
pub(crate) fn at(ms: u64) -> LogTime {
    LogTime::from_millis(START_MS + ms)
}

pub(crate) fn xid_created_at(ms: u64, n: u64) -> Xid {
    Xid::new(at(ms), 1, n)
}

pub(crate) fn xid(n: u64) -> Xid {
    xid_created_at(0, n)
}

pub(crate) fn branch(xid: Xid, number: u32) -> BranchId {
    BranchId { xid, number }
}

pub(crate) fn new_branch(number: u32) -> NewBranch {
    NewBranch { number, resource: "seats".try_into().unwrap(), payload: vec![1, 2, 3].into() }
}

/// Branches as Prepare lists them, without votes.
pub(crate) fn listed(numbers: &[u32]) -> Vec<ListedBranch> {
    numbers.iter().map(|number| ListedBranch { branch: new_branch(*number), vote: None }).collect()
}

/// Branches as Prepare lists them, each with the vote that its client obtained.
pub(crate) fn with_votes(votes: &[(u32, Vote)]) -> Vec<ListedBranch> {
    let listed =
        |(number, vote): &(u32, Vote)| ListedBranch { branch: new_branch(*number), vote: Some(client_vote(*vote)) };
    votes.iter().map(listed).collect()
}

pub(crate) fn client_vote(vote: Vote) -> ClientVote {
    ClientVote { vote, reason: None, proven: true, may_be_prepared: false }
}

pub(crate) fn enlist(xid: Xid, numbers: &[u32]) -> Command {
    Command::Enlist {
        xid,
        branches: numbers.iter().map(|number| new_branch(*number)).collect(),
        timeout_ms: 5_000,
        tenant: None,
    }
}

pub(crate) fn prepare(xid: Xid, branches: Vec<ListedBranch>) -> Command {
    Command::Prepare { xid, branches, vote_timeout_ms: 2_000, delegate: None, session: None, tenant: None }
}

pub(crate) fn vote(xid: Xid, number: u32, vote: Vote) -> Command {
    Command::Vote { branch: branch(xid, number), vote, reason: None, output: StepOutput::default() }
}

pub(crate) fn abort(xid: Xid) -> Command {
    Command::Abort { xid, reason: Reason::new(ReasonCode::Rollback, "the client gave up") }
}

pub(crate) fn settle(xid: Xid, number: u32) -> Command {
    Command::Settled { items: vec![SettledItem { branch: branch(xid, number), settlement: Settlement::Done }] }
}

pub(crate) fn key(text: &str) -> Key {
    text.to_owned().try_into().unwrap()
}

pub(crate) fn operator_note() -> OperatorNote {
    OperatorNote { who: "ada".to_owned(), why: "the database is gone".to_owned() }
}

/// The entry as a node reads it from the log.
pub(crate) fn stored(version: ClusterVersion, entry: Entry) -> VersionedEntry {
    VersionedEntry::decode(&VersionedEntry::new(version, entry).encode()).unwrap()
}

/// A ledger, and the position and time of its log.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) ledger: Ledger,
    pub(crate) index: u64,
    pub(crate) now: LogTime,
}

impl Log {
    pub(crate) fn new() -> Self {
        Self::with(RULES)
    }

    pub(crate) fn with(rules: Rules) -> Self {
        Self::with_settings(settings(rules))
    }

    pub(crate) fn with_settings(settings: Settings) -> Self {
        let mut log = Self { ledger: Ledger::new(), index: 0, now: at(0) };
        log.apply_ok(Command::InitCluster { cluster: ClusterId([7; 16]), secret: Secret([9; 32]), settings });
        log
    }

    /// Moves log time to `ms` milliseconds after the start.
    pub(crate) fn advance_to(&mut self, ms: u64) {
        self.now = at(ms);
        self.apply_all(Vec::new());
    }

    /// Applies the commands as one entry.
    pub(crate) fn apply_all(&mut self, commands: Vec<Command>) -> (Vec<Answer>, Vec<Change>) {
        self.index += 1;
        let applied = apply(&mut self.ledger, self.index, &Entry { at: self.now, commands });
        (applied.answers, applied.changes)
    }

    pub(crate) fn apply(&mut self, command: Command) -> Answer {
        self.apply_all(vec![command]).0.remove(0)
    }

    /// Applies the command and returns what the coordinator has to act on.
    pub(crate) fn changes(&mut self, command: Command) -> Vec<Change> {
        self.apply_all(vec![command]).1
    }

    /// Applies a command that must succeed.
    pub(crate) fn apply_ok(&mut self, command: Command) {
        assert_eq!(self.apply(command.clone()), Ok(()), "{command:?}");
    }

    pub(crate) fn outcome(&self, xid: Xid) -> Option<Outcome> {
        self.ledger.outcome(xid).map(|outcome| outcome.value())
    }

    pub(crate) fn sections(&self) -> Vec<(String, bytes::Bytes)> {
        sections(&self.ledger)
    }
}

/// The snapshot of a ledger: each section's name and content.
pub(crate) fn sections(ledger: &Ledger) -> Vec<(String, bytes::Bytes)> {
    ledger.snapshot().sections().into_iter().map(|(id, body)| (id, body())).collect()
}

/// The ledger that a node has after it installed the snapshot.
pub(crate) fn restore(sections: Vec<(String, bytes::Bytes)>) -> Ledger {
    let mut ledger = Ledger::new();
    ledger.restore(DecodedSnapshot::decode(sections).unwrap());
    ledger
}

/// A leading coordinator with its ledger. A test decides when its proposals are applied.
#[derive(Debug)]
pub(crate) struct Leader {
    pub(crate) log: Log,
    pub(crate) coordinator: Coordinator,
}

pub(crate) const TIMEOUTS: Timeouts =
    Timeouts { least_vote_ms: 500, grace_ms: 30_000, settle_grace_ms: 800, ..Timeouts::DEFAULT };

impl Leader {
    pub(crate) fn new() -> Self {
        Self::elected(Log::new()).0
    }

    /// Becomes the leader of an existing log. Also returns the first effects.
    pub(crate) fn elected(log: Log) -> (Self, Vec<Effect>) {
        let mut leader = Self { log, coordinator: Coordinator::new() };
        let effects = leader.handle(Event::BecameLeader);
        (leader, effects)
    }

    pub(crate) fn handle(&mut self, event: Event) -> Vec<Effect> {
        self.coordinator.handle(self.log.now, event, &self.log.ledger)
    }

    pub(crate) fn request(&mut self, token: u64, request: Request) -> Vec<Effect> {
        self.handle(Event::Request { token: CallToken(token), request })
    }

    pub(crate) fn commit(&mut self, token: u64, xid: Xid, branches: Vec<ListedBranch>) -> Vec<Effect> {
        self.request(
            token,
            Request::Commit {
                xid,
                branches,
                origins: Vec::new(),
                vote_timeout_ms: 2_000,
                delegate: None,
                session: None,
                tenant: None,
            },
        )
    }

    pub(crate) fn receive_vote(&mut self, xid: Xid, number: u32, vote: Vote) -> Vec<Effect> {
        self.handle(Event::Voted { branch: branch(xid, number), vote, reason: None, output: StepOutput::default() })
    }

    pub(crate) fn receive_ack(&mut self, xid: Xid, number: u32) -> Vec<Effect> {
        self.handle(Event::Acknowledged { branch: branch(xid, number), settlement: Settlement::Done })
    }

    /// Handles the request and applies what is proposed. Returns what the coordinator does about the results.
    pub(crate) fn replicate_request(&mut self, token: u64, request: Request) -> Vec<Effect> {
        let effects = self.request(token, request);
        self.apply(&effects)
    }

    pub(crate) fn replicate_commit(&mut self, token: u64, xid: Xid, branches: Vec<ListedBranch>) -> Vec<Effect> {
        let effects = self.commit(token, xid, branches);
        self.apply(&effects)
    }

    pub(crate) fn replicate_vote(&mut self, xid: Xid, number: u32, vote: Vote) -> Vec<Effect> {
        let effects = self.receive_vote(xid, number, vote);
        self.apply(&effects)
    }

    pub(crate) fn replicate_ack(&mut self, xid: Xid, number: u32) -> Vec<Effect> {
        let effects = self.receive_ack(xid, number);
        self.apply(&effects)
    }

    /// Applies the proposals among `effects` in order, and returns what the coordinator does about the results.
    pub(crate) fn apply(&mut self, effects: &[Effect]) -> Vec<Effect> {
        let mut then = Vec::new();
        for effect in effects {
            match effect {
                Effect::Propose { proposal, commands } => {
                    let (answers, changes) = self.log.apply_all(commands.clone());
                    then.extend(self.handle(Event::Applied { changes }));
                    then.extend(self.handle(Event::ProposalApplied { proposal: *proposal, answers }));
                }
                Effect::ProposeLater { item } => {
                    let changes = self.log.changes(Command::Settled { items: vec![item.clone()] });
                    then.extend(self.handle(Event::Applied { changes }));
                }
                _ => {}
            }
        }
        then
    }

    /// Fires the timer at `ms` milliseconds after the start.
    pub(crate) fn wake(&mut self, ms: u64) -> Vec<Effect> {
        self.log.now = at(ms);
        self.handle(Event::TimerFired)
    }

    pub(crate) fn outcome(&self, xid: Xid) -> Recorded<Outcome> {
        self.log.ledger.outcome(xid).unwrap()
    }
}

pub(crate) fn send_prepare(xid: Xid, number: u32, within_ms: u64) -> Effect {
    let NewBranch { resource, payload, .. } = new_branch(number);
    Effect::Prepare { branch: branch(xid, number), resource, payload, within_ms, results: None }
}

pub(crate) fn send_outcome(xid: Xid, number: u32, outcome: Recorded<Outcome>) -> Effect {
    let NewBranch { resource, payload, .. } = new_branch(number);
    Effect::SendOutcome { branch: branch(xid, number), resource, payload, outcome }
}

pub(crate) fn propose(proposal: u64, commands: Vec<Command>) -> Effect {
    Effect::Propose { proposal: ProposalId(proposal), commands }
}

pub(crate) fn record_settled(xid: Xid, number: u32) -> Effect {
    Effect::ProposeLater { item: SettledItem { branch: branch(xid, number), settlement: Settlement::Done } }
}

pub(crate) fn reply(token: u64, reply: Reply) -> Effect {
    Effect::Reply { token: CallToken(token), reply }
}

pub(crate) fn reply_decided(token: u64, xid: Xid, outcome: Recorded<Outcome>) -> Effect {
    reply(token, Reply::Decided { xid, outcome })
}

/// The effects that do more than set a timer.
pub(crate) fn actions(effects: Vec<Effect>) -> Vec<Effect> {
    effects.into_iter().filter(|effect| !matches!(effect, Effect::WakeAt(_))).collect()
}
