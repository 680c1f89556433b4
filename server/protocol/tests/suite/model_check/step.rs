//! The effect of each action on the cluster.

use std::rc::Rc;

use verdict_protocol::{
    CallFailure, Command, Conclusion, Event, Instance, OperatorNote, Reason, ReasonCode, Request, Resolution,
    Settlement, StepOutput, Vote,
};

use super::{
    actions::{Action, Call},
    effects::{RequestKind, token},
    world::{GRACE_MS, PAST_HORIZON, Proposal, World, key, new_branch, resource, session_name, xid},
};

impl World {
    /// The state after `action`, or the invariant that it violates.
    pub fn after(&self, action: Action) -> Result<World, String> {
        let mut world = self.clone();
        world.step(action)?;
        world.update_digests(Some(self));
        Ok(world)
    }

    /// Performs the action. If the leader can no longer be deposed or interrupted, nothing depends on when it applies
    /// an entry, so it does that at once. This saves states.
    pub fn step(&mut self, action: Action) -> Result<(), String> {
        self.act(action)?;
        let leader = self.leader;
        let at_once = self.budget.elections == 0 && self.budget.interruptions == 0;
        while at_once && self.leads(leader) && self.nodes[leader].applied < self.log.entries.len() {
            self.act(Action::Apply(leader))?;
        }
        Ok(())
    }

    pub fn act(&mut self, action: Action) -> Result<(), String> {
        match action {
            Action::Client { call, node, client } => self.call(call, node, client),
            Action::EnlistItself(node, branch) => {
                self.budget.self_enlistments -= 1;
                let id = self.branch_id(branch);
                let branches = vec![new_branch(id.number)];
                let request = Request::Enlist { xid: id.xid, branches, timeout_ms: 100, tenant: None };
                self.request(node, RequestKind::EnlistItself, branch, request)
            }
            Action::Append(position) => {
                let leader = self.leader;
                let Proposal { id, commands, .. } = self.node(leader).proposals.remove(position);
                self.append(Some((leader, id)), Rc::unwrap_or_clone(commands))
            }
            Action::Lose(node, position) => {
                self.budget.interruptions -= 1;
                let proposal = self.node(node).proposals.remove(position).id;
                self.handle(node, Event::ProposalInterrupted { proposal })
            }
            Action::Interrupt(node, position) => {
                self.budget.interruptions -= 1;
                let (_, proposal) = self.log.entries[position].proposer.expect("only proposals are interrupted");
                self.handle(node, Event::ProposalInterrupted { proposal })
            }
            Action::Apply(node) => {
                let entry = Rc::clone(&self.log.entries[self.nodes[node].applied].entry);
                let (changes, answer) = self.apply_next(node)?;
                let is_proposer = answer.is_some();
                self.handle(node, Event::Applied { changes })?;
                if let Some((proposal, answers)) = answer {
                    self.handle(node, Event::ProposalApplied { proposal, answers })?;
                }
                self.scenario.bug.applied(self, node, &entry, is_proposer)
            }
            Action::Flush => self.flush(),
            Action::Prepare(node, branch, vote) => self.prepare(branch, vote).map(|()| {
                if !self.may_lead(node) {
                    return;
                }
                let messages = &mut self.messages[node][branch];
                match vote {
                    Vote::Prepared => messages.voted_prepared = true,
                    Vote::ReadOnly => messages.voted_read_only = true,
                    Vote::Refused => messages.voted_refused = true,
                }
            }),
            Action::Voted(node, branch, vote) => self.handle(
                node,
                Event::Voted { branch: self.branch_id(branch), vote, reason: None, output: StepOutput::default() },
            ),
            Action::PrepareUndelivered(node, branch) => {
                self.budget.unreachable -= 1;
                self.prepare_undelivered(node, branch)
            }
            Action::Conclude { node, branch, fence, committed } => self.conclude(branch, fence, committed).map(|()| {
                if self.may_lead(node) {
                    let messages = &mut self.messages[node][branch];
                    if committed { messages.concluded_committed = true } else { messages.concluded_fenced = true }
                }
            }),
            Action::Concluded(node, branch, committed) => {
                let conclusion = if committed { Conclusion::COMMITTED } else { Conclusion::Fenced(None) };
                self.handle(node, Event::Concluded { branch: self.branch_id(branch), conclusion })
            }
            Action::DeliverOutcome(node, branch, outcome) => {
                self.apply_outcome(branch, outcome)?;
                self.messages[node][branch].acknowledged |= self.may_lead(node);
                Ok(())
            }
            Action::Acknowledged(node, branch) => {
                self.handle(node, Event::Acknowledged { branch: self.branch_id(branch), settlement: Settlement::Done })
            }
            Action::OutcomeUndelivered(node, branch) => {
                self.budget.unreachable -= 1;
                self.outcome_undelivered(node, branch)
            }
            Action::FireTimer(node) => {
                self.budget.timers -= 1;
                self.fire_timer(node)
            }
            Action::Connect(node) => {
                self.budget.connections -= 1;
                self.handle(node, Event::ParticipantConnected { resource: resource() })
            }
            Action::Expire => {
                self.budget.expiries -= 1;
                let leader = self.leader;
                self.node(leader).now = PAST_HORIZON;
                Ok(())
            }
            Action::Elect(node) => {
                self.budget.elections -= 1;
                self.elect(node)
            }
            Action::LearnDeposed(node) => self.depose(node),
            Action::Restart(branch) => {
                self.budget.restarts -= 1;
                self.branches[branch] = self.branches[branch].restart();
                Ok(())
            }
            Action::Inquire(branch) => {
                self.budget.inquiries -= 1;
                self.inquire(branch)
            }
            Action::ReceiveInstruction(branch, outcome) => self.receive_instruction(branch, outcome),
            Action::SendVote(branch) => {
                self.budget.votes_sent -= 1;
                let vote = self.possible_votes(branch).first().map_or(Vote::Refused, |(vote, _)| *vote);
                self.prepare(branch, vote)?;
                let request =
                    Request::Vote { branch: self.branch_id(branch), vote, reason: None, output: StepOutput::default() };
                self.request(self.leader, RequestKind::Vote, branch, request)
            }
        }
    }

