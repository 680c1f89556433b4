//! What each call does to a branch, for all participants that keep a row for each branch: the in-memory one and the
//! branch tables. Applies [`rules`], and returns the row to write and the answer. Pure.
//!
//! ```text
//!   Call ── plan(row) ─▶ Plan ─┬─ Answer: nothing changes
//!                              ├─ Finish: confirm or cancel, write the row
//!                              └─ Reserve ─▶ the service's code ─▶ ReserveResult: write the row, or undo the work first
//! ```

#![cfg_attr(
    not(any(feature = "mysql", feature = "postgres", feature = "sqlite")),
    allow(dead_code, reason = "only a database has errors that refuse a branch")
)]

use bytes::Bytes;
use verdict_types::{BranchId, Conclusion, Outcome, Reason, ResourceName, StepOutput, StepResult};

use crate::{
    NotAnswered, OnePhase, Prepare, Purpose, Reservation, Settle, Settled, Stamp, Voted,
    reservation::NoRecord,
    rules::{self, OnOnePhase, OnPrepare, OnSettle, Record},
};

/// What is recorded about a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) record: Record,
    /// What confirm or cancel will need. Empty unless the branch is prepared.
    pub(crate) payload: Bytes,
    /// Why the branch was refused.
    pub(crate) reason: Option<Reason>,
    /// What a step of a saga has returned.
    pub(crate) result: Vec<u8>,
    /// Whether it is a step of a saga, which its outcome does not show. Only the tables that limit a call's time store it.
    pub(crate) is_step: bool,
    /// The resource that has prepared the branch. Rows of release 0.1.5 and earlier have none.
    pub(crate) owner: Option<String>,
}

impl Row {
    /// Without a payload or a reason.
    pub(crate) fn bare(record: Record) -> Self {
        Self { record, payload: Bytes::new(), reason: None, result: Vec::new(), is_step: false, owner: None }
    }

    /// Records whose branch it is. Only prepared branches are listed, so no other one meets another resource.
    pub(crate) fn owned_by(self, resource: &ResourceName) -> Self {
        Self { owner: (self.record == Record::Prepared).then(|| resource.to_string()), ..self }
    }

    /// The value of the column `source_code`. A prepared branch has no refusal, so its owner needs no column of its own.
    pub(crate) fn stored_code(&self) -> Option<&str> {
        self.reason.as_ref().map(|reason| reason.source_code.as_str()).or(self.owner.as_deref())
    }

    /// The opposite of [`Self::stored_code`].
    pub(crate) fn read_owner(record: Record, stored_code: Option<&str>) -> Option<String> {
        stored_code.filter(|_| record == Record::Prepared).map(str::to_owned)
    }

    /// The value of the column `result`. NULL shows that the branch is no step.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn stored_result(&self) -> Option<&[u8]> {
        (self.is_step || !self.result.is_empty()).then_some(self.result.as_slice())
    }

    fn output(&self) -> StepOutput {
        StepOutput { result: self.result.clone(), no_confirm: self.record == Record::Done }
    }
}

/// A call about one branch.
pub(crate) trait Call: Send + Sync {
    type Answer: Send;
    const PURPOSE: Purpose;

    fn branch(&self) -> BranchId;

    fn stamp(&self) -> &Stamp;

    fn resource(&self) -> &ResourceName;

