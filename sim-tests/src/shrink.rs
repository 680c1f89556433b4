//! Shrinks a failing seed to a smaller scenario in which the same invariant still fails.
//!
//! ```text
//!   seed fails ─▶ half the length? half the faults? fewer clients? a reliable network? ─▶ it still fails: keep it
//!        ▲                                                                                       │
//!        └────────────────────── until nothing more can be left out, or time is up ◀─────────────┘
//! ```
//!
//! The search is greedy: it leaves out large pieces first, then smaller ones. A smaller scenario gives another
//! history, so each step is a new run, and counts only if the same invariant fails in it.

use std::{
    fmt,
    time::{Duration, Instant},
};

use verdict_client::wire::millis;

use crate::{
    overrides::Overrides,
    plan::{Fault, Plan},
    report::{Report, Violation},
    runner,
    scenario::Scenario,
};

#[derive(Clone, Debug)]
pub struct Shrunk {
    pub overrides: Overrides,
    pub size: Size,
    /// What fails in the smaller scenario.
    pub violation: Violation,
    /// The number of runs.
    pub runs: usize,
}

/// The size of a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Size {
    pub faults: Vec<Fault>,
    pub length: Duration,
    pub nodes: u64,
    pub participants: usize,
    pub clients: usize,
    pub workers: usize,
    /// The number of decided transactions.
    pub transactions: u64,
    /// The number of lines in the trace.
    pub lines: u64,
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { faults, length, nodes, participants, clients, workers, transactions, lines } = self;
        let faults: Vec<String> = faults.iter().map(Fault::to_string).collect();
        let faults = if faults.is_empty() { "no faults".to_owned() } else { faults.join(", ") };
        let length = length.as_millis();
        write!(f, "{faults}; {length} ms, {nodes} nodes, {participants} participants, {clients} clients ")?;
        write!(f, "with {workers} workers, {transactions} transactions decided, {lines} lines")
    }
}

impl Size {
    fn of(plan: &Plan, report: &Report) -> Self {
        let count = |name| report.counters.get(name).copied().unwrap_or(0);
        Self {
            faults: plan.faults.keys().copied().collect(),
            length: plan.length,
            nodes: plan.nodes,
            participants: plan.participants,
            clients: plan.clients,
            workers: plan.workers,
            transactions: count("transactions committed") + count("transactions aborted"),
            lines: report.lines,
        }
    }
}

struct Search<'a> {
    program: &'a runner::Program,
    scenario: &'a Scenario,
    invariant: &'static str,
    limit: Duration,
    until: Instant,
    best: Shrunk,
    log: &'a mut dyn FnMut(&str),
}

/// Finds a smaller scenario, and passes on each step. Returns `None` if the seed does not fail, or is scripted.
pub fn shrink(
    program: &runner::Program,
    scenario: &Scenario,
    budget: Duration,
    mut log: impl FnMut(&str),
) -> Option<Shrunk> {
    let begun = Instant::now();
    let plan = scenario.plan()?;
    let report = program.run(scenario);
    let violation = report.violations.first()?.clone();
    let size = Size::of(&plan, &report);
    log(&format!("seed {} fails, {violation}\n  {size}", scenario.seed));
    let invariant = violation.invariant;
    let mut search = Search {
        program,
        scenario,
        invariant,
        // A smaller scenario takes less time, unless it hangs as the seed does.
        limit: (begun.elapsed() * 3 + Duration::from_secs(5)).min(runner::HANG_TIMEOUT),
        until: begun + budget,
        best: Shrunk { overrides: scenario.overrides.clone(), size, violation, runs: 1 },
        log: &mut log,
    };
    while search.try_everything() {}
    Some(search.best)
}

impl Search<'_> {
    /// Tries everything once. Returns whether something was left out and there is time for another round.
    fn try_everything(&mut self) -> bool {
        let before = self.best.overrides.clone();
        self.shorter();
        self.fewer_transactions();
        self.fewer_faults();
        self.attempt(Overrides { no_outage: true, ..self.best.overrides.clone() });
        self.attempt(Overrides { no_streams: true, ..self.best.overrides.clone() });
        self.attempt(Overrides { reliable_network: true, ..self.best.overrides.clone() });
        self.attempt(Overrides { reliable_participants: true, ..self.best.overrides.clone() });
        self.attempt(Overrides { exact_clocks: true, ..self.best.overrides.clone() });
        self.fewer_machines();
        self.best.overrides != before && Instant::now() < self.until
    }

    fn shorter(&mut self) {
        for share in [0.25, 0.5, 0.75, 0.9] {
            loop {
                let length_ms = millis(self.best.size.length.mul_f64(share));
                let smaller = Overrides { length_ms: Some(length_ms), ..self.best.overrides.clone() };
                if length_ms < 20 || !self.attempt(smaller) {
                    break;
                }
            }
        }
    }

    fn fewer_transactions(&mut self) {
        for (share, of) in [(1, 8), (1, 2), (3, 4), (9, 10)] {
            loop {
                let had = self.best.overrides.transactions.unwrap_or(self.best.size.transactions);
                let smaller = Overrides { transactions: Some(had * share / of), ..self.best.overrides.clone() };
                if had * share / of == 0 || !self.attempt(smaller) {
                    break;
                }
            }
        }
        while let Some(had) = self.best.overrides.transactions.filter(|had| *had > 1) {
            if !self.attempt(Overrides { transactions: Some(had - 1), ..self.best.overrides.clone() }) {
                break;
            }
        }
    }

    /// Tries to leave out all faults, then half of them, a quarter, and each one.
    fn fewer_faults(&mut self) {
        let mut piece = self.best.size.faults.len();
        while piece > 0 {
            for gone in self.best.size.faults.clone().chunks(piece) {
                self.attempt(self.best.overrides.also_without(gone));
            }
            piece /= 2;
        }
    }

    fn fewer_machines(&mut self) {
        if self.best.size.nodes > 3 {
            self.attempt(Overrides { nodes: Some(3), ..self.best.overrides.clone() });
        }
        self.attempt(Overrides { databases: Some(0), ..self.best.overrides.clone() });
        while self.best.size.participants > 2 {
            let participants = Some(self.best.size.participants - 1);
            if !self.attempt(Overrides { participants, ..self.best.overrides.clone() }) {
                break;
            }
        }
        while self.best.size.clients > 1 {
            let clients = Some(self.best.size.clients - 1);
            if !self.attempt(Overrides { clients, ..self.best.overrides.clone() }) {
                break;
            }
        }
        while self.best.size.workers > 1 {
            let workers = Some(self.best.size.workers - 1);
            if !self.attempt(Overrides { workers, ..self.best.overrides.clone() }) {
                break;
            }
        }
    }

    /// Runs a scenario, and keeps it if the same invariant fails.
    fn attempt(&mut self, overrides: Overrides) -> bool {
        if overrides == self.best.overrides || Instant::now() >= self.until {
            return false;
        }
        let smaller = Scenario { overrides: overrides.clone(), ..self.scenario.clone() };
        let plan = smaller.plan().expect("the whole scenario has a plan");
        let report = self.program.run_within(&smaller, self.limit);
        self.best.runs += 1;
        let Some(violation) = report.violations.iter().find(|violation| violation.invariant == self.invariant) else {
            return false;
        };
        self.best.violation = violation.clone();
        self.best.size = Size::of(&plan, &report);
        self.best.overrides = overrides;
        (self.log)(&format!("  {}\n   {}", self.best.size, self.best.overrides));
        true
    }
}
