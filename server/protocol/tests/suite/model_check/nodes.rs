//! Timers, elections and crashes of nodes.

use verdict_protocol::{Command, Coordinator, Event, SettledItem, Settlement};

use super::{
    scenario::{BRANCHES, OldLeader},
    world::{Messages, START, World},
};

impl World {
    pub fn fire_timer(&mut self, node: usize) -> Result<(), String> {
        let state = self.node(node);
        let at = state.wake_at.take().expect("a timer is set");
        state.now = state.now.max(at);
        self.handle(node, Event::TimerFired)
    }

    pub fn depose(&mut self, node: usize) -> Result<(), String> {
        let state = self.node(node);
        state.proposals.clear();
        state.settled = [false; BRANCHES];
        state.wake_at = None;
        self.handle(node, Event::LostLeadership)
    }

    /// The node becomes the leader. It has applied the whole log, and an entry of its own term.
    pub fn elect(&mut self, node: usize) -> Result<(), String> {
        if self.leads(node) {
            self.depose(node)?;
        }
        if self.scenario.old_leader == OldLeader::Crashes {
            self.crash(self.leader)?;
        }
        self.leader = node;
        self.append(None, Vec::new())?;
        self.catch_up(node)?;
        let state = self.node(node);
        state.now = state.now.max(state.ledger.at());
        self.handle(node, Event::BecameLeader)
    }

    fn crash(&mut self, node: usize) -> Result<(), String> {
        self.catch_up(node)?;
        let state = self.node(node);
        state.coordinator = Coordinator::new();
        (state.now, state.wake_at) = (START, None);
        state.proposals.clear();
        state.settled = [false; BRANCHES];
        if self.budget.elections == 0 {
            // The node never leads again, so these have no effect.
            self.messages[node].iter_mut().for_each(Messages::forget_answers);
        }
        Ok(())
    }

    /// Replicates the acknowledgements that the leader has received.
    pub fn flush(&mut self) -> Result<(), String> {
        let mut items = Vec::new();
        for branch in self.take_unsettled() {
            if !self.branches[branch].is_settled() && !self.received_rollback[branch] {
                return Err(format!(
                    "I5: branch {} is recorded as settled, but is {:?}",
                    branch + 1,
                    self.branches[branch]
                ));
            }
            items.push(SettledItem { branch: self.branch_id(branch), settlement: Settlement::Done });
        }
        if !items.is_empty() {
            self.append(None, vec![Command::Settled { items }])?;
        }
        Ok(())
    }

    /// Takes the acknowledgements that are not in the leader's ledger yet. The others need no entry.
    fn take_unsettled(&mut self) -> Vec<usize> {
        let settled = std::mem::take(&mut self.node(self.leader).settled);
        let ledger = &self.nodes[self.leader].ledger;
        let is_new = |branch: &usize| {
            let id = self.branch_id(*branch);
            let record = ledger.transaction(id.xid).and_then(|open| open.branches.get(&id.number));
            settled[*branch] && record.is_some_and(|record| record.settlement.is_none())
        };
        (0..BRANCHES).filter(is_new).collect()
    }
}
