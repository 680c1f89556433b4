//! The contents of the replicated log: entries of commands, and the answers that result from applying them.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{
    BranchId, BranchNumber, ClusterId, ClusterVersion, Conclusion, Fact, Fingerprint, Instance, Key, KnownIdentity,
    Limit, LogTime, LossRecord, OperatorNote, Origin, PlannedStep, Reason, Remark, Resolution, ResourceName,
    RestoreStage, SagaPlan, Secret, ServerRecord, SessionName, SessionRef, Settings, Settlement, StepOutput,
    TenantName, Thaw, Timeouts, Vote, Xid, formats::codec,
};

/// A change of the ledger. It takes effect when it is applied, and not before. `formats/codec.rs` gives each its place in
/// the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sets the cluster's id, secret and settings: the first entry of a cluster. If it is repeated, it changes nothing.
    InitCluster { cluster: ClusterId, secret: Secret, settings: Settings },
    /// Begins a transaction. It is aborted unless a client asks to commit it within `timeout_ms`. Refused if another
    /// transaction holds the idempotency key.
    Begin { xid: Xid, timeout_ms: u64, key: Option<Key>, session: Option<SessionRef>, tenant: Option<TenantName> },
    /// Registers branches. Begins the transaction if it is unknown.
    Enlist { xid: Xid, branches: Vec<NewBranch>, timeout_ms: u64, tenant: Option<TenantName> },
    /// Closes the list of branches: those registered before and those listed here. Votes in the list are recorded with
    /// it. If there is a `delegate`, that branch decides once all others have promised.
    Prepare {
        xid: Xid,
        branches: Vec<ListedBranch>,
        vote_timeout_ms: u64,
        delegate: Option<BranchNumber>,
        session: Option<SessionRef>,
        tenant: Option<TenantName>,
    },
    /// Aborts a transaction whose list is not closed, if a branch was prepared on a server that has been replaced. It stands
    /// before the `Prepare` with those votes, so that no record of a server comes between the two. It needs cluster version 9.
    CheckOrigins { xid: Xid, origins: Vec<Origin> },
    /// Begins a saga: registers its steps and closes the list. Refused if another transaction holds its key. With
    /// `keep_aborted`, which needs cluster version 5, the saga keeps its key after ABORTED too.
    Submit { xid: Xid, plan: SagaPlan, tenant: Option<TenantName>, keep_aborted: bool },
    /// Records a branch's vote, or that a step of a saga is done. Never begins a transaction.
    Vote { branch: BranchId, vote: Vote, reason: Option<Reason>, output: StepOutput },
    /// Aborts the transaction, unless it is decided or the decision is delegated.
    Abort { xid: Xid, reason: Reason },
    /// Aborts the transaction only if it is unknown.
    PresumeAbort { xid: Xid },
    /// Aborts the transaction of a prepared branch whose application sends no holds, if it is unknown, or ACTIVE without this
    /// branch. It needs cluster version 6 and an entry of its own.
    AbortAbandoned { branch: BranchId },
    /// Records that branches have applied the outcome.
    Settled { items: Vec<SettledItem> },
    /// Opens a session for an instance of a client. If another instance had it, the epoch is incremented, and
    /// transactions that the other one has not asked to commit are aborted.
    OpenSession { name: SessionName, instance: Instance },
    /// Records what the delegate has decided.
    Conclude { branch: BranchId, conclusion: Conclusion },
    /// Resolves a transaction or a branch by hand. Whatever may break atomicity needs `force`.
    ///
    /// With `seen`, it is refused with [`Refusal::Mismatch`] if the transaction is in another state, unless it repeats a
    /// decision that took effect. That needs cluster version 5 and an entry of its own.
    Resolve { xid: Xid, resolution: Resolution, note: OperatorNote, force: bool, seen: Option<Fingerprint> },
    /// Removes a decided transaction that an operator has seen.
    Forget { xid: Xid, note: OperatorNote, force: bool },
    /// Records how far the clocks of the majority are ahead of log time; negative if they are behind.
    RecordClockOffset { offset_ms: i64 },
    /// Replaces the cluster's settings if their version is still `based_on`. `summary` lists the changes, for people.
    ChangeSettings { based_on: u64, settings: Settings, note: OperatorNote, summary: String },
    /// Records an action of an operator or admin that is not in the log otherwise. An entry for a cluster version before 9
    /// is encoded without the fact.
    Audit { note: OperatorNote, action: String, fact: Option<Fact> },
    /// Takes a restore to its next stage. [`Ledger::check_stage`](crate::Ledger::check_stage) explains a refusal. It needs
    /// cluster version 5 and an entry of its own.
    AdvanceRestore { stage: RestoreStage, note: OperatorNote, summary: String },
    /// Decides a frozen transaction. [`Ledger::check_thaw`](crate::Ledger::check_thaw) explains a refusal. It needs cluster
    /// version 5 and an entry of its own.
    Thaw(Thaw),
    /// Records what the leader has found in a database. It needs cluster version 7 and an entry of its own.
    RecordIdentity { resource: ResourceName, identity: KnownIdentity },
    /// Records the server of a database, and what a change of it has lost. It needs cluster version 8 and an entry of its own.
    RecordServer(Box<ServerRecord>),
    /// Records what a resource has lost, a repair, or what shows a later loss. It needs cluster version 9 and an entry of its own.
    RecordLoss(Box<LossRecord>),
    /// Raises the cluster version to the format of its entry. A program that does not support the version cannot decode the
    /// entry, and stops there. A cluster of version 1 takes its resources and timeouts from `configured`.
    SetVersion { note: OperatorNote, configured: Option<(BTreeMap<ResourceName, String>, Timeouts)> },
    /// Adds a remark to an open transaction. It takes effect before the other commands of its entry, which may begin or end
    /// the transaction. An entry for a cluster version before 5 is encoded without it.
    Remark { xid: Xid, remark: Remark },
}

