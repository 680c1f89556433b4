//! Counts what happened in a run, and how often it reached dangerous situations.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use verdict_client::{WatchEvent, wire::millis};
use verdict_protocol::{BranchId, Outcome, StepKind, Vote, Xid};

use crate::{
    histogram::Histogram,
    history::{Answer, Effect, Event, EventKind, Request},
    invariants::Evidence,
    plan::{Fault, Host},
    report::Counters,
    shared::Span,
    situations,
};

/// The counters of a run, and how long its branches were in doubt.
#[must_use]
pub fn count(evidence: &Evidence) -> (Counters, Histogram) {
    let mut counting =
        Counting { evidence, counters: Counters::new(), in_doubt: Histogram::default(), progress: Progress::default() };
    counting.count_run();
    for event in &evidence.events {
        counting.count_event(event);
        counting.count_message(event);
    }
    (counting.counters, counting.in_doubt)
}

struct Counting<'a> {
    evidence: &'a Evidence,
    counters: Counters,
    in_doubt: Histogram,
    progress: Progress,
}

/// What the events so far add up to.
#[derive(Default)]
struct Progress {
    prepares: BTreeMap<BranchId, u32>,
    outcomes: BTreeMap<BranchId, u32>,
    /// Branches in doubt, with their beginning and their host.
    in_doubt: BTreeMap<BranchId, (Duration, Host)>,
    /// Participants that have opened a stream before.
    attached: BTreeSet<Host>,
    /// Branches that have voted, by transaction.
    votes: BTreeMap<Xid, BTreeSet<u32>>,
}

