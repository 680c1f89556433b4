//! Sagas that the backup shows as waiting for a signal or a timer. Until that wait ended, the lost cluster called nothing.

use verdict_protocol::{Ledger, LogTime, Phase, ResourceKind, Xid, timer_delay_ms};

use super::{Holding, Holdings};

/// When the saga first moves without a signal or a cancel. None if it has a step to call, if a resource shows that it has moved
/// since the backup, or if a participant that might show this is unread.
pub(super) fn waits_until(ledger: &Ledger, xid: Xid, held: &Holdings) -> Option<LogTime> {
    let record = ledger.saga_record(xid)?;
    let open = &record.transaction;
    let mut ends = Vec::new();
    let (Some(saga), Phase::Voting { deadline, .. }) = (&open.saga, &open.phase) else { return None };
    for (number, step) in &open.branches {
        let kind = ResourceKind::of(&step.resource, ledger.settings())?;
        let is_as_in_backup = match held.0.get(&(*number, step.resource.clone()))? {
            Holding::Unknown | Holding::Wait => kind.is_built_in(),
            Holding::Nothing => step.vote.is_none(),
            Holding::Done | Holding::Prepared | Holding::ReadOnly => step.vote.is_some(),
            Holding::Begun | Holding::Refused | Holding::Committed | Holding::RolledBack | Holding::Undone => false,
        };
        let turn = record.turn(*number).filter(|_| step.vote.is_none());
        if !is_as_in_backup || turn.is_some() && !kind.only_waits() {
            return None;
        }
        let Some(turn) = turn else { continue };
        let timer_ms = (kind == ResourceKind::Timer).then(|| timer_delay_ms(&step.payload).unwrap_or(0));
        let give_up_ms = Some(saga.order(*number).retry.give_up_after_ms).filter(|ms| *ms > 0);
        ends.push(timer_ms.into_iter().chain(give_up_ms).map(|ms| turn.plus(ms)).fold(*deadline, LogTime::min));
    }
    ends.into_iter().min()
}
