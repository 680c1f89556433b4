//! A model checker for sagas. It visits every state that a small cluster can reach with one saga: two nodes that may
//! lead, one log, and participants whose messages come late, repeatedly, out of order or never. The ledger and the
//! coordinator are the real ones.
//!
//! - I14: a step is undone only after ABORTED is recorded, and after all steps behind it. Nothing takes effect later.
//! - I20: a step runs only if the list is in the log and all steps before it are done.
//! - I21: the pivot commits only if the log has delegated the decision, and exactly if the saga is COMMITTED.
//! - I22: a retriable step runs only after COMMITTED, once.
//! - I23: once faults stop, every saga ends.
//! - I24: each call of a step has the same input.

#![allow(clippy::disallowed_types, reason = "nothing iterates over the hash maps of visited states")]

mod nodes;
mod participants;

use std::{
    collections::{BTreeSet, HashMap},
    io::Write as _,
};

use verdict_protocol::{Command, Coordinator, LogTime, ProposalId, StepKind, Timeouts};

use crate::support::Log;

const TIMEOUTS: Timeouts = Timeouts { least_vote_ms: 20, grace_ms: 1_000, settle_grace_ms: 0, ..Timeouts::DEFAULT };
const TIME_LIMIT_MS: u64 = 30;
const MAX_STATES: usize = 400_000;

/// An entry's commands, and the node and proposal that they come from.
type Logged = (Vec<Command>, Option<(usize, ProposalId)>);

/// A step of the plan, numbered from 1 by its place.
#[derive(Clone, Copy, Debug)]
struct TestStep {
    kind: StepKind,
    after: &'static [u32],
    may_refuse: bool,
    confirms: bool,
}

const STEP: TestStep = TestStep { kind: StepKind::Step, after: &[], may_refuse: false, confirms: false };
const PIVOT: TestStep = TestStep { kind: StepKind::Pivot, ..STEP };
const RETRIABLE: TestStep = TestStep { kind: StepKind::Retriable, ..STEP };

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    submits: u8,
    cancels: u8,
    /// People undo or do a step that is not settled, and an operator records that.
    by_hand: u8,
    elections: u8,
    interruptions: u8,
    timers: u8,
    failures: u8,
}

/// What a participant has recorded about its step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Record {
    #[default]
    None,
    /// It has taken effect.
    Done,
    /// It has taken effect, and its pending mark is cleared.
    Confirmed,
    Refused,
    /// It was undone or fenced, and can never take effect again.
    Undone,
    /// People did or undid it, and it can never take effect again.
    ByHand,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Message {
    Run,
    Decide,
    Fence,
    RunRetriable,
    ByHand,
    Commit,
    Rollback,
    // Replies.
    Done,
    Refused,
    Committed,
    Fenced,
    Acknowledged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Submit(usize),
    Cancel(usize),
    SettleByHand(usize, u32),
    Append(usize),
    Lose(usize, usize),
    Apply(usize),
    /// The acknowledgements of the leader are replicated.
    Flush,
    /// `refuse`: the participant refuses, if it may.
    Deliver {
        node: usize,
        step: u32,
        message: Message,
        refuse: bool,
    },
    Fail(usize, u32),
    FireTimer(usize),
    Elect(usize),
    LearnDeposed(usize),
}

#[derive(Clone, Debug)]
struct Node {
    log: Log,
    coordinator: Coordinator,
    applied: usize,
    proposals: Vec<(ProposalId, Vec<Command>)>,
    settled: BTreeSet<u32>,
    wake_at: Option<LogTime>,
    now: LogTime,
}

#[derive(Clone, Debug)]
struct World {
    steps: &'static [TestStep],
    undo_at_once: bool,
    budget: Budget,
    nodes: [Node; 2],
    leader: usize,
    entries: Vec<Logged>,
    /// A ledger that has applied the whole log.
    log: Log,
    /// Messages that were sent between a node and a step's participant. They can be delivered again and again.
    messages: BTreeSet<(usize, u32, Message)>,
    records: Vec<Record>,
    /// The step that people did or undid.
    by_hand: Option<u32>,
}

/// For each state, the state and the action from which it was first reached.
type Parents = HashMap<u64, Option<(u64, Action)>>;

/// Visits every state, and heals from each of them.
fn check(name: &str, steps: &'static [TestStep], budget: Budget) {
    check_plan(name, steps, false, budget);
}