/// What other modules need to know of a command.
#[derive(Clone, Copy)]
pub(crate) struct Properties {
    pub(crate) first_version: ClusterVersion,
    /// Whether it has a place among the answers of its entry.
    pub(crate) has_answer: bool,
    /// The transaction that its refusal may report as expired.
    pub(crate) reports_expiry: Option<Xid>,
    aborts: Option<Xid>,
}

impl Command {
    pub(crate) fn properties(&self) -> Properties {
        let usual =
            Properties { first_version: ClusterVersion::V1, has_answer: true, reports_expiry: None, aborts: None };
        match self {
            Self::Abort { xid, .. } | Self::Vote { branch: BranchId { xid, .. }, vote: Vote::Refused, .. } => {
                Properties { reports_expiry: Some(*xid), aborts: Some(*xid), ..usual }
            }
            Self::Prepare { xid, .. }
            | Self::Submit { xid, .. }
            | Self::PresumeAbort { xid }
            | Self::Vote { branch: BranchId { xid, .. }, .. } => Properties { reports_expiry: Some(*xid), ..usual },
            Self::Resolve { seen: Some(_), .. } | Self::AdvanceRestore { .. } | Self::Thaw(_) => {
                Properties { first_version: ClusterVersion::V5, ..usual }
            }
            Self::AbortAbandoned { .. } => Properties { first_version: ClusterVersion::V6, ..usual },
            Self::RecordIdentity { .. } => Properties { first_version: ClusterVersion::V7, ..usual },
            Self::RecordServer(_) => Properties { first_version: ClusterVersion::V8, ..usual },
            Self::RecordLoss(_) => Properties { first_version: ClusterVersion::V9, ..usual },
            Self::SetVersion { .. } => Properties { first_version: ClusterVersion::V5, has_answer: false, ..usual },
            Self::Remark { remark: Remark::Note { .. }, .. } => {
                Properties { first_version: ClusterVersion::V6, has_answer: false, ..usual }
            }
            Self::Remark { remark: Remark::Claim(_), .. } | Self::CheckOrigins { .. } => {
                Properties { first_version: ClusterVersion::V9, has_answer: false, ..usual }
            }
            Self::Remark { .. } => Properties { has_answer: false, ..usual },
            Self::InitCluster { .. }
            | Self::Begin { .. }
            | Self::Enlist { .. }
            | Self::Settled { .. }
            | Self::OpenSession { .. }
            | Self::Conclude { .. }
            | Self::Resolve { seen: None, .. }
            | Self::Forget { .. }
            | Self::RecordClockOffset { .. }
            | Self::ChangeSettings { .. }
            | Self::Audit { .. } => usual,
        }
    }

    /// Whether it has a place among the answers of its entry.
    #[must_use]
    pub fn has_answer(&self) -> bool {
        self.properties().has_answer
    }

    /// The transaction that it may abort while steps have results that are not in the log.
    #[must_use]
    pub fn aborted_xid(&self) -> Option<Xid> {
        self.properties().aborts
    }

