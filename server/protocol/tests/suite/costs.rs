//! Counts the costs of a commit in each mode: messages, forced writes, appends, and the time in round trips `r`, forced
//! writes `f` and appends `a`. The formulas of the table in docs/protocol.md must give the same numbers.

use std::collections::{BTreeMap, BTreeSet};

use verdict_protocol::{
    BranchId, CallToken, ClientVote, ClusterId, Command, Conclusion, Coordinator, Effect, Entry, Event, Ledger,
    ListedBranch, LogTime, NewBranch, Outcome, ProposalId, Reply, Request, Secret, Settings, Settlement, StepOutput,
    Timeouts, Vote, Xid, apply,
};

const START: LogTime = LogTime::from_millis(1_700_000_000_000);
const PAGE: &str = include_str!("../../../../docs/protocol.md");

/// In any unit of time.
#[derive(Clone, Copy, Debug)]
struct Latencies {
    hop: u64,
    force: u64,
    append: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    PreparedByCluster,
    PreparedByClient,
    OneReadOnly,
    AllReadOnly,
    LastResource,
    OnePhase,
}

/// The first cell of each row in the table.
const ROWS: [(&str, CommitMode); 6] = [
    ("asked by Verdict", CommitMode::PreparedByCluster),
    ("votes sent with Commit", CommitMode::PreparedByClient),
    ("asked, one only reads", CommitMode::OneReadOnly),
    ("asked, all only read", CommitMode::AllReadOnly),
    ("last resource", CommitMode::LastResource),
    ("one phase", CommitMode::OnePhase),
];

/// Times count from the first message to a participant, or from the Commit call if that comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cost {
    decided: u64,
    locks_held: u64,
    acknowledged: u64,
    messages: u64,
    forced: u64,
    appends: u64,
}

#[derive(Clone, Debug)]
enum Step {
    Appended(ProposalId, Vec<Command>),
    ReceivePrepare(BranchId),
    ReceiveDelegation(BranchId),
    ReceiveOutcome(BranchId),
    /// The participant has forced its answer to disk, and sends it.
    WriteDone(BranchId, Event),
    ReceiveReply(Event),
    /// The client has prepared all branches and calls Commit.
    ClientCommits,
    ClientReceivesOutcome,
}

struct Simulation {
    mode: CommitMode,
    branches: u32,
    latencies: Latencies,
    now: u64,
    queue: BTreeMap<(u64, u64), Step>,
    last: u64,
    ledger: Ledger,
    index: u64,
    coordinator: Coordinator,
    cost: Cost,
    locked: BTreeMap<BranchId, u64>,
    prepared: BTreeSet<BranchId>,
}

fn xid() -> Xid {
    Xid::new(START, 1, 7)
}

impl Simulation {
    fn run(mode: CommitMode, branches: u32, latencies: Latencies) -> Cost {
        let mut simulation = Self {
            mode,
            branches: if mode == CommitMode::OnePhase { 1 } else { branches },
            latencies,
            now: 0,
            queue: BTreeMap::new(),
            last: 0,
            ledger: Ledger::new(),
            index: 0,
            coordinator: Coordinator::new(),
            cost: Cost::default(),
            locked: BTreeMap::new(),
            prepared: BTreeSet::new(),
        };
        let (cluster, secret) = (ClusterId([1; 16]), Secret([1; 32]));
        let timeouts = Timeouts { least_vote_ms: 1, settle_grace_ms: 60_000, ..Timeouts::DEFAULT };
        let settings = Settings { timeouts, ..Settings::default() };
        simulation.apply(vec![Command::InitCluster { cluster, secret, settings }]);
        simulation.handle(Event::BecameLeader);
        if mode == CommitMode::PreparedByClient {
            for number in 1..=simulation.branches {
                simulation.send(Step::ReceivePrepare(BranchId { xid: xid(), number }));
            }
        } else {
            simulation.commit();
        }
        while let Some(((at, _), step)) = simulation.queue.pop_first() {
            simulation.now = at;
            simulation.perform(step);
        }
        assert_eq!(
            simulation.ledger.outcome(xid()).map(|outcome| outcome.value()),
            Some(Outcome::Committed),
            "{mode:?}"
        );
        assert!(simulation.locked.is_empty(), "{mode:?}: {:?} are locked", simulation.locked);
        simulation.cost
    }

    fn schedule(&mut self, after: u64, step: Step) {
        self.last += 1;
        self.queue.insert((self.now + after, self.last), step);
    }

    /// A message to or from a participant.
    fn send(&mut self, step: Step) {
        self.cost.messages += 1;
        self.schedule(self.latencies.hop, step);
    }

