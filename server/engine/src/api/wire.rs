//! Conversions between the messages of the API and the types of the protocol.

use verdict_client::wire::{FromWire as _, ToWire as _};
use verdict_proto::v1;
use verdict_protocol::{
    Blocker, Branch, BranchId, ClientVote, Coordinator, Credential, ErrorKind, Instance, Instruction, Key, Ledger,
    ListedBranch, LogTime, NewBranch, OpenTransaction, OperatorNote, Outcome, Parking, Recorded, Resolution,
    ResourceKind, ResourceName, Rules, SessionName, SessionRef, Settlement, State, Step, StepKind, StepNotes,
    Transition, Xid,
};

use super::call::Call;
use crate::group::{EntryEvents, Group};

/// Why a request is invalid: the field, and what it may be.
pub(crate) type Invalid = String;

pub(crate) fn xid(wire: &[u8]) -> Result<Xid, Invalid> {
    Xid::from_slice(wire).map_err(|error| error.to_string())
}

pub(crate) fn branch_id(wire: Option<v1::BranchId>) -> Result<BranchId, Invalid> {
    BranchId::from_wire(wire).map_err(|error| error.to_string())
}

/// Whether the bytes are the credential of this branch.
pub(crate) fn is_credential(group: &Group, branch: BranchId, bytes: &[u8]) -> bool {
    let credential = Credential::from_slice(bytes);
    credential.is_some_and(|credential| group.admits(branch, &credential))
}

pub(crate) fn settlement(wire: i32) -> Result<Settlement, Invalid> {
    Settlement::from_wire(wire).map_err(|error| error.to_string())
}

/// Branches to enlist. They must not have votes.
pub(super) fn new_branches(api: &Call<'_>, xid: Xid, wire: Vec<v1::Branch>) -> Result<Vec<NewBranch>, Invalid> {
    listed_branches(api, xid, wire)?
        .into_iter()
        .map(|listed| match listed.vote {
            None => Ok(listed.branch),
            Some(_) => Err(format!("branch {} brings a vote: votes go with Commit or Vote", listed.branch.number)),
        })
        .collect()
}

/// The list of branches of a commit.
pub(super) fn listed_branches(api: &Call<'_>, xid: Xid, wire: Vec<v1::Branch>) -> Result<Vec<ListedBranch>, Invalid> {
    wire.into_iter()
        .map(|branch| {
            let number = branch.number;
            let credential = branch.credential.clone();
            let may_be_prepared = branch.may_be_prepared;
            let branch =
                verdict_client::Branch::from_wire(branch).map_err(|error| format!("branch {number}: {error}"))?;
            if branch.payload.len() > Rules::MAX_PAYLOAD {
                let (len, max) = (branch.payload.len(), Rules::MAX_PAYLOAD);
                return Err(format!("branch {number}: the payload has {len} bytes, at most {max} are taken"));
            }
            api.check_use(xid, &branch.resource).map_err(|problem| format!("branch {number}: {problem}"))?;
            if let Some(kind) = ResourceKind::of(&branch.resource, &api.settings())
                .filter(|it| it.is_built_in())
                .map(ResourceKind::name)
            {
                return Err(format!(
                    "branch {number}: {} is a {kind} resource, which only sagas can use",
                    branch.resource
                ));
            }
            let vote = branch.vote.map(|voted| {
                let proven = is_credential(&api.group, BranchId { xid, number }, &credential);
                ClientVote { vote: voted.vote, reason: voted.reason, proven, may_be_prepared }
            });
            Ok(ListedBranch { branch: NewBranch { number, resource: branch.resource, payload: branch.payload }, vote })
        })
        .collect()
}

pub(crate) fn key(wire: String) -> Result<Option<Key>, Invalid> {
    if wire.is_empty() { Ok(None) } else { Key::try_from(wire).map(Some).map_err(|error| format!("key: {error}")) }
}

pub(crate) fn session(wire: Option<v1::SessionRef>) -> Result<Option<SessionRef>, Invalid> {
    let parse = |v1::SessionRef { name, epoch }| {
        let name = SessionName::try_from(name).map_err(|error| format!("session: {error}"))?;
        Ok(SessionRef { name, epoch })
    };
    wire.map(parse).transpose()
}

pub(crate) fn instance(wire: &[u8]) -> Result<Instance, Invalid> {
    wire.try_into().map(Instance).map_err(|_| format!("instance: it is 16 random bytes, this has {}", wire.len()))
}

