//! What the participants of the steps do, and what must be true once all faults have stopped.

use verdict_protocol::{Conclusion, CoordinatorStats, Event, Outcome, Settlement, StepKind, StepOutput, Vote};

use crate::support::{branch, xid};

use super::{Action, Budget, Message, Record, World};

/// The rounds that healing may take. Each delivers all messages and fires one timer.
const ROUNDS: usize = 60;

impl World {
    /// A participant receives a request, and replies.
    pub(super) fn receive_request(&mut self, number: u32, message: Message, refuse: bool) -> Result<Message, String> {
        let (before, outcome) = (self.record(number), self.outcome());
        let (after, reply) = match (message, before) {
            (Message::Run | Message::Decide | Message::RunRetriable, Record::None) if refuse => {
                (Record::Refused, if message == Message::Run { Message::Refused } else { Message::Fenced })
            }
            (Message::Run, Record::None) => (Record::Done, Message::Done),
            (Message::Run, Record::Done | Record::Confirmed) => (before, Message::Done),
            (Message::Run, Record::Refused | Record::Undone) => (before, Message::Refused),
            (Message::Decide | Message::RunRetriable, Record::None | Record::Done | Record::Confirmed) => {
                let reply = if message == Message::Decide { Message::Committed } else { Message::Acknowledged };
                (Record::Done, reply)
            }
            (Message::Fence, Record::None) => (Record::Undone, Message::Fenced),
            (Message::Fence, Record::Done | Record::Confirmed) => (before, Message::Committed),
            (Message::Decide | Message::Fence, Record::Refused | Record::Undone) => (before, Message::Fenced),
            (Message::Commit, Record::Done | Record::Confirmed) => (Record::Confirmed, Message::Acknowledged),
            (Message::Rollback, Record::None | Record::Done | Record::Undone) => {
                (Record::Undone, Message::Acknowledged)
            }
            (Message::Rollback, Record::Refused) => (before, Message::Acknowledged),
            // The service has done it as well: this is reported to the operator.
            (Message::ByHand, Record::Done) if self.step(number).kind != StepKind::Step => {
                (before, Message::Acknowledged)
            }
            (Message::ByHand, Record::None | Record::Done) => (Record::ByHand, Message::Acknowledged),
            (Message::ByHand, Record::ByHand | Record::Refused) => (before, Message::Acknowledged),
            // The service had undone or done it as well: this is reported to the operator.
            (Message::ByHand, Record::Undone | Record::Confirmed) => (before, Message::Acknowledged),
            (Message::Run, Record::ByHand) => (before, Message::Refused),
            (Message::Rollback, Record::ByHand) => (before, Message::Acknowledged),
            (message, record) => return Err(format!("step {number} is {record:?} and receives {message:?}")),
        };
        if !self.is_effective(number) && matches!(after, Record::Done | Record::Confirmed) {
            // A step that was settled by hand waits for no other, and no other waits for it.
            let is_missing = |other: &u32| !self.is_effective(*other) && self.by_hand != Some(*other);
            let missing: Vec<u32> = self.before(number).into_iter().filter(is_missing).collect();
            if !missing.is_empty() && message != Message::RunRetriable && self.by_hand != Some(number) {
                return Err(format!("I20: step {number} takes effect without the steps {missing:?} before it"));
            }
            let open = self.log.ledger.transaction(xid(1));
            let is_delegated = open.is_some_and(|open| open.delegate().is_some_and(|n| n == number));
            let allowed = match self.step(number).kind {
                // A late call may take effect after ABORTED. It is undone, because the step has not been undone yet.
                StepKind::Step => self.log.ledger.status(xid(1)).state != verdict_protocol::State::Unknown,
                StepKind::Pivot => {
                    is_delegated && self.log.ledger.status(xid(1)).state == verdict_protocol::State::Delegated
                }
                StepKind::Retriable => outcome == Some(Outcome::Committed),
            };
            if !allowed {
                return Err(format!("I20–I22: step {number} takes effect too early, the outcome is {outcome:?}"));
            }
        }
        if self.is_effective(number) && after == Record::Undone {
            let behind = (1..).take(self.steps.len()).filter(|other| self.before(*other).contains(&number));
            let waits_for = |other: &u32| self.is_effective(*other) && self.by_hand != Some(*other);
            let effective: Vec<u32> = behind.filter(waits_for).collect();
            if outcome != Some(Outcome::Aborted) || (!effective.is_empty() && !self.undo_at_once) {
                return Err(format!("I14: step {number} is undone before {effective:?}, the outcome is {outcome:?}"));
            }
        }
        self.records[number as usize - 1] = after;
        Ok(reply)
    }