    /// An upper bound of its size in an entry, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        /// An upper bound for the ids, numbers and lengths in a part of a command.
        const FIXED: usize = 64 + TenantName::MAX_LEN;
        let reason_size = |reason: &Reason| FIXED + reason.text.len() + reason.source_code.len();
        let branch_size = |branch: &NewBranch| FIXED + branch.resource.as_str().len() + branch.payload.len();
        FIXED
            + match self {
                Self::InitCluster { settings, .. } => settings.size(),
                Self::Begin { .. } => Key::MAX_LEN + SessionName::MAX_LEN,
                Self::OpenSession { .. } => SessionName::MAX_LEN,
                Self::PresumeAbort { .. } | Self::AbortAbandoned { .. } | Self::RecordClockOffset { .. } => 0,
                Self::Enlist { branches, .. } => branches.iter().map(branch_size).sum::<usize>(),
                Self::Prepare { branches, .. } => {
                    SessionName::MAX_LEN
                        + branches
                            .iter()
                            .map(|listed| {
                                let reason = listed.vote.as_ref().and_then(|vote| vote.reason.as_ref());
                                branch_size(&listed.branch) + reason.map_or(0, reason_size)
                            })
                            .sum::<usize>()
                }
                Self::Submit { plan, .. } => {
                    let step_size = |step: &PlannedStep| {
                        FIXED + branch_size(&step.branch) + step.order.after.len() * size_of::<BranchNumber>()
                    };
                    Key::MAX_LEN + plan.steps.iter().map(step_size).sum::<usize>()
                }
                Self::Vote { reason, output, .. } => reason.as_ref().map_or(0, reason_size) + output.result.len(),
                Self::Abort { reason, .. } => reason_size(reason),
                Self::Settled { items } => items.len() * FIXED,
                Self::ChangeSettings { settings, note, summary, .. } => {
                    settings.size() + note.who.len() + note.why.len() + summary.len()
                }
                Self::Audit { note, action, fact } => {
                    note.who.len() + note.why.len() + action.len() + codec::encode(ClusterVersion::V9, fact).len()
                }
                Self::CheckOrigins { origins, .. } => {
                    origins.iter().map(|origin| FIXED + origin.resource.as_str().len() + origin.server.len()).sum()
                }
                Self::Conclude { conclusion: Conclusion::Fenced(Some(reason)), .. } => reason_size(reason),
                Self::Conclude { conclusion: Conclusion::Committed(result), .. } => result.len(),
                Self::Conclude { conclusion: Conclusion::Fenced(None), .. } => 0,
                Self::Resolve { note, .. } | Self::Forget { note, .. } => note.who.len() + note.why.len(),
                Self::AdvanceRestore { note, summary, .. } => note.who.len() + note.why.len() + summary.len(),
                Self::Thaw(Thaw { branches, finished, note, .. }) => {
                    let found: usize = branches.keys().map(|(_, resource)| FIXED + resource.as_str().len()).sum();
                    Key::MAX_LEN + found + finished.len() * FIXED + note.who.len() + note.why.len()
                }
                Self::SetVersion { note, configured } => {
                    let resources = configured.iter().flat_map(|(resources, _)| resources);
                    let listed: usize =
                        resources.map(|(name, address)| FIXED + name.as_str().len() + address.len()).sum();
                    FIXED + listed + note.who.len() + note.why.len()
                }
                Self::RecordIdentity { resource, identity: KnownIdentity { found, used_confirmation, .. } } => {
                    resource.as_str().len() + found.len() + used_confirmation.as_ref().map_or(0, String::len)
                }
                Self::RecordServer(record) => codec::encode(ClusterVersion::V8, record).len(),
                Self::RecordLoss(record) => codec::encode(ClusterVersion::V9, record).len(),
                Self::Remark { remark, .. } => remark.size(),
            }
    }
}

/// A branch to be registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBranch {
    pub number: BranchNumber,
    pub resource: ResourceName,
    pub payload: Bytes,
}

/// A branch in the list of a Prepare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedBranch {
    pub branch: NewBranch,
    /// Present if the client has prepared the branch itself.
    pub vote: Option<ClientVote>,
}

/// A vote that the client sends with the list. The client also settles the branch; the cluster does so if the client
/// fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientVote {
    pub vote: Vote,
    pub reason: Option<Reason>,
    /// Whether the client showed the branch's credential. It is required only if the branch is registered already.
    pub proven: bool,
    /// Set with REFUSED if the branch did not answer PREPARE. It is told to roll back until it acknowledges.
    pub may_be_prepared: bool,
}

/// The acknowledgement of one branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettledItem {
    pub branch: BranchId,
    pub settlement: Settlement,
}

/// A log entry: commands that are appended together. They are applied in order, at the same log time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The leader's log time when it created the entry. If an earlier entry has a later time, that time is used.
    pub at: LogTime,
    pub commands: Vec<Command>,
}

