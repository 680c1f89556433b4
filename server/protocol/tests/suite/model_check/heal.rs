//! I5 and I18: from any state, once faults stop, every transaction ends and the coordinator keeps no state.

use std::collections::HashMap;

use verdict_protocol::{CoordinatorStats, Event, Outcome, Settlement, StepOutput, Vote};

use super::{
    actions::Action,
    participants::BranchState,
    scenario::{BRANCHES, Budget, CLIENTS},
    world::{Instructions, Messages, World},
};

/// How many rounds healing may take. Each delivers all messages and fires one timer.
const ROUNDS: usize = 40;

/// What happens to the messages that are in flight when the faults stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InFlight {
    /// All are delivered, also those of a deposed leader.
    Delivered,
    /// None is delivered, and the leader learns that its calls failed.
    Lost,
}

/// The outcomes to which states heal, by the digest of the state. Each state is healed once.
pub type Healed = HashMap<u64, [Option<Outcome>; CLIENTS]>;

/// Stops all faults, and checks that every transaction ends. Returns their outcomes.
pub fn heal(world: &World, in_flight: InFlight, healed: &mut Healed) -> Result<[Option<Outcome>; CLIENTS], String> {
    let mut world = world.clone();
    world.budget = Budget::default();
    let follower = 1 - world.leader;
    if world.leads(follower) {
        world.depose(follower)?;
    }
    if in_flight == InFlight::Lost {
        world.lose_all()?;
    }
    let mut path = Vec::new();
    for _ in 0..ROUNDS {
        world.replicate_all()?;
        world.update_digests(None);
        let digest = world.digest();
        if let Some(outcomes) = healed.get(&digest).copied() {
            healed.extend(path.into_iter().map(|digest| (digest, outcomes)));
            return Ok(outcomes);
        }
        path.push(digest);
        if world.is_idle() {
            break;
        }
        for branch in 0..BRANCHES {
            world.deliver_all(branch)?;
            if world.branches[branch] == BranchState::Prepared {
                world.inquire(branch)?;
            }
        }
        world.replicate_all()?;
        let leader = world.leader;
        if world.nodes[leader].wake_at.is_some() {
            world.fire_timer(leader)?;
        }
    }
    world.check_healed()?;
    let outcomes = std::array::from_fn(|client| world.outcome(client));
    healed.extend(path.into_iter().map(|digest| (digest, outcomes)));
    Ok(outcomes)
}

impl World {
    fn check_healed(&self) -> Result<(), String> {
        let node = &self.nodes[self.leader];
        for (index, state) in self.branches.iter().enumerate() {
            let (id, outcome) = (self.branch_id(index), self.outcome_of(index));
            let number = id.number;
            if *state == BranchState::Prepared {
                return Err(format!("I5: branch {number} stays in doubt. Outcome: {outcome:?}"));
            }
            if self.log.oracle.may_commit(id.xid, number) != (*state == BranchState::Committed) {
                return Err(format!("I1: branch {number} ends {state:?}. Outcome: {outcome:?}"));
            }
            let history = self.log.oracle.transaction(id.xid);
            let is_listed = history.is_some_and(|history| history.registered.contains_key(&number));
            if is_listed && *state == BranchState::Working && !self.received_rollback[index] {
                return Err(format!("I5: the enlisted branch {number} never receives its outcome, {outcome:?}"));
            }
        }
        if let Some((xid, open)) = node.ledger.open().next() {
            let unsettled: Vec<_> = open.unsettled().map(|(number, _)| number).collect();
            return Err(format!("I5: branches {unsettled:?} of {xid} are never settled: {:?}", open.phase));
        }
        if node.coordinator.stats() != CoordinatorStats::default() {
            return Err(format!(
                "I18: all transactions have ended, but the leader keeps {:?}",
                node.coordinator.stats()
            ));
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        let node = &self.nodes[self.leader];
        node.ledger.open_count() == 0
            && !self.branches.contains(&BranchState::Prepared)
            && node.coordinator.stats() == CoordinatorStats::default()
    }

    fn lose_all(&mut self) -> Result<(), String> {
        self.messages = [[Messages::default(); BRANCHES]; 2];
        self.instructions = [Instructions::default(); BRANCHES];
        for branch in 0..BRANCHES {
            self.prepare_undelivered(self.leader, branch)?;
            self.outcome_undelivered(self.leader, branch)?;
        }
        Ok(())
    }

    /// Replicates and applies everything that the leader proposes.
    fn replicate_all(&mut self) -> Result<(), String> {
        let leader = self.leader;
        loop {
            if self.nodes[leader].applied < self.log.entries.len() {
                self.act(Action::Apply(leader))?;
            } else if !self.nodes[leader].proposals.is_empty() {
                self.act(Action::Append(0))?;
            } else if self.nodes[leader].settled.contains(&true) {
                self.flush()?;
            } else {
                return Ok(());
            }
        }
    }

    /// Delivers all messages to and from a participant, also those of a deposed leader.
    fn deliver_all(&mut self, branch: usize) -> Result<(), String> {
        for node in 0..2 {
            if self.messages[node][branch].prepare
                && let Some((vote, _)) = self.possible_votes(branch).first()
            {
                self.act(Action::Prepare(node, branch, *vote))?;
            }
            let messages = self.messages[node][branch];
            for (sent, fence) in [(messages.delegate, false), (messages.fence, true)] {
                let decisions = self.branches[branch].conclude(self.scenario.behaviors[branch], fence);
                if let Some((committed, _)) = decisions.first().filter(|_| sent) {
                    self.act(Action::Conclude { node, branch, fence, committed: *committed })?;
                }
            }
            let messages = self.messages[node][branch];
            for (sent, committed) in [(messages.concluded_committed, true), (messages.concluded_fenced, false)] {
                if sent {
                    self.act(Action::Concluded(node, branch, committed))?;
                }
            }
            let messages = self.messages[node][branch];
            let votes = [
                (messages.voted_refused, Vote::Refused),
                (messages.voted_read_only, Vote::ReadOnly),
                (messages.voted_prepared, Vote::Prepared),
            ];
            let id = self.branch_id(branch);
            for (_, vote) in votes.into_iter().filter(|(sent, _)| *sent) {
                self.handle(node, Event::Voted { branch: id, vote, reason: None, output: StepOutput::default() })?;
            }
            let outcomes = [(messages.commit, Outcome::Committed), (messages.rollback, Outcome::Aborted)];
            for (_, outcome) in outcomes.into_iter().filter(|(sent, _)| *sent) {
                self.act(Action::DeliverOutcome(node, branch, outcome))?;
            }
            if self.messages[node][branch].acknowledged {
                self.handle(node, Event::Acknowledged { branch: id, settlement: Settlement::Done })?;
            }
        }
        let instructions = self.instructions[branch];
        let answers = [(instructions.commit, Outcome::Committed), (instructions.rollback, Outcome::Aborted)];
        let mut answers = answers.into_iter().filter(|(sent, _)| *sent);
        answers.try_for_each(|(_, outcome)| self.receive_instruction(branch, outcome))
    }
}
