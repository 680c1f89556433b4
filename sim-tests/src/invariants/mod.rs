//! The invariants, and the evidence on which they are checked.

pub mod blocked;
mod branches;
mod data;
mod durability;
mod holds;
mod outcomes;
mod progress;
mod sagas;
mod watch;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use verdict_client::wire::millis;
use verdict_protocol::{BranchId, Outcome, Vote, Xid};

use crate::{
    history::{Answer, Event, EventKind},
    logs::Durability,
    oracle::{Decision, Oracle},
    participant::{Operation, Tables},
    plan::{Fault, Host, Plan},
    report::Violation,
    shared::{BEGINNING_MS, Members, Span, Timeline, WatchSegment},
};

type Check = fn(&Evidence) -> Vec<String>;

/// The recorded killers of seeded bugs (`sim-tests/seeds/killers`) name the first invariant that a bug breaks.
const INVARIANTS: [(&str, Check); 44] = [
    ("I1 one outcome", outcomes::one_outcome),
    ("I2 an outcome never changes", outcomes::unchanged_outcome),
    ("I3 committed only with every vote", outcomes::every_vote),
    ("I30 healthy work progresses", progress::check),
    ("I4 without faults it commits", outcomes::commits_without_faults),
    ("no branch is reported as heuristic", branches::no_heuristic),
    ("I5 everything settles", outcomes::everything_settles),
    ("I6 acknowledged data is durable", durability::acknowledged_entries),
    ("I7 nothing is blocked while a majority is connected", blocked::check),
    ("I8 at most one effect", branches::one_effect),
    ("I9 no effect after the end", branches::no_late_effect),
    ("I10 a deposed leader changes nothing", branches::deposed_leader),
    ("I10 a new session fences its predecessors", durability::fenced_sessions),
    ("I11 a retry gets the same answer", outcomes::same_answer),
    ("I11 one commit per idempotency key", outcomes::one_commit_per_key),
    ("I12 a status never goes back", outcomes::status_goes_forward),
    ("I13 balances add up", data::balances),
    ("I13 no seat is booked twice", data::seats),
    ("I13 lists are complete", data::lists),
    ("I14 an aborted saga undoes what took effect, the last step first", sagas::undone_in_order),
    ("I16 nodes agree on the log", one_log),
    ("I17 nodes have the same state", one_state),
    ("I19 no acknowledgement after a disk error", durability::silent_after_disk_error),
    ("I20 a step runs after its list is logged and the steps before it are done", sagas::run_in_order),
    ("I21 the pivot takes effect if the saga commits, and only then", sagas::pivot_decides),
    ("I22 a retriable step takes effect once if the saga commits, else never", sagas::retriable_steps_follow),
    ("I24 a repeated step has the same input", sagas::same_input),
    (crate::web::INVARIANT, |evidence| evidence.wrong_web_steps.clone()),
    ("a saga ends after its last effect", sagas::ends_last),
    ("a settled branch has acknowledged", branches::settled_after_acknowledgement),
    ("log time follows the majority's clocks", log_time),
    ("retries back off", |evidence| evidence.fast_retries.clone()),
    ("participants refuse unknown branches", |evidence| evidence.wrong_answers.clone()),
    ("a branch settled at a database is committed there", branches::settled_at_database),
    ("other clusters' branches are never touched", |evidence| evidence.touched.clone()),
    ("nothing is presumed aborted before its grace period ends", branches::presumed_after_grace),
    ("a transaction that is held is not aborted as abandoned", holds::spared),
    ("an abandoned branch is rolled back within 3 s", holds::freed),
    ("transaction ids are unique", unique_ids),
    ("a credential is valid for one branch only", |evidence| {
        evidence.find(|event| match event {
            EventKind::ForgedVote { accepted: true, .. } => Some(event.to_string()),
            _ => None,
        })
    }),
    ("I29 a caller uses and sees only what its role and its tenant allow", |evidence| {
        evidence.find(|event| match event {
            EventKind::Intruded { succeeded: true, .. } => Some(event.to_string()),
            _ => None,
        })
    }),
    ("of two changes to the same settings one is refused", |evidence| {
        evidence.find(|event| match event {
            EventKind::SettingsChangedTwice { merged: true, .. } => Some(event.to_string()),
            _ => None,
        })
    }),
    ("a power loss does not damage an honest disk", honest_disk),
    ("a watcher receives every event or a gap", watch::check),
];

/// The number of violations that are reported for each invariant.
const MAX_VIOLATIONS: usize = 5;

/// Checks all invariants.
#[must_use]
pub fn check(evidence: &Evidence) -> Vec<Violation> {
    let violations = |(invariant, check): (&'static str, Check)| {
        check(evidence).into_iter().take(MAX_VIOLATIONS).map(move |what| Violation { invariant, what })
    };
    INVARIANTS.into_iter().flat_map(violations).collect()
}

