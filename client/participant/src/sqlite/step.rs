//! Steps of sagas over the branch table: typed input and results.

use rusqlite::{Connection, Error};
use serde::de::DeserializeOwned;
use verdict_types::{BranchId, StepResult};

use super::Handler;
use crate::{Done, Reservation, StepCall, StepError, step::reservation};

/// The code of a saga's step, in the transaction that also records it. The rules of [`Handler`] apply.
pub trait StepHandler: Send + 'static {
    /// What the client asks for, as JSON.
    type Input: DeserializeOwned;

    /// Does the work. It takes effect at once, together with its record.
    ///
    /// # Errors
    /// [`StepError::refused`] for a business reason, which aborts the saga. After a database error the step is repeated,
    /// unless the database has rejected the work itself, for example because of a constraint.
    fn run(&mut self, database: &Connection, call: &StepCall<Self::Input>) -> Result<Done, StepError<Error>>;

    /// Compensates the work with a new action, such as a refund. It runs once, only if the work took effect, and must not
    /// fail for a business reason. Others may have changed the data since: change only what this step has left.
    ///
    /// # Errors
    /// Database errors. Then it is repeated.
    fn undo(&mut self, database: &Connection, call: &StepCall<Self::Input>) -> Result<(), Error>;

    /// Clears a pending mark after the saga has committed, if [`Done::and_confirm`] asked for it.
    ///
    /// # Errors
    /// Database errors. Then it is repeated.
    fn confirm(&mut self, _database: &Connection, _call: &StepCall<Self::Input>) -> Result<(), Error> {
        Ok(())
    }
}

/// Makes a [`StepHandler`] the code of a branch table: `BranchTable::open(path, Steps(handler), options)`.
#[derive(Clone, Debug)]
pub struct Steps<H>(pub H);

impl<H: StepHandler> Handler for Steps<H> {
    fn reserve(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> Result<Reservation, Error> {
        self.run_step(database, branch, payload, &[])
    }

    fn run_step(
        &mut self,
        database: &Connection,
        branch: BranchId,
        payload: &[u8],
        results: &[StepResult],
    ) -> Result<Reservation, Error> {
        match StepCall::parse(branch, payload, results) {
            Ok(call) => reservation(self.0.run(database, &call)),
            Err(reason) => Ok(Reservation::Refused(reason)),
        }
    }

    fn confirm(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> Result<(), Error> {
        self.confirm_step(database, branch, payload, &[])
    }

    fn confirm_step(
        &mut self,
        database: &Connection,
        branch: BranchId,
        payload: &[u8],
        result: &[u8],
    ) -> rusqlite::Result<()> {
        self.0.confirm(database, &StepCall::of_done_step(branch, payload, result))
    }

    fn cancel(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> Result<(), Error> {
        self.undo_step(database, branch, payload, &[])
    }

    fn undo_step(
        &mut self,
        database: &Connection,
        branch: BranchId,
        payload: &[u8],
        result: &[u8],
    ) -> rusqlite::Result<()> {
        self.0.undo(database, &StepCall::of_done_step(branch, payload, result))
    }
}
