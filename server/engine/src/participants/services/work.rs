//! What a service should have in its branch table, by the ledger and by the history.

use verdict_client::wire::error_kind;
use verdict_proto::v1::{self, StepDetails};
use verdict_protocol::{
    Branch, BranchId, BranchNumber, EndedTransaction, Key, Ledger, LogTime, OpenTransaction, Outcome, Phase,
    RecordedWork, ResourceKind, ResourceName, Settings, Settlement, Skip, StepKind, StepNotes, Vote, WorkKind, Xid,
};

use crate::{commit_details::Commit, saga_details::KeptSaga};

/// A transaction, with its work at all resources.
#[derive(Debug)]
pub(super) struct Transaction {
    pub(super) xid: Xid,
    pub(super) key: Option<Key>,
    /// For an undecided saga, when it began.
    pub(super) decided_at: LogTime,
    pub(super) is_aborted: bool,
    pub(super) parts: Vec<Part>,
}

/// The history has no numbers for a commit without a database. Such a part has the number 0.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) resource: ResourceName,
    pub(super) work: RecordedWork,
}

impl Transaction {
    pub(super) fn work_at(&self, resource: &ResourceName) -> impl Iterator<Item = RecordedWork> {
        self.parts.iter().filter(move |part| part.resource == *resource).map(|part| part.work)
    }

    /// None if nothing of it has to be in any table.
    pub(super) fn of_open(ledger: &Ledger, xid: Xid, open: &OpenTransaction) -> Option<Self> {
        let (outcome, decided_at) = match open.phase {
            Phase::Decided { outcome, at, .. } => (Some(outcome), at),
            Phase::Active { .. } | Phase::Voting { .. } | Phase::Delegated { .. } => (None, open.began_at),
        };
        // A reservation that is lost before its commit is reported by the reply to that commit.
        if open.saga.is_none() && outcome != Some(Outcome::Committed) {
            return None;
        }
        let part = |(&number, branch): (&BranchNumber, &Branch)| {
            let id = BranchId { xid, number };
            let kind = kind_in_ledger(ledger, id, open, outcome)?;
            let done_at = open.saga.as_ref().and_then(|saga| saga.done_at(number));
            let at = done_at.filter(|_| kind != WorkKind::Undone).unwrap_or(decided_at);
            Some(Part { resource: branch.resource.clone(), work: RecordedWork { branch: id, kind, at } })
        };
        let parts = open.branches.iter().filter_map(part).filter(|part| has_effect(part, ledger.settings())).collect();
        Some(Self { xid, key: open.key.clone(), decided_at, is_aborted: outcome == Some(Outcome::Aborted), parts })
    }

    pub(super) fn of_ended(ended: EndedTransaction, details: &[u8], settings: &Settings) -> Option<Self> {
        let EndedTransaction { xid, decided_at, outcome, .. } = ended;
        let key = ended.key.clone();
        let mut parts: Vec<Part> = if ended.is_saga {
            let KeptSaga { steps, read_only, .. } = KeptSaga::read(details);
            let steps = steps.into_iter().filter(|step| !read_only.contains(&step.number));
            steps.filter_map(|step| ended_step(&ended, &step)).collect()
        } else {
            let work =
                |number| RecordedWork { branch: BranchId { xid, number }, kind: WorkKind::Committed, at: decided_at };
            let branches = Commit::of_ended(ended, details)?.branches.into_iter();
            branches.map(|branch| Part { resource: branch.resource, work: work(branch.number) }).collect()
        };
        parts.retain(|part| has_effect(part, settings));
        Some(Self { xid, key, decided_at, is_aborted: outcome == Outcome::Aborted, parts })
    }
}

/// Most open sagas only wait. This skips them quickly, because the caller holds the ledger's lock.
pub(super) fn has_work_since(open: &OpenTransaction, resource: &ResourceName, since: LogTime) -> bool {
    let decided_at = if let Phase::Decided { at, .. } = open.phase { Some(at) } else { None };
    let done_at = |number| open.saga.as_ref().and_then(|saga| saga.done_at(number));
    let mut own = open.branches.iter().filter(|(_, branch)| branch.resource == *resource);
    own.any(|(number, _)| done_at(*number).max(decided_at) >= Some(since))
}

fn has_effect(part: &Part, settings: &Settings) -> bool {
    !ResourceKind::of(&part.resource, settings).is_some_and(ResourceKind::only_waits)
}

/// None for a branch that has done nothing, or whose record may say anything.
fn kind_in_ledger(ledger: &Ledger, id: BranchId, open: &OpenTransaction, outcome: Option<Outcome>) -> Option<WorkKind> {
    let branch = open.branches.get(&id.number)?;
    let saga = open.saga.as_deref();
    if saga.is_some_and(|saga| saga.is_by_hand(id.number)) {
        return None;
    }
    let step_kind = saga.map_or(StepKind::Step, |saga| saga.kind(id.number));
    let is_prepared = branch.vote == Some(Vote::Prepared);
    let is_settled = branch.settlement == Some(Settlement::Done);
    match (outcome, step_kind) {
        (Some(Outcome::Aborted), StepKind::Step) => {
            let has_undo = StepNotes::in_ledger(ledger, id).skip.is_none();
            (is_prepared && is_settled && has_undo).then_some(WorkKind::Undone)
        }
        (Some(Outcome::Committed), StepKind::Step) if is_prepared && is_settled => Some(WorkKind::Committed),
        (Some(Outcome::Committed) | None, StepKind::Step) => is_prepared.then_some(WorkKind::Begun),
        (Some(Outcome::Committed), StepKind::Pivot | StepKind::Retriable) => is_settled.then_some(WorkKind::Committed),
        (Some(Outcome::Aborted) | None, StepKind::Pivot | StepKind::Retriable) => None,
    }
}

fn ended_step(saga: &EndedTransaction, step: &StepDetails) -> Option<Part> {
    if !step.done || step.by_hand || step.settlement() == v1::Settlement::Unspecified {
        return None;
    }
    let is_skipped = |undo: &v1::StepCall| Skip::from_error_kind(error_kind(undo.error_kind)).is_some();
    let kind = match saga.outcome {
        Outcome::Committed => WorkKind::Committed,
        Outcome::Aborted if step.settle.as_ref().is_some_and(is_skipped) => return None,
        Outcome::Aborted if step.settlement() == v1::Settlement::Done => WorkKind::Undone,
        Outcome::Aborted => return None,
    };
    let replied_ms = [&step.run, &step.settle].into_iter().flatten().map(|call| call.ended_ms).max();
    let at = replied_ms.filter(|ms| *ms > 0).map_or(saga.decided_at, LogTime::from_millis);
    let work = RecordedWork { branch: BranchId { xid: saga.xid, number: step.number }, kind, at };
    Some(Part { resource: step.resource.as_str().try_into().ok()?, work })
}