/// I16: Raft has one leader per term. Entries of the same index, term and leader are the same on all nodes (log
/// matching). A leader has every entry that was committed before (leader completeness). Nodes apply the same entry at
/// each index, and leave none out (state machine safety).
///
/// All but the first are checked whenever a node writes an entry, applies one, or becomes leader.
fn one_log(evidence: &Evidence) -> Vec<String> {
    let mut wrong = evidence.log_errors.clone();
    let mut leaders = BTreeMap::new();
    for event in &evidence.events {
        let EventKind::BecameLeader { term } = event.kind else { continue };
        let leader = leaders.entry(term).or_insert(event.host);
        if *leader != event.host {
            wrong.push(format!("{leader} and {} lead in term {term}", event.host));
        }
    }
    wrong
}

fn log_time(evidence: &Evidence) -> Vec<String> {
    /// How far log time may be off, with the clocks that the plan sets slightly wrong.
    const TOLERANCE_MS: u64 = 6_000;
    let at = evidence.oracle.at();
    let (least, most) = evidence.events.iter().fold((0, 0), |(least, most), event| match event.kind {
        EventKind::AllClocksSet { offset_ms } => (offset_ms.min(least), offset_ms.max(most)),
        _ => (least, most),
    });
    let beginning = (BEGINNING_MS + least).unsigned_abs();
    let end = (BEGINNING_MS + most).unsigned_abs() + millis(evidence.end);
    if at == 0 || (beginning - TOLERANCE_MS..=end + TOLERANCE_MS).contains(&at) {
        return Vec::new();
    }
    vec![format!("log time is {at} ms, and the clocks went from {beginning} to {end}")]
}

/// The cluster cannot detect an id that is used again: it would answer with the outcome of the earlier transaction.
fn unique_ids(evidence: &Evidence) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let created = evidence.events.iter().filter_map(|event| match &event.kind {
        EventKind::Created { xid, .. } => Some((event, xid)),
        _ => None,
    });
    let again = created.filter(|(_, xid)| !seen.insert(**xid));
    again.map(|(event, xid)| format!("{} at {:?} uses {xid} again", event.host, event.at)).collect()
}

/// After a power loss a node starts again without help, unless its disk lies about syncs or has lost data.
fn honest_disk(evidence: &Evidence) -> Vec<String> {
    if evidence.plan.flaw.is_some() || evidence.plan.faults.contains_key(&Fault::BitFlip) {
        return Vec::new();
    }
    evidence.find(|event| match event {
        EventKind::StartFailed(why) if why.contains("damage") => Some(why.clone()),
        _ => None,
    })
}

/// The results of a run.
#[derive(Debug)]
pub struct Evidence {
    pub plan: Plan,
    pub events: Vec<Event>,
    /// The status of each transaction at the end.
    pub final_answers: BTreeMap<Xid, Answer>,
    pub oracle: Oracle,
    /// The data of each participant.
    pub tables: Vec<Tables>,
    /// How long it took until everything had settled, or what had not.
    pub recovered: Result<Duration, Vec<String>>,
    pub log_errors: Vec<String>,
    /// Snapshot sections that differ between nodes.
    pub section_differences: Vec<String>,
    /// Which hosts were up and connected.
    pub timeline: Timeline,
    pub members: Members,
    /// Web steps whose effects contradict the log.
    pub wrong_web_steps: Vec<String>,
    pub end: Duration,
    /// Answers of participants that committed or prepared an unknown branch.
    pub wrong_answers: Vec<String>,
    /// Retries without enough time between them.
    pub fast_retries: Vec<String>,
    /// When the first node had applied each entry.
    pub applied_at: BTreeMap<u64, Duration>,
    /// The term of each applied entry.
    pub terms: BTreeMap<u64, u64>,
    pub durability: Durability,
    /// What the watcher received.
    pub watched: Vec<WatchSegment>,
    /// Branches of other clusters that were ended.
    pub touched: Vec<String>,
}

/// An outcome that somebody was told.
struct ReportedOutcome {
    /// Who was told, when, and how.
    receiver: String,
    xid: Xid,
    outcome: Outcome,
    /// The index of the deciding entry, if it was reported too.
    index: Option<u64>,
}

impl Evidence {
    /// When a majority was connected, together with this other host.
    pub(crate) fn with_majority(&self, other: Option<Host>) -> Vec<Span> {
        let spans = self.members.majorities().into_iter().flat_map(|(mut hosts, (from, until))| {
            hosts.extend(other);
            self.timeline
                .connected(&hosts, self.end)
                .into_iter()
                .map(move |(begin, end)| (begin.max(from), end.min(until)))
        });
        spans.filter(|(begin, end)| begin <= end).collect()
    }

    /// Describes the events for which `describe` finds something wrong.
    fn find(&self, describe: impl Fn(&EventKind) -> Option<String>) -> Vec<String> {
        let describe = |event: &Event| Some(format!("{} at {:?}: {}", event.host, event.at, describe(&event.kind)?));
        self.events.iter().filter_map(describe).collect()
    }