/// The status of a transaction, from the ledger and the leader's coordinator. If the ledger has forgotten the outcome,
/// `known_outcome` replaces it.
pub(crate) fn transaction_status(
    ledger: &Ledger,
    coordinator: &Coordinator,
    now: LogTime,
    xid: Xid,
    known_outcome: Option<Recorded<Outcome>>,
) -> v1::TransactionStatus {
    let mut status = ledger.status(xid);
    if let Some(outcome) = known_outcome.filter(|_| status.outcome.is_none()) {
        (status.state, status.outcome) = (State::Ended, Some(outcome));
    }
    let branches = status.transaction.into_iter().flat_map(|open| &open.branches);
    let saga = status.transaction.and_then(|open| open.saga.as_ref());
    let result = |(number, value): (u32, Vec<u8>)| {
        let branch = status.transaction.and_then(|open| open.branches.get(&number));
        let resource = branch.map_or_else(String::new, |branch| branch.resource.clone().into());
        v1::StepResult { number, resource, value: value.into() }
    };
    v1::TransactionStatus {
        xid: xid.to_wire(),
        state: state(status.state).into(),
        outcome: outcome(status.outcome).into(),
        reason: status.reason.cloned().map(verdict_client::wire::ToWire::to_wire),
        branches: branches
            .map(|(number, branch)| {
                let id = BranchId { xid, number: *number };
                let mut status = branch_status(*number, branch, coordinator.blocker(id), now);
                if let Some(error) = ledger.doubt(id).filter(|_| branch.settlement == Some(Settlement::HeuristicHazard))
                {
                    error.clone_into(&mut status.last_error);
                    status.set_error_kind(ErrorKind::Other.to_wire());
                }
                if let Some(skip) = StepNotes::in_ledger(ledger, id).skip {
                    skip.name().clone_into(&mut status.last_error);
                    status.set_error_kind(skip.error_kind().to_wire());
                } else if let Some(parking) = Parking::of(ledger, id) {
                    (status.last_error, status.next_attempt_ms) = (crate::group::parking::describe(parking), 0);
                    status.set_error_kind(ErrorKind::Parked.to_wire());
                }
                v1::BranchStatus {
                    kind: saga.map_or(StepKind::Step, |saga| saga.kind(*number)).to_wire().into(),
                    called: coordinator.is_called(id),
                    by_hand: saga.is_some_and(|saga| saga.is_by_hand(*number)),
                    ..status
                }
            })
            .collect(),
        log_index: status.outcome.map_or(0, |outcome| outcome.index()),
        age_ms: status.transaction.map_or(0, |open| age_ms(open, now)),
        words: status
            .transaction
            .into_iter()
            .flat_map(|open| &open.notes)
            .map(operator_note_status)
            .chain(frozen_note(ledger, xid))
            .collect(),
        credentials: Vec::new(),
        results: ledger.results(xid).into_iter().map(result).collect(),
        saga: saga.is_some(),
        results_dropped: ledger.has_dropped_results(xid),
        frozen: ledger.is_frozen(xid),
        lock_wait: String::new(),
    }
}

/// Marks a frozen transaction in a way that every client and page shows.
fn frozen_note(ledger: &Ledger, xid: Xid) -> Option<v1::OperatorNote> {
    ledger.is_frozen(xid).then(|| v1::OperatorNote {
        who: "restore".to_owned(),
        why: "FROZEN until `verdict tx thaw` decides it".to_owned(),
        at_ms: ledger.incarnation() / 1_000,
    })
}

fn operator_note_status((at, note): &(LogTime, OperatorNote)) -> v1::OperatorNote {
    v1::OperatorNote { at_ms: at.as_millis(), ..note.clone().to_wire() }
}

/// An operator's note. Neither text may be empty or too long.
pub(crate) fn operator_note(wire: Option<v1::OperatorNote>) -> Result<OperatorNote, Invalid> {
    let v1::OperatorNote { who, why, .. } = wire.unwrap_or_default();
    for (field, text) in [("the name of the operator", &who), ("the reason", &why)] {
        if text.trim().is_empty() {
            return Err(format!("{field} is empty: say who does this and why; it is kept with the transaction"));
        }
        if text.len() > OperatorNote::MAX_TEXT {
            return Err(format!("{field} has {} bytes, at most {} are kept", text.len(), OperatorNote::MAX_TEXT));
        }
    }
    Ok(OperatorNote { who, why })
}

pub(crate) fn resolution(wire: Option<v1::resolve_request::Resolution>) -> Result<Resolution, Invalid> {
    use v1::resolve_request::Resolution as Wire;
    let parsed = match wire {
        Some(Wire::Outcome(outcome)) => Outcome::from_wire(outcome).map(Resolution::Decide),
        Some(Wire::Branch(v1::BranchSettlement { number, settlement })) => {
            Settlement::from_wire(settlement).map(|settlement| Resolution::Settle { number, settlement })
        }
        None => return Err("resolution is missing: name an outcome, or a branch and how it ended".to_owned()),
    };
    parsed.map_err(|error| error.to_string())
}

/// The age of a transaction by the leader's clock. The last applied entry may be hours old on a quiet cluster.
pub(crate) fn age_ms(open: &OpenTransaction, now: LogTime) -> u64 {
    now.since(open.began_at)
}

pub(crate) fn state(state: State) -> v1::State {
    match state {
        State::Active => v1::State::Active,
        State::Voting => v1::State::Voting,
        State::Delegated => v1::State::Delegated,
        State::Decided => v1::State::Decided,
        State::Ended => v1::State::Ended,
        State::Expired => v1::State::Expired,
        State::Unknown => v1::State::Unknown,
    }
}

