//! Everything that can happen in a state, and how a trace describes it.

use std::fmt;

use verdict_protocol::{Outcome, Reply, Vote};

use super::{
    participants::BranchState,
    scenario::{BRANCHES, CLIENTS},
    world::World,
};

/// One step. Nodes and clients are 0 and 1, branches 0 to 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Client {
        call: Call,
        node: usize,
        client: usize,
    },
    /// A participant enlists its branch at a node.
    EnlistItself(usize, usize),
    /// The leader's proposal at this position is replicated.
    Append(usize),
    /// A node's proposal at this position is lost, and the node learns that it may be lost.
    Lose(usize, usize),
    /// A node learns that its proposal may be lost, although it is in the log at this position.
    Interrupt(usize, usize),
    /// A node applies its next entry.
    Apply(usize),
    /// The acknowledgements that the leader has received are replicated.
    Flush,
    /// A participant receives prepare from a node and votes.
    Prepare(usize, usize, Vote),
    /// A node receives a branch's vote.
    Voted(usize, usize, Vote),
    PrepareUndelivered(usize, usize),
    /// A delegate receives the request to decide, or the fence, from a node.
    Conclude {
        node: usize,
        branch: usize,
        fence: bool,
        committed: bool,
    },
    /// A node receives a delegate's decision: whether it has committed.
    Concluded(usize, usize, bool),
    /// A participant receives the outcome from a node.
    DeliverOutcome(usize, usize, Outcome),
    Acknowledged(usize, usize),
    OutcomeUndelivered(usize, usize),
    FireTimer(usize),
    /// The participants connect to a node.
    Connect(usize),
    /// Log time advances until every transaction has expired.
    Expire,
    Elect(usize),
    LearnDeposed(usize),
    Restart(usize),
    /// A participant asks for the outcome of its branch.
    Inquire(usize),
    /// A participant receives the answer to its inquiry.
    ReceiveInstruction(usize, Outcome),
    /// A participant prepares and sends its vote without being asked.
    SendVote(usize),
}

/// A request of a client, or of an operator without force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Open,
    Begin,
    Enlist,
    Commit,
    Rollback,
    /// Reports the branches that the client settled itself.
    Report,
    Resolve(Outcome),
    Forget,
}

pub fn describe_reply(reply: &Reply) -> String {
    match reply {
        Reply::Decided { outcome, .. } => outcome.value().to_string(),
        Reply::Done { .. } => "done".to_owned(),
        Reply::Instruction { branch, order } => format!("{} {order:?}", branch.number),
        Reply::Session { epoch } => format!("session in epoch {epoch}"),
        Reply::Recorded => "recorded".to_owned(),
        Reply::Refused(refusal) => refusal.to_string(),
        Reply::Interrupted => "interrupted".to_owned(),
        Reply::NotLeader => "not the leader".to_owned(),
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: &usize| ["A", "B"][*node];
        match self {
            Self::Client { call, node, client } => write!(f, "client {} calls {call:?} at {}", client + 1, name(node)),
            Self::EnlistItself(n, b) => write!(f, "branch {} enlists itself at {}", b + 1, name(n)),
            Self::Append(_) => write!(f, "a proposal of the leader is replicated"),
            Self::Lose(n, _) => write!(f, "a proposal of {} is lost", name(n)),
            Self::Interrupt(n, _) => write!(f, "{} does not learn that its proposal is replicated", name(n)),
            Self::Apply(n) => write!(f, "{} applies an entry", name(n)),
            Self::Flush => write!(f, "acknowledgements are replicated"),
            Self::Prepare(n, b, vote) => write!(f, "branch {} votes {vote:?} on prepare from {}", b + 1, name(n)),
            Self::Voted(n, b, vote) => write!(f, "{} receives {vote:?} from branch {}", name(n), b + 1),
            Self::PrepareUndelivered(n, b) => write!(f, "{} cannot deliver prepare to branch {}", name(n), b + 1),
            Self::Conclude { node, branch, fence, committed } => {
                let request = if *fence { "fence" } else { "request to decide" };
                let answer = if *committed { "committed" } else { "will never commit" };
                write!(f, "branch {} answers the {request} from {}: {answer}", branch + 1, name(node))
            }
            Self::Concluded(n, b, committed) => {
                write!(f, "{} receives the decision of branch {}, committed: {committed}", name(n), b + 1)
            }
            Self::DeliverOutcome(n, b, outcome) => write!(f, "branch {} receives {outcome} from {}", b + 1, name(n)),
            Self::Acknowledged(n, b) => write!(f, "{} receives the acknowledgement of branch {}", name(n), b + 1),
            Self::OutcomeUndelivered(n, b) => write!(f, "{} cannot deliver the outcome to branch {}", name(n), b + 1),
            Self::FireTimer(n) => write!(f, "the timer of {} fires", name(n)),
            Self::Connect(n) => write!(f, "the participants connect to {}", name(n)),
            Self::Expire => write!(f, "all transactions expire"),
            Self::Elect(n) => write!(f, "{} is elected", name(n)),
            Self::LearnDeposed(n) => write!(f, "{} learns that it was deposed", name(n)),
            Self::Restart(b) => write!(f, "branch {} restarts", b + 1),
            Self::Inquire(b) => write!(f, "branch {} asks for its outcome", b + 1),
            Self::ReceiveInstruction(b, outcome) => write!(f, "branch {} learns {outcome} from its inquiry", b + 1),
            Self::SendVote(b) => write!(f, "branch {} prepares and sends its vote", b + 1),
        }
    }
}