/// The result of applying one command.
///
/// It contains no outcome. Outcomes are read from the ledger, as [`Recorded`](crate::Recorded).
pub type Answer = Result<(), Refusal>;

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Refusal {
    #[error("the list of branches is closed: the transaction is voting or decided; nothing can be enlisted any more")]
    Closed,
    #[error(
        "the transaction has other branches than these: a branch number was used twice, or another list was closed"
    )]
    Mismatch,
    #[error(
        "the xid was created {ahead_ms} ms ahead of the cluster's time, and {allowed_ms} ms are allowed: \
         correct the client's clock"
    )]
    Skewed { ahead_ms: u64, allowed_ms: u64 },
    #[error("the transaction has expired: its outcome is not kept any more, and it cannot commit from now on")]
    Expired,
    #[error(
        "{what} are limited to {limit}: raise the limit with `verdict cluster limits`, or that of a tenant with `verdict apply`"
    )]
    Limit { what: String, limit: u64 },
    #[error("no such transaction: this cluster has no record of it, as when its first call has not arrived yet")]
    UnknownTransaction,
    #[error("the transaction has no such branch")]
    UnknownBranch,
    #[error("the cluster is not initialized yet: retry when its first leader has started")]
    NotInitialized,
    #[error("transaction {holder} holds this idempotency key: it is undecided, or has committed")]
    KeyTaken { holder: Xid },
    #[error("the session is not open for this instance: another instance has opened it since, or it was never opened")]
    Fenced,
    #[error("the decision was not delegated to this branch")]
    NotDelegated,
    #[error("the transaction is undecided: it can be settled or forgotten only after the decision")]
    Undecided,
    #[error("{what}: to do it anyway, add --force, or \"force\": true in JSON")]
    NeedsForce { what: String },
    #[error("not every branch has promised to commit: the transaction can only be aborted")]
    NotPromised,
    #[error("the credential of branch {number} is missing or wrong: use the one that Enlist returned or Prepare sent")]
    Forbidden { number: BranchNumber },
    #[error(
        "the limit {name} can be from {least} to {most}, not {value}",
        name = limit.name(), least = Limit::RANGE.start(), most = Limit::RANGE.end()
    )]
    LimitOutOfRange { limit: Limit, value: u64 },
    #[error(
        "the cluster's settings have changed from version {based_on} to {current}: check them, and repeat the change"
    )]
    SettingsChanged { based_on: u64, current: u64 },
    #[error(
        "{branches} branches at resource {resource} are unsettled, and need it: correct its address with `verdict resource \
         add`, or resolve them by hand, then remove it"
    )]
    ResourceInUse { resource: ResourceName, branches: u64 },
    #[error(
        "{resource} does not answer ({error}), and {limit} branches are waiting for it: retry when it is available"
    )]
    NoAnswer { resource: ResourceName, error: String, limit: u64 },
    #[error("step {number} ({resource}) {problem}")]
    InvalidStep { number: BranchNumber, resource: ResourceName, problem: String },
    #[error("a client that commits the pivot itself needs a pivot, and no steps before it")]
    SenderNeedsPivot,
    #[error("a saga has at most {limit} {what}: split it, or pass ids in the place of data")]
    SagaTooLarge { what: String, limit: u64 },
    #[error("saga {holder} holds this idempotency key, and has other steps or payloads: look up its outcome")]
    KeyMismatch { holder: Xid },
    #[error(
        "FROZEN: the cluster was restored from a backup, and this work may be from before that. If it is new, start it \
         again; otherwise it waits for an admin: see `verdict restore status`"
    )]
    Frozen,
}

/// An entry that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    #[error("the entry has format version {found}, this program reads up to {known}: {}", codec::advise(*found))]
    Version { found: u8, known: u8 },
    #[error("the entry is empty")]
    Empty,
    #[error("the entry is malformed: {0}")]
    Malformed(#[from] codec::Malformed),
}

impl Entry {
    /// Its remarks in the order in which they are stored and applied: `keep_aborted` comes last.
    pub(crate) fn remarks(&self) -> impl Iterator<Item = (Xid, &Remark)> {
        let remarks = self.commands.iter().filter_map(|command| match command {
            Command::Remark { xid, remark } => Some((*xid, remark)),
            _ => None,
        });
        remarks.chain(self.commands.iter().filter_map(|command| match command {
            Command::Submit { xid, keep_aborted: true, .. } => Some((*xid, &Remark::KeepAborted)),
            _ => None,
        }))
    }
}

/// Encodes the answers of an entry for its proposer, which runs in the same process. They are never stored or sent.
#[must_use]
pub fn encode_response(answers: &[Answer]) -> Bytes {
    postcard::to_vec(answers).expect("answers have no unserializable value").into()
}

/// # Errors
/// A [`DecodeError`] for bytes that [`encode_response`] did not write.
pub fn decode_response(bytes: &[u8]) -> Result<Vec<Answer>, DecodeError> {
    Ok(postcard::from_bytes(bytes)?)
}
