//! What must be on the disks of a majority, and what a node with a failed disk may do.

use std::{collections::BTreeMap, time::Duration};

use verdict_protocol::BranchId;

use super::Evidence;
use crate::history::{Answer, EventKind, Request};

impl Evidence {
    /// Whether the entry at this index was on the disks of a majority at that time.
    pub(super) fn is_on_majority(&self, index: u64, at: Duration) -> bool {
        self.members.may_have_committed(&Vec::from_iter(self.durability.disks(index, at)), at)
    }
}

/// I6: an acknowledged decision or registration survives the loss of any minority, including what was not synced.
///
/// When somebody is first told about an entry, a majority must have synced it, or have a snapshot that contains it. At
/// the end, what was acknowledged is in the log that the nodes agree on. (I3 checks this for decisions.)
pub(super) fn acknowledged_entries(evidence: &Evidence) -> Vec<String> {
    let mut wrong = Vec::new();
    // When each entry was first acknowledged, and how.
    let mut first: BTreeMap<u64, (Duration, String)> = BTreeMap::new();
    let mut acknowledged = |index: u64, at: Duration, what: String| {
        first.entry(index).or_insert((at, what));
    };
    for event in &evidence.events {
        let host = event.host;
        match &event.kind {
            EventKind::Answered { xid, request: Request::Enlist(number), answer: Answer::Done, .. } => {
                let branch = BranchId { xid: *xid, number: *number };
                let transaction = evidence.oracle.transactions.get(xid);
                match transaction.and_then(|transaction| transaction.registered.get(number)) {
                    Some(index) => {
                        acknowledged(*index, event.at, format!("{host} was told that {branch} is registered"));
                    }
                    None => wrong.push(format!("{host} was told that {branch} is registered, but it is not")),
                }
            }
            EventKind::Answered { xid, answer: Answer::Decided { outcome, index, .. }, .. } => {
                acknowledged(*index, event.at, format!("{host} was told that {xid} is {outcome}"));
            }
            EventKind::OutcomeReceived { branch, outcome, .. } if !evidence.has_no_part(*branch, *outcome) => {
                if let Some(decision) = evidence.decision(branch.xid) {
                    acknowledged(decision.index, event.at, format!("{host} was told that {branch} is {outcome}"));
                }
            }
            _ => {}
        }
    }
    for (index, (at, what)) in first {
        if !evidence.is_on_majority(index, at) {
            let disks = evidence.durability.disks(index, at);
            wrong.push(format!("{what} at {at:?}, but entry {index} was only on the disks of {disks:?}"));
        }
    }
    wrong
}

/// I10: when a session is opened, all transactions of its earlier epochs are decided, durably.
pub(super) fn fenced_sessions(evidence: &Evidence) -> Vec<String> {
    let mut wrong = Vec::new();
    for event in &evidence.events {
        let EventKind::SessionOpened { name, epoch } = &event.kind else { continue };
        for (xid, transaction) in &evidence.oracle.transactions {
            let session = transaction.session.as_ref();
            let is_older = session.is_some_and(|session| session.name.as_str() == name && session.epoch < *epoch);
            let decision = transaction.decision;
            if is_older && decision.is_none_or(|decision| !evidence.is_on_majority(decision.index, event.at)) {
                wrong.push(format!(
                    "{} at {:?} opened {name:?} in epoch {epoch}, while {xid} of an earlier epoch was undecided",
                    event.host, event.at
                ));
            }
        }
    }
    wrong
}

/// I19: after an I/O error, such as a failed fsync or ENOSPC, a node acknowledges nothing.
///
/// From the first error of a log or ballot file until its restart, it syncs neither of them, which it must do before it
/// acknowledges anything to another node. It also answers no client's request that changes something. Answers that were
/// already on their way, durable on the other nodes' disks, may still arrive.
pub(super) fn silent_after_disk_error(evidence: &Evidence) -> Vec<String> {
    /// An answer that leaves this soon after the error was given before it.
    const ON_ITS_WAY: Duration = Duration::from_millis(1);
    let mut failed = BTreeMap::new();
    let mut wrong = Vec::new();
    for event in &evidence.events {
        match &event.kind {
            EventKind::Killed { .. } | EventKind::Started | EventKind::StartFailed(_) => {
                drop(failed.remove(&event.host));
            }
            EventKind::DiskFailed { error, .. } => {
                failed.entry(event.host).or_insert_with(|| (event.at, error.clone()));
            }
            EventKind::AfterDiskFailed(what) => {
                let Some((since, error)) = failed.get(&event.host) else { continue };
                if event.at.saturating_sub(*since) > ON_ITS_WAY {
                    wrong.push(format!("{} at {:?}, after {error} at {since:?}: {what}", event.host, event.at));
                }
            }
            _ => {}
        }
    }
    wrong
}
