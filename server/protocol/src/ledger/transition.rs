//! The state machine of a transaction: what each command does in each state. [`next_action`] is total, so every pair of
//! state and command has a defined result.

use crate::{Answer, BranchNumber, Outcome, Refusal, Vote};

/// The state of a transaction when a command for it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnState {
    /// Neither open nor among the kept outcomes.
    Unknown(Admission),
    Active,
    Voting,
    /// One branch decides, and nothing else does.
    Delegated,
    /// The outcome is fixed; branches are still being settled.
    Decided(Outcome),
    /// Only the outcome is kept.
    Ended(Outcome),
}

/// Whether an unknown transaction may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Allowed,
    /// Its xid is older than the horizon: it may have been decided and forgotten.
    Expired,
    /// Its xid was created too far ahead of log time.
    Skewed {
        ahead_ms: u64,
        allowed_ms: u64,
    },
    /// The limit of open transactions is reached.
    Full {
        limit: u64,
    },
}

impl Admission {
    pub(super) fn refusal(self) -> Option<Refusal> {
        match self {
            Self::Allowed => None,
            Self::Expired => Some(Refusal::Expired),
            Self::Skewed { ahead_ms, allowed_ms } => Some(Refusal::Skewed { ahead_ms, allowed_ms }),
            Self::Full { limit } => Some(Refusal::Limit { what: "open transactions".to_owned(), limit }),
        }
    }
}

/// A command, reduced to what the state machine needs to know about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    Begin,
    Enlist(ListMatch),
    Prepare(ListMatch),
    /// `earlier` is the vote that the branch gave before.
    Vote {
        vote: Vote,
        is_registered: bool,
        earlier: Option<Vote>,
    },
    Abort,
    PresumeAbort,
    Settle,
    Conclude {
        committed: bool,
        is_delegate: bool,
    },
}

/// The branches of a command, compared with those that are registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListMatch {
    /// All are registered already. For Prepare on a closed list: it is the same list.
    Same,
    /// Some are new, and none conflicts.
    New,
    /// A number belongs to another branch already. For Prepare on a closed list: it is another list.
    Conflict,
    /// The transaction would have more branches than allowed.
    TooMany { limit: u64 },
    /// A resource has as many unsettled branches as allowed.
    ResourceFull { limit: u64 },
    /// The list contains a vote for a registered branch without that branch's credential.
    Forbidden { number: BranchNumber },
}

impl ListMatch {
    fn refusal(self) -> Option<Refusal> {
        let limit_reached = |what: &str, limit| Some(Refusal::Limit { what: what.to_owned(), limit });
        match self {
            Self::Same | Self::New => None,
            Self::Conflict => Some(Refusal::Mismatch),
            Self::TooMany { limit } => limit_reached("branches of one transaction", limit),
            Self::ResourceFull { limit } => limit_reached("unsettled branches at one resource", limit),
            Self::Forbidden { number } => Some(Refusal::Forbidden { number }),
        }
    }
}

/// What applying the command does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Open the transaction if it is unknown, and register the command's branches.
    Register,
    /// Open the transaction if it is unknown, register the branches, close the list and count the votes.
    CloseList,
    /// Record the vote and count the votes.
    RecordVote,
    /// Decide ABORTED.
    Abort,
    /// Decide ABORTED and refuse the command. A client that has prepared branches itself then finds the outcome
    /// recorded.
    AbortAndRefuse(Refusal),
    /// Mark branches as settled.
    RecordSettlement,
    /// Decide as the delegate did.
    AcceptConclusion,
    /// The branch voted after the decision: send it the outcome, even if it was sent before.
    ResendOutcome,
    /// The branch broke its promise to commit or to roll back as told. Operators have to know.
    ReportBrokenPromise,
    /// The command took effect before, or is too late to have any. It succeeds.
    NoChange,
    Refuse(Refusal),
}

impl Action {
    /// The answer to a command that changes nothing.
    pub(crate) fn into_answer(self) -> Answer {
        match self {
            Self::Refuse(refusal) => Err(refusal),
            Self::NoChange => Ok(()),
            action @ (Self::Register
            | Self::CloseList
            | Self::RecordVote
            | Self::Abort
            | Self::AbortAndRefuse(_)
            | Self::RecordSettlement
            | Self::AcceptConclusion
            | Self::ResendOutcome
            | Self::ReportBrokenPromise) => unreachable!("{action:?} does not result from this command"),
        }
    }
}