    pub(super) fn reply_event(&self, step: u32, message: Message) -> Event {
        let branch = branch(xid(1), step);
        let result = vec![u8::try_from(step).unwrap()];
        let voted = |vote| {
            let output = StepOutput { result: result.clone(), no_confirm: !self.step(step).confirms };
            Event::Voted {
                branch,
                vote,
                reason: None,
                output: if vote == Vote::Refused { StepOutput::default() } else { output },
            }
        };
        match message {
            Message::Done => voted(Vote::Prepared),
            Message::Refused => voted(Vote::Refused),
            Message::Committed => Event::Concluded { branch, conclusion: Conclusion::Committed(result) },
            Message::Fenced => Event::Concluded { branch, conclusion: Conclusion::Fenced(None) },
            _ => Event::Acknowledged { branch, settlement: Settlement::Done },
        }
    }

    /// Stops all faults, and checks that the saga ends as it should. `lost`: the messages in flight get lost.
    pub(super) fn heal(&self, lost: bool) -> Result<(), String> {
        let mut world = self.clone();
        world.budget = Budget { timers: 255, ..Budget::default() };
        let (leader, follower) = (world.leader, 1 - world.leader);
        if world.leads(follower) {
            world.depose(follower)?;
        }
        if lost {
            world.messages.clear();
            for number in (1..).take(world.steps.len()) {
                world.fail(leader, number)?;
            }
        }
        for _ in 0..ROUNDS {
            loop {
                let node = &world.nodes[leader];
                if node.applied < world.entries.len() {
                    world.apply(leader)?;
                } else if !node.proposals.is_empty() {
                    world.act(Action::Append(0))?;
                } else if !node.settled.is_empty() {
                    world.act(Action::Flush)?;
                } else if let Some((node, step, message)) = world.messages.pop_first() {
                    if message < Message::Done || node == leader {
                        world.act(Action::Deliver { node, step, message, refuse: false })?;
                    }
                } else {
                    break;
                }
            }
            let node = &world.nodes[leader];
            if node.log.ledger.open_count() == 0 && node.coordinator.stats() == CoordinatorStats::default() {
                return world.check_end();
            }
            if node.wake_at.is_some() {
                world.fire_timer(leader)?;
            }
        }
        let open = world.log.ledger.open().next().map(|(_, open)| format!("{open:?}"));
        Err(format!("I23: the saga never ends: {open:?}, {:?}", world.nodes[leader].coordinator.stats()))
    }

    pub(super) fn check_end(&self) -> Result<(), String> {
        for (number, step) in (1..).zip(self.steps).filter(|(number, _)| self.by_hand != Some(*number)) {
            let should_be_effective = self.outcome() == Some(Outcome::Committed);
            if self.is_effective(number) != should_be_effective {
                return Err(format!(
                    "I14, I21, I22: {:?} {number} ends {:?}, outcome {:?}",
                    step.kind,
                    self.record(number),
                    self.outcome()
                ));
            }
            if step.confirms && should_be_effective && self.record(number) != Record::Confirmed {
                return Err(format!("I25: step {number} is never confirmed"));
            }
        }
        Ok(())
    }
}