impl Counting<'_> {
    fn add(&mut self, name: &'static str, times: u64) {
        *self.counters.entry(name).or_default() += times;
    }

    fn count_run(&mut self) {
        let evidence = self.evidence;
        let outcomes = evidence.oracle.transactions.values().filter_map(|transaction| transaction.decision);
        let all = outcomes.clone().count() as u64;
        let committed = outcomes.filter(|decision| decision.outcome == Outcome::Committed).count() as u64;
        self.add("transactions committed", committed);
        self.add("transactions aborted", all - committed);
        self.add(
            "! transactions committed beside many bad sagas",
            if evidence.plan.bad_sagas > 100 { committed } else { 0 },
        );
        self.add("fault-free seeds", u64::from(evidence.plan.is_fault_free()));
        self.add(
            "! a transaction committed while all clocks were far ahead of log time",
            evidence.oracle.committed_ahead,
        );
        let segments = &evidence.watched;
        let received = segments.iter().flat_map(|segment| &segment.received);
        let gaps = received.clone().filter(|event| matches!(event, WatchEvent::Gap { .. })).count() as u64;
        self.add("events that a watcher received", received.count() as u64 - gaps);
        self.add("gaps that a watcher received", gaps);
        self.add("watches resumed", segments.len().saturating_sub(1) as u64);
        let recovered = evidence.recovered.as_ref().map_or(0, |took| millis(*took));
        self.add("milliseconds until everything settled, at most", recovered);
        self.add("seeds that took more than 5 s to settle", u64::from(recovered > 5_000));
        self.count_reconnected_majorities();
    }

    /// Moments at which a majority became connected after none had been.
    fn count_reconnected_majorities(&mut self) {
        let evidence = self.evidence;
        let mut spans = evidence.with_majority(None);
        spans.sort_unstable();
        let mut until = None;
        let mut back = Vec::new();
        for (begin, end) in spans {
            if until.is_some_and(|until| until < begin) {
                back.push(begin);
            }
            until = until.max(Some(end));
        }
        let mut prepared_since = BTreeMap::new();
        let mut doubts: Vec<Span> = Vec::new();
        for event in &evidence.events {
            let EventKind::Effect { branch, effect } = &event.kind else { continue };
            match effect {
                Effect::Reserved => drop(prepared_since.insert(*branch, event.at)),
                Effect::Confirmed | Effect::Cancelled => {
                    doubts.extend(prepared_since.remove(branch).map(|since| (since, event.at)));
                }
                Effect::Done | Effect::Undone => {}
            }
        }
        let doubtful = |at: &&Duration| doubts.iter().any(|(since, until)| since < *at && *at < until);
        let times = back.iter().filter(doubtful).count() as u64;
        self.add("! a majority reconnected while branches were in doubt", times);
    }

    /// Whether any transaction was voting at that time: its list was closed, and it was not decided.
    fn was_voting(&self, at: Duration) -> bool {
        let evidence = self.evidence;
        let applied_at = |index: u64| evidence.applied_at.get(&index).copied();
        evidence.oracle.transactions.values().filter(|transaction| transaction.closed).any(|transaction| {
            let closed = transaction.due.and_then(|(index, _)| applied_at(index));
            let decided = transaction.decision.map_or(Some(evidence.end), |decision| applied_at(decision.index));
            closed.is_some_and(|closed| closed < at) && decided.is_some_and(|decided| at < decided)
        })
    }

    /// Whether some transaction had the votes of all its branches at that time, and was decided only later.
    fn had_all_votes(&self, at: Duration) -> bool {
        let evidence = self.evidence;
        self.progress.votes.iter().any(|(xid, votes)| {
            let Some(transaction) = evidence.oracle.transactions.get(xid) else { return false };
            let all =
                !transaction.branches.is_empty() && transaction.branches.keys().all(|number| votes.contains(number));
            let decided = transaction.decision.and_then(|decision| evidence.applied_at.get(&decision.index));
            let asked = transaction.due.and_then(|(index, _)| evidence.applied_at.get(&index));
            all && asked.is_some_and(|asked| *asked < at) && decided.is_some_and(|decided| *decided > at)
        })
    }

    fn count_event(&mut self, event: &Event) {
        let Event { at, host, kind } = event;
        self.add("faults", u64::from(matches!(kind, EventKind::FaultBegan(_) | EventKind::Absent(_))));
        match kind {
            EventKind::FaultBegan(Fault::Isolate | Fault::CutOneWay | Fault::CutPair) => self.add("partitions", 1),
            EventKind::Killed { power, led, prepared } => {
                self.add(if *power { "power losses" } else { "kills" }, 1);
                self.add("! a leader died while branches were in doubt", u64::from(*led && *prepared > 0));
                let last = *led && self.had_all_votes(*at);
                self.add("! the leader died between the last vote and its append", u64::from(last));
                let own = self.progress.in_doubt.values().any(|(_, other)| other == host);
                self.add("! a participant died between vote and outcome", u64::from(own));
            }
            EventKind::Resumed { deposed, prepared } => {
                let times = u64::from(*deposed && *prepared > 0);
                self.add("! a leader was deposed while paused, with branches in doubt", times);
            }
            EventKind::Absent(absence) if matches!(host, Host::Node(_)) => self.add(absence.situation(), 1),
            EventKind::Absent(_) => self.add(situations::PARTICIPANT_ABSENT, 1),
            EventKind::BecameLeader { .. } => self.add("elections", 1),
            EventKind::Stopped(_) => self.add("nodes that stopped themselves", 1),
            EventKind::StartFailed(_) => self.add("failed starts", 1),
            EventKind::DiskFailed { .. } => self.add("! a write or a sync of the log failed", 1),
            EventKind::FolderRemoved => self.add("! a node lost its data folder", 1),
            EventKind::OlderCopyDetected => self.add("! a node detected that its data folder is an older copy", 1),
            EventKind::TornTail { .. } => self.add("! a torn write was truncated", 1),
            EventKind::SnapshotReceived => {
                self.add("! a snapshot was sent to a follower", 1);
                let times = u64::from(self.was_voting(*at));
                self.add("! a snapshot was sent while transactions were voting", times);
            }
            EventKind::LogPurged { .. } => {
                let times = u64::from(!self.progress.in_doubt.is_empty());
                self.add("! a log was purged while branches were in doubt", times);
            }
            EventKind::Repaired => self.add("! a node repaired damaged data from a peer", 1),
            EventKind::AppendOvertaken => self.add("! a later message overtook an append", 1),
            EventKind::Attached { .. } => {
                let own = self.progress.in_doubt.values().any(|(_, other)| other == host);
                let again = !self.progress.attached.insert(*host);
                self.add("streams attached", 1);
                let times = u64::from(again && own);
                self.add("! a participant reopened its stream with a branch in doubt", times);
            }
            EventKind::SeatConflict { .. } => self.add("! a booking was refused because the seat was reserved", 1),
            EventKind::ListsRead { seen, .. } => {
                let times = u64::from(seen.len() > 1 && seen.iter().all(|(_, times)| *times > 0));
                self.add("! a reader found a transaction in all its lists", times);
            }
            EventKind::Concluded { fence: true, committed: false, .. } => {
                self.add("! a branch was fenced before it decided", 1)
            }
            EventKind::Concluded { fence: true, committed: true, .. } => {
                self.add("! a fence arrived after the branch had decided", 1)
            }
            EventKind::Concluded { .. } => self.add("! a branch decided its transaction", 1),
            EventKind::KeyGranted { .. } => self.add("! an attempt acquired its idempotency key", 1),
            EventKind::SessionOpened { epoch, .. } => {
                let times = u64::from(*epoch > 1);
                self.add("! a session was taken over", times);
            }
            EventKind::SettledByClient { .. } => self.add("! a client settled a branch that it had prepared", 1),
            EventKind::SettledByAgent { .. } => {
                self.add("! an agent settled a branch that its client left prepared", 1)
            }
            EventKind::SessionConnected { .. } => {
                self.add("! a prepared branch still belonged to a connected session", 1)
            }
            EventKind::Reached(situation) => self.add(situation, 1),
            EventKind::Holding { holds, .. } => self.add("transactions with holds", u64::from(*holds)),
            EventKind::Upgraded => self.add("! an admin raised the cluster version", 1),
            EventKind::Digested { .. } => self.add("digests of ledgers", 1),
            EventKind::Intruded { attempt, .. } => self.add(attempt.situation(), 1),
            EventKind::FoundByName { .. } => self.add("! an agent found a commit by name, without evidence", 1),
            EventKind::SettingsChangedTwice { .. } => self.add("! two admins changed the settings at the same time", 1),
            EventKind::ForgedVote { .. } => self.add("! a client voted with another branch's credential", 1),
            EventKind::Answered {
                request: Request::Resolve(Outcome::Aborted),
                answer: Answer::Decided { reason, .. },
                ..
            } if reason.starts_with("OPERATOR") => {
                self.add("! an operator aborted a transaction", 1);
            }
            EventKind::Answered {
                request: Request::Resolve(_) | Request::Forget, answer: Answer::Refused(_), ..
            } => {
                self.add("! an operator was refused", 1);
            }
            EventKind::Requested { .. } => self.add("client requests", 1),
            EventKind::Answered { answer: Answer::Unknown, .. } => self.add("client requests without an answer", 1),
            EventKind::Answered { answer: Answer::Refused(_), .. } => self.add("client requests refused", 1),
            EventKind::Effect { effect: Effect::Undone, .. } => self.add("! a step of a saga was undone", 1),
            EventKind::StepCalled { branch, .. } => self.count_step_call(*branch),
            EventKind::PrepareReceived { .. }
            | EventKind::Voted { .. }
            | EventKind::OutcomeReceived { .. }
            | EventKind::Effect { .. }
            | EventKind::AfterDiskFailed(_)
            | EventKind::Answered { .. }
            | EventKind::Created { .. }
            | EventKind::Settled { .. }
            | EventKind::NotAnswered { .. }
            | EventKind::EndReported { .. }
            | EventKind::Started
            | EventKind::AllClocksSet { .. }
            | EventKind::FaultBegan(_)
            | EventKind::FaultEnded(_)
            | EventKind::Returned
            | EventKind::AllFaultsEnded
            | EventKind::Fault(_)
            | EventKind::Note(_) => {}
        }
    }

    fn count_step_call(&mut self, branch: BranchId) {
        let transaction = self.evidence.oracle.transactions.get(&branch.xid);
        match transaction.and_then(|saga| saga.order(branch.number)).map(|order| order.kind) {
            Some(StepKind::Pivot) => self.add("! the pivot of a saga was called", 1),
            Some(StepKind::Retriable) => self.add("! a retriable step was called", 1),
            Some(StepKind::Step) | None => self.add("steps called", 1),
        }
    }

    /// Messages between nodes and participants.
    fn count_message(&mut self, event: &Event) {
        let Event { at, host, kind } = event;
        match kind {
            EventKind::PrepareReceived { branch, .. } => {
                let times = self.progress.prepares.entry(*branch).or_insert(0);
                *times += 1;
                let twice = u64::from(*times == 2);
                self.add("! a branch received Prepare twice", twice);
            }
            EventKind::Voted { branch, vote } => {
                if *vote != Vote::Refused {
                    self.progress.votes.entry(branch.xid).or_default().insert(branch.number);
                }
                let decided = self.decision(branch.xid).and_then(|(_, _, at)| at);
                let late = *vote == Vote::Prepared && decided.is_some_and(|decided| decided < *at);
                self.add("! a vote arrived after the decision", u64::from(late));
            }
            EventKind::OutcomeReceived { branch, term, outcome } => {
                let times = self.progress.outcomes.entry(*branch).or_insert(0);
                *times += 1;
                let twice = u64::from(*times == 2);
                self.add("! a branch received its outcome twice", twice);
                let early = *outcome == Outcome::Aborted
                    && !self.progress.prepares.contains_key(branch)
                    && !self.evidence.plan.is_database(*host);
                self.add("! a rollback arrived before its Prepare", u64::from(early));
                let elsewhere = self.decision(branch.xid).is_some_and(|(_, logged, _)| logged < *term);
                self.add("! an outcome was sent by a newer leader than the one that logged it", u64::from(elsewhere));
            }
            EventKind::Effect { branch, effect: Effect::Reserved } => {
                self.progress.in_doubt.insert(*branch, (*at, *host));
                let decided = self.decision(branch.xid).and_then(|(_, _, at)| at).is_some_and(|decided| decided < *at);
                let late = decided && self.evidence.plan.is_database(*host);
                self.add("! a database prepared a branch after the decision", u64::from(late));
            }
            EventKind::Effect { branch, effect: Effect::Confirmed | Effect::Cancelled } => {
                if let Some((since, _)) = self.progress.in_doubt.remove(branch) {
                    self.in_doubt.record(at.saturating_sub(since));
                }
            }
            _ => {}
        }
    }

    fn decision(&self, xid: Xid) -> Option<(Outcome, u64, Option<Duration>)> {
        let decision = self.evidence.oracle.transactions.get(&xid)?.decision?;
        Some((decision.outcome, decision.term, self.evidence.applied_at.get(&decision.index).copied()))
    }
}
