//! The interface of a branch table, which is the same for PostgreSQL and MariaDB but for the types of the driver.
//!
//! It is a macro because each database has public traits of its own, and a generic trait cannot have an alias.

/// Defines `Handler`, `StepHandler` and `Steps`, and makes `BranchTable` a `ResourceManager`. The driver's `Transaction` and
/// `Error` must be in scope. The argument is how handlers borrow the transaction: `&` or `&mut`.
macro_rules! define_handlers {
    (&$($mutable:ident)?) => {
        use serde::de::DeserializeOwned;
        use verdict_types::{Conclusion, Outcome, StepResult};
        use $crate::{
            Done, NotAnswered, OnePhase, Prepare, Reservation, ResourceManager, Settle, Settled, StepCall, StepError,
            Voted, step::reservation,
        };

        /// A service's own code. Each function runs in a transaction that the branch table begins and ends: it must do
        /// neither. It may run again if the transaction met a deadlock or serialization failure. Calls about different
        /// branches run concurrently. A panic or an error rolls back the function's work.
        #[tonic::async_trait]
        pub trait Handler: Send + Sync + 'static {
            /// Reserves what the branch needs. After [`Reservation::Reserved`], confirm and cancel must not fail for
            /// business reasons.
            ///
            /// # Errors
            /// Database errors. To refuse for a business reason, return [`Reservation::Refused`], or let the database
            /// reject the statement.
            async fn reserve(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
            ) -> Result<Reservation, Error>;

            /// Runs a step of a saga, or the last resource of a transaction. `results` are those of the steps before
            /// it. By default it only reserves, and takes effect when the saga has committed. A `StepHandler` takes
            /// effect at once.
            ///
            /// # Errors
            /// Those of [`Handler::reserve`].
            async fn run_step(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
                _results: &[StepResult],
            ) -> Result<Reservation, Error> {
                self.reserve(database, branch, payload).await
            }

            /// Makes the reservation effective. `payload` is the one that [`Handler::reserve`] got.
            ///
            /// # Errors
            /// Database errors.
            async fn confirm(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
            ) -> Result<(), Error>;

            /// Releases the reservation. `payload` is the one that [`Handler::reserve`] got.
            ///
            /// # Errors
            /// Database errors.
            async fn cancel(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
            ) -> Result<(), Error>;

            /// As [`Handler::confirm`], with the result that the step has returned, or an empty one.
            ///
            /// # Errors
            /// Those of [`Handler::confirm`].
            async fn confirm_step(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
                _result: &[u8],
            ) -> Result<(), Error> {
                self.confirm(database, branch, payload).await
            }

            /// As [`Handler::cancel`], with the result that the step has returned, or an empty one.
            ///
            /// # Errors
            /// Those of [`Handler::cancel`].
            async fn undo_step(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
                _result: &[u8],
            ) -> Result<(), Error> {
                self.cancel(database, branch, payload).await
            }
        }

        /// The code of a saga's step, in the transaction that also records it. The rules of [`Handler`] apply.
        #[tonic::async_trait]
        pub trait StepHandler: Send + Sync + 'static {
            /// What the client asks for, as JSON.
            type Input: DeserializeOwned + Send + Sync;

            /// Does the work. It takes effect at once, together with its record.
            ///
            /// # Errors
            /// [`StepError::refused`] for a business reason, which aborts the saga. After a database error the step is
            /// repeated, unless the database has rejected the work itself, for example because of a constraint.
            async fn run(
                &self,
                database: &$($mutable)? Transaction<'_>,
                call: &StepCall<Self::Input>,
            ) -> Result<Done, StepError<Error>>;

            /// Compensates the work with a new action, such as a refund. It runs once, only if the work took effect,
            /// and must not fail for a business reason. Others may have changed the data since: change only what this
            /// step has left.
            ///
            /// # Errors
            /// Database errors. Then it is repeated.
            async fn undo(
                &self,
                database: &$($mutable)? Transaction<'_>,
                call: &StepCall<Self::Input>,
            ) -> Result<(), Error>;

            /// Clears a pending mark after the saga has committed, if [`Done::and_confirm`] asked for it.
            ///
            /// # Errors
            /// Database errors. Then it is repeated.
            async fn confirm(
                &self,
                _database: &$($mutable)? Transaction<'_>,
                _call: &StepCall<Self::Input>,
            ) -> Result<(), Error> {
                Ok(())
            }
        }

        /// Makes a [`StepHandler`] the code of a branch table: `BranchTable::open(pool, Steps(handler), options)`.
        #[derive(Clone, Debug)]
        pub struct Steps<H>(pub H);

        #[tonic::async_trait]
        impl<H: StepHandler> Handler for Steps<H> {
            async fn reserve(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
            ) -> Result<Reservation, Error> {
                self.run_step(database, branch, payload, &[]).await
            }

            async fn run_step(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
                results: &[StepResult],
            ) -> Result<Reservation, Error> {
                match StepCall::parse(branch, payload, results) {
                    Ok(call) => reservation(self.0.run(database, &call).await),
                    Err(reason) => Ok(Reservation::Refused(reason)),
                }
            }

            async fn confirm(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
            ) -> Result<(), Error> {
                self.confirm_step(database, branch, payload, &[]).await
            }

            async fn confirm_step(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
                result: &[u8],
            ) -> Result<(), Error> {
                self.0.confirm(database, &StepCall::of_done_step(branch, payload, result)).await
            }

            async fn cancel(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
            ) -> Result<(), Error> {
                self.undo_step(database, branch, payload, &[]).await
            }

            async fn undo_step(
                &self,
                database: &$($mutable)? Transaction<'_>,
                branch: BranchId,
                payload: &[u8],
                result: &[u8],
            ) -> Result<(), Error> {
                self.0.undo(database, &StepCall::of_done_step(branch, payload, result)).await
            }
        }

        #[tonic::async_trait]
        impl Handler for $crate::Journal {
            async fn reserve(&self, _: &$($mutable)? Transaction<'_>, _: BranchId, _: &[u8]) -> Result<Reservation, Error> {
                Ok(Self::record(&[]))
            }

            async fn run_step(
                &self,
                _: &$($mutable)? Transaction<'_>,
                _: BranchId,
                _: &[u8],
                values: &[StepResult],
            ) -> Result<Reservation, Error> {
                Ok(Self::record(values))
            }

            async fn confirm(&self, _: &$($mutable)? Transaction<'_>, _: BranchId, _: &[u8]) -> Result<(), Error> {
                Ok(())
            }

            async fn cancel(&self, _: &$($mutable)? Transaction<'_>, _: BranchId, _: &[u8]) -> Result<(), Error> {
                Ok(())
            }
        }

        #[tonic::async_trait]
        impl ResourceManager for BranchTable {
            async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
                self.runner.prepare(request).await
            }

            async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
                self.runner.settle(request, Outcome::Committed).await
            }

            async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
                self.runner.settle(request, Outcome::Aborted).await
            }

            async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
                self.runner.conclude(request).await
            }

            async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
                self.runner.recover(limit).await
            }
        }
    };
}

pub(crate) use define_handlers;