    /// Resources that share a table list each other's branches, and would end them with the wrong functions.
    fn require_owner(&self, known: Option<&Row>) -> Result<(), NotAnswered> {
        match known.and_then(|row| row.owner.as_deref()) {
            Some(owner) if owner != self.resource().as_str() => Err(NotAnswered::unavailable(format!(
                "the branch belongs to {owner}, which shares this table: only a process that serves {owner} can end it"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether it runs a step of a saga.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    fn is_step(&self) -> bool {
        false
    }

    /// When the branch may be refused because of an error of the database.
    fn refusable(&self) -> Refusable {
        Refusable::Never
    }

    /// `known` is the branch's row. `expired` means that its transaction was born before the horizon.
    fn plan(&self, known: Option<Row>, expired: bool) -> Plan<Self::Answer>;
}

/// Which errors of a database refuse a branch. After the others, the call is not answered, and repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusable {
    Never,
    /// If the database rejects the work for good, for example because of a constraint.
    WhenFinal,
    /// Also after a deadlock or a lock timeout.
    OnAnyError,
}

impl Refusable {
    pub(crate) fn allows(self, reason: &Reason) -> bool {
        match self {
            Self::Never => false,
            Self::WhenFinal => !reason.retryable,
            Self::OnAnyError => true,
        }
    }
}

/// What to do in one local transaction.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "each call makes one, and takes it apart at once")]
pub(crate) enum Plan<A> {
    /// Change nothing.
    Answer(A),
    /// Run the service's confirm or cancel, if any, with the stored row; write the row; answer.
    Finish { run: Option<(Finish, Row)>, row: Row, answer: A },
    /// The branch is unknown: let the service reserve its payload, and pass its result to `then`.
    Reserve { payload: Bytes, results: Vec<StepResult>, then: AfterReserve<A> },
}

/// Turns the service's result into the row and the answer. An error leaves no trace: the call is repeated.
pub(crate) type AfterReserve<A> = fn(Bytes, Reservation) -> Result<ReserveResult<A>, NotAnswered>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finish {
    Confirm,
    Cancel,
}

/// What to do after the service's `reserve`.
#[derive(Debug)]
pub(crate) struct ReserveResult<A> {
    /// Whether to undo the service's work first.
    pub(crate) undo: bool,
    /// Whether to run the service's confirm at once.
    pub(crate) confirm: bool,
    pub(crate) row: Row,
    pub(crate) answer: A,
}

/// Commits or rolls back a branch.
#[derive(Clone, Debug)]
pub(crate) struct SettleCall {
    pub(crate) request: Settle,
    pub(crate) outcome: Outcome,
}

impl Call for Prepare {
    type Answer = Voted;
    const PURPOSE: Purpose = Purpose::Promise;

    fn branch(&self) -> BranchId {
        self.branch
    }

    fn stamp(&self) -> &Stamp {
        &self.stamp
    }

    fn resource(&self) -> &ResourceName {
        &self.resource
    }

    #[cfg(any(feature = "mysql", feature = "postgres"))]
    fn is_step(&self) -> bool {
        self.step.is_some()
    }

    fn refusable(&self) -> Refusable {
        if self.step.is_some() { Refusable::WhenFinal } else { Refusable::OnAnyError }
    }

    fn plan(&self, known: Option<Row>, expired: bool) -> Plan<Voted> {
        match rules::on_prepare(known.as_ref().map(|known| known.record), expired) {
            OnPrepare::Answer(voted) => {
                let output = known.map(|known| known.output()).unwrap_or_default();
                Plan::Answer(Voted { output, ..voted })
            }
            OnPrepare::RefusedBefore => {
                let reason = known.and_then(|known| known.reason);
                let reason = reason.unwrap_or_else(|| Reason::refused("refused before", "", false));
                Plan::Answer(Voted::refused(reason))
            }
            OnPrepare::Reserve => {
                let (results, then) = match &self.step {
                    Some(step) => (step.results.clone(), step_done as AfterReserve<Voted>),
                    None => (Vec::new(), prepared as AfterReserve<Voted>),
                };
                Plan::Reserve { payload: self.payload.clone(), results, then }
            }
        }
    }
}

/// A step of a saga needs no outcome if it needs no confirm.
fn step_done(payload: Bytes, reservation: Reservation) -> Result<ReserveResult<Voted>, NotAnswered> {
    let is_final = matches!(&reservation, Reservation::Done(output) if output.no_confirm);
    let mut after = prepared(payload, reservation)?;
    after.row.is_step = true;
    if is_final {
        after.row.record = Record::Done;
        after.answer.output = after.row.output();
    }
    Ok(after)
}

fn prepared(payload: Bytes, reservation: Reservation) -> Result<ReserveResult<Voted>, NotAnswered> {
    let (row, answer) = match reservation {
        Reservation::Reserved => (Row { payload, ..Row::bare(Record::Prepared) }, Voted::PREPARED),
        Reservation::Done(output) => {
            let row = Row { payload, result: output.result, ..Row::bare(Record::Prepared) };
            let output = row.output();
            (row, Voted { output, ..Voted::PREPARED })
        }
        Reservation::Unavailable(why) => return Err(NotAnswered::unavailable(why)),
        Reservation::NoRecord => return Err(NoRecord.into()),
        Reservation::ReadOnly => (Row::bare(Record::ReadOnly), Voted::READ_ONLY),
        Reservation::Refused(reason) => {
            let reason = refusal(reason);
            (Row { reason: Some(reason.clone()), ..Row::bare(Record::Refused) }, Voted::refused(reason))
        }
    };
    Ok(ReserveResult { undo: row.record != Record::Prepared, confirm: false, row, answer })
}

impl Call for SettleCall {
    type Answer = Settled;
    const PURPOSE: Purpose = Purpose::Outcome;

    fn branch(&self) -> BranchId {
        self.request.branch
    }

    fn stamp(&self) -> &Stamp {
        &self.request.stamp
    }

    fn resource(&self) -> &ResourceName {
        &self.request.resource
    }

    fn plan(&self, known: Option<Row>, expired: bool) -> Plan<Settled> {
        let record = known.as_ref().map(|known| known.record);
        let (step, finish, ended) = match self.outcome {
            Outcome::Committed => (rules::on_commit(record), Finish::Confirm, Record::Committed),
            Outcome::Aborted => (rules::on_rollback(record, expired), Finish::Cancel, Record::RolledBack),
        };
        match step {
            OnSettle::Answer(settled) => Plan::Answer(settled),
            OnSettle::Tombstone => Plan::Finish { run: None, row: Row::bare(ended), answer: Settled::DONE },
            OnSettle::Finish => {
                let is_undone = ended == Record::RolledBack && record == Some(Record::Done);
                let ended = if is_undone { Record::Undone } else { ended };
                let known = known.unwrap_or_else(|| Row::bare(ended));
                let result = if ended == Record::Committed { known.result.clone() } else { Vec::new() };
                Plan::Finish {
                    run: Some((finish, known)),
                    row: Row { result, ..Row::bare(ended) },
                    answer: Settled::DONE,
                }
            }
        }
    }
}

impl Call for OnePhase {
    type Answer = Conclusion;
    const PURPOSE: Purpose = Purpose::Outcome;

    fn branch(&self) -> BranchId {
        self.branch
    }

    fn stamp(&self) -> &Stamp {
        &self.stamp
    }

    fn resource(&self) -> &ResourceName {
        &self.resource
    }

    #[cfg(any(feature = "mysql", feature = "postgres"))]
    fn is_step(&self) -> bool {
        self.step.is_some()
    }

    fn refusable(&self) -> Refusable {
        match &self.step {
            None => Refusable::OnAnyError,
            Some(step) if step.retriable => Refusable::Never,
            Some(_) => Refusable::WhenFinal,
        }
    }

    fn plan(&self, known: Option<Row>, expired: bool) -> Plan<Conclusion> {
        let record = known.as_ref().map(|known| known.record);
        let is_by_hand = self.step.as_ref().is_some_and(|step| step.by_hand);
        let action =
            if is_by_hand { rules::on_by_hand(record) } else { rules::on_one_phase(record, expired, self.fence) };
        let (run, record) = match action {
            OnOnePhase::Answer(Conclusion::Committed(_)) => {
                return Plan::Answer(Conclusion::Committed(known.map(|known| known.result).unwrap_or_default()));
            }
            OnOnePhase::Answer(conclusion) => return Plan::Answer(conclusion),
            OnOnePhase::RefusedBefore => {
                return Plan::Answer(Conclusion::Fenced(known.and_then(|known| known.reason)));
            }
            OnOnePhase::Work => {
                let step = self.step.clone().unwrap_or_default();
                let then = if step.retriable { retriable_done } else { concluded as AfterReserve<Conclusion> };
                return Plan::Reserve { payload: self.payload.clone(), results: step.results, then };
            }
            OnOnePhase::Record(record) => (None, record),
            OnOnePhase::Finish(record) => {
                let finish = if record == Record::Committed { Finish::Confirm } else { Finish::Cancel };
                (known.map(|known| (finish, known)), record)
            }
        };
        Plan::Finish { run, row: Row::bare(record), answer: rules::conclusion(record) }
    }
}

/// A refusal is not recorded, because the step has to succeed later.
fn retriable_done(payload: Bytes, reservation: Reservation) -> Result<ReserveResult<Conclusion>, NotAnswered> {
    match reservation {
        Reservation::Refused(reason) => {
            Err(NotAnswered::unavailable(format!("a retriable step cannot refuse, and is repeated: {}", reason.text)))
        }
        reservation => concluded(payload, reservation),
    }
}

fn concluded(_: Bytes, reservation: Reservation) -> Result<ReserveResult<Conclusion>, NotAnswered> {
    let committed = Row::bare(Record::Committed);
    Ok(match reservation {
        Reservation::Reserved => {
            ReserveResult { undo: false, confirm: true, row: committed, answer: Conclusion::COMMITTED }
        }
        Reservation::Done(StepOutput { result, no_confirm }) => {
            let answer = Conclusion::Committed(result.clone());
            ReserveResult { undo: false, confirm: !no_confirm, row: Row { result, ..committed }, answer }
        }
        Reservation::Unavailable(why) => return Err(NotAnswered::unavailable(why)),
        Reservation::NoRecord => return Err(NoRecord.into()),
        Reservation::ReadOnly => {
            ReserveResult { undo: false, confirm: false, row: committed, answer: Conclusion::COMMITTED }
        }
        Reservation::Refused(reason) => {
            let reason = Some(refusal(reason));
            let row = Row { reason: reason.clone(), ..Row::bare(Record::Refused) };
            ReserveResult { undo: true, confirm: false, row, answer: Conclusion::Fenced(reason) }
        }
    })
}

/// A service may construct any reason; this one has the code and the length that are stored and replicated.
fn refusal(reason: Reason) -> Reason {
    Reason::refused(reason.text, reason.source_code, reason.retryable)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde::Deserialize;
    use verdict_client::wire::ToWire as _;
    use verdict_types::{ClusterId, LogTime, StepContext, Xid};

    use super::*;

    #[derive(Deserialize)]
    struct Vectors {
        participant: Vec<Vector>,
    }

    #[derive(Debug, Deserialize)]
    struct Vector {
        call: String,
        state: Option<String>,
        #[serde(default)]
        expired: bool,
        run: Option<String>,
        reply: Option<String>,
        #[serde(default)]
        retryable: bool,
        next: Option<String>,
    }

    static STATES: [(&str, Record); 7] = [
        ("PREPARED", Record::Prepared),
        ("DONE", Record::Done),
        ("READ_ONLY", Record::ReadOnly),
        ("REFUSED", Record::Refused),
        ("COMMITTED", Record::Committed),
        ("ROLLED_BACK", Record::RolledBack),
        ("UNDONE", Record::Undone),
    ];

    /// Compares what `call` does with the vector. `describe` returns the name of an answer, and its reason.
    fn check<C: Call>(vector: &Vector, call: &C, describe: fn(C::Answer) -> (&'static str, Option<Reason>)) {
        let known = vector.state.as_ref().map(|state| {
            let found = STATES.iter().find(|(name, _)| name == state);
            Row::bare(found.expect("the state exists").1)
        });
        let (run, row, answer) = match call.plan(known, vector.expired) {
            Plan::Answer(answer) => (None, None, Some(answer)),
            Plan::Finish { run, row, answer } => {
                let run = run.map(|(finish, _)| if finish == Finish::Confirm { "CONFIRM" } else { "CANCEL" });
                (run, Some(row), Some(answer))
            }
            Plan::Reserve { .. } => (Some("RESERVE"), None, None),
        };
        let (reply, reason) = answer.map(describe).unzip();
        let next = row.and_then(|row| STATES.iter().find(|(_, record)| *record == row.record));
        assert_eq!(run, vector.run.as_deref(), "{vector:?}");
        assert_eq!(reply, vector.reply.as_deref(), "{vector:?}");
        assert_eq!(reason.flatten().is_some_and(|reason| reason.retryable), vector.retryable, "{vector:?}");
        assert_eq!(next.map(|(name, _)| *name), vector.next.as_deref(), "{vector:?}");
    }

    #[test]
    fn branches_change_like_the_vectors_of_all_participants() {
        let vectors: Vectors =
            serde_json::from_str(include_str!("../../../sdk/vectors.json")).expect("the vectors are valid");
        let stamp = Stamp { cluster: ClusterId([1; 16]), incarnation: 1, term: 1, horizon: LogTime::from_millis(0) };
        let branch = BranchId { xid: Xid::new(LogTime::from_millis(1), 0, 1), number: 1 };
        let resource = ResourceName::try_from("seats").expect("the name is valid");
        let payload = Bytes::new();
        let prepare = Prepare {
            stamp,
            branch,
            resource: resource.clone(),
            payload: payload.clone(),
            vote_timeout: Duration::ZERO,
            credential: None,
            step: None,
        };
        let settle = Settle { stamp, branch, resource: resource.clone(), payload: payload.clone() };
        let one_phase = OnePhase { stamp, branch, resource, payload, fence: false, step: None };
        let fence = OnePhase { fence: true, ..one_phase.clone() };
        let by_hand = StepContext { by_hand: true, ..StepContext::default() };
        let by_hand = OnePhase { step: Some(by_hand), ..fence.clone() };

        let voted = |voted: Voted| (voted.vote.to_wire().as_str_name(), voted.reason);
        let settled = |settled: Settled| (settled.settlement.to_wire().as_str_name(), settled.reason);
        let concluded = |conclusion: Conclusion| match conclusion {
            Conclusion::Committed(_) => ("COMMITTED", None),
            Conclusion::Fenced(reason) => ("FENCED", reason),
        };
        for vector in &vectors.participant {
            let settle = |outcome| SettleCall { request: settle.clone(), outcome };
            match vector.call.as_str() {
                "PREPARE" => check(vector, &prepare, voted),
                "COMMIT" => check(vector, &settle(Outcome::Committed), settled),
                "ROLLBACK" => check(vector, &settle(Outcome::Aborted), settled),
                "COMMIT_ONE_PHASE" => check(vector, &one_phase, concluded),
                "FENCE" => check(vector, &fence, concluded),
                "FENCE_BY_HAND" => check(vector, &by_hand, concluded),
                other => panic!("unknown call {other}"),
            }
        }
    }
}
