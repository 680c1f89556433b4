//! Carries out the effects of the coordinators. Every reply to a client or a participant is compared with the log.

use std::rc::Rc;

use verdict_protocol::{Anomaly, CallToken, Effect, Event, Instruction, Outcome, Refusal, Reply};

use super::{
    actions::describe_reply,
    digest::digest_of,
    participants::BranchState,
    scenario::BRANCHES,
    world::{Proposal, World, index_of, key, session_name, xid},
};

/// The last three are sent by participants, the others by clients and operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    Open,
    Begin,
    Enlist,
    Commit,
    Rollback,
    Operator,
    Report,
    Inquire,
    Vote,
    EnlistItself,
}

const REQUEST_KINDS: [RequestKind; 10] = [
    RequestKind::Open,
    RequestKind::Begin,
    RequestKind::Enlist,
    RequestKind::Commit,
    RequestKind::Rollback,
    RequestKind::Operator,
    RequestKind::Report,
    RequestKind::Inquire,
    RequestKind::Vote,
    RequestKind::EnlistItself,
];

/// `sender` is the index of a client or a branch.
pub fn token(kind: RequestKind, sender: usize) -> CallToken {
    let position = REQUEST_KINDS.iter().position(|other| *other == kind).expect("it is in the table");
    CallToken((position * BRANCHES + sender) as u64)
}

pub fn from_token(CallToken(token): CallToken) -> (RequestKind, usize) {
    let token = usize::try_from(token).expect("a small number");
    (REQUEST_KINDS[token / BRANCHES], token % BRANCHES)
}

impl World {
    pub fn handle(&mut self, node: usize, event: Event) -> Result<(), String> {
        let bug = self.scenario.bug;
        let is_new_leader = event == Event::BecameLeader && self.log.entries.len() > 1;
        let state = self.node(node);
        let mut effects = state.coordinator.handle(state.now, bug.event(event), &state.ledger);
        bug.effects(is_new_leader, self, node, &mut effects)?;
        effects.into_iter().try_for_each(|effect| self.carry_out(node, effect))
    }