    fn reported_outcomes(&self) -> impl Iterator<Item = ReportedOutcome> + '_ {
        let to_client = |receiver: String, xid: Xid, answer: &Answer| match answer {
            Answer::Decided { outcome, index, .. } => {
                Some(ReportedOutcome { receiver, xid, outcome: *outcome, index: Some(*index) })
            }
            Answer::SagaDecided(outcome) => Some(ReportedOutcome { receiver, xid, outcome: *outcome, index: None }),
            _ => None,
        };
        let during = self.events.iter().filter_map(move |event| {
            let receiver = |how: String| format!("{} at {:?} ({how})", event.host, event.at);
            match &event.kind {
                EventKind::Answered { xid, request, answer, .. } => {
                    to_client(receiver(format!("{request:?}")), *xid, answer)
                }
                EventKind::OutcomeReceived { branch, outcome, .. }
                    if !self.has_no_part(*branch, *outcome) && !self.is_outdated_reply(*branch, *outcome, event.at) =>
                {
                    let receiver = receiver(format!("branch {}", branch.number));
                    Some(ReportedOutcome { receiver, xid: branch.xid, outcome: *outcome, index: None })
                }
                _ => None,
            }
        });
        let at_end = self.final_answers.iter();
        during.chain(at_end.filter_map(move |(xid, answer)| to_client("the final status".to_owned(), *xid, answer)))
    }

    /// What each branch was created to do, and at which participant.
    fn operations(&self) -> BTreeMap<BranchId, (usize, Operation)> {
        let mut operations = BTreeMap::new();
        for event in &self.events {
            let EventKind::Created { xid, branches } = &event.kind else { continue };
            for (number, participant, text) in branches {
                if let Some(operation) = Operation::parse(text.as_bytes()) {
                    operations.insert(BranchId { xid: *xid, number: *number }, (*participant, operation));
                }
            }
        }
        operations
    }

    fn decision(&self, xid: Xid) -> Option<Decision> {
        self.oracle.transactions.get(&xid)?.decision
    }

    fn is_saga(&self, xid: Xid) -> bool {
        self.oracle.transactions.get(&xid).is_some_and(|transaction| transaction.saga.is_some())
    }

    /// When the first node had applied the decision.
    fn decided_at(&self, xid: Xid) -> Option<Duration> {
        self.applied_at.get(&self.decision(xid)?.index).copied()
    }

    /// Whether the log commits this branch: its transaction committed, and it voted PREPARED.
    fn is_committed(&self, branch: BranchId) -> bool {
        let Some(transaction) = self.oracle.transactions.get(&branch.xid) else { return false };
        transaction.decision.is_some_and(|decision| decision.outcome == Outcome::Committed)
            && transaction.branches.get(&branch.number).is_some_and(|(_, vote)| *vote == Some(Vote::Prepared))
    }

    /// Whether this is the answer to a branch that is not in the closed list of its transaction, or that voted
    /// READ_ONLY: it rolls back, whatever the outcome is.
    fn has_no_part(&self, branch: BranchId, outcome: Outcome) -> bool {
        let Some(transaction) = self.oracle.transactions.get(&branch.xid) else { return false };
        let listed = transaction.branches.get(&branch.number);
        outcome == Outcome::Aborted
            && transaction.closed
            && listed.is_none_or(|(_, vote)| *vote == Some(Vote::ReadOnly))
    }

    /// Whether this is the ROLLBACK with which the cluster answers an inquiry about a forgotten transaction, for a branch
    /// that has acknowledged its commit since it inquired.
    fn is_outdated_reply(&self, branch: BranchId, outcome: Outcome, at: Duration) -> bool {
        let acknowledges = |event: &Event| match event.kind {
            EventKind::Settled { branch: own, outcome: Outcome::Committed, .. } => own == branch && event.at < at,
            _ => false,
        };
        outcome == Outcome::Aborted
            && self.is_committed(branch)
            && self.may_be_forgotten(branch.xid)
            && self.events.iter().any(acknowledges)
    }

    /// Whether the cluster may have forgotten this transaction.
    fn may_be_forgotten(&self, xid: Xid) -> bool {
        xid.begun_at().as_millis() < self.oracle.furthest_horizon()
    }
}

/// I17: sections with the same id are equal, and so are the digests of all ledgers at the same index.
fn one_state(evidence: &Evidence) -> Vec<String> {
    let mut first = BTreeMap::new();
    let digests = evidence.events.iter().filter_map(|event| {
        let EventKind::Digested { index, sha256 } = &event.kind else { return None };
        let (other, known) = *first.entry(index).or_insert((event.host, sha256));
        (known != sha256).then(|| format!("the ledgers of {other} and {} differ at index {index}", event.host))
    });
    evidence.section_differences.iter().cloned().chain(digests).collect()
}
