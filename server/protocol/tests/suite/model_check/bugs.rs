//! Seeded bugs: each breaks one rule of the protocol. They wrap the inputs and outputs of the ledger and the
//! coordinator, the participants and the clients. `M` numbers are those of docs/dev/mutants.md.

use std::rc::Rc;

use verdict_protocol::{
    Change, Command, Effect, Entry, Event, Instance, Instruction, Ledger, OperatorNote, Outcome, Phase, Reason,
    ReasonCode, Refusal, Reply, Resolution, Settlement, State, StepOutput, Vote,
};

use super::{
    effects::{RequestKind, from_token},
    participants::BranchState,
    scenario::BRANCHES,
    world::{World, index_of, new_branch, prepared_vote, session_name, xid},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    None,
    /// The outcome is sent before it is in the log (M5).
    OutcomeSentEarly,
    /// A new leader skips the last branch (M6).
    NewLeaderSkipsBranch,
    /// A missing vote is invented when the list is closed (M7).
    VoteInvented,
    /// A deadline counts as NO before the abort is in the log (M8).
    DeadlineCountsAsNo,
    /// An unreachable participant counts as YES (M9).
    UnreachableCountsAsYes,
    /// A YES is accepted after ABORTED (M10).
    YesAcceptedAfterAbort,
    /// Enlist is acknowledged although the list is closed (M11).
    LateEnlistAcknowledged,
    /// A rollback before prepare leaves no tombstone (M13).
    NoTombstone,
    /// The epoch of a session is ignored (M22).
    EpochIgnored,
    /// Any error counts as an acknowledgement (M24).
    ErrorCountsAsAcknowledgement,
    /// A transaction ends when the first branch has acknowledged (M25).
    FirstAcknowledgementEnds,
    /// Presumed abort aborts a transaction that has begun in the meantime (M26).
    PresumedAbortOfKnown,
    /// Only a vote decides, but not a Prepare that comes after the last vote (M41).
    PrepareDoesNotDecide,
    /// Enlisted branches are not part of the list (M42).
    EnlistedBranchDropped,
    /// A branch that is not in the list receives COMMITTED (M43).
    UnlistedBranchCommits,
    /// An inquiry is answered with ABORTED before that is in the log (M44).
    PresumedAbortSentEarly,
    /// The epoch is checked when a request arrives, but not when it is applied (M45).
    EpochCheckedOnlyOnArrival,
    /// A client that receives no answer rolls back the branches that it prepared (M46).
    ClientRollsBackUnanswered,
    /// A participant votes READ_ONLY for a branch that it does not know (M47).
    LostBranchVotesReadOnly,
    /// A client receives ABORTED for an expired transaction (M48).
    ExpiredReportedAsAborted,
    /// Abort is accepted after the decision was delegated (M50).
    AbortAfterDelegation,
    /// The delegate is asked to decide before the delegation is in the log (M51).
    DelegateAskedEarly,
    /// The last resource is asked to decide before all others have voted (M52).
    LastResourceAskedEarly,
    /// A session is opened while a transaction of its predecessor is voting (M57).
    SessionOpenedWhileVoting,
    /// A vote is acknowledged before it is in the log.
    VoteAcknowledgedEarly,
    /// Enlist is acknowledged before it is in the log.
    EnlistAcknowledgedEarly,
    /// A vote creates its transaction.
    VoteCreatesTransaction,
    /// REFUSED after another vote is ignored.
    LaterRefusalIgnored,
    /// A client's vote is accepted without the credential of the branch.
    CredentialIgnored,
    /// The cluster never settles a branch that its client prepared.
    OutcomeLeftToClient,
    /// The fence is not durable, so the delegate commits later.
    FenceForgotten,
    /// The holder of a key is not recorded.
    KeyNotRecorded,
    /// An aborted transaction keeps its key.
    KeyKeptAfterAbort,
    /// A transaction that began in a session survives the next instance.
    SessionNotRecorded,
    /// Opening a session aborts voting transactions.
    SessionAbortsVoting,
    /// The same instance gets a new epoch for each call.
    InstanceIgnored,
    /// A late rollback ends the client's next transaction.
    RollbackEndsNext,
    /// An operator can do without force what needs it.
    ForceIgnored,
}

impl Bug {
    pub const COUNT: usize = Self::ForceIgnored as usize;

    /// Changes an event before the coordinator handles it.
    pub fn event(self, event: Event) -> Event {
        match event {
            Event::PrepareFailed { branch, .. } if self == Self::UnreachableCountsAsYes => {
                Event::Voted { branch, vote: Vote::Prepared, reason: None, output: StepOutput::default() }
            }
            Event::OutcomeNotDelivered { branch, .. } if self == Self::ErrorCountsAsAcknowledgement => {
                Event::Acknowledged { branch, settlement: Settlement::Done }
            }
            other => other,
        }
    }

    /// Changes an entry before the ledger applies it.
    pub fn entry(self, entry: &Rc<Entry>, ledger: &Ledger) -> Rc<Entry> {
        let mut commands = Vec::new();
        for command in &entry.commands {
            self.command(command, ledger, &mut commands);
        }
        if commands == entry.commands { Rc::clone(entry) } else { Rc::new(Entry { at: entry.at, commands }) }
    }