    fn commit(&mut self) {
        let payload = bytes::Bytes::new();
        let listed = |number| {
            let branch = NewBranch { number, resource: "db".try_into().unwrap(), payload: payload.clone() };
            let vote = ClientVote { vote: Vote::Prepared, reason: None, proven: true, may_be_prepared: false };
            ListedBranch { branch, vote: (self.mode == CommitMode::PreparedByClient).then_some(vote) }
        };
        let delegate = matches!(self.mode, CommitMode::LastResource | CommitMode::OnePhase).then_some(self.branches);
        let branches = (1..=self.branches).map(listed).collect();
        let request = Request::Commit {
            xid: xid(),
            branches,
            origins: Vec::new(),
            vote_timeout_ms: 60_000,
            delegate,
            session: None,
            tenant: None,
        };
        self.handle(Event::Request { token: CallToken(1), request });
    }

    fn apply(&mut self, commands: Vec<Command>) -> Vec<verdict_protocol::Answer> {
        self.index += 1;
        let applied = apply(&mut self.ledger, self.index, &Entry { at: START, commands });
        self.handle(Event::Applied { changes: applied.changes });
        applied.answers
    }

    fn handle(&mut self, event: Event) {
        for effect in self.coordinator.handle(START, event, &self.ledger) {
            match effect {
                Effect::Propose { proposal, commands } => {
                    self.cost.appends += 1;
                    self.schedule(self.latencies.append, Step::Appended(proposal, commands));
                }
                Effect::Prepare { branch, .. } => self.send(Step::ReceivePrepare(branch)),
                Effect::RequestDecision { branch, .. } => self.send(Step::ReceiveDelegation(branch)),
                Effect::SendOutcome { branch, .. } => {
                    self.record_decision();
                    self.send(Step::ReceiveOutcome(branch));
                }
                Effect::Reply { reply: Reply::Decided { .. }, .. } => {
                    self.record_decision();
                    self.schedule(self.latencies.hop, Step::ClientReceivesOutcome);
                }
                effect @ (Effect::Reply { .. } | Effect::RunRetriable { .. } | Effect::SettleByHand { .. }) => {
                    panic!("{:?}: {effect:?}", self.mode)
                }
                // ProposeLater costs nothing: the acknowledgement is part of an entry that is written anyway.
                Effect::ProposeLater { .. } | Effect::WakeAt(_) | Effect::Report(_) => {}
            }
        }
    }

    fn record_decision(&mut self) {
        if self.cost.decided == 0 {
            (self.cost.decided, self.cost.acknowledged) = (self.now, self.now);
        }
    }

    fn release_locks(&mut self, branch: BranchId) {
        let locked = self.locked.remove(&branch).unwrap();
        self.cost.locks_held = self.cost.locks_held.max(self.now - locked);
    }

    fn force_write(&mut self, branch: BranchId, event: Event) {
        self.cost.forced += 1;
        self.schedule(self.latencies.force, Step::WriteDone(branch, event));
    }

    fn is_read_only(&self, branch: BranchId) -> bool {
        self.mode == CommitMode::AllReadOnly || (self.mode == CommitMode::OneReadOnly && branch.number == 1)
    }

    fn perform(&mut self, step: Step) {
        match step {
            Step::Appended(proposal, commands) => {
                let answers = self.apply(commands);
                self.handle(Event::ProposalApplied { proposal, answers });
            }
            Step::ReceivePrepare(branch) if self.is_read_only(branch) => {
                self.send(Step::ReceiveReply(Event::Voted {
                    branch,
                    vote: Vote::ReadOnly,
                    reason: None,
                    output: StepOutput::default(),
                }));
            }
            Step::ReceivePrepare(branch) => {
                self.locked.insert(branch, self.now);
                self.force_write(
                    branch,
                    Event::Voted { branch, vote: Vote::Prepared, reason: None, output: StepOutput::default() },
                );
            }
            Step::ReceiveDelegation(branch) => {
                self.locked.insert(branch, self.now);
                self.force_write(branch, Event::Concluded { branch, conclusion: Conclusion::COMMITTED });
            }
            Step::ReceiveOutcome(branch) => {
                self.force_write(branch, Event::Acknowledged { branch, settlement: Settlement::Done });
            }
            Step::WriteDone(branch, answer) => {
                if !matches!(answer, Event::Voted { .. }) {
                    self.release_locks(branch);
                }
                self.send(Step::ReceiveReply(answer));
            }
            // The client receives the votes of the branches that it prepares.
            Step::ReceiveReply(Event::Voted { branch, .. }) if self.mode == CommitMode::PreparedByClient => {
                self.prepared.insert(branch);
                if self.prepared.len() as u64 == u64::from(self.branches) {
                    self.schedule(self.latencies.hop, Step::ClientCommits);
                }
            }
            Step::ReceiveReply(event) => {
                if matches!(event, Event::Acknowledged { .. }) {
                    self.cost.acknowledged = self.now;
                }
                if self.mode != CommitMode::PreparedByClient {
                    self.handle(event);
                }
            }
            Step::ClientCommits => self.commit(),
            Step::ClientReceivesOutcome => {
                for branch in std::mem::take(&mut self.prepared) {
                    self.send(Step::ReceiveOutcome(branch));
                }
            }
        }
    }
}

