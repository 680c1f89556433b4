//! The coordinator's inputs (events) and outputs (effects).

use bytes::Bytes;

use crate::{
    Answer, BranchId, BranchNumber, Change, Claim, Command, Conclusion, ErrorKind, Fact, Instance, Instruction, Key,
    ListedBranch, NewBranch, OperatorNote, Origin, Outcome, Reason, Recorded, Refusal, Resolution, ResourceName,
    SagaPlan, SessionName, SessionRef, Settings, SettledItem, Settlement, StepNote, StepOutput, StepResult, TenantName,
    Vote, Xid,
};

/// Identifies a waiting call. The server creates it, receives it back with the reply, and never uses it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallToken(pub u64);

/// Identifies a proposal, to match the answers of its commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// A call of a client, a branch or an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Begin {
        xid: Xid,
        timeout_ms: u64,
        key: Option<Key>,
        /// Dropped before cluster version 9.
        claim: Claim,
        session: Option<SessionRef>,
        tenant: Option<TenantName>,
    },
    Enlist {
        xid: Xid,
        branches: Vec<NewBranch>,
        timeout_ms: u64,
        tenant: Option<TenantName>,
    },
    Commit {
        xid: Xid,
        branches: Vec<ListedBranch>,
        /// Of the votes among the branches, as far as they are known.
        origins: Vec<Origin>,
        vote_timeout_ms: u64,
        /// The branch that decides once all others have promised.
        delegate: Option<BranchNumber>,
        session: Option<SessionRef>,
        tenant: Option<TenantName>,
    },
    /// Runs a saga.
    Submit {
        xid: Xid,
        plan: SagaPlan,
        tenant: Option<TenantName>,
        /// The saga keeps its key after ABORTED too.
        keep_aborted: bool,
        notes: Vec<(BranchNumber, StepNote)>,
        reply_when: ReplyWhen,
    },
    /// Waits for a saga that another call has submitted.
    Await {
        xid: Xid,
        reply_when: ReplyWhen,
    },
    /// Aborts a transaction. If the pivot of a saga is deciding, the reply waits for its decision.
    Rollback {
        xid: Xid,
        reason: Reason,
    },
    Vote {
        branch: BranchId,
        vote: Vote,
        reason: Option<Reason>,
        output: StepOutput,
    },
    /// The client reports branches that it settled itself. Best effort: if the report is lost, the coordinator sends
    /// the outcome again.
    ReportSettled {
        xid: Xid,
        branches: Vec<(BranchNumber, Settlement)>,
    },
    /// A branch asks for its outcome. `held_ms` is how long it has been prepared.
    Inquire {
        branch: BranchId,
        held_ms: u64,
    },
    /// The reply is sent when all transactions of the instance's predecessors are decided.
    OpenSession {
        name: SessionName,
        instance: Instance,
    },
    Resolve {
        xid: Xid,
        resolution: Resolution,
        note: OperatorNote,
        force: bool,
    },
    /// Calls the participants that the transaction waits for now, in the place of their next scheduled attempt.
    Retry {
        xid: Xid,
    },
    Forget {
        xid: Xid,
        note: OperatorNote,
        force: bool,
    },
    ChangeSettings {
        based_on: u64,
        settings: Box<Settings>,
        note: OperatorNote,
        summary: String,
    },
    /// Records an action that is not in the log otherwise.
    Audit {
        note: OperatorNote,
        action: String,
        fact: Option<Fact>,
    },
    /// Records that a branch's commit failed with an error that may mean a rollback.
    Doubt {
        branch: BranchId,
        error: String,
    },
    /// Records notes on steps. Without any, the reply shows that this node still leads.
    Note {
        xid: Xid,
        notes: Vec<(BranchNumber, StepNote)>,
    },
}

/// When the client of a saga gets its reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplyWhen {
    /// When the outcome is recorded.
    #[default]
    Decided,
    /// When the steps are in the log, before they run.
    Submitted,
    /// When everything is done or undone.
    Ended,
}

/// Why an attempt has no result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallFailure {
    pub kind: ErrorKind,
    /// For people.
    pub text: String,
}

impl CallFailure {
    /// A failure that has no kind of its own.
    pub fn other(text: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Other, text: text.into() }
    }
}