    fn carry_out(&mut self, node: usize, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::Propose { proposal, commands } => {
                let digest = digest_of(&format!("{commands:?}"));
                let commands = Rc::new(commands);
                self.node(node).proposals.push(Proposal { id: proposal, commands, digest });
            }
            Effect::ProposeLater { item } => self.node(node).settled[index_of(item.branch)] = true,
            Effect::Prepare { branch, .. } => {
                self.note(|| format!("sends prepare to {}", branch.number));
                self.messages[node][index_of(branch)].prepare = true;
            }
            Effect::RequestDecision { branch, fence, .. } => {
                self.note(|| format!("asks {} to decide, fence: {fence}", branch.number));
                let messages = &mut self.messages[node][index_of(branch)];
                if fence { messages.fence = true } else { messages.delegate = true }
            }
            Effect::SendOutcome { branch, outcome, .. } => {
                self.note(|| format!("sends {} to {}", outcome.value(), branch.number));
                self.check_outcome_sent(self.scenario.client_of_branch[index_of(branch)], outcome.value())?;
                let messages = &mut self.messages[node][index_of(branch)];
                match outcome.value() {
                    Outcome::Committed => messages.commit = true,
                    Outcome::Aborted => messages.rollback = true,
                }
            }
            Effect::RunRetriable { .. } | Effect::SettleByHand { .. } => {
                return Err("the transaction is no saga".to_owned());
            }
            Effect::Reply { token, reply } => {
                self.note(|| format!("replies \"{}\"", describe_reply(&reply)));
                let (kind, sender) = from_token(token);
                self.receive_reply(node, kind, sender, &reply)?;
            }
            Effect::WakeAt(at) => self.node(node).wake_at = Some(at),
            Effect::Report(Anomaly::Unlisted { .. }) => {}
            Effect::Report(report) => return Err(format!("false report: {report:?}")),
        }
        Ok(())
    }

    /// A client or a participant receives the reply to its request.
    pub fn receive_reply(
        &mut self,
        node: usize,
        kind: RequestKind,
        sender: usize,
        reply: &Reply,
    ) -> Result<(), String> {
        match reply {
            Reply::Decided { outcome, .. } => {
                self.check_outcome_sent(sender, outcome.value())?;
                self.client_settles(sender, outcome.value());
                Ok(())
            }
            Reply::Done { .. } => self.receive_done(kind, sender),
            Reply::Instruction { branch, order } => {
                let instructions = &mut self.instructions[index_of(*branch)];
                match order {
                    Instruction::Commit(_) => instructions.commit = true,
                    Instruction::Rollback(_) | Instruction::RollbackUnlisted => instructions.rollback = true,
                    Instruction::Wait if kind == RequestKind::Vote => return self.check_vote(sender),
                    Instruction::Wait => {}
                }
                Ok(())
            }
            Reply::Session { epoch } => self.receive_session(sender, *epoch),
            Reply::Recorded => Err("no request changes settings".to_owned()),
            Reply::Refused(refusal) => self.receive_refusal(node, kind, sender, refusal),
            Reply::Interrupted | Reply::NotLeader => {
                if kind == RequestKind::Commit && self.scenario.bug.client_rolls_back_unanswered() {
                    return self.client_rolls_back(sender);
                }
                Ok(())
            }
        }
    }

    fn receive_done(&mut self, kind: RequestKind, sender: usize) -> Result<(), String> {
        match kind {
            RequestKind::Enlist => {
                self.clients[sender].enlisted = true;
                self.scenario.clients[sender].enlists.iter().try_for_each(|number| self.check_listed(sender, *number))
            }
            RequestKind::EnlistItself => {
                self.check_listed(self.scenario.client_of_branch[sender], self.branch_id(sender).number)
            }
            RequestKind::Begin => {
                self.clients[sender].begun = true;
                let key = self.scenario.clients[sender].key.then(key);
                let history = self.log.oracle.transaction(xid(sender));
                if history.is_some_and(|history| history.key == key) {
                    Ok(())
                } else {
                    Err(format!("I6: Begin of client {} succeeded, but the log has {history:?}", sender + 1))
                }
            }
            RequestKind::Rollback => {
                let history = self.log.oracle.transaction(xid(sender));
                if history.is_some_and(|history| history.outcome.is_some() || history.delegated) {
                    Ok(())
                } else {
                    Err(format!("I6: Rollback of client {} succeeded, but the log has no outcome", sender + 1))
                }
            }
            RequestKind::Open
            | RequestKind::Commit
            | RequestKind::Operator
            | RequestKind::Report
            | RequestKind::Inquire
            | RequestKind::Vote => Ok(()),
        }
    }

    fn receive_refusal(
        &mut self,
        node: usize,
        kind: RequestKind,
        sender: usize,
        refusal: &Refusal,
    ) -> Result<(), String> {
        match (kind, refusal) {
            (RequestKind::Begin, Refusal::KeyTaken { holder }) => {
                let applied = self.nodes[node].applied as u64;
                let history = self.log.oracle.transaction(*holder);
                let is_held = history.is_some_and(|history| {
                    let aborted =
                        history.outcome.filter(|(outcome, at)| *outcome == Outcome::Aborted && *at <= applied);
                    history.key == Some(key()) && aborted.is_none()
                });
                if is_held {
                    Ok(())
                } else {
                    Err(format!("I11: refused because of {holder}, which does not hold the key"))
                }
            }
            // The participant reports the failure to its caller, and rolls back.
            (RequestKind::EnlistItself, _) => {
                let id = self.branch_id(sender);
                let history = self.log.oracle.transaction(id.xid);
                if *refusal == Refusal::Closed
                    && history.is_some_and(|history| history.registered.contains_key(&id.number))
                {
                    return Err(format!("I11: branch {} is enlisted, but a repeated Enlist is refused", id.number));
                }
                if self.branches[sender] == BranchState::Working {
                    self.branches[sender] = BranchState::RolledBack;
                }
                Ok(())
            }
            (RequestKind::Commit, Refusal::Fenced | Refusal::Skewed { .. } | Refusal::Limit { .. }) => {
                if self.outcome(sender) != Some(Outcome::Aborted) {
                    return Err(format!("I6: client {} receives {refusal}, but ABORTED is not recorded", sender + 1));
                }
                self.client_rolls_back(sender)
            }
            _ => Ok(()),
        }
    }

    /// The client starts to settle the branches that it prepared, unless the scenario leaves that to the cluster.
    fn client_settles(&mut self, client: usize, outcome: Outcome) {
        if self.scenario.settle_grace_ms == 0 {
            return;
        }
        for branch in self.scenario.clients[client].prepared() {
            let instructions = &mut self.instructions[branch];
            match outcome {
                Outcome::Committed => instructions.commit = true,
                Outcome::Aborted => instructions.rollback = true,
            }
        }
    }

    /// The client rolls back the branches that it prepared.
    fn client_rolls_back(&mut self, client: usize) -> Result<(), String> {
        let mut prepared = self.scenario.clients[client].prepared();
        prepared.try_for_each(|branch| self.apply_outcome(branch, Outcome::Aborted))
    }

    /// An instance may use the session: all transactions of its predecessors must be decided.
    fn receive_session(&mut self, client: usize, epoch: u64) -> Result<(), String> {
        let instance = self.instance(client).ok_or("nobody opened a session")?;
        let recorded = self.log.oracle.epoch_of(&session_name(), instance);
        if recorded != Some(epoch) {
            return Err(format!("I10: client {} receives epoch {epoch}, but the log has {recorded:?}", client + 1));
        }
        self.clients[client].epoch = epoch;
        match self.log.oracle.undecided_before(&session_name(), epoch) {
            Some(xid) => Err(format!("I10: epoch {epoch} begins, but {xid} of an earlier one is undecided")),
            None => Ok(()),
        }
    }
}
