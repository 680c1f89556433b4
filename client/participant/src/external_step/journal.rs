//! Makes a branch table keep the records of an external step.

use prost::Message as _;
use verdict_client::wire::FromWire as _;
use verdict_proto::v1;
use verdict_types::{BranchId, Reason, StepOutput, StepResult};

use super::cancelled;
use crate::{Reservation, memory::MemoryService};

/// What [`Journal`] records for a value with this number.
pub(super) const DONE: u32 = 0;
pub(super) const REFUSED: u32 = 1;
pub(super) const NO_RECORD: &str = "the provider's answer is not recorded";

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
            _ => Reservation::Unavailable(NO_RECORD.to_owned()),
        }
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
