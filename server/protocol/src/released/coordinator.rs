//! The released coordinator, with its events and effects.

use bytes::Bytes;

use super::{Answer, Command, Refusal};
use crate::{
    Anomaly, Blocker, BranchId, BranchNumber, CallToken, Change, ClusterVersion, Conclusion, CoordinatorStats,
    Instance, Instruction, Key, Ledger, ListedBranch, LogTime, NewBranch, OperatorNote, Outcome, ProposalId, Reason,
    Recorded, ReplyWhen, Resolution, ResourceName, SagaPlan, SessionName, SessionRef, Settings, SettledItem,
    Settlement, StepOutput, StepResult, TenantName, Vote, Xid,
    internal::{self, Effect as LiveEffect, Event as LiveEvent, Reply as LiveReply, Request as LiveRequest},
};

/// The state of the leader's coordinator. It is deterministic: equal coordinators with equal ledgers return the same
/// effects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Coordinator(internal::Coordinator);

impl Coordinator {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Handles an event and returns what to do about it. `now` is the leader's log time.
    ///
    /// `ledger` must contain everything that `event` reports as applied.
    pub fn handle(&mut self, now: LogTime, event: Event, ledger: &Ledger) -> Vec<Effect> {
        self.0.handle(now, event.into_live(), ledger).into_iter().map(Effect::from_live).collect()
    }

    /// Whether this node leads, and has applied all earlier decisions.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.0.leads()
    }

    /// How much state it keeps.
    #[must_use]
    pub fn stats(&self) -> CoordinatorStats {
        self.0.stats()
    }

    /// The number of callers that disconnected before their proposal was answered.
    #[must_use]
    pub fn disconnected_callers(&self) -> usize {
        self.0.disconnected_callers()
    }

    /// Whether a call to the branch is under way, or will be repeated.
    #[must_use]
    pub fn is_called(&self, branch: BranchId) -> bool {
        self.0.is_called(branch)
    }

    /// Whether the branch was asked to vote or to decide, and its reply is still needed.
    #[must_use]
    pub fn awaits_vote(&self, branch: BranchId) -> bool {
        self.0.awaits_vote(branch)
    }

    /// Why a branch has not voted or is not settled yet; none if no attempt has failed.
    #[must_use]
    pub fn blocker(&self, branch: BranchId) -> Option<Blocker<'_>> {
        self.0.blocker(branch)
    }

    /// The number of frozen transactions that the backup knows, or whose branches have lately inquired at this node.
    #[must_use]
    pub fn frozen_count(&self, now: LogTime, ledger: &Ledger) -> u64 {
        self.0.frozen_count(now, ledger)
    }

    /// The results of a saga's steps that are not in the log yet.
    pub fn unrecorded_results(&self, xid: Xid) -> impl Iterator<Item = (BranchNumber, &[u8])> {
        self.0.unrecorded_results(xid)
    }

    /// Records that a participant has replied, if only with an error. Call it before [`Self::handle`] receives that reply.
    pub fn record_sign_of_life(&mut self, resource: &ResourceName) {
        self.0.record_sign_of_life(resource);
    }
}

/// A call of a client, a branch or an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Begin {
        xid: Xid,
        timeout_ms: u64,
        key: Option<Key>,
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
        vote_timeout_ms: u64,
        delegate: Option<BranchNumber>,
        session: Option<SessionRef>,
        tenant: Option<TenantName>,
    },
    Submit {
        xid: Xid,
        plan: SagaPlan,
        tenant: Option<TenantName>,
        reply_when: ReplyWhen,
    },
    Await {
        xid: Xid,
        reply_when: ReplyWhen,
    },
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
    ReportSettled {
        xid: Xid,
        branches: Vec<(BranchNumber, Settlement)>,
    },
    Inquire {
        branch: BranchId,
        held_ms: u64,
    },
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
    Audit {
        note: OperatorNote,
        action: String,
    },
}

/// An event that the coordinator reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    BecameLeader,
    LostLeadership,
    Request { token: CallToken, request: Request },
    CallerDisconnected { token: CallToken, xid: Option<Xid> },
    Applied { changes: Vec<Change> },
    ProposalApplied { proposal: ProposalId, answers: Vec<Answer> },
    ProposalInterrupted { proposal: ProposalId },
    Voted { branch: BranchId, vote: Vote, reason: Option<Reason>, output: StepOutput },
    PrepareFailed { branch: BranchId, error: String },
    Concluded { branch: BranchId, conclusion: Conclusion },
    Acknowledged { branch: BranchId, settlement: Settlement },
    OutcomeNotDelivered { branch: BranchId, error: String },
    ParticipantConnected { resource: ResourceName },
    TimerFired,
}

/// An action for the server to perform. Effects may be performed in any order, and concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Propose {
        proposal: ProposalId,
        commands: Vec<Command>,
    },
    ProposeLater {
        item: SettledItem,
    },
    Prepare {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        within_ms: u64,
        results: Option<Vec<StepResult>>,
    },
    RequestDecision {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        fence: bool,
        results: Vec<StepResult>,
    },
    SettleByHand {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
    },
    RunRetriable {
        branch: BranchId,
        resource: ResourceName,
        payload: Bytes,
        results: Vec<StepResult>,
    },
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
    WakeAt(LogTime),
    Report(Anomaly),
}

/// The reply to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Decided { xid: Xid, outcome: Recorded<Outcome> },
    Done { xid: Xid },
    Instruction { branch: BranchId, order: Instruction },
    Session { epoch: u64 },
    Recorded,
    Refused(Refusal),
    Interrupted,
    NotLeader,
}

