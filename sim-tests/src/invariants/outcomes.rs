//! What clients and participants are told about outcomes.

use std::collections::BTreeMap;

use verdict_protocol::{Outcome, State, Vote, Xid};

use super::{Evidence, ReportedOutcome};
use crate::{
    history::{Answer, EventKind, Request},
    settling::SETTLES_WITHIN,
};

/// I1: nodes, participants and clients agree on one outcome for each transaction.
pub(super) fn one_outcome(evidence: &Evidence) -> Vec<String> {
    let mut first: BTreeMap<Xid, ReportedOutcome> = BTreeMap::new();
    let mut wrong = Vec::new();
    for reported in evidence.reported_outcomes() {
        match first.get(&reported.xid) {
            Some(before) if before.outcome != reported.outcome => wrong.push(format!(
                "{}: {} received {}, {} received {}",
                reported.xid, before.receiver, before.outcome, reported.receiver, reported.outcome
            )),
            Some(_) => {}
            None => {
                first.insert(reported.xid, reported);
            }
        }
    }
    wrong
}

/// I2: an outcome never changes. Once it has been forgotten, the answer is EXPIRED, never the opposite outcome.
///
/// An outcome has not changed if every answer names the same log entry.
pub(super) fn unchanged_outcome(evidence: &Evidence) -> Vec<String> {
    let mut first = BTreeMap::new();
    let mut wrong = Vec::new();
    for reported in evidence.reported_outcomes() {
        let Some(index) = reported.index else { continue };
        let (before, receiver) = first.entry(reported.xid).or_insert_with(|| (index, reported.receiver.clone()));
        if *before != index {
            let xid = reported.xid;
            wrong.push(format!("{xid}: {receiver} received entry {before}, {} entry {index}", reported.receiver));
        }
    }
    for (xid, answer) in &evidence.final_answers {
        let expired = matches!(answer, Answer::Undecided(State::Expired));
        if expired && !evidence.may_be_forgotten(*xid) {
            wrong.push(format!("{xid} is reported as expired too early"));
        }
        if let (Answer::Undecided(State::Unknown), Some(decision)) = (answer, evidence.decision(*xid)) {
            wrong
                .push(format!("{xid} was {} by entry {}, and is unknown at the end", decision.outcome, decision.index));
        }
    }
    wrong
}

/// I3: a transaction commits only if the log contains the vote of every registered branch before the decision.
///
/// The oracle replays the log by the protocol's rules. Every reported outcome must be the oracle's.
pub(super) fn every_vote(evidence: &Evidence) -> Vec<String> {
    let mut wrong = Vec::new();
    for ReportedOutcome { receiver, xid, outcome, index } in evidence.reported_outcomes() {
        match evidence.decision(xid) {
            // A branch of a forgotten transaction is told to roll back.
            None if outcome == Outcome::Aborted && index.is_none() && evidence.may_be_forgotten(xid) => {}
            None => wrong.push(format!("{xid}: {receiver} received {outcome}, but the log does not decide it")),
            Some(decision) => {
                if decision.outcome != outcome || index.is_some_and(|index| index != decision.index) {
                    wrong.push(format!("{xid}: {receiver} received {outcome} of entry {index:?}, not {decision:?}"));
                }
            }
        }
    }
    for event in &evidence.events {
        let EventKind::OutcomeReceived { branch, outcome: Outcome::Committed, .. } = &event.kind else { continue };
        let transaction = evidence.oracle.transactions.get(&branch.xid);
        let listed = transaction.and_then(|transaction| transaction.branches.get(&branch.number));
        if listed.is_none_or(|(_, vote)| *vote != Some(Vote::Prepared)) {
            wrong.push(format!("{} was told to commit {branch}, whose vote is not in the log", event.host));
        }
    }
    wrong
}

/// I4: without faults, a transaction commits if every branch votes YES.
///
/// Only these may abort it: the refusal of a participant, its client or the next instance of the client's session, an
/// operator, a timeout because the client is gone, and a client's clock that is further off than allowed.
pub(super) fn commits_without_faults(evidence: &Evidence) -> Vec<String> {
    const ALLOWED: [&str; 7] = ["REFUSED", "ROLLBACK", "TIMEOUT", "SKEWED", "PRESUMED", "FENCED", "OPERATOR"];
    if !evidence.plan.is_fault_free() {
        return Vec::new();
    }
    let is_allowed = |reason: &str| reason.is_empty() || ALLOWED.iter().any(|allowed| reason.starts_with(allowed));
    evidence.find(|event| match event {
        EventKind::Answered { xid, answer: Answer::Decided { reason, .. }, .. } if !is_allowed(reason) => {
            Some(format!("{xid} was aborted without a fault: {reason}"))
        }
        _ => None,
    })
}

