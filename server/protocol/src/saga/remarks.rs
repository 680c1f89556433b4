//! Remarks: what an entry says about open transactions without deciding anything. They need cluster version 5. Only doubts
//! and [notes](super::notes) cause appends of their own.

use std::{mem::discriminant, sync::Arc};

use serde::{Deserialize, Serialize};

use super::notes::{Skip, StepNote};
use crate::{
    BranchId, BranchNumber, Change, Claim, EndedTransaction, Entry, Ledger, LogTime, OpenTransaction, Phase, Reason,
    ReasonCode, Settings, StepKind, Xid, ledger::xid_map::XidMap, resource::ResourceKind, shorten,
};

/// The log stores variants by position: add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Remark {
    /// The saga keeps its key after ABORTED too. It is in the entry that submits the saga.
    KeepAborted,
    /// The branch was acknowledged without proof of how it has ended.
    PresumedDone {
        number: BranchNumber,
    },
    /// The call that does a step, or the one that `settles` it: an undo or a confirm. Outside of a saga, it is a commit or
    /// rollback that failed with an error that may mean the opposite.
    Call {
        number: BranchNumber,
        settles: bool,
        call: StepCall,
    },
    /// The beginning of a result, which has `bytes` in all. Its vote missed the log, because the saga was aborted.
    Result {
        number: BranchNumber,
        start: Box<[u8]>,
        bytes: usize,
    },
    Note {
        number: BranchNumber,
        note: Arc<StepNote>,
    },
    /// It counts only in the entry that begins the transaction.
    Claim(Claim),
}

/// A call of a step with all its attempts, or the wait for a signal or timer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepCall {
    pub started_at: LogTime,
    pub ended_at: Option<LogTime>,
    pub attempts: u32,
    pub last_error: Box<str>,
}

/// By open transaction. No list is empty.
pub(crate) type Remarks = XidMap<[Remark]>;

/// All that the ledger has of a saga, open or just ended. A copy is cheap.
#[derive(Clone, Debug)]
pub struct SagaRecord {
    pub transaction: Arc<OpenTransaction>,
    pub(super) remarks: Arc<[Remark]>,
    settings: Arc<Settings>,
}

impl Remark {
    pub(crate) fn doubt(number: BranchNumber, error: String, now: LogTime) -> Self {
        let call = StepCall { started_at: now, ended_at: None, attempts: 1, last_error: error.into() };
        Self::Call { number, settles: true, call }
    }

    /// An upper bound of its size in an entry, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        64 + match self {
            Self::KeepAborted | Self::PresumedDone { .. } | Self::Claim(_) => 0,
            Self::Call { call, .. } => call.last_error.len(),
            Self::Result { start, .. } => start.len(),
            Self::Note { note, .. } => note.size(),
        }
    }

    fn has_subject_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Call { number, settles, .. }, Self::Call { number: its, settles: does, .. }) => {
                (number, settles) == (its, does)
            }
            (Self::Result { number, .. }, Self::Result { number: its, .. }) => number == its,
            (Self::Note { number, note }, Self::Note { number: its, note: kind }) => {
                (number, discriminant(&**note)) == (its, discriminant(&**kind))
            }
            _ => self == other,
        }
    }
}

/// A later remark replaces an earlier one on the same subject, but the first end of a call stands, and so do most notes.
fn with_remark(known: &[Remark], new: &Remark) -> Arc<[Remark]> {
    let stands = |old: &Remark| match (old, new) {
        (Remark::Call { call, .. }, _) => call.ended_at.is_some(),
        (Remark::Note { note: old, .. }, Remark::Note { note, .. }) => !note.replaces(old),
        _ => false,
    };
    if known.iter().any(|old| old.has_subject_of(new) && stands(old)) {
        return known.into();
    }
    known.iter().filter(|old| !old.has_subject_of(new)).chain([new]).cloned().collect()
}

impl SagaRecord {
    /// Adds a remark that is not in the log yet.
    pub fn add(&mut self, remark: &Remark) {
        self.remarks = with_remark(&self.remarks, remark);
    }

    /// None if the step's turn has not come, or it was not settled with a call.
    #[must_use]
    pub fn call(&self, step: BranchNumber, settling: bool) -> Option<StepCall> {
        let recorded = self.remarks.iter().find_map(|remark| match remark {
            Remark::Call { number, settles, call } if (*number, *settles) == (step, settling) => Some(call.clone()),
            _ => None,
        });
        if settling { recorded } else { recorded.or_else(|| self.wait(step)) }
    }

    /// When a step that can be undone could run first, if the log tells.
    #[must_use]
    pub fn turn(&self, step: BranchNumber) -> Option<LogTime> {
        let saga = self.transaction.saga.as_ref().filter(|saga| saga.kind(step) == StepKind::Step)?;
        saga.recorded_since(step, self.transaction.began_at)
    }

    fn wait(&self, step: BranchNumber) -> Option<StepCall> {
        let open = &self.transaction;
        let saga = self.transaction.saga.as_ref()?;
        ResourceKind::of(&open.branches.get(&step)?.resource, &self.settings).filter(|kind| kind.only_waits())?;
        let done_at = saga.outputs.get(&step).map(|(at, _)| *at);
        // A signal may arrive before its turn.
        let started_at = self.turn(step).into_iter().chain(done_at).min()?;
        let ended_at = if let Phase::Decided { at, .. } = open.phase { done_at.or(Some(at)) } else { done_at };
        Some(StepCall { started_at, ended_at, ..StepCall::default() })
    }

