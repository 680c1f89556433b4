//! The nodes, their log, and the actions that the checker chooses from.

use std::collections::BTreeSet;

use verdict_protocol::{
    BranchId, CallFailure, CallToken, Command, Coordinator, Effect, Entry, Event, LogTime, NewBranch, Outcome,
    PlannedStep, ProposalId, Reason, ReasonCode, Reply, ReplyWhen, Request, Resolution, SagaPlan, Settings,
    SettledItem, Settlement, StepKind, StepOrder, StepResult, apply,
};

use crate::{
    model_check::{digest_of, ledger_digest},
    support::{Log, RULES, START_MS, branch, operator_note, settings, xid},
};

use super::{Action, Budget, Message, Node, Record, TIME_LIMIT_MS, TIMEOUTS, TestStep, World};

impl World {
    pub(super) fn new(steps: &'static [TestStep], undo_at_once: bool, budget: Budget) -> Self {
        let log = Log::with_settings(Settings { timeouts: TIMEOUTS, ..settings(RULES) });
        let node = || Node {
            log: log.clone(),
            coordinator: Coordinator::new(),
            applied: 0,
            proposals: Vec::new(),
            settled: BTreeSet::new(),
            wake_at: None,
            now: LogTime::from_millis(START_MS),
        };
        let mut world = Self {
            steps,
            undo_at_once,
            budget,
            nodes: [node(), node()],
            leader: 0,
            entries: Vec::new(),
            log: log.clone(),
            messages: BTreeSet::new(),
            records: vec![Record::None; steps.len()],
            by_hand: None,
        };
        world.handle(0, Event::BecameLeader).expect("nothing happens yet");
        world
    }

    pub(super) fn plan(&self) -> SagaPlan {
        let steps = self.steps.iter().zip(1..).map(|(step, number)| PlannedStep {
            branch: NewBranch { number, resource: format!("r{number}").try_into().unwrap(), payload: vec![7].into() },
            order: StepOrder { kind: step.kind, after: step.after.to_vec(), ..StepOrder::default() },
        });
        SagaPlan {
            steps: steps.collect(),
            time_limit_ms: TIME_LIMIT_MS,
            key: None,
            undo_at_once: self.undo_at_once,
            sender_commits: false,
        }
    }

    pub(super) fn step(&self, number: u32) -> TestStep {
        self.steps[number as usize - 1]
    }

    pub(super) fn record(&self, number: u32) -> Record {
        self.records[number as usize - 1]
    }

    pub(super) fn is_effective(&self, number: u32) -> bool {
        matches!(self.record(number), Record::Done | Record::Confirmed)
    }

    /// The steps before this one, direct or not.
    pub(super) fn before(&self, number: u32) -> BTreeSet<u32> {
        let steps = || (1..).zip(self.steps);
        match self.step(number).kind {
            StepKind::Pivot => steps().filter(|(_, step)| step.kind == StepKind::Step).map(|(n, _)| n).collect(),
            _ => {
                let direct = self.step(number).after.iter().copied();
                direct.flat_map(|n| self.before(n).into_iter().chain([n])).collect()
            }
        }
    }

    /// Whether the saga is decided, and the step is not settled.
    pub(super) fn is_unsettled(&self, number: u32) -> bool {
        let open = self.log.ledger.transaction(xid(1)).filter(|_| self.outcome().is_some());
        open.is_some_and(|open| open.unsettled().any(|(unsettled, _)| unsettled == number))
    }

    pub(super) fn outcome(&self) -> Option<Outcome> {
        self.log.outcome(xid(1))
    }

    pub(super) fn leads(&self, node: usize) -> bool {
        self.nodes[node].coordinator.leads()
    }

    pub(super) fn handle(&mut self, node: usize, event: Event) -> Result<(), String> {
        let state = &mut self.nodes[node];
        let effects = state.coordinator.handle(state.now, event, &state.log.ledger);
        effects.into_iter().try_for_each(|effect| self.carry_out(node, effect))
    }