    fn call(&mut self, call: Call, node: usize, client: usize) -> Result<(), String> {
        let (xid, plan, session) = (xid(client), self.scenario.clients[client], self.session(client));
        let progress = &mut self.clients[client];
        let note = OperatorNote { who: String::new(), why: String::new() };
        let (kind, request) = match call {
            Call::Open => {
                progress.opens_sent += 1;
                let instance = self.instance(client).unwrap_or(Instance([0; 16]));
                (RequestKind::Open, Request::OpenSession { name: session_name(), instance })
            }
            Call::Begin => {
                progress.begins_sent += 1;
                (
                    RequestKind::Begin,
                    Request::Begin {
                        xid,
                        timeout_ms: 100,
                        key: plan.key.then(key),
                        claim: Default::default(),
                        session,
                        tenant: None,
                    },
                )
            }
            Call::Enlist => {
                progress.enlist_sent = true;
                let branches = plan.enlists.iter().map(|number| new_branch(*number)).collect();
                (RequestKind::Enlist, Request::Enlist { xid, branches, timeout_ms: 100, tenant: None })
            }
            Call::Commit => {
                let call = plan.commits[usize::from(progress.commits_sent)];
                progress.commits_sent += 1;
                let request = Request::Commit {
                    xid,
                    branches: Self::listed(call),
                    origins: Vec::new(),
                    vote_timeout_ms: self.scenario.vote_timeout_ms,
                    delegate: call.delegate,
                    session,
                    tenant: None,
                };
                (RequestKind::Commit, request)
            }
            Call::Rollback => {
                self.budget.rollbacks -= 1;
                progress.rolled_back = true;
                (RequestKind::Rollback, Request::Rollback { xid, reason: Reason::new(ReasonCode::Rollback, "") })
            }
            Call::Report => {
                self.budget.reports -= 1;
                let settled = plan.prepared().filter(|branch| self.branches[*branch].is_settled());
                let branches = settled.map(|branch| (self.branch_id(branch).number, Settlement::Done)).collect();
                (RequestKind::Report, Request::ReportSettled { xid, branches })
            }
            Call::Resolve(outcome) => {
                self.budget.operator_calls -= 1;
                let resolution = Resolution::Decide(outcome);
                (RequestKind::Operator, Request::Resolve { xid, resolution, note, force: false })
            }
            Call::Forget => {
                self.budget.operator_calls -= 1;
                (RequestKind::Operator, Request::Forget { xid, note, force: false })
            }
        };
        if self.scenario.bug.accepts_request(self, node, client) || kind == RequestKind::Open {
            self.request(node, kind, client, request)
        } else {
            Ok(())
        }
    }

