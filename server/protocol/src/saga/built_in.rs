//! The steps of resources that have no participant: waiting for signals and timers, and which calls a web service needs.
//!
//! These resources keep no state that a new leader could query. So such a step begins only when the steps before it are in
//! the log. The log then shows since when a timer runs, and whether a web service may have been called.

use crate::{
    BranchId, Coordinator, Effect, Ledger, LogTime, OpenTransaction, Outcome, Reason, ResourceName, Settlement,
    StepKind, StepOutput, Vote, Xid,
    coordinator::{
        progress::{BranchVote, TxnProgress},
        timers::Timers,
    },
    parse_duration,
    resource::ResourceKind,
};

/// How often the ledger is polled for a signal whose proposal has an unknown result, in milliseconds.
const LOOK_AGAIN_MS: u64 = 1_000;

/// Reads the payload of a timer: `3d`, as text or as a JSON string.
///
/// # Errors
/// A hint for people.
pub fn timer_delay_ms(payload: &[u8]) -> Result<u64, String> {
    let text = str::from_utf8(payload).unwrap_or_default();
    let text = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    let delay = parse_duration(text).map_err(|hint| format!("the payload of a timer is its time: {hint}"))?;
    Ok(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX))
}

impl Ledger {
    pub(crate) fn is_built_in(&self, resource: &ResourceName) -> bool {
        ResourceKind::of(resource, self.settings()).is_some_and(ResourceKind::is_built_in)
    }
}

impl Coordinator {
    /// Goes on with the steps that may have waited for the log or for the time.
    pub(crate) fn resume_built_ins(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        if has_built_ins(xid, ledger) {
            self.run_steps(now, xid, ledger, effects);
            self.propose_votes(xid, ledger, effects);
        }
    }

    /// Starts polling after the result of a proposed vote was lost. The vote may be a signal that is applied later.
    pub(crate) fn expect_lost_signal(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        if let Some(progress) = self.progress.get_mut(&xid).filter(|_| has_built_ins(xid, ledger)) {
            progress.saga.looks_for_signals = true;
            self.resume_built_ins(now, xid, ledger, effects);
        }
    }
}

fn has_built_ins(xid: Xid, ledger: &Ledger) -> bool {
    let saga = ledger.transaction(xid).filter(|open| open.saga.is_some());
    saga.is_some_and(|open| open.branches.values().any(|step| ledger.is_built_in(&step.resource)))
}

impl TxnProgress {
    pub(super) fn await_signal(&mut self, now: LogTime, step: BranchId, timers: &mut Timers) {
        let call = self.prepare_calls.get_or_default(step.number);
        if self.saga.looks_for_signals {
            call.wait_until(step, now.plus(LOOK_AGAIN_MS), timers);
        }
    }

    /// Returns whether the timer has voted. It runs from `since`, whichever node leads.
    pub(super) fn await_timer(
        &mut self,
        (now, since): (LogTime, LogTime),
        step: BranchId,
        payload: &[u8],
        timers: &mut Timers,
    ) -> bool {
        let call = self.prepare_calls.get_or_default(step.number);
        let (vote, reason) = match timer_delay_ms(payload).map(|delay| since.plus(delay)) {
            Ok(due) if now < due => {
                call.wait_until(step, due, timers);
                return false;
            }
            Ok(_) => (Vote::Prepared, None),
            // The resource became a timer after the saga was submitted.
            Err(problem) => (Vote::Refused, Some(Reason::refused(problem, "", false))),
        };
        call.cancel_retry(step, timers);
        let output = StepOutput { result: Vec::new(), no_confirm: true };
        self.votes.insert(step.number, BranchVote { vote, reason, output });
        true
    }
}

/// How a built-in step of a decided saga ends if it needs no call. None for all other steps.
///
/// A web service keeps no tombstone. So a step that may have been sent is repeated until it answers, and then undone. A
/// step that cannot have been sent must not be called: that would run it.
pub(super) fn settlement_without_call(
    step: BranchId,
    outcome: Outcome,
    open: &OpenTransaction,
    ledger: &Ledger,
) -> Option<Settlement> {
    let saga = open.saga.as_ref()?;
    let number = step.number;
    match ResourceKind::of(&open.branches.get(&number)?.resource, ledger.settings())? {
        ResourceKind::Web if !saga.is_by_hand(number) => {}
        ResourceKind::Web | ResourceKind::Signal | ResourceKind::Timer => return Some(Settlement::Done),
        ResourceKind::Endpoint | ResourceKind::Stream | ResourceKind::Xa { .. } | ResourceKind::Database { .. } => {
            return None;
        }
    }
    // After a restore: the lost cluster may have committed it, unless its pivot was asked here and has refused.
    let may_have_committed = || {
        let pivot = open.branches.keys().find(|number| saga.kind(**number) == StepKind::Pivot);
        ledger.is_continued(step.xid) && pivot.is_none_or(|pivot| saga.recorded_since(*pivot, open.began_at).is_none())
    };
    match (saga.kind(number), outcome) {
        (StepKind::Retriable, Outcome::Committed) => None,
        (StepKind::Step, Outcome::Aborted) if saga.recorded_since(number, open.began_at).is_some() => None,
        // The lost cluster may have come further than its backup, with results that are unknown here.
        (StepKind::Step, Outcome::Aborted) if ledger.birth(step.xid) < ledger.frozen_before() => {
            Some(Settlement::HeuristicHazard)
        }
        (StepKind::Pivot | StepKind::Retriable, Outcome::Aborted) if may_have_committed() => {
            Some(Settlement::HeuristicHazard)
        }
        (StepKind::Step | StepKind::Pivot | StepKind::Retriable, _) => Some(Settlement::Done),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_text_or_a_json_string() {
        assert_eq!([&b"90s"[..], b"\"90s\""].map(timer_delay_ms), [Ok(90_000), Ok(90_000)]);
        assert_eq!(timer_delay_ms(b"18446744073709551615d"), Ok(u64::MAX));
        for wrong in [&b""[..], b"\"", b"\"90s", b"90", b"-1s", b"1.5h", b"{\"s\":1}", b"\xff"] {
            assert!(timer_delay_ms(wrong).is_err(), "{wrong:?}");
        }
    }
}
