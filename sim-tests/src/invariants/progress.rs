//! I30: healthy work progresses: without faults, sagas that fail or hang delay no other transaction, and a slow step is done once.

use std::{collections::BTreeMap, time::Duration};

use verdict_protocol::{Outcome, Xid};

use super::Evidence;
use crate::{history::EventKind, trouble::Trouble};

/// From the entry that closes a transaction's list to its decision.
const BOUND: Duration = Duration::from_secs(1);

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    if !evidence.plan.is_fault_free() || evidence.plan.bad_sagas == 0 {
        return Vec::new();
    }
    let mut runs: BTreeMap<Xid, usize> = BTreeMap::new();
    for event in &evidence.events {
        if let EventKind::PrepareReceived { branch, .. } = event.kind {
            *runs.entry(branch.xid).or_default() += 1;
        }
    }
    let closed =
        evidence.oracle.transactions.iter().filter(|(_, transaction)| transaction.closed && !transaction.is_web_saga());
    let wrong = closed.filter_map(|(xid, transaction)| {
        let (outcome, runs) = (transaction.decision?.outcome, runs.get(xid).copied().unwrap_or(0));
        let took = evidence.decided_at(*xid)?.saturating_sub(*evidence.applied_at.get(&transaction.due?.0)?);
        match transaction.branches.values().find_map(|(branch, _)| Trouble::of(&branch.payload)) {
            None if took > BOUND => Some(format!("{xid} is healthy, and was decided only after {took:?}")),
            Some(Trouble::IsSlow) if outcome == Outcome::Aborted => {
                Some(format!("{xid} is only slow, and was aborted"))
            }
            Some(Trouble::Hangs) if runs > 1 => Some(format!("the step of {xid} runs {runs} times at once")),
            _ => None,
        }
    });
    wrong.collect()
}