/// Evaluates a formula of the table: a sum of terms such as `3r`, `r/2`, `4N`, `7` and `max(x, y)`.
fn value(formula: &str, names: &BTreeMap<char, u64>) -> u64 {
    let (mut sum, mut sign, mut depth, mut from) = (0_i64, 1_i64, 0_i32, 0);
    let mut add = |term: &str, sign: i64| sum += sign * i64::try_from(term_value(term.trim(), names)).unwrap();
    for (place, letter) in formula.char_indices() {
        match letter {
            '(' => depth += 1,
            ')' => depth -= 1,
            '+' | '−' if depth == 0 => {
                add(&formula[from..place], sign);
                (sign, from) = (if letter == '+' { 1 } else { -1 }, place + letter.len_utf8());
            }
            _ => {}
        }
    }
    add(&formula[from..], sign);
    u64::try_from(sum).unwrap()
}

fn term_value(term: &str, names: &BTreeMap<char, u64>) -> u64 {
    if let Some(inner) = term.strip_prefix("max(").and_then(|rest| rest.strip_suffix(')')) {
        let (one, other) = inner.split_once(", ").unwrap();
        return value(one, names).max(value(other, names));
    }
    let (term, divisor) = term.strip_suffix("/2").map_or((term, 1), |term| (term, 2));
    let digits = term.trim_end_matches(char::is_alphabetic);
    let factor: u64 = if digits.is_empty() { 1 } else { digits.parse().unwrap() };
    let name = term[digits.len()..].chars().next();
    factor * name.map_or(1, |name| names[&name]) / divisor
}

/// The cells of a row in the table, without the first one.
fn row(name: &str) -> Vec<&'static str> {
    let line = PAGE.lines().find(|line| line.starts_with(&format!("| {name} |")));
    let line = line.unwrap_or_else(|| panic!("docs/protocol.md has no row {name:?}"));
    line.trim_matches('|').split('|').skip(1).map(str::trim).collect()
}

#[test]
fn the_table_in_the_documentation_matches_the_counted_costs() {
    let latencies = [(500, 2_000, 3_000), (500, 2_000, 10), (5_000, 100, 9_000), (10, 7_000, 40), (300, 300, 601)];
    for (name, mode) in ROWS {
        let cells = row(name);
        for ((hop, force, append), branches) in
            latencies.into_iter().flat_map(|latencies| [2, 3, 8].map(|branches| (latencies, branches)))
        {
            let cost = Simulation::run(mode, branches, Latencies { hop, force, append });
            let names = [('r', hop * 2), ('f', force), ('a', append), ('N', u64::from(branches))].into();
            let counted = [cost.decided, cost.locks_held, cost.acknowledged, cost.messages, cost.forced, cost.appends];
            for (cell, counted) in cells.iter().zip(counted) {
                let expected = value(cell, &names);
                assert_eq!(counted, expected, "{name}: {cell} with {names:?}: {cost:?}");
            }
            assert_eq!(cells.len(), counted.len(), "{name}");
        }
    }
}

/// With r = 1 ms, f = 2 ms and a = 3 ms, in µs.
#[test]
fn one_commit_next_to_classic_two_phase_commit() {
    let latencies = Latencies { hop: 500, force: 2_000, append: 3_000 };
    let names = [('r', 1_000), ('f', 2_000), ('a', 3_000), ('N', 3)].into();
    let classic: Vec<u64> = row("classic 2PC, one disk").into_iter().map(|cell| value(cell, &names)).collect();
    assert_eq!(classic, [5_000, 7_000, 8_000, 12, 7, 0]);
    let cost = Simulation::run(CommitMode::PreparedByCluster, 3, latencies);
    let expected = Cost { decided: 6_000, locks_held: 8_000, acknowledged: 9_000, messages: 12, forced: 6, appends: 2 };
    assert_eq!(cost, expected);
}