    pub(super) fn carry_out(&mut self, node: usize, effect: Effect) -> Result<(), String> {
        let outcome_recorded = self.outcome();
        let mut send = |branch: BranchId, message| {
            self.messages.insert((node, branch.number, message));
        };
        match effect {
            Effect::Propose { proposal, commands } => self.nodes[node].proposals.push((proposal, commands)),
            Effect::ProposeLater { item } => {
                self.nodes[node].settled.insert(item.branch.number);
            }
            Effect::Prepare { branch, results, .. } => {
                send(branch, Message::Run);
                let results = results.ok_or("a step is prepared as in two-phase commit")?;
                return self.check_input(branch.number, &results);
            }
            Effect::RequestDecision { branch, fence, results, .. } => {
                send(branch, if fence { Message::Fence } else { Message::Decide });
                return self.check_input(branch.number, &results);
            }
            Effect::SettleByHand { branch, .. } => send(branch, Message::ByHand),
            Effect::RunRetriable { branch, results, .. } => {
                send(branch, Message::RunRetriable);
                let expected = self.steps.iter().filter(|step| step.kind != StepKind::Retriable).count();
                if results.len() != expected {
                    return Err(format!("I24: retriable step {} gets {} results", branch.number, results.len()));
                }
            }
            Effect::SendOutcome { branch, outcome, .. } => {
                if outcome_recorded != Some(outcome.value()) {
                    return Err(format!("I1: sends {}, recorded is {outcome_recorded:?}", outcome.value()));
                }
                let committed = outcome.value() == Outcome::Committed;
                send(branch, if committed { Message::Commit } else { Message::Rollback });
            }
            Effect::Reply { reply: Reply::Decided { outcome, .. }, .. } if self.outcome() != Some(outcome.value()) => {
                return Err(format!("I1: replies {}, recorded is {:?}", outcome.value(), self.outcome()));
            }
            Effect::WakeAt(at) => self.nodes[node].wake_at = Some(at),
            Effect::Report(report) => return Err(format!("false report: {report:?}")),
            Effect::Reply { .. } => {}
        }
        Ok(())
    }

    pub(super) fn check_input(&self, number: u32, results: &[StepResult]) -> Result<(), String> {
        let numbers: BTreeSet<u32> = results.iter().map(|result| result.number).collect();
        let expected = self.before(number);
        if numbers == expected {
            Ok(())
        } else {
            Err(format!("I24: step {number} gets the results of {numbers:?} in the place of {expected:?}"))
        }
    }

    pub(super) fn actions(&self) -> Vec<Action> {
        let (mut actions, budget) = (Vec::new(), &self.budget);
        for node in (0..2).filter(|node| self.leads(*node)) {
            let state = &self.nodes[node];
            let mut may = |allowed: bool, action| actions.extend(allowed.then_some(action));
            may(budget.submits > 0, Action::Submit(node));
            may(budget.cancels > 0, Action::Cancel(node));
            may(budget.timers > 0 && state.wake_at.is_some(), Action::FireTimer(node));
            may(state.applied < self.entries.len(), Action::Apply(node));
            may(node == self.leader && !state.settled.is_empty(), Action::Flush);
            may(node != self.leader, Action::LearnDeposed(node));
            for position in 0..state.proposals.len() {
                may(node == self.leader, Action::Append(position));
                may(budget.interruptions > 0, Action::Lose(node, position));
            }
            for number in (1..).take(self.steps.len()) {
                may(budget.failures > 0, Action::Fail(node, number));
                may(budget.by_hand > 0 && self.is_unsettled(number), Action::SettleByHand(node, number));
            }
        }
        if budget.elections > 0 {
            actions.push(Action::Elect(1 - self.leader));
        }
        for (node, step, message) in self.messages.iter().copied() {
            let is_reply = message >= Message::Done;
            if is_reply && !self.leads(node) {
                continue;
            }
            actions.push(Action::Deliver { node, step, message, refuse: false });
            if matches!(message, Message::Run | Message::Decide) && self.step(step).may_refuse {
                actions.push(Action::Deliver { node, step, message, refuse: true });
            }
        }
        actions
    }