impl Request {
    fn into_live(self) -> LiveRequest {
        match self {
            Self::Begin { xid, timeout_ms, key, session, tenant } => {
                LiveRequest::Begin { xid, timeout_ms, key, claim: crate::internal::Claim::default(), session, tenant }
            }
            Self::Enlist { xid, branches, timeout_ms, tenant } => {
                LiveRequest::Enlist { xid, branches, timeout_ms, tenant }
            }
            Self::Commit { xid, branches, vote_timeout_ms, delegate, session, tenant } => {
                LiveRequest::Commit { xid, branches, vote_timeout_ms, delegate, session, tenant }
            }
            Self::Submit { xid, plan, tenant, reply_when } => {
                LiveRequest::Submit { xid, plan, tenant, keep_aborted: false, notes: Vec::new(), reply_when }
            }
            Self::Await { xid, reply_when } => LiveRequest::Await { xid, reply_when },
            Self::Rollback { xid, reason } => LiveRequest::Rollback { xid, reason },
            Self::Vote { branch, vote, reason, output } => LiveRequest::Vote { branch, vote, reason, output },
            Self::ReportSettled { xid, branches } => LiveRequest::ReportSettled { xid, branches },
            Self::Inquire { branch, held_ms } => LiveRequest::Inquire { branch, held_ms },
            Self::OpenSession { name, instance } => LiveRequest::OpenSession { name, instance },
            Self::Resolve { xid, resolution, note, force } => LiveRequest::Resolve { xid, resolution, note, force },
            Self::Retry { xid } => LiveRequest::Retry { xid },
            Self::Forget { xid, note, force } => LiveRequest::Forget { xid, note, force },
            Self::ChangeSettings { based_on, settings, note, summary } => {
                LiveRequest::ChangeSettings { based_on, settings, note, summary }
            }
            Self::Audit { note, action } => LiveRequest::Audit { note, action },
        }
    }
}

impl Event {
    fn into_live(self) -> LiveEvent {
        match self {
            Self::BecameLeader => LiveEvent::BecameLeader,
            Self::LostLeadership => LiveEvent::LostLeadership,
            Self::Request { token, request } => LiveEvent::Request { token, request: request.into_live() },
            Self::CallerDisconnected { token, xid } => LiveEvent::CallerDisconnected { token, xid },
            Self::Applied { changes } => LiveEvent::Applied { changes },
            Self::ProposalApplied { proposal, answers } => {
                let answers = answers.into_iter().map(|answer| answer.map_err(Refusal::into_live)).collect();
                LiveEvent::ProposalApplied { proposal, answers }
            }
            Self::ProposalInterrupted { proposal } => LiveEvent::ProposalInterrupted { proposal },
            Self::Voted { branch, vote, reason, output } => LiveEvent::Voted { branch, vote, reason, output },
            Self::PrepareFailed { branch, error } => LiveEvent::PrepareFailed { branch, error },
            Self::Concluded { branch, conclusion } => LiveEvent::Concluded { branch, conclusion },
            Self::Acknowledged { branch, settlement } => LiveEvent::Acknowledged { branch, settlement },
            Self::OutcomeNotDelivered { branch, error } => LiveEvent::OutcomeNotDelivered { branch, error },
            Self::ParticipantConnected { resource } => LiveEvent::ParticipantConnected { resource },
            Self::TimerFired => LiveEvent::TimerFired,
        }
    }
}

impl Effect {
    fn from_live(effect: LiveEffect) -> Self {
        match effect {
            // Released events lead only to commands that format 4 has.
            LiveEffect::Propose { proposal, commands } => {
                let entry = internal::Entry { at: LogTime::default(), commands };
                let stored = internal::VersionedEntry::new(ClusterVersion::V4, entry).split();
                Self::Propose { proposal, commands: stored.entry.commands }
            }
            LiveEffect::ProposeLater { item } => Self::ProposeLater { item },
            LiveEffect::Prepare { branch, resource, payload, within_ms, results } => {
                Self::Prepare { branch, resource, payload, within_ms, results }
            }
            LiveEffect::RequestDecision { branch, resource, payload, fence, results } => {
                Self::RequestDecision { branch, resource, payload, fence, results }
            }
            LiveEffect::SettleByHand { branch, resource, payload } => Self::SettleByHand { branch, resource, payload },
            LiveEffect::RunRetriable { branch, resource, payload, results } => {
                Self::RunRetriable { branch, resource, payload, results }
            }
            LiveEffect::SendOutcome { branch, resource, payload, outcome } => {
                Self::SendOutcome { branch, resource, payload, outcome }
            }
            LiveEffect::Reply { token, reply } => Self::Reply { token, reply: Reply::from_live(reply) },
            LiveEffect::WakeAt(at) => Self::WakeAt(at),
            LiveEffect::Report(anomaly) => Self::Report(anomaly),
        }
    }
}

impl Reply {
    fn from_live(reply: LiveReply) -> Self {
        match reply {
            LiveReply::Decided { xid, outcome } => Self::Decided { xid, outcome },
            LiveReply::Done { xid } => Self::Done { xid },
            LiveReply::Instruction { branch, order } => Self::Instruction { branch, order },
            LiveReply::Session { epoch } => Self::Session { epoch },
            LiveReply::Recorded => Self::Recorded,
            LiveReply::Refused(refusal) => Self::Refused(Refusal::from_live(refusal)),
            LiveReply::Interrupted => Self::Interrupted,
            LiveReply::NotLeader => Self::NotLeader,
        }
    }
}
