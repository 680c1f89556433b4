//! Decides when each call to a participant starts.
//!
//! New work starts at once. All other calls pass through one of four lanes, each with slots of its own, so that no
//! kind of call can take the room of another:
//!
//! ```text
//!   first attempt ──── the participant is alive ─────────────────────▶ starts
//!            └──────── it is silent ─▶ backlog ─▶ 64 slots ─┐
//!   after 1 or 2 failures ───────────▶ repeats ─▶ 16 slots ─┼────────▶ starts
//!   after more failures ─────────────▶ repeats ─▶ 16 slots ─┤
//!   ... of a branch that holds locks ▶ repeats ─▶ 16 slots ─┘
//! ```
//!
//! A call frees its slot when it succeeds, and otherwise after [`SLOT_MS`]. So a lane drains as fast as the participant
//! works, while calls that fail or hang have a fixed budget per second. Any reply shows that the participant is alive,
//! even an error. While it is silent, each lane has one slot, and the backlog sends its newest call.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Coordinator, Effect,
    progress::{ParticipantCall, TxnProgress},
};
use crate::{BranchId, CallFailure, Ledger, ListedBranch, LogTime, OpenTransaction, Refusal, ResourceName, Xid};

/// A participant is silent if this many calls have started since its last reply, and it still has not replied a quarter
/// of a second later.
pub const MAX_UNANSWERED: u32 = 100;
/// After this many calls without a reply the next ones wait at once. It paces a new leader.
pub const MAX_BURST: u32 = 512;
/// If this many calls wait for a silent participant, commits that need it are refused. A pause of some seconds must fit:
/// the backlog is paced afterwards, but refused clients all come back at once.
pub const MAX_WAITING: usize = 5_000;
/// The slots of the backlog.
pub const MAX_RESUMED: usize = 64;
/// The slots of each lane.
const SLOTS: [usize; 4] = [MAX_RESUMED, 16, 16, 16];
const BACKLOG: usize = 0;
/// How long a call that does not succeed keeps its slot, in milliseconds.
const SLOT_MS: u64 = 250;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Scheduler {
    participants: BTreeMap<ResourceName, Participant>,
    /// The participants that calls wait for.
    awaited: BTreeSet<ResourceName>,
    /// The call that has just left its lane, and may start.
    turn: Option<BranchId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Participant {
    /// Calls that have started since the last reply.
    unanswered: u32,
    silent_from: Option<LogTime>,
    /// Why it was not reached. Never the reply to a call, which concerns one branch only.
    last_error: Option<CallFailure>,
    lanes: [Lane; SLOTS.len()],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Lane {
    /// By the time of arrival.
    waiting: BTreeSet<(LogTime, BranchId)>,
    /// The taken slots with the times at which they are free again, the earliest first.
    slots: Vec<(LogTime, BranchId)>,
}

/// Where a call waits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Place {
    pub(super) resource: ResourceName,
    lane: usize,
    since: LogTime,
}

impl Participant {
    fn is_silent(&self, now: LogTime) -> bool {
        self.silent_from.is_some_and(|from| from <= now)
    }

    fn is_paced(&self, now: LogTime) -> bool {
        self.is_silent(now) || self.unanswered >= MAX_BURST
    }

    /// From when the lane has a free slot.
    fn free_at(&self, now: LogTime, lane: usize) -> LogTime {
        let slots = if self.is_paced(now) { 1 } else { SLOTS[lane] };
        self.lanes[lane].slots.iter().rev().nth(slots - 1).map_or(now, |(until, _)| *until)
    }

    /// The lane whose next call starts first, and when.
    fn next_start(&self, now: LogTime) -> Option<(LogTime, usize)> {
        let occupied = (0..SLOTS.len()).filter(|lane| !self.lanes[*lane].waiting.is_empty());
        occupied.map(|lane| (self.free_at(now, lane), lane)).min()
    }

    fn waiting(&self) -> usize {
        self.lanes.iter().map(|lane| lane.waiting.len()).sum()
    }
}

impl Scheduler {
    /// Whether the branch may be called now. Otherwise it waits until [`Self::next_turn`] returns it.
    pub(super) fn admit(
        &mut self,
        now: LogTime,
        resource: &ResourceName,
        branch: BranchId,
        call: &mut ParticipantCall,
    ) -> bool {
        if !self.participants.contains_key(resource) {
            self.participants.insert(resource.clone(), Participant::default());
        }
        let has_turn = self.turn.take_if(|turn| *turn == branch).is_some();
        let since = call.waits_for.as_ref().map_or(now, |place| place.since);
        self.stop_waiting(branch, call);
        let Some(participant) = self.participants.get_mut(resource) else { return true };
        let lane = match call.attempt {
            0 => BACKLOG,
            _ if call.holds_locks => 3,
            1 | 2 => 1,
            _ => 2,
        };
        if has_turn || lane != BACKLOG || participant.is_paced(now) {
            let is_free = participant.free_at(now, lane) <= now;
            let Lane { waiting, slots } = &mut participant.lanes[lane];
            if !(has_turn || is_free && waiting.is_empty()) {
                waiting.insert((since, branch));
                call.waits_for = Some(Place { resource: resource.clone(), lane, since });
                self.awaited.insert(resource.clone());
                return false;
            }
            slots.retain(|(until, _)| *until > now);
            slots.push((now.plus(SLOT_MS), branch));
        }
        participant.unanswered = participant.unanswered.saturating_add(1);
        if participant.unanswered == MAX_UNANSWERED {
            participant.silent_from = Some(now.plus(SLOT_MS));
        }
        true
    }

    /// Takes the call out of its lane.
    pub(super) fn stop_waiting(&mut self, branch: BranchId, call: &mut ParticipantCall) {
        let Some(Place { resource, lane, since }) = call.waits_for.take() else { return };
        let Some(participant) = self.participants.get_mut(&resource) else { return };
        participant.lanes[lane].waiting.remove(&(since, branch));
        if participant.waiting() == 0 {
            self.awaited.remove(&resource);
        }
    }

    /// Takes the next call that may start out of its lane. One whose deadline has passed does not start, and takes no slot.
    fn next_turn(&mut self, now: LogTime) -> Option<BranchId> {
        self.turn = self.awaited.iter().find_map(|resource| {
            let participant = self.participants.get_mut(resource)?;
            let (_, lane) = participant.next_start(now).filter(|(at, _)| *at <= now)?;
            // The old calls may all be of a kind that hangs.
            let newest_first = lane == BACKLOG && participant.is_paced(now);
            let waiting = &mut participant.lanes[lane].waiting;
            Some(if newest_first { waiting.pop_last() } else { waiting.pop_first() }?.1)
        });
        self.turn
    }

    /// When the next waiting call may start.
    pub(super) fn next_start(&self, now: LogTime) -> Option<LogTime> {
        self.awaited.iter().filter_map(|resource| Some(self.participants.get(resource)?.next_start(now)?.0)).min()
    }

    /// Records a reply of any kind. `succeeded` is the branch whose call it completes.
    pub(super) fn record_reply(&mut self, resource: &ResourceName, succeeded: Option<BranchId>) {
        let Some(participant) = self.participants.get_mut(resource) else { return };
        (participant.unanswered, participant.silent_from, participant.last_error) = (0, None, None);
        for lane in &mut participant.lanes {
            lane.slots.retain(|(_, branch)| Some(*branch) != succeeded);
        }
    }

    /// Why the participant is not reached, to be shown for branches that were never called.
    pub(super) fn last_error(&self, resource: &ResourceName) -> Option<&CallFailure> {
        self.participants.get(resource)?.last_error.as_ref()
    }

    /// The earliest time at which a waiting call starts.
    pub(super) fn earliest_start(&self, place: &Place) -> Option<LogTime> {
        self.participants.get(&place.resource)?.lanes[place.lane].slots.last().map(|(until, _)| *until)
    }

    /// A refusal if the participant is silent and too many calls wait for it.
    pub(crate) fn overload_refusal(&self, now: LogTime, resource: &ResourceName) -> Option<Refusal> {
        let is_full = |participant: &&Participant| participant.is_silent(now) && participant.waiting() >= MAX_WAITING;
        let participant = self.participants.get(resource).filter(is_full)?;
        let error = participant.last_error.as_ref().map_or("no answer yet", |error| &error.text).to_owned();
        Some(Refusal::NoAnswer { resource: resource.clone(), error, limit: MAX_WAITING as u64 })
    }

    /// The number of waiting calls.
    pub(super) fn len(&self) -> usize {
        self.participants.values().map(Participant::waiting).sum()
    }
}

impl Coordinator {
    /// Records that a participant is alive, because it has replied, if only with an error. Call it before
    /// [`Self::handle`] receives the event of that reply. The next event starts the calls that have waited.
    pub fn record_sign_of_life(&mut self, resource: &ResourceName) {
        self.timers.scheduler.record_reply(resource, None);
    }

    pub(super) fn start_waiting_calls(&mut self, now: LogTime, ledger: &Ledger, effects: &mut Vec<Effect>) {
        while let Some(branch) = self.timers.scheduler.next_turn(now) {
            self.retry_branch(now, branch, ledger, effects);
        }
    }

    pub(super) fn record_answer(&mut self, branch: BranchId, ledger: &Ledger) {
        if let Some(resource) = resource_of(&self.progress, branch, ledger) {
            self.timers.scheduler.record_reply(resource, Some(branch));
        }
    }

    pub(super) fn record_failure(&mut self, branch: BranchId, error: &CallFailure, ledger: &Ledger) {
        let resource = resource_of(&self.progress, branch, ledger);
        let participant = resource.and_then(|resource| self.timers.scheduler.participants.get_mut(resource));
        if let Some(participant) = participant.filter(|participant| participant.silent_from.is_some()) {
            participant.last_error = Some(error.clone());
        }
    }

    /// A refusal if too many branches wait for a participant that this list needs.
    pub(super) fn overload_refusal(
        &self,
        now: LogTime,
        xid: Xid,
        branches: &[ListedBranch],
        ledger: &Ledger,
    ) -> Option<Refusal> {
        let has_vote = |number| branches.iter().any(|listed| listed.branch.number == number && listed.vote.is_some());
        let registered = ledger.transaction(xid).into_iter().flat_map(OpenTransaction::missing_votes);
        let registered = registered.filter(|(number, _)| !has_vote(*number)).map(|(_, branch)| &branch.resource);
        let listed = branches.iter().filter(|listed| listed.vote.is_none()).map(|listed| &listed.branch.resource);
        registered.chain(listed).find_map(|resource| self.timers.scheduler.overload_refusal(now, resource))
    }
}

/// The resource of a branch that was called. The branch may have been called before its list was in the log.
fn resource_of<'a>(
    progress: &'a BTreeMap<Xid, Box<TxnProgress>>,
    branch: BranchId,
    ledger: &'a Ledger,
) -> Option<&'a ResourceName> {
    let registered = ledger.transaction(branch.xid).and_then(|open| open.branches.get(&branch.number));
    let early = || progress.get(&branch.xid)?.early_prepares.get(&branch.number).map(|(resource, _)| resource);
    registered.map(|branch| &branch.resource).or_else(early)
}