    pub(super) fn act(&mut self, action: Action) -> Result<(), String> {
        let x = xid(1);
        match action {
            Action::Submit(node) => {
                self.budget.submits -= 1;
                let request = Request::Submit {
                    notes: Vec::new(),
                    xid: x,
                    plan: self.plan(),
                    reply_when: ReplyWhen::Decided,
                    tenant: None,
                    keep_aborted: false,
                };
                self.handle(node, Event::Request { token: CallToken(1), request })
            }
            Action::Cancel(node) => {
                self.budget.cancels -= 1;
                let request = Request::Rollback { xid: x, reason: Reason::new(ReasonCode::Rollback, "") };
                self.handle(node, Event::Request { token: CallToken(2), request })
            }
            Action::SettleByHand(node, number) => {
                self.budget.by_hand -= 1;
                self.by_hand = Some(number);
                let resolution = Resolution::Settle { number, settlement: Settlement::Done };
                let request = Request::Resolve { xid: x, resolution, note: operator_note(), force: false };
                self.handle(node, Event::Request { token: CallToken(3), request })
            }
            Action::Append(position) => {
                let (proposal, commands) = self.nodes[self.leader].proposals.remove(position);
                self.append(commands, Some((self.leader, proposal)))
            }
            Action::Lose(node, position) => {
                self.budget.interruptions -= 1;
                let (proposal, _) = self.nodes[node].proposals.remove(position);
                self.handle(node, Event::ProposalInterrupted { proposal })
            }
            Action::Apply(node) => self.apply(node),
            Action::Flush => {
                let settled = std::mem::take(&mut self.nodes[self.leader].settled);
                let items = settled
                    .into_iter()
                    .map(|number| SettledItem { branch: branch(x, number), settlement: Settlement::Done });
                self.append(vec![Command::Settled { items: items.collect() }], None)
            }
            Action::Deliver { node, step, message, refuse } if message < Message::Done => {
                let reply = self.receive_request(step, message, refuse)?;
                self.messages.insert((node, step, reply));
                Ok(())
            }
            Action::Deliver { node, step, message, .. } => {
                let event = self.reply_event(step, message);
                self.handle(node, event)
            }
            Action::Fail(node, step) => {
                self.budget.failures -= 1;
                self.fail(node, step)
            }
            Action::FireTimer(node) => {
                self.budget.timers -= 1;
                self.fire_timer(node)
            }
            Action::Elect(node) => {
                self.budget.elections -= 1;
                self.leader = node;
                if self.leads(node) {
                    self.depose(node)?;
                }
                self.append(Vec::new(), None)?;
                while self.nodes[node].applied < self.entries.len() {
                    self.apply(node)?;
                }
                self.handle(node, Event::BecameLeader)
            }
            Action::LearnDeposed(node) => self.depose(node),
        }
    }

    pub(super) fn depose(&mut self, node: usize) -> Result<(), String> {
        self.nodes[node].proposals.clear();
        self.nodes[node].settled.clear();
        self.nodes[node].wake_at = None;
        self.handle(node, Event::LostLeadership)
    }

    pub(super) fn fail(&mut self, node: usize, step: u32) -> Result<(), String> {
        let (branch, error) = (branch(xid(1), step), CallFailure::other("no reply"));
        self.handle(node, Event::PrepareFailed { branch, error: error.clone() })?;
        self.handle(node, Event::OutcomeNotDelivered { branch, error })
    }

    pub(super) fn fire_timer(&mut self, node: usize) -> Result<(), String> {
        let state = &mut self.nodes[node];
        let at = state.wake_at.take().expect("a timer is set");
        state.now = state.now.max(at);
        self.handle(node, Event::TimerFired)
    }

    pub(super) fn append(
        &mut self,
        commands: Vec<Command>,
        proposer: Option<(usize, ProposalId)>,
    ) -> Result<(), String> {
        self.log.now = self.log.now.max(self.nodes[self.leader].now);
        let before = self.outcome();
        self.log.apply_all(commands.clone());
        self.entries.push((commands, proposer));
        match (before, self.outcome()) {
            (Some(before), after) if after != Some(before) => Err(format!("I1: {before} becomes {after:?}")),
            (None, Some(Outcome::Committed)) => {
                let must_have_run = (1..).zip(self.steps).filter(|(_, step)| step.kind != StepKind::Retriable);
                let missing: Vec<u32> =
                    must_have_run.map(|(number, _)| number).filter(|number| !self.is_effective(*number)).collect();
                if missing.is_empty() { Ok(()) } else { Err(format!("I21: COMMITTED without the steps {missing:?}")) }
            }
            _ => Ok(()),
        }
    }

    pub(super) fn apply(&mut self, node: usize) -> Result<(), String> {
        let (commands, proposer) = self.entries[self.nodes[node].applied].clone();
        let state = &mut self.nodes[node];
        state.applied += 1;
        state.log.index += 1;
        let entry = Entry { at: state.now.max(self.log.now), commands };
        let applied = apply(&mut state.log.ledger, state.log.index, &entry);
        state.now = state.now.max(state.log.ledger.at());
        self.handle(node, Event::Applied { changes: applied.changes })?;
        match proposer.filter(|(proposer, _)| *proposer == node) {
            Some((_, proposal)) => self.handle(node, Event::ProposalApplied { proposal, answers: applied.answers }),
            None => Ok(()),
        }
    }

    pub(super) fn digest(&self) -> u64 {
        let nodes = self.nodes.each_ref().map(|node| {
            let proposals = format!("{:?}", node.proposals);
            let times = (node.wake_at, node.now);
            (ledger_digest(&node.log.ledger), digest_of(&node.coordinator), proposals, &node.settled, times)
        });
        let rest = (&self.messages, &self.records, self.budget, self.by_hand);
        digest_of(&(nodes, self.leader, ledger_digest(&self.log.ledger), rest))
    }
}
