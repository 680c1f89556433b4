//! Thawing: an admin gives a frozen transaction its outcome, and the ledger compares that with the evidence.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Answer, BranchId, BranchNumber, Change, Instruction, Key, Ledger, NewBranch, OperatorNote, Outcome, Phase, Reason,
    ReasonCode, Refusal, ResourceName, RestoreError, RestoreStage, Settlement, StepKind, TenantName, Vote, Xid,
};

/// What a resource shows of a branch. The log stores the position of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Evidence {
    Unknown,
    Prepared,
    Committed,
    RolledBack,
}

/// The branches that were found of one transaction.
pub type FoundBranches = BTreeMap<(BranchNumber, ResourceName), Evidence>;

/// An admin's decision about a frozen transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Thaw {
    pub xid: Xid,
    pub outcome: Outcome,
    pub branches: FoundBranches,
    /// Branches that people have finished. They are not called.
    pub finished: BTreeSet<BranchNumber>,
    /// The idempotency key and the tenant, if the backup does not know the transaction.
    pub key: Option<Key>,
    pub tenant: Option<TenantName>,
    pub force: bool,
    pub note: OperatorNote,
}

impl Thaw {
    #[must_use]
    pub fn new(xid: Xid, outcome: Outcome, branches: FoundBranches, note: OperatorNote) -> Self {
        Self { xid, outcome, branches, finished: BTreeSet::new(), key: None, tenant: None, force: false, note }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Thawed {
    pub(crate) outcome: Outcome,
    pub(crate) index: u64,
    /// The branches that are sent the outcome. Of a commit, only those that count as prepared.
    branches: BTreeSet<BranchNumber>,
    /// The backup had the closed list, so no other branch belongs to the transaction.
    pub(crate) has_list: bool,
}

/// The thawed transactions. An abort without the list comes with the branches that were sent it, since others may stand.
#[must_use]
pub fn thawed_transactions(ledger: &Ledger) -> BTreeMap<Xid, Option<BTreeSet<BranchNumber>>> {
    let undone = |it: &Thawed| (it.outcome == Outcome::Aborted && !it.has_list).then(|| it.branches.clone());
    ledger.restored.iter().flat_map(|restore| &restore.thawed).map(|(xid, it)| (*xid, undone(it))).collect()
}

/// Whether the transaction was thawed without its list or plan, so that no retry can be compared with it.
#[must_use]
pub fn is_thawed_without_list(ledger: &Ledger, xid: Xid) -> bool {
    ledger.thawed(xid).is_some_and(|thawed| !thawed.has_list)
}

impl Ledger {
    pub(crate) fn thawed(&self, xid: Xid) -> Option<&Thawed> {
        self.restored.as_ref()?.thawed.get(&xid)
    }

    /// Whether the branch waits for a thaw. So does one that is found after its transaction was thawed as COMMITTED,
    /// because it may or may not have been in the lost list.
    #[must_use]
    pub fn is_frozen_branch(&self, branch: BranchId) -> bool {
        let is_late = |thawed: &Thawed| {
            thawed.outcome == Outcome::Committed && !thawed.has_list && !thawed.branches.contains(&branch.number)
        };
        self.is_frozen(branch.xid) || self.thawed(branch.xid).is_some_and(is_late)
    }

    /// The instruction, if a restore determines it.
    pub(crate) fn instruction_after_restore(&self, branch: BranchId) -> Option<Instruction> {
        if self.awaits_stage(RestoreStage::Resumed) || self.is_frozen_branch(branch) {
            return Some(Instruction::Wait);
        }
        let thawed = self.thawed(branch.xid)?;
        let commits = thawed.outcome == Outcome::Committed && thawed.branches.contains(&branch.number);
        self.thawed_outcome(branch.xid).filter(|_| commits).map(Instruction::Commit)
    }

    /// Whether the backup has the closed list of this frozen or thawed transaction.
    #[must_use]
    pub fn has_branch_list(&self, xid: Xid) -> bool {
        self.thawed(xid).map_or_else(|| self.closed_list_digest(xid).is_some(), |thawed| thawed.has_list)
    }

    /// The outcomes that the ledger or the evidence proves. Both mean that somebody ended a branch by hand.
    ///
    /// A rollback proves something only if the branch's promise counted: others are rolled back after a commit too.
    #[must_use]
    pub fn proven_outcomes(&self, xid: Xid, found: &FoundBranches) -> BTreeSet<Outcome> {
        if let Some(recorded) = self.outcome(xid) {
            return [recorded.value()].into();
        }
        let proven = found.iter().filter_map(|((number, resource), evidence)| {
            let known = self.transaction(xid).and_then(|open| open.branches.get(number));
            let has_promised = known.is_some_and(|it| it.resource == *resource && it.vote == Some(Vote::Prepared));
            match evidence {
                Evidence::Committed => Some(Outcome::Committed),
                Evidence::RolledBack => has_promised.then_some(Outcome::Aborted),
                Evidence::Prepared | Evidence::Unknown => None,
            }
        });
        proven.collect()
    }

    /// Checks a thaw. Returns false if it repeats an earlier one, and changes nothing.
    ///
    /// # Errors
    /// A [`RestoreError`] that says why it would be refused.
    pub fn check_thaw(&self, thaw: &Thaw) -> Result<bool, RestoreError> {
        let xid = thaw.xid;
        if self.restore_stage().ok_or(RestoreError::NotRestored)? == RestoreStage::Paused {
            return Err(RestoreError::Paused);
        }
        if !self.is_frozen(xid) && self.thawed(xid).is_none() {
            return Err(RestoreError::NotFrozen);
        }
        let proven = self.proven_outcomes(xid, &thaw.branches);
        if let Some(other) = proven.first().filter(|_| !proven.contains(&thaw.outcome)) {
            return Err(RestoreError::OtherOutcome(*other));
        }
        self.check_thaw_key(thaw)?;
        let mut numbers = thaw.branches.keys().map(|(number, _)| *number);
        let is_new = |number| self.thawed(xid).is_some_and(|it| !it.has_list && !it.branches.contains(&number));
        if !self.is_frozen(xid) && !numbers.any(is_new) {
            let mut unsettled = self.transaction(xid).into_iter().flat_map(|open| open.unsettled());
            let called = unsettled.find(|(number, _)| thaw.finished.contains(number));
            return called.map_or(Ok(false), |(number, _)| Err(RestoreError::Called(number)));
        }
        self.check_thaw_branches(thaw)?;
        let risk = match proven.len() {
            0 => "nothing proves this outcome, and the lost cluster may have decided the other one",
            2 => "one branch has committed and another was rolled back, so the data needs a repair",
            _ if thaw.outcome == Outcome::Committed && !self.has_branch_list(xid) => {
                "the list of branches is lost, so a prepared branch may not have been part of the commit"
            }
            _ if !thaw.finished.is_empty() => "the finished branches would never receive the outcome",
            _ => return Ok(true),
        };
        if thaw.force { Ok(true) } else { Err(RestoreError::NeedsForce(risk)) }
    }

    fn check_thaw_key(&self, Thaw { xid, key, outcome, .. }: &Thaw) -> Result<(), RestoreError> {
        // An abort has freed its key when the call is repeated.
        let is_freed = *outcome == Outcome::Aborted && self.thawed(*xid).is_some();
        let Some(key) = key.as_ref().filter(|_| !is_freed) else { return Ok(()) };
        let is_own = self.keys.holder(key).is_some_and(|(holder, _)| holder == *xid);
        let has_none = self.outcome(*xid).is_none() && self.transaction(*xid).is_none_or(|open| open.key.is_none());
        if is_own || (has_none && self.check_key(key, *xid).is_ok()) { Ok(()) } else { Err(RestoreError::Key) }
    }

    fn check_thaw_branches(&self, thaw: &Thaw) -> Result<(), RestoreError> {
        let known = self.transaction(thaw.xid).into_iter().flat_map(|open| &open.branches);
        let mut resources: BTreeMap<_, _> = known.map(|(number, branch)| (*number, &branch.resource)).collect();
        for (number, resource) in thaw.branches.keys() {
            // Instructions name a branch by its number, so both branches of a number would commit.
            if *resources.entry(*number).or_insert(resource) != resource && thaw.outcome == Outcome::Committed {
                return Err(RestoreError::Branch(*number));
            }
        }
        let unknown = thaw.finished.iter().find(|number| !resources.contains_key(*number));
        unknown.map_or(Ok(()), |number| Err(RestoreError::Branch(*number)))
    }

    pub(crate) fn apply_thaw(&mut self, thaw: &Thaw, changes: &mut Vec<Change>) -> Answer {
        if !self.check_thaw(thaw).map_err(|_| Refusal::Closed)? {
            return Ok(());
        }
        let xid = thaw.xid;
        let outcome = thaw.outcome;
        let at = self.at;
        let decided = self.outcome(xid);
        let has_list = self.has_branch_list(xid);
        let index = decided.map_or(self.index, |decided| decided.index());
        let is_known = decided.is_some() || self.open.contains_key(&xid);
        let tenant = if is_known { self.tenant(xid).cloned() } else { thaw.tenant.clone() };
        let transaction = self.open_transaction(xid, at, tenant.as_ref());
        match transaction.phase {
            // It had ended, and is opened again for branches that were found later.
            Phase::Active { .. } if decided.is_some() => {
                transaction.phase = Phase::Decided { outcome, reason: None, at, index, list: 0 };
            }
            // The lost cluster may have called the delegate. It receives the outcome, and its answer shows what it did.
            Phase::Voting { deadline, list, delegate: Some(delegate) } => {
                transaction.phase = Phase::Delegated { deadline, list, delegate };
            }
            Phase::Active { .. } | Phase::Voting { .. } | Phase::Delegated { .. } | Phase::Decided { .. } => {}
        }
        if let Some(key) = thaw.key.as_ref().filter(|_| decided.is_none()) {
            transaction.key = Some(key.clone());
            self.keys.hold(key.clone(), xid);
        }
        let adopted = self.adopt_branches(thaw, has_list);
        let how = if thaw.force { " by force" } else { "" };
        self.record_intervention(xid, &thaw.note, format!("thawed {xid}{how}: {outcome}"), None);

        let restore = Arc::make_mut(self.restored.as_mut().expect("only a restored ledger passes the check"));
        restore.sagas.remove(&xid);
        let first = Thawed { outcome, index, branches: BTreeSet::new(), has_list };
        restore.thawed.entry(xid).or_insert(first).branches.extend(adopted);
        if let Some(outcome) = decided {
            changes.push(Change::Decided { xid, outcome });
            self.end_if_settled(xid, changes);
        } else {
            self.decide(xid, outcome, Some(Reason::new(ReasonCode::Operator, thaw.note.to_string())), changes);
        }
        Ok(())
    }

    /// Registers the branches that were found, and records the votes that a commit implies. Returns those that
    /// the outcome applies to.
    fn adopt_branches(&mut self, thaw: &Thaw, has_list: bool) -> Vec<BranchNumber> {
        let xid = thaw.xid;
        let transaction = Arc::make_mut(self.open.get_mut(&xid).expect("the thaw has opened it"));
        let was_in_doubt = transaction.is_in_doubt();
        for (number, resource) in thaw.branches.keys().filter(|_| !has_list) {
            let branch = NewBranch { number: *number, resource: resource.clone(), payload: Bytes::new() };
            transaction.register(xid, &branch, &mut self.usage);
        }
        let mut adopted = Vec::new();
        for (number, branch) in &mut transaction.branches {
            let votes = transaction.saga.as_ref().is_none_or(|saga| saga.kind(*number) != StepKind::Retriable);
            if votes && thaw.outcome == Outcome::Committed {
                branch.vote.get_or_insert(Vote::Prepared);
            }
            if thaw.finished.contains(number) {
                branch.settlement.get_or_insert(Settlement::Done);
            }
            adopted
                .extend((thaw.outcome == Outcome::Aborted || branch.vote == Some(Vote::Prepared)).then_some(*number));
        }
        self.update_in_doubt_count(xid, was_in_doubt);
        thaw.finished.iter().for_each(|number| self.release_if_settled(BranchId { xid, number: *number }));
        adopted
    }
}
