//! What the leader notes about its calls of saga steps, until an entry takes it into the log.

use std::collections::{BTreeMap, BTreeSet};

use verdict_protocol::{
    BranchId, BranchNumber, CallFailure, Change, Command, Coordinator, ErrorKind, Event, Ledger, LogTime, Remark,
    ResourceKind, SagaRecord, StepCall, Xid, shorten,
};

use super::Group;

/// Above this size, remarks that only inform people are dropped. They share an entry with its commands.
const MAX_PENDING_BYTES: usize = 1 << 20;
const MAX_ERROR_BYTES: usize = 256;
const MAX_RESULT_BYTES: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct Remarks {
    /// Calls without a reply, each with whether it settles its step.
    running: BTreeMap<BranchId, Running>,
    /// Steps of open sagas that a participant had when its stream ended.
    interrupted: BTreeSet<BranchId>,
    pending: Vec<(Xid, Remark)>,
    pending_bytes: usize,
    leads_since: LogTime,
}

#[derive(Debug)]
struct Running {
    settles: bool,
    /// Whether the next message is a new attempt. A slow step gets its message again.
    has_failed: bool,
    counting: Counting,
    call: StepCall,
    /// Of the call's last error.
    error_kind: ErrorKind,
}

/// What counts as a further attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counting {
    Messages,
    /// A web step's first request is counted with its first message, because no attempts would mean a wait.
    FirstRequest,
    /// A web step's message sends nothing while a request is open, in a pause for `Retry-After`, or if the log fails.
    Requests,
}

impl Running {
    fn remark(&self, number: BranchNumber) -> Remark {
        Remark::Call { number, settles: self.settles, call: self.call.clone() }
    }
}

impl Remarks {
    pub(super) fn push(&mut self, xid: Xid, remark: Remark) {
        let only_informs = matches!(remark, Remark::Call { .. } | Remark::Result { .. });
        if !only_informs || self.pending_bytes < MAX_PENDING_BYTES {
            self.pending_bytes += remark.size();
            self.pending.push((xid, remark));
        }
    }

    /// Takes the remarks for the next entry.
    pub(super) fn take(&mut self) -> Vec<(Xid, Remark)> {
        self.pending_bytes = 0;
        std::mem::take(&mut self.pending)
    }

    /// A message for a branch is being sent.
    pub(super) fn record_message(&mut self, branch: BranchId, settles: bool, now: LogTime, ledger: &Ledger) {
        if let Some(running) = self.running.get_mut(&branch).filter(|running| running.settles == settles) {
            if running.counting == Counting::Messages {
                running.call.attempts += u32::from(std::mem::take(&mut running.has_failed));
            }
            return;
        }
        let Some(saga) = ledger.saga_record(branch.xid) else {
            return;
        };
        // An earlier leader may have begun the call.
        let started_at = saga.turn(branch.number).filter(|turn| !settles && *turn < self.leads_since).unwrap_or(now);
        let mut call = saga.call(branch.number, settles).unwrap_or(StepCall { started_at, ..StepCall::default() });
        call.attempts += 1;
        let step = saga.transaction.branches.get(&branch.number);
        let kind = step.and_then(|step| ResourceKind::of(&step.resource, ledger.settings()));
        let counting =
            if kind.is_some_and(ResourceKind::calls_web_service) { Counting::FirstRequest } else { Counting::Messages };
        if let Some(unanswered) = self
            .running
            .insert(branch, Running { settles, has_failed: false, counting, call, error_kind: ErrorKind::Other })
        {
            self.push(branch.xid, unanswered.remark(branch.number));
        }
    }

    /// A request to a web service begins.
    pub(super) fn record_request(&mut self, step: BranchId) {
        if let Some(running) = self.running.get_mut(&step) {
            running.call.attempts += u32::from(running.counting == Counting::Requests);
            (running.counting, running.has_failed) = (Counting::Requests, false);
        }
    }

