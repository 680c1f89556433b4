//! Gives events to the coordinator and performs the effects that it returns.

use std::{sync::Arc, time::Duration};

use parking_lot::MutexGuard;
use tracing::{error, warn};
use verdict_participant::{OnePhase, Prepare, Settle};
use verdict_protocol::{Anomaly, CallFailure, Coordinator, Effect, Event, StepContext, Xid};

use super::{Group, GroupState};
use crate::participants::Message;

impl Group {
    /// Gives an event to the coordinator and performs the effects.
    pub(crate) fn handle(self: &Arc<Self>, event: Event) {
        self.handle_events(self.lock(), [event]);
    }

    /// Lets a call to a participant produce an event under the lock, so that no attempt of the same call starts meanwhile.
    /// `report` receives no coordinator if the leadership of `term` has ended.
    pub(crate) fn report(self: &Arc<Self>, term: u64, report: impl FnOnce(Option<&mut Coordinator>) -> Option<Event>) {
        let mut state = self.lock();
        let leads = state.term == term && state.coordinator.leads();
        let event = report(leads.then_some(&mut state.coordinator));
        self.handle_events(state, event);
    }

    /// Handles several events under a lock that the caller took. Reports are logged after it is released.
    pub(super) fn handle_events(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, GroupState>,
        events: impl IntoIterator<Item = Event>,
    ) {
        let mut reports = Vec::new();
        for event in events {
            if state.is_broken && event == Event::BecameLeader {
                continue;
            }
            let now = state.now();
            let mut event = state.defer_long_result(event);
            state.remarks.record_event(&mut event, now);
            let GroupState { coordinator, ledger, .. } = &mut *state;
            let is_read_ahead = cfg!(madsim) && matches!(event, Event::Applied { .. });
            let effects = coordinator.handle(now, event, ledger);
            match self.check_reads(&mut state) {
                Ok(late_reads) => assert!(!is_read_ahead || late_reads == 0, "a block was not read ahead of its entry"),
                Err(error) => return self.break_down(&mut state, &error),
            }
            for effect in effects {
                self.perform(&mut state, effect, &mut reports);
            }
        }
        drop(state);
        reports.iter().for_each(log_report);
    }

    /// Starts an effect. Calls to participants run in tasks of their own, which return events.
    fn perform(self: &Arc<Self>, state: &mut GroupState, effect: Effect, reports: &mut Vec<Anomaly>) {
        match effect {
            Effect::Propose { proposal, commands } => {
                state.remarks.record_proposal(&commands, &state.coordinator);
                state.propose_unless_paused(proposal, commands, self.max_requests / 2);
                self.proposals_added.notify_one();
            }
            Effect::ProposeLater { item } => {
                // Only the first one starts the wait for other commands.
                if state.settlements.is_empty() {
                    self.proposals_added.notify_one();
                }
                state.last_settlement += 1;
                state.settlements.insert(item.branch, (state.last_settlement, item.settlement));
            }
            Effect::Prepare { branch, resource, payload, within_ms, results } => {
                let Some(stamp) = state.stamp(Some(&resource)) else { return };
                let credential = state.credentials.get(&state.ledger, branch);
                let vote_timeout = Duration::from_millis(within_ms);
                let step = results.map(|results| StepContext { results, ..StepContext::default() });
                let request = Prepare { stamp, branch, resource, payload, vote_timeout, credential, step };
                self.send(state, Message::Prepare(request));
            }
            Effect::RequestDecision { branch, resource, payload, fence, results } => {
                let Some(stamp) = state.stamp(Some(&resource)) else { return };
                let step =
                    state.ledger.is_saga(branch.xid).then_some(StepContext { results, ..StepContext::default() });
                let request = OnePhase { stamp, branch, resource, payload, fence, step };
                self.send(state, Message::Decide(request));
            }
            Effect::SettleByHand { branch, resource, payload } => {
                let Some(stamp) = state.stamp(Some(&resource)) else { return };
                let step = Some(StepContext { by_hand: true, ..StepContext::default() });
                let request = OnePhase { stamp, branch, resource, payload, fence: true, step };
                self.send(state, Message::SettleStep(request));
            }
            Effect::RunRetriable { branch, resource, payload, results } => {
                let Some(stamp) = state.stamp(Some(&resource)) else { return };
                let step = Some(StepContext { results, retriable: true, by_hand: false });
                let request = OnePhase { stamp, branch, resource, payload, fence: false, step };
                self.send(state, Message::SettleStep(request));
            }
            Effect::SendOutcome { branch, resource, payload, outcome } => {
                let Some(stamp) = state.stamp(Some(&resource)) else { return };
                let request = Settle { stamp, branch, resource, payload };
                let is_step = state.ledger.is_saga(branch.xid);
                self.send(state, Message::Settle { request, outcome, is_step });
            }
            Effect::Reply { token, reply } => {
                if let Some(sender) = state.waiting.remove(&token) {
                    // Fails if the caller has disconnected.
                    drop(sender.send(reply));
                }
            }
            Effect::WakeAt(at) => {
                // The timer finds a later time by itself, when the earlier one has come.
                if state.wake_at.replace(at).is_none_or(|before| at < before) {
                    self.wake_changed.notify_one();
                }
            }
            Effect::Report(report) => reports.push(report),
        }
    }
}

impl Group {
    fn send(self: &Arc<Self>, state: &mut GroupState, message: Message) {
        if message.is_step() {
            let now = state.now();
            state.remarks.record_message(message.head().0, message.settles(), now, &state.ledger);
        }
        self.dispatcher.send(self, message);
    }
}

impl GroupState {
    /// Turns a result for which there is no room into a failed attempt. The participant returns it again.
    fn defer_long_result(&self, event: Event) -> Event {
        let Event::Voted { branch, output, .. } = &event else { return event };
        match self.check_result(branch.xid, output.result.len()) {
            Ok(()) => event,
            Err(error) => Event::PrepareFailed { branch: *branch, error: CallFailure::other(error) },
        }
    }

    /// Results of admitted sagas have twice the room of new work, and short ones always have room.
    pub(super) fn check_result(&self, xid: Xid, bytes: usize) -> Result<(), String> {
        const SHORT: usize = 1_024;
        if bytes <= SHORT {
            Ok(())
        } else if !self.has_room(xid, self.ledger.tenant(xid), bytes, self.max_open_bytes.saturating_mul(2)) {
            Err(format!("there is no room for its result of {bytes} bytes: raise limits.open_bytes"))
        } else {
            Ok(())
        }
    }
}

fn log_report(report: &Anomaly) {
    match report {
        Anomaly::PromiseBroken(branch) => {
            error!(%branch, "a participant refused a prepared branch: its data may differ from the outcome");
        }
        Anomaly::Heuristic { branch, settlement } => {
            error!(%branch, ?settlement, "a branch was settled outside of Verdict: compare its data with the outcome");
        }
        Anomaly::Unlisted { xid, number } => {
            warn!(%xid, number, "a branch that is not in the list of its transaction was told to roll back");
        }
    }
}
