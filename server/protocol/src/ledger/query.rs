//! Reading the ledger. Outcomes are always returned as [`Recorded`].

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Ledger, OpenTransaction, Phase, Recorded, Rules,
    transaction::Branch,
    transition::{Action, Admission, Input, TxnState, next_action},
};
use crate::{
    BranchId, BranchNumber, ClusterId, Credential, Key, ListedBranch, LogTime, Outcome, Reason, Refusal, ResourceName,
    SessionRef, State, TenantName, Vote, Xid,
};

/// All that is known about a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status<'a> {
    pub xid: Xid,
    pub state: State,
    pub outcome: Option<Recorded<Outcome>>,
    pub reason: Option<&'a Reason>,
    /// Only while it is open.
    pub transaction: Option<&'a OpenTransaction>,
}

/// The answer to a branch that inquires about its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instruction {
    /// There is no outcome yet.
    Wait,
    Commit(Recorded<Outcome>),
    /// The transaction was aborted, or committed without this branch.
    Rollback(Recorded<Outcome>),
    /// The transaction is expired, or its closed list does not contain the branch: the branch can never commit.
    RollbackUnlisted,
}

impl Ledger {
    /// The log time of the last applied entry.
    #[must_use]
    pub fn at(&self) -> LogTime {
        self.at
    }

    /// The index of the last applied entry; 0 before the first.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The cluster's id, once it is initialized.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// The current rules; the defaults before the cluster is initialized.
    #[must_use]
    pub fn rules(&self) -> &Rules {
        &self.settings.rules
    }

    /// Participants may forget transactions that were created before this time. It is the horizon, or earlier if the
    /// resource has an older branch that has yet to vote or to acknowledge its outcome (it receives the outcome again,
    /// and must still know what it did), or if an older transaction can still be joined by any resource.
    ///
    /// Participants go by the time in an xid. So a saga with a [postdated](Xid::postdated) one does not hold the horizon back
    /// while it waits.
    #[must_use]
    pub fn settled_horizon(&self, resource: &ResourceName) -> LogTime {
        if !self.has_forgotten_outcomes() {
            return LogTime::default();
        }
        let unsettled = self.usage.unsettled.get(resource).and_then(BTreeSet::first).map(|branch| branch.xid);
        let oldest = unsettled.into_iter().chain(self.active.first().copied()).min();
        oldest.map_or(self.horizon(), |oldest| oldest.created_at().min(self.horizon()))
    }

    /// The number of the resource's branches that have not voted, or have not acknowledged the outcome.
    #[must_use]
    pub fn unsettled_at(&self, resource: &ResourceName) -> u64 {
        self.usage.unsettled.get(resource).map_or(0, |branches| branches.len() as u64)
    }

    /// The branch's credential; none before the cluster is initialized.
    #[must_use]
    pub fn credential(&self, branch: BranchId) -> Option<Credential> {
        self.secret.map(|secret| secret.credential(branch))
    }

    /// Whether this is the branch's own credential.
    #[must_use]
    pub fn admits(&self, branch: BranchId, credential: &Credential) -> bool {
        self.secret.is_some_and(|secret| secret.admits(branch, credential))
    }

    /// The open transactions, by xid.
    pub fn open(&self) -> impl DoubleEndedIterator<Item = (Xid, &OpenTransaction)> {
        self.open.iter().map(|(xid, transaction)| (*xid, transaction.as_ref()))
    }

    /// The open transactions after `xid`.
    pub fn open_after(&self, xid: Option<Xid>) -> impl Iterator<Item = (Xid, &OpenTransaction)> {
        self.open.after(xid).map(|(xid, transaction)| (*xid, transaction.as_ref()))
    }