/// This is the only conversion of an outcome to a message, and it accepts only outcomes that the log has recorded.
pub(super) fn outcome(outcome: Option<Recorded<Outcome>>) -> v1::Outcome {
    outcome.map_or(v1::Outcome::Unspecified, |outcome| outcome.value().to_wire())
}

fn branch_status(number: u32, branch: &Branch, blocker: Option<Blocker<'_>>, now: LogTime) -> v1::BranchStatus {
    v1::BranchStatus {
        number,
        resource: branch.resource.clone().into(),
        vote: branch.vote.map_or(v1::Vote::Unspecified, |vote| vote.to_wire()).into(),
        reason: branch.reason.clone().map(verdict_client::wire::ToWire::to_wire),
        settlement: branch.settlement.map_or(v1::Settlement::Unspecified, |done| done.to_wire()).into(),
        last_error: blocker.map(|blocker| blocker.error.text.clone()).unwrap_or_default(),
        error_kind: blocker.map_or(0, |blocker| blocker.error.kind.to_wire().into()),
        failed_attempts: blocker.map_or(0, |blocker| blocker.failed),
        next_attempt_ms: blocker.and_then(|blocker| blocker.next_attempt_at).map_or(0, |at| at.since(now)),
        ..v1::BranchStatus::default()
    }
}

/// What a branch has to do.
pub(crate) fn instruction(
    instruction: Instruction,
    retry_after_ms: u64,
    stamp: Option<v1::Stamp>,
) -> v1::BranchInstruction {
    use v1::branch_instruction::Instruction as Wire;
    let (instruction, retry_after_ms) = match instruction {
        Instruction::Wait => (Wire::Wait, retry_after_ms),
        Instruction::Commit(_) => (Wire::Commit, 0),
        Instruction::Rollback(_) | Instruction::RollbackUnlisted => (Wire::Rollback, 0),
    };
    v1::BranchInstruction { instruction: instruction.into(), retry_after_ms, stamp }
}

/// Selects the transitions that a watcher receives.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchFilter {
    xid: Option<Xid>,
    resource: Option<ResourceName>,
    outcome: Option<Outcome>,
}

impl WatchFilter {
    pub(crate) fn from_wire(wire: Option<v1::WatchFilter>) -> Result<Self, Invalid> {
        let v1::WatchFilter { xid, resource, outcome } = wire.unwrap_or_default();
        let xid = (!xid.is_empty()).then(|| self::xid(&xid)).transpose()?;
        let resource = (!resource.is_empty()).then(|| ResourceName::try_from(resource)).transpose();
        let resource = resource.map_err(|error| format!("filter.resource: {error}"))?;
        let outcome = Option::<Outcome>::from_wire(outcome).map_err(|error| format!("filter: {error}"))?;
        Ok(Self { xid, resource, outcome })
    }

    pub(crate) fn matches(&self, transition: &Transition) -> bool {
        let decided = match &transition.step {
            Step::Decided { outcome, .. } => Some(outcome.value()),
            Step::Begun
            | Step::Voting
            | Step::Delegated { .. }
            | Step::Settled { .. }
            | Step::PromiseBroken { .. }
            | Step::Refused { .. }
            | Step::Ended => None,
        };
        self.xid.is_none_or(|xid| xid == transition.xid)
            && self.resource.as_ref().is_none_or(|resource| transition.resources.contains(resource))
            && self.outcome.is_none_or(|outcome| decided == Some(outcome))
    }
}

pub(crate) fn transition(EntryEvents { at, position, .. }: &EntryEvents, transition: &Transition) -> v1::Transition {
    use v1::transition::Step as Wire;
    let mut wire = v1::Transition {
        xid: transition.xid.to_wire(),
        at_ms: at.as_millis(),
        saga: transition.saga,
        term: position.term,
        resources: transition.resources.iter().cloned().map(String::from).collect(),
        ..v1::Transition::default()
    };
    let step = match &transition.step {
        Step::Begun => Wire::Begun,
        Step::Voting => Wire::Voting,
        Step::Delegated { branch } => {
            wire.branch = *branch;
            Wire::Delegated
        }
        Step::Refused { branch, reason } => {
            (wire.branch, wire.reason) = (*branch, reason.clone().map(verdict_client::wire::ToWire::to_wire));
            Wire::Refused
        }
        Step::Decided { outcome: decided, reason } => {
            wire.outcome = outcome(Some(*decided)).into();
            wire.reason = reason.clone().map(verdict_client::wire::ToWire::to_wire);
            Wire::Decided
        }
        Step::Settled { branch, settlement } => {
            (wire.branch, wire.settlement) = (*branch, settlement.to_wire().into());
            Wire::Settled
        }
        Step::PromiseBroken { branch } => {
            wire.branch = *branch;
            Wire::PromiseBroken
        }
        Step::Ended => Wire::Ended,
    };
    wire.set_step(step);
    wire
}