    /// Replaces a failure of the log by the step's own last error, which operators need to see.
    pub(super) fn record_event(&mut self, event: &mut Event, now: LogTime) {
        if let Event::PrepareFailed { branch, error } | Event::OutcomeNotDelivered { branch, error } = event
            && error.kind == ErrorKind::NotLogged
        {
            let own = self.running.get(branch).filter(|running| !running.call.last_error.is_empty());
            *error = match own {
                Some(running) => CallFailure { kind: running.error_kind, text: running.call.last_error.to_string() },
                None => CallFailure {
                    kind: ErrorKind::StillRunning,
                    text: "still running: it waits for the cluster's log".to_owned(),
                },
            };
            return;
        }
        let event = &*event;
        let (branch, error) = match event {
            Event::Voted { branch, .. } | Event::Concluded { branch, .. } | Event::Acknowledged { branch, .. } => {
                (*branch, None)
            }
            Event::PrepareFailed { branch, error } | Event::OutcomeNotDelivered { branch, error } => {
                (*branch, Some(error))
            }
            Event::Applied { changes } => return changes.iter().for_each(|change| self.forget_ended(change)),
            Event::BecameLeader => return self.leads_since = now,
            _ => return,
        };
        let Some(running) = self.running.get_mut(&branch) else { return };
        let is_late =
            running.settles && !matches!(event, Event::Acknowledged { .. } | Event::OutcomeNotDelivered { .. });
        match error {
            _ if is_late => return,
            Some(error) => {
                let is_recorded = running.has_failed && running.counting != Counting::Messages;
                (running.has_failed, running.call.last_error) = (true, shorten(&error.text, MAX_ERROR_BYTES).into());
                running.error_kind = error.kind;
                // A step may fail for days.
                if is_recorded || !running.call.attempts.is_power_of_two() {
                    return;
                }
            }
            None => running.call.ended_at = running.call.ended_at.or(Some(now)),
        }
        let remark = running.remark(branch.number);
        self.push(branch.xid, remark);
        if error.is_none() {
            self.running.remove(&branch);
        }
    }

    /// Shows a problem with the running call, even if it succeeds.
    pub(super) fn record_problem(&mut self, branch: BranchId, problem: &str) {
        if let Some(running) = self.running.get_mut(&branch) {
            running.call.last_error = shorten(problem, MAX_ERROR_BYTES).into();
        }
    }

    /// The step is done, but will have no vote.
    pub(super) fn record_late_result(&mut self, step: BranchId, call: Option<StepCall>, result: &[u8], now: LogTime) {
        let call = call.unwrap_or(StepCall { started_at: now, attempts: 1, ..StepCall::default() });
        let BranchId { xid, number } = step;
        self.push(xid, Remark::Call { number, settles: false, call: StepCall { ended_at: Some(now), ..call } });
        self.push(xid, result_remark(number, result));
    }

    fn forget_ended(&mut self, change: &Change) {
        let Change::Ended { xid } = *change else { return };
        let steps = BranchId { xid, number: 0 }..=BranchId { xid, number: BranchNumber::MAX };
        self.interrupted.extract_if(steps, |_| true).for_each(drop);
        while let Some(branch) = self.running_of(xid).next().map(|(branch, _)| *branch) {
            self.running.remove(&branch);
        }
    }

    fn running_of(&self, xid: Xid) -> std::collections::btree_map::Range<'_, BranchId, Running> {
        self.running.range(BranchId { xid, number: 0 }..=BranchId { xid, number: BranchNumber::MAX })
    }

    /// If the commands abort a saga, its unrecorded results would be lost with their votes.
    pub(super) fn record_proposal(&mut self, commands: &[Command], coordinator: &Coordinator) {
        if let [command] = commands
            && let Some(xid) = command.aborted_xid()
        {
            unrecorded_results(coordinator, xid).for_each(|remark| self.push(xid, remark));
        }
    }
}

fn unrecorded_results(coordinator: &Coordinator, xid: Xid) -> impl Iterator<Item = Remark> {
    coordinator.unrecorded_results(xid).map(|(number, result)| result_remark(number, result))
}

fn result_remark(number: BranchNumber, result: &[u8]) -> Remark {
    Remark::Result { number, start: result[..result.len().min(MAX_RESULT_BYTES)].into(), bytes: result.len() }
}

impl Group {
    /// An open saga, with what this leader knows beyond the log.
    pub(crate) fn saga_record(&self, xid: Xid) -> Option<SagaRecord> {
        let state = self.lock();
        let mut record = state.ledger.saga_record(xid)?;
        state.remarks.pending.iter().filter(|(its, _)| *its == xid).for_each(|(_, remark)| record.add(remark));
        state.remarks.running_of(xid).for_each(|(branch, running)| record.add(&running.remark(branch.number)));
        unrecorded_results(&state.coordinator, xid).for_each(|remark| record.add(&remark));
        Some(record)
    }

    pub(crate) fn record_interruption(&self, step: BranchId) {
        let mut state = self.lock();
        if state.coordinator.leads() && state.ledger.transaction(step.xid).is_some() {
            state.remarks.interrupted.insert(step);
        }
    }

    pub(crate) fn was_interrupted(&self, step: BranchId) -> bool {
        self.lock().remarks.interrupted.contains(&step)
    }

    /// Call it before the branch's acknowledgement is reported. After a doubt it records nothing, and returns the driver's error.
    pub(crate) fn presume_done(&self, branch: BranchId) -> Result<(), String> {
        let mut state = self.lock();
        if let Some(error) = state.ledger.doubt(branch) {
            return Err(error.to_owned());
        }
        if state.coordinator.leads() {
            state.remarks.push(branch.xid, Remark::PresumedDone { number: branch.number });
        }
        Ok(())
    }
}