    fn command(self, command: &Command, ledger: &Ledger, into: &mut Vec<Command>) {
        let no_op = Command::Settled { items: Vec::new() };
        let mut changed = command.clone();
        match (self, &mut changed) {
            (
                Self::EpochIgnored | Self::EpochCheckedOnlyOnArrival,
                Command::Prepare { session, .. } | Command::Begin { session, .. },
            )
            | (Self::SessionNotRecorded, Command::Begin { session, .. }) => *session = None,
            (Self::FirstAcknowledgementEnds, Command::Settled { items }) => {
                let all = items.iter().flat_map(|item| {
                    let open = ledger.transaction(item.branch.xid).into_iter();
                    let unsettled = open.flat_map(|open| open.unsettled().map(|(number, _)| number));
                    unsettled.map(|number| {
                        let mut item = item.clone();
                        item.branch.number = number;
                        item
                    })
                });
                *items = all.collect();
            }
            (Self::PresumedAbortOfKnown, Command::PresumeAbort { xid }) => {
                changed = Command::Abort { xid: *xid, reason: Reason::new(ReasonCode::Presumed, "") };
            }
            (Self::EnlistedBranchDropped, Command::Enlist { .. }) => changed = no_op,
            (Self::VoteCreatesTransaction, Command::Vote { branch, .. })
                if ledger.status(branch.xid).state == State::Unknown =>
            {
                let branches = vec![new_branch(branch.number)];
                into.push(Command::Enlist { xid: branch.xid, branches, timeout_ms: 100, tenant: None });
            }
            (Self::LaterRefusalIgnored, Command::Vote { branch, vote: Vote::Refused, .. }) => {
                let open = ledger.transaction(branch.xid);
                if open.and_then(|open| open.branches.get(&branch.number)).is_some_and(|known| known.vote.is_some()) {
                    changed = no_op;
                }
            }
            (Self::CredentialIgnored, Command::Prepare { branches, .. }) => {
                let votes = branches.iter_mut().filter_map(|listed| listed.vote.as_mut());
                votes.for_each(|vote| vote.proven = true);
            }
            (Self::KeyNotRecorded, Command::Begin { key, .. }) => *key = None,
            (Self::SessionAbortsVoting, Command::OpenSession { .. }) => {
                let voting = ledger.open().filter(|(_, open)| matches!(open.phase, Phase::Voting { .. }));
                into.extend(voting.map(|(xid, _)| Command::Abort { xid, reason: Reason::new(ReasonCode::Fenced, "") }));
            }
            (Self::InstanceIgnored, Command::OpenSession { name, instance })
                if ledger.session(name, *instance).is_some() =>
            {
                *instance = Instance([9; 16]);
            }
            (Self::ForceIgnored, Command::Resolve { force, .. } | Command::Forget { force, .. }) => *force = true,
            _ => {}
        }
        into.push(changed);
    }

    /// Drops changes before the coordinator learns of them.
    pub fn changes(self, entry: &Entry, mut changes: Vec<Change>) -> Vec<Change> {
        if self == Self::PrepareDoesNotDecide
            && entry.commands.iter().any(|command| matches!(command, Command::Prepare { .. }))
        {
            changes.retain(|change| !matches!(change, Change::Decided { .. }));
        }
        changes
    }