/// I5: after the last fault, every transaction is decided and settled everywhere.
pub(super) fn everything_settles(evidence: &Evidence) -> Vec<String> {
    let unsettled = evidence.recovered.as_ref().err().into_iter().flatten();
    let mut wrong: Vec<String> =
        unsettled.map(|what| format!("{SETTLES_WITHIN:?} after the last fault: {what}")).collect();
    for (xid, answer) in &evidence.final_answers {
        let undecided = match answer {
            Answer::Decided { .. } | Answer::SagaDecided(_) | Answer::Undecided(State::Expired | State::Unknown) => {
                continue;
            }
            Answer::Undecided(state) => format!("{state:?}"),
            Answer::Done | Answer::Unknown => "without an answer".to_owned(),
            Answer::Refused(code) => code.clone(),
        };
        wrong.push(format!("{xid} is {undecided} at the end"));
    }
    wrong
}

/// I11: a client that repeats a request, also after a failover, gets the same answer.
///
/// The first definite answer to each request counts. (I1 and I2 check that outcomes are the same.) These may change: a
/// refusal for lack of capacity or because of the client's clock, and any answer about a forgotten transaction. Only
/// the outcome of an ended transaction is kept, so a repeated Enlist is then CLOSED even if the branch was registered.
pub(super) fn same_answer(evidence: &Evidence) -> Vec<String> {
    let mut first: BTreeMap<_, (bool, String)> = BTreeMap::new();
    let mut wrong = Vec::new();
    for event in &evidence.events {
        let EventKind::Answered { xid, request, answer, .. } = &event.kind else { continue };
        let accepted = match answer {
            Answer::Done | Answer::Decided { .. } | Answer::SagaDecided(_) => true,
            Answer::Refused(code) if code == "CLOSED" => {
                let may_have_ended = evidence.decided_at(*xid).is_some_and(|decided| decided <= event.at);
                if matches!(request, Request::Enlist(_)) && may_have_ended {
                    continue;
                }
                false
            }
            Answer::Refused(code) if code == "MISMATCH" => false,
            Answer::Refused(_) | Answer::Undecided(_) | Answer::Unknown => continue,
        };
        let describe = || format!("{} at {:?} received {answer:?}", event.host, event.at);
        let (before, received) = first.entry((*xid, *request)).or_insert_with(|| (accepted, describe()));
        if *before != accepted && !evidence.may_be_forgotten(*xid) {
            wrong.push(format!("{request:?} of {xid}: {received}, {}", describe()));
        }
    }
    wrong
}

/// I11: of all attempts that acquired the same idempotency key, at most one commits.
pub(super) fn one_commit_per_key(evidence: &Evidence) -> Vec<String> {
    let mut committed: BTreeMap<&str, Xid> = BTreeMap::new();
    let mut wrong = Vec::new();
    for event in &evidence.events {
        let EventKind::KeyGranted { key, xid } = &event.kind else { continue };
        if evidence.decision(*xid).is_some_and(|decision| decision.outcome == Outcome::Committed)
            && let Some(other) = committed.insert(key, *xid)
            && other != *xid
        {
            wrong.push(format!("{key:?}: {other} and {xid} have both committed"));
        }
    }
    wrong
}

/// I12: a status never goes back: once somebody has received an outcome, every later request gets it too.
pub(super) fn status_goes_forward(evidence: &Evidence) -> Vec<String> {
    let mut decided = BTreeMap::new();
    let mut requested = BTreeMap::new();
    let mut wrong = Vec::new();
    for event in &evidence.events {
        match &event.kind {
            EventKind::Requested { call, .. } => drop(requested.insert(*call, event.at)),
            EventKind::Answered { xid, answer: Answer::Decided { .. }, .. } => {
                decided.entry(*xid).or_insert(event.at);
            }
            EventKind::Answered { call, xid, answer: Answer::Undecided(state), .. } if *state != State::Expired => {
                let since = decided.get(xid);
                if since.is_some_and(|since| requested.get(call).is_some_and(|at| at > since)) {
                    wrong.push(format!("{xid} was decided at {since:?}; later {} received {state:?}", event.host));
                }
            }
            _ => {}
        }
    }
    wrong
}