    /// The step's result or its beginning, and its whole length.
    #[must_use]
    pub fn result(&self, step: BranchNumber) -> (&[u8], usize) {
        let recorded = self.transaction.saga.as_ref().and_then(|saga| saga.output(step));
        let remarked = self.remarks.iter().find_map(|remark| match remark {
            Remark::Result { number, start, bytes } if *number == step => Some((&**start, *bytes)),
            _ => None,
        });
        recorded.map(|output| (&*output.result, output.result.len())).or(remarked).unwrap_or_default()
    }
}

impl Ledger {
    /// They are applied before the commands of their entry, which may begin or end their transactions.
    pub(crate) fn add_remarks(&mut self, entry: &Entry) {
        for (xid, remark) in entry.remarks() {
            if let Remark::Note { note, .. } = remark
                && matches!(**note, StepNote::Submitted { .. }) == self.open.contains_key(&xid)
            {
                continue;
            }
            if matches!(remark, Remark::Claim(_)) && self.open.contains_key(&xid) {
                continue;
            }
            let all = with_remark(self.remarks_on(xid), remark);
            self.remarks.insert(xid, all);
        }
    }

    /// Lets the coordinator look at a step that was parked, retried or continued.
    pub(crate) fn report_remark(&self, xid: Xid, remark: &Remark, changes: &mut Vec<Change>) {
        if let Remark::Note { number, note } = remark
            && matches!(**note, StepNote::Parking(_) | StepNote::Continued { .. })
            && self.is_saga(xid)
        {
            changes.push(Change::ResendOutcome { branch: BranchId { xid, number: *number } });
        }
    }

    /// Drops those whose transaction is not open after their entry.
    pub(crate) fn drop_stray_remarks(&mut self, entry: &Entry) {
        for (xid, _) in entry.remarks().filter(|(xid, _)| !self.open.contains_key(xid)) {
            self.remarks.remove(&xid);
        }
    }

    pub(crate) fn remarks_on(&self, xid: Xid) -> &[Remark] {
        self.remarks.get(&xid).map_or(&[], |remarks| remarks)
    }

    /// The error of a branch's commit or rollback, if it may mean the opposite.
    #[must_use]
    pub fn doubt(&self, branch: BranchId) -> Option<&str> {
        self.open.get(&branch.xid).filter(|open| open.saga.is_none())?;
        self.remarks_on(branch.xid).iter().find_map(|remark| match remark {
            Remark::Call { number, settles: true, call } if *number == branch.number => Some(&*call.last_error),
            _ => None,
        })
    }

    /// Whether an admin has let this open saga go on after the latest restore.
    pub(crate) fn is_continued(&self, xid: Xid) -> bool {
        let wanted = StepNote::Continued { incarnation: self.incarnation() };
        self.remarks_on(xid).iter().any(|remark| matches!(remark, Remark::Note { note, .. } if **note == wanted))
    }

    /// Whether a branch of an open transaction was acknowledged without proof of how it has ended.
    #[must_use]
    pub fn is_presumed_done(&self, BranchId { xid, number }: BranchId) -> bool {
        self.remarks_on(xid).contains(&Remark::PresumedDone { number })
    }

    /// None unless it is an open saga.
    #[must_use]
    pub fn saga_record(&self, xid: Xid) -> Option<SagaRecord> {
        let transaction = Arc::clone(self.open.get(&xid).filter(|open| open.saga.is_some())?);
        let remarks = self.remarks.get(&xid).cloned().unwrap_or_default();
        Some(SagaRecord { transaction, remarks, settings: Arc::clone(&self.settings) })
    }

    /// Takes the sagas that the last entry ended.
    pub fn take_ended_sagas(&mut self) -> Vec<(Xid, SagaRecord)> {
        std::mem::take(&mut self.ended_sagas)
    }

    /// The reason for the history, marked if branches are only presumed done, or steps may have happened. For a commit, the
    /// source code lists their resources. An abort keeps its codes.
    pub(crate) fn marked_reason(&self, xid: Xid, open: &OpenTransaction, reason: Option<&Reason>) -> Option<Reason> {
        let reason = reason.map(|reason| self.reason_for_history(open, reason.clone()));
        let mut start = PRESUMED_DONE;
        let presumed = self.remarks_on(xid).iter().filter_map(|remark| match remark {
            Remark::PresumedDone { number } => Some((number, open.branches.get(number)?.resource.as_str())),
            Remark::Note { number, note } if **note == StepNote::Skipped(Skip::MayHaveHappened) => {
                start = "may have happened: step ";
                Some((number, open.branches.get(number)?.resource.as_str()))
            }
            _ => None,
        });
        let (names, resources): (Vec<_>, Vec<_>) =
            presumed.map(|(number, resource)| (format!("{number} ({resource})"), resource)).unzip();
        if names.is_empty() {
            return reason;
        }
        let mark = format!("{start}{}", names.join(", "));
        Some(match reason {
            Some(reason) => {
                let text = shorten(&format!("{mark}; {}", reason.text), Reason::MAX_TEXT).to_string();
                Reason { text, ..reason }
            }
            None => Reason { code: ReasonCode::Presumed, ..Reason::refused(mark, resources.join(","), false) },
        })
    }
}

const PRESUMED_DONE: &str = "presumed done, because the resource no longer lists it: branch ";

/// Whether the history marks a branch at this resource as presumed done. A mark that was shortened may have named any.
#[must_use]
pub fn may_be_presumed(ended: &EndedTransaction, resource: &str) -> bool {
    let Some(rest) = ended.reason.as_ref().and_then(|it| it.text.strip_prefix(PRESUMED_DONE)) else { return false };
    let names = rest.split_once(';').map_or(rest, |(names, _)| names);
    names.contains(&format!("({resource})")) || names.contains('…')
}