    /// Acts after a node has applied an entry.
    pub fn applied(self, world: &mut World, node: usize, entry: &Entry, is_proposer: bool) -> Result<(), String> {
        match (self, &entry.commands[..]) {
            (Self::SessionOpenedWhileVoting, [Command::OpenSession { name, instance }]) if is_proposer => {
                let Some((epoch, _)) = world.nodes[node].ledger.session(name, *instance) else { return Ok(()) };
                let client = (0..2).find(|client| world.instance(*client) == Some(*instance)).unwrap_or(0);
                world.receive_reply(node, RequestKind::Open, client, &Reply::Session { epoch })
            }
            (Self::YesAcceptedAfterAbort, [Command::Vote { branch, vote: Vote::Prepared, .. }]) => {
                if world.nodes[node].ledger.outcome(branch.xid).is_some() {
                    world.messages[node][index_of(*branch)].commit = true;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Changes the effects of the coordinator before they are carried out.
    pub fn effects(
        self,
        is_new_leader: bool,
        world: &mut World,
        node: usize,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        match self {
            Self::NewLeaderSkipsBranch => effects.retain(|effect| match effect {
                Effect::Prepare { branch, .. } | Effect::SendOutcome { branch, .. } => {
                    !(is_new_leader && index_of(*branch) == BRANCHES - 1)
                }
                _ => true,
            }),
            Self::OutcomeLeftToClient => effects.retain(|effect| match effect {
                Effect::SendOutcome { branch, .. } => {
                    let open = world.nodes[node].ledger.transaction(branch.xid);
                    !open.and_then(|open| open.branches.get(&branch.number)).is_some_and(|branch| branch.client_settles)
                }
                _ => true,
            }),
            Self::LastResourceAskedEarly => {
                if effects.iter().any(|effect| matches!(effect, Effect::Prepare { .. })) {
                    world.messages[node][BRANCHES - 1].delegate = true;
                }
            }
            _ => {
                for effect in effects {
                    match effect {
                        Effect::Propose { commands, .. } => self.propose(world, node, commands)?,
                        Effect::Reply { token, reply } => {
                            let (kind, sender) = from_token(*token);
                            self.reply(world, kind, sender, reply)?;
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    fn propose(self, world: &mut World, node: usize, commands: &mut Vec<Command>) -> Result<(), String> {
        match (self, &mut commands[..]) {
            (Self::OutcomeSentEarly, votes) => {
                let yes = |command: &Command| matches!(command, Command::Vote { vote: Vote::Prepared, .. });
                if votes.iter().all(yes) {
                    world.messages[node].iter_mut().for_each(|messages| messages.commit = true);
                }
            }
            (Self::VoteInvented, [Command::Prepare { branches, .. }]) => {
                branches.last_mut().into_iter().for_each(|listed| listed.vote = Some(prepared_vote()));
            }
            (Self::DeadlineCountsAsNo, [Command::Abort { reason, .. }]) if reason.code == ReasonCode::Deadline => {
                world.messages[node].iter_mut().for_each(|messages| messages.rollback = true);
            }
            (Self::PresumedAbortSentEarly, [Command::PresumeAbort { .. }]) => {
                world.instructions.iter_mut().for_each(|instructions| instructions.rollback = true);
            }
            (Self::AbortAfterDelegation, [Command::Abort { xid, .. }]) => {
                let note = OperatorNote { who: String::new(), why: String::new() };
                let resolution = Resolution::Decide(Outcome::Aborted);
                *commands = vec![Command::Resolve { xid: *xid, resolution, note, force: true, seen: None }];
            }
            (Self::DelegateAskedEarly, [Command::Prepare { delegate: Some(number), .. }]) => {
                world.messages[node][*number as usize - 1].delegate = true;
            }
            (Self::VoteAcknowledgedEarly, [Command::Vote { branch, .. }]) => {
                return world.check_vote(index_of(*branch));
            }
            (Self::EnlistAcknowledgedEarly, [Command::Enlist { xid, branches, .. }]) => {
                let client = usize::from(*xid == self::xid(1));
                return branches.iter().try_for_each(|branch| world.check_listed(client, branch.number));
            }
            (Self::RollbackEndsNext, [Command::Abort { xid: aborted, reason }])
                if reason.code == ReasonCode::Rollback =>
            {
                *aborted = xid(1);
            }
            _ => {}
        }
        Ok(())
    }

    fn reply(self, world: &mut World, kind: RequestKind, sender: usize, reply: &mut Reply) -> Result<(), String> {
        match (self, &mut *reply) {
            (Self::LateEnlistAcknowledged, Reply::Refused(Refusal::Closed))
                if matches!(kind, RequestKind::Enlist | RequestKind::EnlistItself) =>
            {
                *reply = Reply::Done { xid: xid(sender.min(1)) };
            }
            (Self::UnlistedBranchCommits, Reply::Instruction { order, .. }) => {
                if let Instruction::Rollback(outcome) = *order
                    && outcome.value() == Outcome::Committed
                {
                    *order = Instruction::Commit(outcome);
                }
            }
            (Self::ExpiredReportedAsAborted, Reply::Refused(Refusal::Expired)) if kind == RequestKind::Commit => {
                return world.check_outcome_sent(sender, Outcome::Aborted);
            }
            (Self::KeyKeptAfterAbort, Reply::Done { .. }) if kind == RequestKind::Begin && sender == 1 => {
                *reply = Reply::Refused(Refusal::KeyTaken { holder: xid(0) });
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether a request passes the check on arrival.
    pub fn accepts_request(self, world: &World, node: usize, client: usize) -> bool {
        let Some(instance) = world.instance(client).filter(|_| self == Self::EpochCheckedOnlyOnArrival) else {
            return true;
        };
        world.nodes[node].ledger.session(&session_name(), instance).is_some()
    }

    /// The state of a branch after a rollback.
    pub fn rolled_back(self, before: BranchState, after: BranchState) -> BranchState {
        if self == Self::NoTombstone && before == BranchState::Working { before } else { after }
    }

    /// The state of a delegate after it was asked to decide, or fenced.
    pub fn concluded(self, fence: bool, before: BranchState, after: BranchState) -> BranchState {
        if self == Self::FenceForgotten && fence && before == BranchState::Working { before } else { after }
    }

    /// The votes of a participant that has this bug.
    pub fn votes(self, state: BranchState) -> Option<Vec<(Vote, BranchState)>> {
        (self == Self::LostBranchVotesReadOnly && state == BranchState::Lost)
            .then(|| vec![(Vote::ReadOnly, BranchState::Lost)])
    }

    pub fn client_rolls_back_unanswered(self) -> bool {
        self == Self::ClientRollsBackUnanswered
    }
}