    /// Whether this node leads, or may still lead. Answers to other nodes have no effect.
    fn may_lead(&self, node: usize) -> bool {
        node == self.leader || self.leads(node) || self.budget.elections > 0
    }

    fn request(&mut self, node: usize, kind: RequestKind, sender: usize, request: Request) -> Result<(), String> {
        self.handle(node, Event::Request { token: token(kind, sender), request })
    }

    pub fn inquire(&mut self, branch: usize) -> Result<(), String> {
        let request = Request::Inquire { branch: self.branch_id(branch), held_ms: GRACE_MS };
        self.request(self.leader, RequestKind::Inquire, branch, request)
    }

    pub fn prepare_undelivered(&mut self, node: usize, branch: usize) -> Result<(), String> {
        self.handle(node, Event::PrepareFailed { branch: self.branch_id(branch), error: CallFailure::default() })
    }

    pub fn outcome_undelivered(&mut self, node: usize, branch: usize) -> Result<(), String> {
        self.handle(node, Event::OutcomeNotDelivered { branch: self.branch_id(branch), error: CallFailure::default() })
    }
}

pub fn describe(command: &Command) -> String {
    match command {
        Command::InitCluster { .. } => "InitCluster".to_owned(),
        Command::Begin { .. } => "Begin".to_owned(),
        Command::Enlist { branches, .. } => {
            format!("Enlist {:?}", branches.iter().map(|branch| branch.number).collect::<Vec<_>>())
        }
        Command::Prepare { branches, delegate, session, .. } => {
            let votes = branches.iter().filter(|listed| listed.vote.is_some()).count();
            let list: Vec<u32> = branches.iter().map(|listed| listed.branch.number).collect();
            let decides = delegate.map_or_else(String::new, |number| format!(", {number} decides"));
            let under = session.as_ref().map_or_else(String::new, |session| format!(", in epoch {}", session.epoch));
            format!("Prepare {list:?} with {votes} votes{decides}{under}")
        }
        Command::Submit { plan, .. } => format!("Submit {} steps", plan.steps.len()),
        Command::Vote { branch, vote, .. } => format!("Vote {} {vote:?}", branch.number),
        Command::Abort { reason, .. } => format!("Abort ({})", reason.code),
        Command::PresumeAbort { .. } => "PresumeAbort".to_owned(),
        Command::Conclude { branch, conclusion } => format!("Conclude {} {conclusion:?}", branch.number),
        Command::Resolve { resolution, .. } => format!("Resolve {resolution:?}"),
        Command::AbortAbandoned { .. }
        | Command::RecordIdentity { .. }
        | Command::RecordLoss(_)
        | Command::RecordServer(_)
        | Command::AdvanceRestore { .. }
        | Command::Thaw(_)
        | Command::SetVersion { .. }
        | Command::Remark { .. } => {
            format!("{command:?}")
        }
        Command::Forget { .. } => "Forget".to_owned(),
        Command::ChangeSettings { summary, .. } => format!("ChangeSettings {summary}"),
        Command::CheckOrigins { origins, .. } => format!("CheckOrigins {origins:?}"),
        Command::Audit { action, .. } => format!("Audit {action}"),
        Command::RecordClockOffset { offset_ms } => format!("RecordClockOffset {offset_ms}"),
        Command::OpenSession { instance, .. } => format!("OpenSession by {}", instance.0[0]),
        Command::Settled { items } => {
            format!("Settled {:?}", items.iter().map(|item| item.branch.number).collect::<Vec<_>>())
        }
    }
}
