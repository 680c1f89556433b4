//! Makes a branch table keep the records of an external step.

use std::collections::BTreeMap;

use prost::Message as _;
use verdict_client::wire::FromWire as _;
use verdict_proto::v1;
use verdict_types::{BranchId, Conclusion, Reason, StepOutput, StepResult};

use super::{CALL_TIME, INTENTION, UNDO_TIME, cancelled};
use crate::{
    NotAnswered, OnePhase, Reservation, ResourceManager,
    memory::MemoryService,
    records::{Page, Query},
    rules::Record,
};

/// What [`Journal`] records for a value with this number.
pub(super) const DONE: u32 = 0;
pub(super) const REFUSED: u32 = 1;

/// The handler of the branch table of an [`ExternalStep`](super::ExternalStep). It only records.
#[derive(Clone, Copy, Debug, Default)]
pub struct Journal;

impl Journal {
    /// The value to record comes in the place of the results of earlier steps. Without one, the call only reads.
    pub(crate) fn record(values: &[StepResult]) -> Reservation {
        match values {
            [StepResult { number: DONE, value, .. }] => {
                Reservation::Done(StepOutput { result: value.clone(), no_confirm: true })
            }
            [StepResult { value, .. }] => {
                let reason = v1::Reason::decode(value.as_slice()).ok().and_then(|it| Reason::from_wire(it).ok());
                Reservation::Refused(reason.unwrap_or_else(cancelled))
            }
            _ => Reservation::NoRecord,
        }
    }
}

/// Lists one record for each step. A call or undo without a recorded answer may have taken effect.
pub(super) async fn list(
    table: &impl ResourceManager,
    request: OnePhase,
    wanted: Query,
) -> Result<Conclusion, NotAnswered> {
    let mut steps = BTreeMap::new();
    let mut query = wanted;
    loop {
        let reply = table.commit_one_phase(OnePhase { payload: query.encode(), ..request.clone() }).await?;
        let Some(page) = Page::decode(&reply, query) else { return Ok(reply) };
        for &(BranchId { xid, number }, record) in &page.records {
            let kind = [UNDO_TIME, CALL_TIME, INTENTION].into_iter().find(|kind| number >= *kind);
            let step = BranchId { xid, number: number ^ kind.unwrap_or(0) };
            let state = match (kind, steps.get(&step), record) {
                _ if step <= wanted.after => continue,
                (None, ..) => record,
                (Some(INTENTION), None, Some(Record::Refused)) => Some(Record::RolledBack),
                (Some(INTENTION), None, _) | (Some(UNDO_TIME), Some(Some(Record::Done)), _) => None,
                _ => continue,
            };
            steps.insert(step, state);
        }
        let last = steps.keys().nth(usize::from(wanted.limit).saturating_sub(1));
        let Some(next) = page.next(query).filter(|next| last.is_none_or(|last| last.xid == next.after.xid)) else {
            return Ok(Page { records: steps.into_iter().take(wanted.limit.into()).collect(), ..page }.encode());
        };
        query = next;
    }
}

impl MemoryService for Journal {
    fn reserve(&mut self, _: BranchId, _: &[u8]) -> Reservation {
        Self::record(&[])
    }

    fn run_step(&mut self, _: BranchId, _: &[u8], values: &[StepResult]) -> Reservation {
        Self::record(values)
    }

    fn confirm(&mut self, _: BranchId, _: &[u8]) {}

    fn cancel(&mut self, _: BranchId, _: &[u8]) {}
}

#[cfg(feature = "sqlite")]
impl crate::sqlite::Handler for Journal {
    fn reserve(&mut self, _: &rusqlite::Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<Reservation> {
        Ok(Self::record(&[]))
    }

    fn run_step(
        &mut self,
        _: &rusqlite::Connection,
        _: BranchId,
        _: &[u8],
        values: &[StepResult],
    ) -> rusqlite::Result<Reservation> {
        Ok(Self::record(values))
    }

    fn confirm(&mut self, _: &rusqlite::Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        Ok(())
    }

    fn cancel(&mut self, _: &rusqlite::Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        Ok(())
    }
}