/// An event that the coordinator reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node became the leader, and has applied an entry of its own term, so the ledger contains all earlier
    /// decisions.
    BecameLeader,
    /// This node lost leadership.
    LostLeadership,
    Request {
        token: CallToken,
        request: Request,
    },
    /// A client disconnected before its reply was sent. `xid` is the transaction that it asked to commit, if any.
    CallerDisconnected {
        token: CallToken,
        xid: Option<Xid>,
    },
    /// An entry was applied, whichever node proposed it. This event precedes the answers to the entry's proposals.
    Applied {
        changes: Vec<Change>,
    },
    /// The answers to a proposal's commands.
    ProposalApplied {
        proposal: ProposalId,
        answers: Vec<Answer>,
    },
    /// A proposal failed, and may or may not be in the log.
    ProposalInterrupted {
        proposal: ProposalId,
    },
    /// A participant answered prepare, or has done a step of a saga.
    Voted {
        branch: BranchId,
        vote: Vote,
        reason: Option<Reason>,
        output: StepOutput,
    },
    /// A call to prepare or to decide failed.
    PrepareFailed {
        branch: BranchId,
        error: CallFailure,
    },
    /// The delegate has decided.
    Concluded {
        branch: BranchId,
        conclusion: Conclusion,
    },
    /// A participant applied its outcome.
    Acknowledged {
        branch: BranchId,
        settlement: Settlement,
    },
    /// A call to commit or to roll back failed.
    OutcomeNotDelivered {
        branch: BranchId,
        error: CallFailure,
    },
    /// A step or an undo has had no reply yet from a participant that is alive. The coordinator treats it as
    /// [`Event::OutcomeNotDelivered`] if the call follows the decision, and otherwise as [`Event::PrepareFailed`].
    StillRunning {
        branch: BranchId,
        follows_decision: bool,
        error: CallFailure,
    },
    /// A participant connected. It may have been unreachable before.
    ParticipantConnected {
        resource: ResourceName,
    },
    /// The time of the last [`Effect::WakeAt`] has come.
    TimerFired,
}

/// An action for the server to perform. Effects may be performed in any order, and concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Propose the commands in one entry, and return the answers as an [`Event::ProposalApplied`].
    Propose {
        proposal: ProposalId,
        commands: Vec<Command>,
    },
    /// Add this settlement to the next entry, or propose it alone after a short time. No call waits for it.
    ProposeLater {
        item: SettledItem,
    },
    /// Ask a branch to prepare.
    Prepare {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        within_ms: u64,
        /// Present for a step of a saga, which takes effect at once: the results of the steps before it.
        results: Option<Vec<StepResult>>,
    },
    /// Ask the delegate to commit. With `fence`: ask whether it has committed, and if not, make sure that it never
    /// does. The result is [`Event::Concluded`] or [`Event::PrepareFailed`].
    RequestDecision {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        fence: bool,
        /// The results of a saga's steps.
        results: Vec<StepResult>,
    },
    /// Tell the participant of a step that people did or undid it, so that it never runs. The result is
    /// [`Event::Acknowledged`] or [`Event::OutcomeNotDelivered`].
    SettleByHand {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
    },
    /// Run a retriable step of a committed saga. The result is [`Event::Acknowledged`] or
    /// [`Event::OutcomeNotDelivered`].
    RunRetriable {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        results: Vec<StepResult>,
    },
    /// Send a branch its outcome.
    SendOutcome {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        outcome: Recorded<Outcome>,
    },
    Reply {
        token: CallToken,
        reply: Reply,
    },
    /// Send [`Event::TimerFired`] at this log time. Replaces any earlier request.
    WakeAt(crate::LogTime),
    /// Log an anomaly for operators.
    Report(Anomaly),
}

/// The reply to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The transaction is decided.
    Decided {
        xid: Xid,
        outcome: Recorded<Outcome>,
    },
    /// The call took effect, now or earlier. The transaction's status is in the ledger.
    Done {
        xid: Xid,
    },
    /// What the branch has to do.
    Instruction {
        branch: BranchId,
        order: Instruction,
    },
    /// The session is open in this epoch.
    Session {
        epoch: u64,
    },
    /// The settings are as requested, or the action is recorded.
    Recorded,
    Refused(Refusal),
    /// The result is unknown: the command may or may not be in the log. The client has to ask again.
    Interrupted,
    NotLeader,
}

/// An anomaly that operators should know about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// A branch refused after it had promised, or after COMMITTED.
    PromiseBroken(BranchId),
    /// A branch ended without or against the outcome.
    Heuristic { branch: BranchId, settlement: Settlement },
    /// A branch that is not in the closed list inquired or voted.
    Unlisted { xid: Xid, number: BranchNumber },
}
