//! What the oracle knows of one transaction.

use std::collections::BTreeMap;

use verdict_protocol::{Key, NewBranch, Outcome, SagaPlan, SessionRef, StepKind, StepOrder, Vote};

use super::set_vote;

#[derive(Clone, Debug, Default)]
pub struct TransactionState {
    /// Registered and listed branches, with their votes.
    pub branches: BTreeMap<u32, (NewBranch, Option<Vote>)>,
    /// The index of the entry that registered or listed each branch.
    pub registered: BTreeMap<u32, u64>,
    /// Whether the list of branches is closed.
    pub closed: bool,
    pub key: Option<Key>,
    pub session: Option<SessionRef>,
    /// The branch that decides once all others have voted.
    pub delegate: Option<u32>,
    /// The others have voted: now only this branch decides.
    pub delegated: bool,
    pub decision: Option<Decision>,
    /// The transaction should be decided so many milliseconds after the entry at this index.
    pub due: Option<(u64, u64)>,
    /// It was aborted because a branch asked about it and the cluster did not know it.
    pub presumed: bool,
    /// It was aborted because its client sent no holds.
    pub abandoned: bool,
    /// Branches that voted PREPARED, and then REFUSED.
    pub broken: Vec<u32>,
    /// Present if it is a saga.
    pub saga: Option<SagaPlan>,
}

impl TransactionState {
    /// The place of a step in its saga.
    #[must_use]
    pub fn order(&self, number: u32) -> Option<&StepOrder> {
        let mut steps = self.saga.iter().flat_map(|saga| &saga.steps);
        steps.find(|step| step.branch.number == number).map(|step| &step.order)
    }

    /// The services of [`crate::web`] check the effects of these.
    pub(crate) fn is_web_saga(&self) -> bool {
        self.branches.values().any(|(branch, _)| crate::web::has_resource(&branch.resource))
    }

    pub(super) fn is_retriable(&self, number: u32) -> bool {
        self.order(number).is_some_and(|order| order.kind == StepKind::Retriable)
    }

    /// Whether the decision needs this branch's vote.
    pub(super) fn has_vote(&self, number: u32) -> bool {
        self.delegate != Some(number) && !self.is_retriable(number)
    }

    /// A committed saga runs its retriable steps until they are done.
    pub(super) fn promise_retriable_steps(&mut self) {
        let retriable: Vec<u32> = self.branches.keys().copied().filter(|number| self.is_retriable(*number)).collect();
        for number in retriable {
            set_vote(self, number, Vote::Prepared);
        }
    }
}

/// An outcome, and the entry that decided it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    pub outcome: Outcome,
    pub index: u64,
    pub term: u64,
}
