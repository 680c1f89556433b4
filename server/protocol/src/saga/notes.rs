//! Notes: remarks on a step that bind later leaders. They need cluster version 6.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{BranchId, BranchNumber, Command, ErrorKind, Ledger, LogTime, Phase, Remark, SagaRecord, StepKind};

/// The log stores variants by position: add new ones at the end. Except for the last two, the first note of each kind stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepNote {
    /// It counts only in the entry that begins the saga. A web step without it is sent as version 5 sends it.
    Submitted {
        /// None if the leader had no configuration for the resource. Then `Form` precedes the first request.
        form: Option<RequestForm>,
        /// Paths in the payload, each with its source in an earlier result.
        references: Option<NamedTexts>,
    },
    Form(RequestForm),
    /// The headers of the action's reply that its undo needs.
    Headers(NamedTexts),
    /// The step of an aborted saga ends without a call.
    Skipped(Skip),
    Parking(Parking),
    /// The whole saga goes on after the restore that made this incarnation.
    Continued {
        incarnation: u64,
    },
}

pub type NamedTexts = Vec<(String, String)>;

/// What all attempts of a web step share. A repeat with another key would take effect again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestForm {
    pub key: KeyForm,
    pub key_header: String,
    /// A path in the body that gets the key too.
    pub key_field: Option<String>,
    /// Whether `$result` in a payload is a reference, unless the caller declares references.
    pub searches_payload: bool,
    /// Of the action's configuration.
    pub digest: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyForm {
    #[default]
    Plain,
    Uuid,
    Quoted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Skip {
    NeverSent,
    /// It has neither an answer nor an undo.
    MayHaveHappened,
    /// It has an answer, and no undo.
    NoUndo,
    /// It has no undo, and its action changes nothing. This needs cluster version 9.
    OnlyRead,
}

/// Whether the calls of a step wait for an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parking {
    /// A step that was parked before the decision is looked at again after it, because it may end without a repeat.
    pub after_decision: bool,
    pub at_abort: AtAbort,
    /// Counts the changes, so that a late note replaces no newer one.
    pub serial: u32,
    pub at: LogTime,
    /// None after a retry.
    pub reason: Option<String>,
    pub key_expires_at: Option<LogTime>,
    /// A forced retry starts the key's lifetime anew.
    pub renewed_at: LogTime,
    /// The undos of earlier steps do not wait for it. This stays set, because they may have begun.
    pub undo_earlier: bool,
}

/// What an abort does to a parked step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AtAbort {
    #[default]
    Wait,
    UndoEarlier,
    /// Its participant can end it without repeating it.
    RollBack,
}

impl Skip {
    #[must_use]
    pub fn error_kind(self) -> ErrorKind {
        match self {
            Self::NeverSent => ErrorKind::NeverSent,
            Self::MayHaveHappened => ErrorKind::MayHaveHappened,
            Self::NoUndo => ErrorKind::NoUndo,
            Self::OnlyRead => ErrorKind::OnlyRead,
        }
    }

    /// None for the kinds of other errors.
    #[must_use]
    pub fn from_error_kind(kind: ErrorKind) -> Option<Self> {
        Self::ALL.into_iter().find(|skip| skip.error_kind() == kind)
    }

    pub const ALL: [Self; 4] = [Self::NeverSent, Self::MayHaveHappened, Self::NoUndo, Self::OnlyRead];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NeverSent => "never sent",
            Self::MayHaveHappened => "may have happened",
            Self::NoUndo => "has no undo",
            Self::OnlyRead => "has only read",
        }
    }
}

impl Parking {
    #[must_use]
    pub fn has_expired(&self, now: LogTime) -> bool {
        self.key_expires_at.is_some_and(|at| at <= now)
    }
}

impl StepNote {
    #[must_use]
    pub fn on(self, number: BranchNumber) -> Remark {
        Remark::Note { number, note: Arc::new(self) }
    }

    pub(crate) fn command(self, step: BranchId) -> Command {
        Command::Remark { xid: step.xid, remark: self.on(step.number) }
    }

    pub(super) fn size(&self) -> usize {
        let of_texts = |texts: &NamedTexts| texts.iter().map(|(name, text)| 8 + name.len() + text.len()).sum();
        let of_form = |form: &RequestForm| form.key_header.len() + form.key_field.as_ref().map_or(0, String::len);
        64 + match self {
            Self::Submitted { form, references } => {
                form.as_ref().map_or(0, of_form) + references.as_ref().map_or(0, of_texts)
            }
            Self::Form(form) => of_form(form),
            Self::Headers(headers) => of_texts(headers),
            Self::Skipped(_) | Self::Continued { .. } => 0,
            Self::Parking(parking) => parking.reason.as_ref().map_or(0, String::len),
        }
    }

    pub(super) fn replaces(&self, old: &Self) -> bool {
        match (self, old) {
            (Self::Parking(new), Self::Parking(old)) => {
                (new.after_decision, new.serial) > (old.after_decision, old.serial)
            }
            (Self::Continued { incarnation: new }, Self::Continued { incarnation: old }) => new > old,
            _ => false,
        }
    }
}

/// The notes on one step.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepNotes<'a> {
    pub is_submitted: bool,
    pub form: Option<&'a RequestForm>,
    pub references: Option<&'a NamedTexts>,
    pub headers: Option<&'a NamedTexts>,
    pub skip: Option<Skip>,
    pub parking: Option<&'a Parking>,
}

impl<'a> StepNotes<'a> {
    #[must_use]
    pub fn of(saga: &'a SagaRecord, step: BranchNumber) -> Self {
        Self::among(&saga.remarks, step)
    }

    #[must_use]
    pub fn in_ledger(ledger: &'a Ledger, step: BranchId) -> Self {
        Self::among(ledger.remarks_on(step.xid), step.number)
    }

    fn among(remarks: &'a [Remark], step: BranchNumber) -> Self {
        let mut notes = Self::default();
        for remark in remarks {
            let Remark::Note { number, note } = remark else { continue };
            match &**note {
                _ if *number != step => {}
                StepNote::Submitted { form, references } => {
                    (notes.is_submitted, notes.form, notes.references) = (true, form.as_ref(), references.as_ref());
                }
                StepNote::Form(form) => notes.form = notes.form.or(Some(form)),
                StepNote::Headers(headers) => notes.headers = Some(headers),
                StepNote::Skipped(skip) => notes.skip = Some(*skip),
                StepNote::Parking(parking) => notes.parking = Some(parking),
                StepNote::Continued { .. } => {}
            }
        }
        notes
    }
}

/// When the step, or after an abort its undo, could be called first. None unless the log has the steps before it.
#[must_use]
pub fn callable_since(record: &SagaRecord, step: BranchNumber, is_undo: bool) -> Option<LogTime> {
    let open = &record.transaction;
    let saga = record.transaction.saga.as_ref()?;
    if !is_undo && saga.kind(step) != StepKind::Retriable {
        return saga.recorded_since(step, open.began_at);
    }
    let Phase::Decided { at, .. } = open.phase else { return None };
    // Settlements have no times. It may have waited for any other step, unless its own call is known to be older.
    let others = record.remarks.iter().filter_map(|remark| match remark {
        Remark::Call { number, call, .. } if *number != step => call.ended_at,
        Remark::Note { number, note } if *number != step => match &**note {
            StepNote::Parking(parking) => Some(parking.at),
            _ => None,
        },
        _ => None,
    });
    let latest = others.chain(open.notes.iter().map(|(at, _)| *at)).fold(at, LogTime::max);
    Some(record.call(step, is_undo).map_or(latest, |own| own.started_at.min(latest)))
}
