//! Invariants that are checked when a node sends a reply or an outcome, and when an entry decides.

use verdict_protocol::{Command, Outcome, ReasonCode};

use super::{
    participants::{Behavior, BranchState},
    world::{World, xid},
};

impl World {
    /// An outcome is sent only after it is recorded.
    pub fn check_outcome_sent(&self, client: usize, outcome: Outcome) -> Result<(), String> {
        let decided = self.outcome(client);
        if decided == Some(outcome) {
            Ok(())
        } else {
            Err(format!("I1: {outcome} is sent, but {decided:?} is recorded"))
        }
    }

    /// An acknowledged branch is in the log, and so takes part in the decision.
    pub fn check_listed(&self, client: usize, number: u32) -> Result<(), String> {
        let history = self.log.oracle.transaction(xid(client));
        if history.is_some_and(|history| history.registered.contains_key(&number)) {
            Ok(())
        } else {
            Err(format!("I6: branch {number} is acknowledged, but not in the log"))
        }
    }

    /// An acknowledged vote is in the log.
    pub fn check_vote(&self, branch: usize) -> Result<(), String> {
        let id = self.branch_id(branch);
        let history = self.log.oracle.transaction(id.xid);
        let recorded = history.and_then(|history| history.votes.get(&id.number)).is_some_and(|votes| !votes.is_empty());
        if recorded {
            Ok(())
        } else {
            Err(format!("I6: the vote of branch {} is acknowledged, but not in the log", id.number))
        }
    }

    /// The last entry has decided this client's transaction.
    pub fn check_decision(&self, client: usize, outcome: Outcome) -> Result<(), String> {
        let Some(history) = self.log.oracle.transaction(xid(client)) else { return Ok(()) };
        match outcome {
            Outcome::Committed => {
                for number in history.registered.keys() {
                    let index = *number as usize - 1;
                    let has_work = matches!(self.branches[index], BranchState::Prepared | BranchState::Committed);
                    if self.scenario.behaviors[index] != Behavior::OnlyReads && !has_work {
                        let state = self.branches[index];
                        return Err(format!("I3: COMMITTED, but branch {number} has lost its work: {state:?}"));
                    }
                }
                let latest = self.clients.iter().map(|client| client.epoch).max().unwrap_or(0);
                if history.session.as_ref().is_some_and(|session| session.epoch < latest) {
                    return Err(format!("I10: client {} commits after its successor got the session", client + 1));
                }
                let other = self.log.oracle.transaction(xid(1 - client)).filter(|other| other.key.is_some());
                let other = other.filter(|other| other.key == history.key).and_then(|other| other.outcome);
                match other {
                    Some((Outcome::Committed, _)) => Err("I11: two attempts commit under one key".to_owned()),
                    Some((Outcome::Aborted, _)) | None => Ok(()),
                }
            }
            Outcome::Aborted => {
                let entry = &self.log.entries.last().expect("this entry has just decided").entry;
                let rolls_back = |command: &Command| {
                    matches!(command, Command::Abort { xid: aborted, reason }
                        if *aborted == xid(client) && reason.code == ReasonCode::Rollback)
                };
                if entry.commands.iter().any(rolls_back) && !self.clients[client].rolled_back {
                    return Err(format!("I4: client {} is rolled back, but did not ask for it", client + 1));
                }
                Ok(())
            }
        }
    }
}