    /// The open transactions after `xid` with a branch at `resource` that has not voted, or not acknowledged the outcome.
    pub fn waiting_for(
        &self,
        resource: &ResourceName,
        xid: Option<Xid>,
    ) -> impl Iterator<Item = (Xid, &OpenTransaction)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = xid.map_or(Unbounded, |xid| Excluded(BranchId { xid, number: BranchNumber::MAX }));
        let branches = self.usage.unsettled.get(resource).into_iter().flat_map(move |all| all.range((from, Unbounded)));
        let mut last = None;
        let xids = branches.map(|branch| branch.xid).filter(move |xid| last.replace(*xid) != Some(*xid));
        xids.filter_map(|xid| Some((xid, self.transaction(xid)?)))
    }

    /// The resource's oldest branch that has not voted, or not acknowledged the outcome.
    #[must_use]
    pub fn oldest_unsettled(&self, resource: &ResourceName) -> Option<BranchId> {
        self.unsettled_branches(resource).next()
    }

    /// All such branches, the oldest first.
    pub fn unsettled_branches(&self, resource: &ResourceName) -> impl Iterator<Item = BranchId> + use<'_> {
        self.usage.unsettled.get(resource).into_iter().flatten().copied()
    }

    /// Whether it is settled, and kept for an operator because a branch ended against the decision.
    #[must_use]
    pub fn needs_operator(&self, xid: Xid) -> bool {
        self.open.contains_key(&xid) && !self.usage.unfinished.contains(&xid)
    }

    /// The number of transactions that [need an operator](Self::needs_operator).
    #[must_use]
    pub fn heuristic_count(&self) -> u64 {
        (self.open.len() - self.usage.unfinished.len()) as u64
    }

    #[must_use]
    pub fn transaction(&self, xid: Xid) -> Option<&OpenTransaction> {
        self.open.get(&xid).map(Arc::as_ref)
    }

    /// Whether it is an open saga.
    #[must_use]
    pub fn is_saga(&self, xid: Xid) -> bool {
        self.transaction(xid).is_some_and(|open| open.saga.is_some())
    }

    #[must_use]
    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    /// The length of the payloads and results of all open transactions.
    #[must_use]
    pub fn open_bytes(&self) -> usize {
        self.usage.bytes
    }

    /// The number of open transactions with a branch in doubt.
    #[must_use]
    pub fn in_doubt_count(&self) -> u64 {
        self.in_doubt
    }

    /// The number of kept outcomes.
    #[must_use]
    pub fn outcome_count(&self) -> usize {
        self.outcomes.len()
    }

    /// The outcome, if the transaction is decided and the outcome still kept.
    #[must_use]
    pub fn outcome(&self, xid: Xid) -> Option<Recorded<Outcome>> {
        match self.transaction(xid).map(|transaction| &transaction.phase) {
            Some(Phase::Decided { outcome, index, .. }) => Some(Recorded::new(*outcome, *index)),
            Some(Phase::Active { .. } | Phase::Voting { .. } | Phase::Delegated { .. }) => None,
            None => {
                let Some(record) = self.outcomes.get(xid, &self.settings.rules) else {
                    return self.thawed_outcome(xid);
                };
                Some(Recorded::new(record.outcome, record.index))
            }
        }
    }

    pub(crate) fn thawed_outcome(&self, xid: Xid) -> Option<Recorded<Outcome>> {
        self.thawed(xid).map(|thawed| Recorded::new(thawed.outcome, thawed.index))
    }

    #[must_use]
    pub fn status(&self, xid: Xid) -> Status<'_> {
        let state = match self.txn_state(xid) {
            TxnState::Unknown(Admission::Expired) => State::Expired,
            TxnState::Unknown(Admission::Allowed | Admission::Skewed { .. } | Admission::Full { .. }) => State::Unknown,
            TxnState::Active => State::Active,
            TxnState::Voting => State::Voting,
            TxnState::Delegated => State::Delegated,
            TxnState::Decided(_) => State::Decided,
            TxnState::Ended(_) => State::Ended,
        };
        let state = self.frozen_state(xid).unwrap_or(state);
        let transaction = self.transaction(xid);
        let reason = match transaction.map(|transaction| &transaction.phase) {
            Some(Phase::Decided { reason, .. }) => reason.as_ref(),
            Some(Phase::Active { .. } | Phase::Voting { .. } | Phase::Delegated { .. }) => None,
            None => self.outcomes.get(xid, &self.settings.rules).and_then(|record| record.reason.as_deref()),
        };
        Status { xid, state, outcome: self.outcome(xid), reason, transaction }
    }

    /// What a branch has to do. COMMIT requires that the transaction is COMMITTED and that this branch voted PREPARED.
    #[must_use]
    pub fn instruction(&self, branch: BranchId) -> Instruction {
        if let Some(instruction) = self.instruction_after_restore(branch) {
            return instruction;
        }
        if let Some(recorded) = self.outcome(branch.xid) {
            return match recorded.value() {
                Outcome::Committed if self.voted_prepared(branch) => Instruction::Commit(recorded),
                // Another step of the saga has to be undone first.
                Outcome::Aborted if self.waits_for_undo(branch) => Instruction::Wait,
                Outcome::Committed | Outcome::Aborted => Instruction::Rollback(recorded),
            };
        }
        match self.txn_state(branch.xid) {
            TxnState::Unknown(Admission::Expired) => Instruction::RollbackUnlisted,
            TxnState::Voting | TxnState::Delegated if !self.is_listed(branch) => Instruction::RollbackUnlisted,
            TxnState::Unknown(Admission::Allowed | Admission::Skewed { .. } | Admission::Full { .. })
            | TxnState::Active
            | TxnState::Voting
            | TxnState::Delegated
            | TxnState::Decided(_)
            | TxnState::Ended(_) => Instruction::Wait,
        }
    }

    /// Whether the outcome for this branch is known, but the coordinator does not send it: the transaction has ended,
    /// or the branch counts as settled.
    #[must_use]
    pub fn is_left_over(&self, branch: BranchId) -> bool {
        let record = self.transaction(branch.xid).and_then(|open| open.branches.get(&branch.number));
        !record.is_some_and(Branch::awaits_settling) && self.instruction(branch) != Instruction::Wait
    }

    /// The transaction that holds the key, and its outcome if it has committed or has kept the key after ABORTED.
    #[must_use]
    pub fn key_holder(&self, key: &Key) -> Option<(Xid, Option<Recorded<Outcome>>)> {
        let (xid, index) = self.keys.holder(key)?;
        let outcome = |index| if index == super::keys::ABORTED { Outcome::Aborted } else { Outcome::Committed };
        Some((xid, index.map(|index| Recorded::new(outcome(index), index))))
    }

    /// The number of kept idempotency keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Whether a Prepare with these branches would close the list if it were applied now. Only a hint: `apply` decides.
    #[must_use]
    pub fn would_close(
        &self,
        xid: Xid,
        branches: &[ListedBranch],
        delegate: Option<BranchNumber>,
        session: Option<&SessionRef>,
        tenant: Option<&TenantName>,
    ) -> bool {
        let list = self.match_prepare(xid, branches, delegate);
        self.cluster.is_some()
            && !self.is_held(xid)
            && self.check_tenant(xid, tenant, branches.iter().map(|listed| &listed.branch)).is_ok()
            && self.is_current_session(session)
            && next_action(self.txn_state(xid), Input::Prepare(list)) == Action::CloseList
    }

    /// Whether this same list is closed already, or the transaction aborted, so that a Prepare would change nothing.
    #[must_use]
    pub fn has_closed(&self, xid: Xid, branches: &[ListedBranch], delegate: Option<BranchNumber>) -> bool {
        self.closed_list_digest(xid).is_some()
            && next_action(self.txn_state(xid), Input::Prepare(self.match_prepare(xid, branches, delegate)))
                == Action::NoChange
    }

    /// Whether the branch voted PREPARED and has not acknowledged an outcome.
    #[must_use]
    pub fn is_in_doubt(&self, branch: BranchId) -> bool {
        self.transaction(branch.xid)
            .and_then(|transaction| transaction.branches.get(&branch.number))
            .is_some_and(|branch| branch.settlement.is_none() && branch.vote == Some(Vote::Prepared))
    }

    /// Whether the branch's PREPARED counted for the decision.
    fn voted_prepared(&self, branch: BranchId) -> bool {
        match self.transaction(branch.xid) {
            Some(transaction) => {
                transaction.branches.get(&branch.number).is_some_and(|branch| branch.vote == Some(Vote::Prepared))
            }
            None => self
                .outcomes
                .get(branch.xid, &self.settings.rules)
                .is_some_and(|record| record.prepared.contains(&branch.number)),
        }
    }

    fn waits_for_undo(&self, branch: BranchId) -> bool {
        self.transaction(branch.xid).filter(|open| open.saga.is_some()).is_some_and(|open| {
            let waits = open.branches.get(&branch.number).is_some_and(Branch::awaits_settling);
            waits && !open.due_branches(&BTreeSet::new()).contains(&branch.number)
        })
    }

    fn is_listed(&self, branch: BranchId) -> bool {
        self.transaction(branch.xid).is_some_and(|transaction| {
            !matches!(transaction.phase, Phase::Active { .. }) && transaction.branches.contains_key(&branch.number)
        })
    }
}

/// The limit or fence for which a Prepare of an unknown transaction would be refused now. The leader can then record
/// ABORTED without the list.
#[must_use]
pub fn refusal_of_new(
    ledger: &Ledger,
    xid: Xid,
    branches: &[ListedBranch],
    session: Option<&SessionRef>,
    tenant: Option<&TenantName>,
) -> Option<Refusal> {
    let state = ledger.txn_state(xid);
    if !matches!(state, TxnState::Unknown(_)) || ledger.is_held(xid) {
        return None;
    }
    let new = branches.iter().map(|listed| &listed.branch);
    match next_action(state, Input::Prepare(ledger.match_branches(xid, new.clone(), false))) {
        Action::AbortAndRefuse(refusal @ Refusal::Limit { .. }) => Some(refusal),
        Action::CloseList => {
            let fenced = || (!ledger.is_current_session(session)).then_some(Refusal::Fenced);
            ledger.check_tenant(xid, tenant, new).err().or_else(fenced)
        }
        _ => None,
    }
}
