//! The names of release 0.1.0.

use std::sync::Arc;

use crate::{
    BranchNumber, CallError, LocalBranch, Transaction, Voted, Watch,
    context::{ContextError, TransactionContext},
};

#[doc(hidden)]
#[deprecated(note = "use `BeginOnce`")]
pub type Begun = crate::BeginOnce;

#[doc(hidden)]
#[deprecated(note = "use `Instruction`")]
pub type Order = crate::Instruction;

#[doc(hidden)]
#[deprecated(note = "use `TransactionPage`")]
pub type Page = crate::TransactionPage;

#[doc(hidden)]
#[deprecated(note = "use `WatchEvent`")]
pub type Watched = crate::WatchEvent;

#[doc(hidden)]
#[deprecated(note = "use `OperatorNote`")]
pub type Word = crate::OperatorNote;

#[doc(hidden)]
#[deprecated(note = "use `TransactionContext`")]
pub type Context = TransactionContext;

impl Transaction {
    #[doc(hidden)]
    #[deprecated(note = "use `set_vote`")]
    pub fn brings(&mut self, number: BranchNumber, voted: Voted) -> Result<(), CallError> {
        self.set_vote(number, voted)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `call_context`")]
    pub fn call(&mut self) -> Result<TransactionContext, CallError> {
        self.call_context()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_last_resource`")]
    pub fn decided_by(&mut self, number: BranchNumber) {
        self.set_last_resource(number)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `drive_locally`")]
    pub fn drive(&mut self, number: BranchNumber, branch: Arc<dyn LocalBranch>) -> Result<(), CallError> {
        self.drive_locally(number, branch)
    }
}

impl TransactionContext {
    #[doc(hidden)]
    #[deprecated(note = "use `call_context`")]
    pub fn call(&self, step: u32) -> Result<Self, ContextError> {
        self.call_context(step)
    }
}

impl Watch {
    #[doc(hidden)]
    #[deprecated(note = "use `last_index`")]
    pub fn seen(&self) -> Option<u64> {
        self.last_index()
    }
}