/// The transition table. The first row that matches applies.
pub(crate) fn next_action(state: TxnState, input: Input) -> Action {
    use Action::{
        Abort, AbortAndRefuse, AcceptConclusion, CloseList, NoChange, RecordSettlement, RecordVote, Refuse, Register,
        ReportBrokenPromise, ResendOutcome,
    };
    use Admission::{Allowed, Expired, Full, Skewed};
    use Outcome::{Aborted, Committed};
    use TxnState::{Active, Decided, Delegated, Ended, Unknown, Voting};

    match (state, input) {
        (Decided(_), Input::Settle) => RecordSettlement,
        (Unknown(_) | Active | Voting | Delegated | Ended(_), Input::Settle) => NoChange,

        (Unknown(Expired), _) => Refuse(Refusal::Expired),

        (Unknown(admission), Input::Begin) => admission.refusal().map_or(Register, Refuse),
        (Active | Voting | Delegated | Decided(_) | Ended(_), Input::Begin) => NoChange,

        (Unknown(admission), Input::Enlist(list)) => {
            admission.refusal().or_else(|| list.refusal()).map_or(Register, Refuse)
        }
        (Active | Voting | Delegated | Decided(_) | Ended(_), Input::Enlist(ListMatch::Same)) => NoChange,
        (Active, Input::Enlist(list)) => list.refusal().map_or(Register, Refuse),
        (Voting | Delegated | Decided(_) | Ended(_), Input::Enlist(_)) => Refuse(Refusal::Closed),

        (Unknown(admission @ (Skewed { .. } | Full { .. })), Input::Prepare(_)) => {
            admission.refusal().map_or(CloseList, AbortAndRefuse)
        }
        (Unknown(Allowed) | Active, Input::Prepare(list)) => match list.refusal() {
            None => CloseList,
            Some(limit @ Refusal::Limit { .. }) => AbortAndRefuse(limit),
            // The transaction goes on: the client that owns it must not lose it because of another client's call.
            Some(refusal) => Refuse(refusal),
        },
        // An aborted transaction stays aborted, whatever the list.
        (Decided(Aborted) | Ended(Aborted), Input::Prepare(_)) => NoChange,
        (Voting | Delegated | Decided(Committed) | Ended(Committed), Input::Prepare(ListMatch::Same)) => NoChange,
        (Voting | Delegated | Decided(Committed) | Ended(Committed), Input::Prepare(_)) => Refuse(Refusal::Mismatch),

        (Unknown(_), Input::Vote { .. }) => Refuse(Refusal::UnknownTransaction),
        (Active | Voting | Delegated, Input::Vote { is_registered: false, .. }) => Refuse(Refusal::UnknownBranch),
        // A refusal replaces an earlier vote. Otherwise the first vote counts.
        (Active | Voting, Input::Vote { vote: Vote::Refused, .. } | Input::Vote { earlier: None, .. }) => RecordVote,
        (Active | Voting, Input::Vote { earlier: Some(_), .. }) => NoChange,
        // The delegate may have committed already, so a promise that is broken now can only be reported.
        (Delegated, Input::Vote { vote: Vote::Refused, earlier: Some(Vote::Prepared), .. }) => ReportBrokenPromise,
        (Delegated, Input::Vote { .. }) => NoChange,
        (Decided(_) | Ended(_), Input::Vote { vote: Vote::Prepared, .. }) => ResendOutcome,
        (
            Decided(Committed) | Ended(Committed),
            Input::Vote { vote: Vote::Refused, earlier: Some(Vote::Prepared), .. },
        ) => ReportBrokenPromise,
        // A participant that lost its READ_ONLY vote, or that was never listed, answers REFUSED. It broke no promise.
        (Decided(_) | Ended(_), Input::Vote { vote: Vote::ReadOnly | Vote::Refused, .. }) => NoChange,

        (Unknown(_) | Active | Voting, Input::Abort) => Abort,
        (Delegated | Decided(_) | Ended(_), Input::Abort) => NoChange,

        (Unknown(_), Input::PresumeAbort) => Abort,
        (Active | Voting | Delegated | Decided(_) | Ended(_), Input::PresumeAbort) => NoChange,

        (Unknown(_), Input::Conclude { .. }) => Refuse(Refusal::UnknownTransaction),
        (Delegated, Input::Conclude { is_delegate: true, .. }) => AcceptConclusion,
        (Active | Voting | Delegated, Input::Conclude { .. }) => Refuse(Refusal::NotDelegated),
        // The outcomes differ if an operator decided without the delegate.
        (Decided(outcome) | Ended(outcome), Input::Conclude { committed, .. }) => {
            if committed == (outcome == Committed) { NoChange } else { ReportBrokenPromise }
        }
    }
}

#[cfg(test)]
mod tests;