fn check_plan(name: &str, steps: &'static [TestStep], undo_at_once: bool, budget: Budget) {
    let start = World::new(steps, undo_at_once, Budget { submits: budget.submits.max(1), ..budget });
    let mut parents: Parents = HashMap::from([(start.digest(), None)]);
    let mut queue = vec![(start.digest(), start)];
    let (mut states, mut outcomes) = (0, [0; 3]);
    while let Some((digest, world)) = queue.pop() {
        states += 1;
        if states > MAX_STATES {
            fail(name, &parents, digest, None, &format!("more than {MAX_STATES} states"));
        }
        outcomes[world.outcome().map_or(0, |outcome| outcome as usize + 1)] += 1;
        for lost in [false, true] {
            if let Err(error) = world.heal(lost) {
                fail(name, &parents, digest, None, &format!("{error} (after faults stop, messages lost: {lost})"));
            }
        }
        for action in world.actions() {
            let mut next = world.clone();
            if let Err(error) = next.act(action) {
                fail(name, &parents, digest, Some(action), &error);
            }
            let next_digest = next.digest();
            if let std::collections::hash_map::Entry::Vacant(vacant) = parents.entry(next_digest) {
                vacant.insert(Some((digest, action)));
                queue.push((next_digest, next));
            }
        }
    }
    let [undecided, committed, aborted] = outcomes;
    // The test harness hides what println! prints in a test that passes.
    let text = format!("{states} states; committed {committed}, aborted {aborted}, undecided {undecided}");
    writeln!(std::io::stderr(), "model checker, saga, {name}: {text}").ok();
}

/// Panics with the actions that lead to the error.
fn fail(name: &str, parents: &Parents, mut digest: u64, last: Option<Action>, error: &str) -> ! {
    let mut path: Vec<Action> = last.into_iter().collect();
    while let Some(Some((parent, action))) = parents.get(&digest) {
        path.push(*action);
        digest = *parent;
    }
    let path: Vec<String> = path.iter().rev().map(|action| format!("  {action:?}")).collect();
    panic!("{name}: {error}\n{}", path.join("\n"));
}

#[test]
fn two_steps_one_refuses() {
    const STEPS: &[TestStep] = &[STEP, TestStep { after: &[1], may_refuse: true, ..STEP }];
    check("refusal", STEPS, Budget::default());
    check("refusal and leader change", STEPS, Budget { elections: 1, ..Budget::default() });
}

#[test]
#[ignore = "takes long"]
fn two_steps_are_cancelled() {
    const STEPS: &[TestStep] = &[TestStep { confirms: true, ..STEP }, TestStep { after: &[1], ..STEP }];
    check("cancel", STEPS, Budget { cancels: 1, ..Budget::default() });
    check("leader change", STEPS, Budget { elections: 1, ..Budget::default() });
    check("time limit and leader change", &STEPS[..1], Budget { timers: 1, elections: 1, ..Budget::default() });
}

#[test]
#[ignore = "takes long"]
fn a_step_is_settled_by_hand() {
    const STEPS: &[TestStep] = &[STEP, TestStep { after: &[1], ..STEP }];
    check("by hand", STEPS, Budget { cancels: 1, by_hand: 1, ..Budget::default() });
    check("retriable step by hand", &[PIVOT, RETRIABLE], Budget { by_hand: 1, ..Budget::default() });
}

#[test]
fn a_pivot_decides() {
    const STEPS: &[TestStep] = &[STEP, TestStep { may_refuse: true, ..PIVOT }];
    check("pivot", STEPS, Budget { cancels: 1, ..Budget::default() });
    check("pivot and leader change", STEPS, Budget { elections: 1, ..Budget::default() });
}

#[test]
fn a_retriable_step_follows_the_pivot() {
    const STEPS: &[TestStep] = &[STEP, PIVOT, RETRIABLE];
    check("retriable step", STEPS, Budget { failures: 1, cancels: 1, ..Budget::default() });
}

#[test]
fn steps_run_and_are_undone_side_by_side() {
    const STEPS: &[TestStep] = &[STEP, STEP, TestStep { after: &[1, 2], may_refuse: true, ..STEP }];
    check("side by side", STEPS, Budget::default());
    check_plan("undone at once", STEPS, true, Budget::default());
}
