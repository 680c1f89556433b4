//! The steps that watchers see.

/// Defines `Step` with a type for outcomes: the ledger's carry the index that recorded them, and the client's do not. With a
/// generic enum, programs would have to name that type wherever it cannot be inferred.
#[doc(hidden)]
#[macro_export]
macro_rules! define_step {
    ($outcome:ty) => {
        /// What has changed in a [`Transition`].
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Step {
            /// The transaction was registered before its commit. There is no such step if the commit is the first the cluster
            /// learns of it.
            Begun,
            /// A commit was requested, and some branches have not voted yet. There is no such step if the commit came with all
            /// votes.
            Voting,
            /// All other branches have prepared, and this one decides.
            Delegated {
                /// The branch that decides.
                branch: $crate::BranchNumber,
            },
            /// A branch refused. The decision follows.
            Refused {
                /// The branch.
                branch: $crate::BranchNumber,
                /// Why it refused.
                reason: Option<$crate::Reason>,
            },
            /// The outcome was recorded.
            Decided {
                /// The outcome.
                outcome: $outcome,
                /// Why the transaction was aborted.
                reason: Option<$crate::Reason>,
            },
            /// A branch has applied the outcome. Branches that refused or only read have no such step.
            Settled {
                /// The branch.
                branch: $crate::BranchNumber,
                /// How it ended.
                settlement: $crate::Settlement,
            },
            /// A branch refused after it had voted PREPARED.
            PromiseBroken {
                /// The branch.
                branch: $crate::BranchNumber,
            },
            /// All branches are settled, or an operator has ended the transaction.
            Ended,
        }
    };
}