impl World {
    /// Everything that can happen now, including deliveries that change nothing.
    pub fn actions(&self, into: &mut Vec<Action>) {
        into.clear();
        let budget = &self.budget;
        for node in (0..2).filter(|node| self.leads(*node)) {
            let state = &self.nodes[node];
            for client in 0..CLIENTS {
                self.client_actions(node, client, into);
            }
            for position in 0..state.proposals.len() {
                if node == self.leader {
                    into.push(Action::Append(position));
                }
                if budget.interruptions > 0 {
                    into.push(Action::Lose(node, position));
                }
            }
            if state.applied < self.log.entries.len() {
                into.push(Action::Apply(node));
            } else if node == self.leader && state.settled.contains(&true) {
                into.push(Action::Flush);
            }
            for (position, logged) in self.log.entries.iter().enumerate().skip(state.applied) {
                if budget.interruptions > 0 && logged.proposer.is_some_and(|(proposer, _)| proposer == node) {
                    into.push(Action::Interrupt(node, position));
                }
            }
            if node != self.leader {
                into.push(Action::LearnDeposed(node));
            }
            if budget.timers > 0 && state.wake_at.is_some() {
                into.push(Action::FireTimer(node));
            }
            if budget.connections > 0 {
                into.push(Action::Connect(node));
            }
        }
        if budget.elections > 0 {
            into.push(Action::Elect(1 - self.leader));
        }
        if budget.expiries > 0 {
            into.push(Action::Expire);
        }
        for branch in 0..BRANCHES {
            self.branch_actions(branch, into);
        }
    }

    fn client_actions(&self, node: usize, client: usize, into: &mut Vec<Action>) {
        let (plan, done, budget) = (&self.scenario.clients[client], &self.clients[client], &self.budget);
        if plan.commits.is_empty() {
            return;
        }
        let mut may = |call, yes: bool| into.extend(yes.then_some(Action::Client { call, node, client }));
        let has_session = plan.instance.is_none() || done.epoch > 0;
        let has_begun = has_session && (plan.begins == 0 || done.begun);
        let has_enlisted = has_begun && (plan.enlists.is_empty() || done.enlisted);
        may(Call::Open, plan.instance.is_some() && done.opens_sent < plan.opens);
        may(Call::Begin, has_session && !done.begun && done.begins_sent < plan.begins);
        may(Call::Enlist, has_begun && !plan.enlists.is_empty() && !done.enlist_sent);
        may(Call::Commit, has_enlisted && usize::from(done.commits_sent) < plan.commits.len());
        may(Call::Report, budget.reports > 0 && plan.prepared().any(|branch| self.branches[branch].is_settled()));
        may(Call::Rollback, has_begun && budget.rollbacks > 0);
        for call in [Call::Resolve(Outcome::Aborted), Call::Resolve(Outcome::Committed), Call::Forget] {
            may(call, budget.operator_calls > 0);
        }
    }

    fn branch_actions(&self, branch: usize, into: &mut Vec<Action>) {
        let (budget, state) = (&self.budget, self.branches[branch]);
        for node in 0..2 {
            let (messages, leads) = (&self.messages[node][branch], self.leads(node));
            if messages.prepare {
                let votes = state.prepare(self.scenario.behaviors[branch]);
                into.extend(votes.into_iter().map(|(vote, _)| Action::Prepare(node, branch, vote)));
            }
            for (sent, fence) in [(messages.delegate, false), (messages.fence, true)] {
                let decisions = state.conclude(self.scenario.behaviors[branch], fence).into_iter().filter(|_| sent);
                into.extend(decisions.map(|(committed, _)| Action::Conclude { node, branch, fence, committed }));
            }
            if leads {
                into.extend(messages.concluded_committed.then_some(Action::Concluded(node, branch, true)));
                into.extend(messages.concluded_fenced.then_some(Action::Concluded(node, branch, false)));
            }
            let votes = [
                (messages.voted_prepared, Vote::Prepared),
                (messages.voted_read_only, Vote::ReadOnly),
                (messages.voted_refused, Vote::Refused),
            ];
            let votes = votes.into_iter().filter(|(sent, _)| *sent && leads);
            into.extend(votes.map(|(_, vote)| Action::Voted(node, branch, vote)));
            let outcomes = [(messages.commit, Outcome::Committed), (messages.rollback, Outcome::Aborted)];
            let outcomes = outcomes.into_iter().filter(|(sent, _)| *sent);
            into.extend(outcomes.map(|(_, outcome)| Action::DeliverOutcome(node, branch, outcome)));
            if messages.acknowledged && leads {
                into.push(Action::Acknowledged(node, branch));
            }
            if budget.unreachable > 0 && leads {
                let prepare = messages.prepare || messages.delegate || messages.fence;
                into.extend(prepare.then_some(Action::PrepareUndelivered(node, branch)));
                into.extend((messages.commit || messages.rollback).then_some(Action::OutcomeUndelivered(node, branch)));
            }
        }
        let instructions = self.instructions[branch];
        into.extend(instructions.commit.then_some(Action::ReceiveInstruction(branch, Outcome::Committed)));
        into.extend(instructions.rollback.then_some(Action::ReceiveInstruction(branch, Outcome::Aborted)));
        if budget.restarts > 0 && state.restart() != state {
            into.push(Action::Restart(branch));
        }
        if budget.inquiries > 0 && state == BranchState::Prepared {
            into.push(Action::Inquire(branch));
        }
        if budget.votes_sent > 0 && matches!(state, BranchState::Working | BranchState::Prepared) {
            into.push(Action::SendVote(branch));
        }
        if budget.self_enlistments > 0 {
            into.extend((0..2).filter(|node| self.leads(*node)).map(|node| Action::EnlistItself(node, branch)));
        }
    }
}
