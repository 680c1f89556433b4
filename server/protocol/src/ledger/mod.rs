//! The replicated state machine: open transactions and kept outcomes. Applying entries of the log is the only way to
//! change it.
//!
//! Only `apply` checks limits, clock skew, the list of branches and the state of a transaction. A timeout decides
//! nothing by itself: it makes the leader propose an `Abort`, and the order of the log determines which command comes
//! first.

pub(crate) mod aborting;
pub(crate) mod audit;
pub(crate) mod bucket;
pub(crate) mod claims;
pub(crate) mod clocks;
mod deciding;
mod ended;
pub(crate) mod failovers;
pub(crate) mod fingerprint;
pub(crate) mod identities;
mod key_bucket;
pub(crate) mod keys;
mod lists;
pub(crate) mod losses;
pub(crate) mod origins;
mod outcomes;
mod query;
mod recorded;
mod rules;
pub(crate) mod services;
pub(crate) mod sessions;
mod settings;
mod settling;
mod steps;
pub(crate) mod tenants;
mod transaction;
pub(crate) mod transition;
pub(crate) mod usage;
pub(crate) mod xid_map;
mod xid_table;

use std::{collections::BTreeSet, sync::Arc};

pub use query::{Instruction, Status, refusal_of_new};
pub use recorded::Recorded;
pub use rules::{Rules, Timeouts};
pub use settings::{Limit, Settings, Token};
pub use steps::{Step, Transition};
pub use tenants::Tenant;
pub use transaction::{Branch, OpenTransaction, Phase};

use audit::Audit;
use clocks::Clocks;
use keys::Keys;
use outcomes::Outcomes;
use sessions::Sessions;
use transition::{Action, Admission, Input, TxnState, next_action};
use usage::Usage;
use xid_map::XidMap;

use crate::{
    Answer, AuditRecord, BranchId, ClusterId, ClusterVersion, Command, EndedTransaction, Entry, Facts, Key, LogTime,
    NewBranch, Outcome, Reason, ReasonCode, Refusal, SagaRecord, Secret, SessionRef, StepResult, TenantName, Xid,
    restore::ledger::Restore, saga::remarks::Remarks,
};

/// The state that all nodes share.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// Log time of the last applied entry.
    pub(crate) at: LogTime,
    /// Index of the last applied entry.
    pub(crate) index: u64,
    pub(crate) version: ClusterVersion,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) secret: Option<Secret>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) settings_version: u64,
    pub(crate) audit: Audit,
    /// Empty before cluster version 9.
    pub(crate) facts: Arc<Facts>,
    pub(crate) clocks: Clocks,
    pub(crate) open: XidMap<OpenTransaction>,
    /// The number of open transactions with a branch in doubt.
    pub(crate) in_doubt: u64,
    pub(crate) outcomes: Outcomes,
    pub(crate) keys: Keys,
    pub(crate) sessions: Sessions,
    pub(crate) remarks: Remarks,
    pub(crate) identities: identities::Identities,
    pub(crate) failovers: failovers::Failovers,
    /// None unless the cluster was restored from a backup.
    pub(crate) restored: Option<Arc<Restore>>,
    /// Transactions whose list of branches is not closed: any resource may still join them.
    pub(crate) active: BTreeSet<Xid>,
    pub(crate) usage: Usage,
    /// Steps made so far by the entry that is being applied; empty between entries.
    pub(crate) transitions: Vec<Transition>,
    /// Transactions ended so far by the entry that is being applied; empty between entries.
    pub(crate) ended: Vec<EndedTransaction>,
    /// Actions recorded so far by the entry that is being applied; empty between entries.
    pub(crate) actions: Vec<AuditRecord>,
    /// Results that the last entry did not keep with their outcomes. They are not part of the replicated state.
    pub(crate) long_results: Vec<(Xid, Vec<StepResult>)>,
    /// Sagas that the last entry ended. They are not part of the replicated state either.
    pub(crate) ended_sagas: Vec<(Xid, SagaRecord)>,
    /// The same for other transactions that have committed, from cluster version 8.
    pub(crate) ended_commits: Vec<(Xid, Arc<OpenTransaction>)>,
}

/// The result of applying one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// One answer for each command, in order. `CheckOrigins`, `SetVersion` and `Remark` have none.
    pub answers: Vec<Answer>,
    /// Changes that the leader has to act on, in order.
    pub changes: Vec<Change>,
    /// Events for watchers, in order.
    pub transitions: Vec<Transition>,
    /// Transactions that ended, in order.
    pub ended: Vec<EndedTransaction>,
    /// Actions of operators and admins, in order.
    pub actions: Vec<AuditRecord>,
}

/// A change that the leader has to act on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A transaction began. It is aborted unless a client asks to commit it before `expires_at`.
    Begun { xid: Xid, expires_at: LogTime },
    /// The list of branches is closed, and votes are missing.
    ListClosed { xid: Xid, deadline: LogTime },
    /// All other branches have promised: the delegate has to be asked for the decision.
    Delegated { xid: Xid },
    /// The outcome is fixed.
    Decided { xid: Xid, outcome: Recorded<Outcome> },
    /// A branch voted PREPARED after the decision, and needs the outcome.
    ResendOutcome { branch: BranchId },
    /// A branch broke its promise. The protocol cannot repair this; operators have to know.
    PromiseBroken { branch: BranchId },
    /// A service has lost a step of an undecided saga, and an admin has let it run again.
    StepLost { step: BranchId },
    /// A branch acknowledged its outcome.
    Settled { branch: BranchId },
    /// The transaction has ended, and the leader can forget it.
    Ended { xid: Xid },
}

/// Applies the entry at `index` of the log. Entries must come in the order of the log, each once.
pub fn apply(ledger: &mut Ledger, index: u64, entry: &Entry) -> Applied {
    ledger.begin_entry(index, entry.at);
    ledger.add_remarks(entry);
    let mut applied = Applied::default();
    for command in &entry.commands {
        let answer = ledger.apply_command(command, &mut applied.changes);
        applied.answers.extend(command.properties().has_answer.then_some(answer));
    }
    ledger.drop_stray_remarks(entry);
    ledger.end_entry(applied)
}

impl Ledger {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn begin_entry(&mut self, index: u64, at: LogTime) {
        debug_assert!(index > self.index, "entries are applied in order: {index} after {}", self.index);
        self.index = index;
        self.at = self.at.max(at);
        self.long_results.clear();
        self.ended_sagas.clear();
        self.ended_commits.clear();
    }

    pub(crate) fn end_entry(&mut self, mut applied: Applied) -> Applied {
        self.outcomes.forget_before(self.horizon(), &self.settings.rules);
        if self.held_horizon().is_none() {
            self.keys.forget_before(self.at.minus(self.settings.rules.key_retention_ms), &self.settings.rules);
        }
        self.seal_buckets();
        applied.transitions = std::mem::take(&mut self.transitions);
        applied.ended = std::mem::take(&mut self.ended);
        applied.actions = std::mem::take(&mut self.actions);
        applied
    }

    fn apply_command(&mut self, command: &Command, changes: &mut Vec<Change>) -> Answer {
        if self.cluster.is_none() && !matches!(command, Command::InitCluster { .. }) {
            return Err(Refusal::NotInitialized);
        }
        self.check_not_frozen(command)?;
        self.record_expiry(command);
        match command {
            Command::InitCluster { cluster, secret, settings } => self.init_cluster(*cluster, *secret, settings),
            Command::Begin { xid, timeout_ms, key, session, tenant } => {
                self.check_tenant(*xid, tenant.as_ref(), [].iter())?;
                self.begin(*xid, *timeout_ms, key.as_ref(), session.as_ref(), tenant.as_ref(), changes)
            }
            Command::Enlist { xid, branches, timeout_ms, tenant } => {
                self.check_tenant(*xid, tenant.as_ref(), branches.iter())?;
                let list = self.match_branches(*xid, branches.iter(), false);
                match next_action(self.txn_state(*xid), Input::Enlist(list)) {
                    Action::Register => {
                        let timeout_ms = (*timeout_ms).min(self.settings.rules.max_lifetime_ms);
                        self.register(*xid, branches, timeout_ms, tenant.as_ref(), changes);
                        Ok(())
                    }
                    other => other.into_answer(),
                }
            }
            Command::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant } => {
                let within_quotas =
                    self.check_tenant(*xid, tenant.as_ref(), branches.iter().map(|listed| &listed.branch));
                if let Err(Refusal::UnknownTransaction) = within_quotas {
                    return within_quotas;
                }
                let list = self.match_prepare(*xid, branches, *delegate);
                let refusal = match next_action(self.txn_state(*xid), Input::Prepare(list)) {
                    Action::CloseList => match within_quotas.and_then(|()| self.check_session(session.as_ref())) {
                        Ok(()) => {
                            self.open_transaction(*xid, self.at, tenant.as_ref());
                            self.close_list(*xid, branches, *vote_timeout_ms, *delegate, session.as_ref(), changes);
                            self.attach_session(*xid, session.as_ref());
                            return Ok(());
                        }
                        Err(refusal) => refusal,
                    },
                    Action::AbortAndRefuse(refusal) => refusal,
                    other => return other.into_answer(),
                };
                self.abort_refused_prepare(*xid, &refusal, changes);
                Err(refusal)
            }
            Command::Submit { xid, plan, tenant, keep_aborted: _ } => {
                self.check_tenant(*xid, tenant.as_ref(), plan.steps.iter().map(|step| &step.branch))?;
                self.submit(*xid, plan, tenant.as_ref(), changes)
            }
            Command::Vote { branch, vote, reason, output } => {
                self.apply_vote(*branch, *vote, reason.as_ref(), output, changes)
            }
            Command::Abort { xid, reason } => self.abort(*xid, Input::Abort, reason.clone(), changes),
            Command::PresumeAbort { xid } => {
                let reason = Reason::new(ReasonCode::Presumed, self.version.presumed_text());
                self.abort(*xid, Input::PresumeAbort, reason, changes)
            }
            Command::CheckOrigins { xid, origins } => self.check_origins(*xid, origins, changes),
            Command::AbortAbandoned { branch } => self.abort_abandoned(*branch, changes),
            Command::Settled { items } => {
                for item in items {
                    if next_action(self.txn_state(item.branch.xid), Input::Settle) == Action::RecordSettlement {
                        self.settle(item, changes);
                    }
                }
                Ok(())
            }
            Command::OpenSession { name, instance } => self.open_session(name, *instance, changes),
            Command::Conclude { branch, conclusion } => self.apply_conclusion(*branch, conclusion, changes),
            Command::Resolve { xid, resolution, note, seen: Some(seen), .. } if self.fingerprint(*xid) != *seen => {
                self.answer_outdated(*xid, *resolution, note)
            }
            Command::Resolve { xid, resolution, note, force, .. } => {
                self.resolve(*xid, *resolution, note, *force, changes)
            }
            Command::Forget { xid, note, force } => self.forget(*xid, note, *force, changes),
            Command::RecordClockOffset { offset_ms } => {
                self.record_clock_offset(*offset_ms);
                Ok(())
            }
            Command::ChangeSettings { based_on, settings, note, summary } => {
                self.change_settings(*based_on, settings, note, summary)
            }
            Command::Audit { note, action, fact } => {
                self.record_call(note, action, fact.clone());
                Ok(())
            }
            Command::AdvanceRestore { stage, note, summary } => self.advance_restore(*stage, note, summary, changes),
            Command::RecordIdentity { resource, identity } => self.record_identity(resource, identity),
            Command::RecordServer(record) => self.record_server(record, None),
            Command::RecordLoss(record) => self.apply_loss_record(record, changes),
            Command::Thaw(thaw) => self.apply_thaw(thaw, changes),
            // A repeat: the version of its entry is in force.
            Command::SetVersion { .. } => Ok(()),
            // Remarks and `keep_aborted` have taken effect before the first command.
            Command::Remark { xid, remark } => {
                self.report_remark(*xid, remark, changes);
                Ok(())
            }
        }
    }

    fn begin(
        &mut self,
        xid: Xid,
        timeout_ms: u64,
        key: Option<&Key>,
        session: Option<&SessionRef>,
        tenant: Option<&TenantName>,
        changes: &mut Vec<Change>,
    ) -> Answer {
        let key_check = key.map_or(Ok(()), |key| self.check_key(key, xid));
        if let Err(Refusal::KeyTaken { holder }) = key_check {
            let is_other_work = key.is_some_and(|key| self.claims_other_work(xid, key));
            return Err(if is_other_work { Refusal::KeyMismatch { holder } } else { Refusal::KeyTaken { holder } });
        }
        match next_action(self.txn_state(xid), Input::Begin) {
            Action::Register => {
                key_check?;
                self.check_session(session)?;
                self.register(xid, &[], timeout_ms.min(self.settings.rules.longest_lifetime_ms), tenant, changes);
                if let (Some(key), Some(open)) = (key, self.open.get_mut(&xid)) {
                    Arc::make_mut(open).key = Some(key.clone());
                    self.keys.hold(key.clone(), xid);
                }
                self.attach_session(xid, session);
                Ok(())
            }
            // The transaction began without the key: the client must not assume that it holds the key.
            Action::NoChange
                if key.is_some_and(|key| self.keys.holder(key).is_none()) && self.outcome(xid).is_none() =>
            {
                Err(Refusal::Mismatch)
            }
            other => other.into_answer(),
        }
    }

    fn init_cluster(&mut self, cluster: ClusterId, secret: Secret, settings: &Settings) -> Answer {
        if self.cluster.is_none() {
            (self.cluster, self.secret) = (Some(cluster), Some(secret));
            let rules = Rules { bucket_ms: settings.rules.bucket_ms.max(1), ..settings.rules };
            let settings = Settings { rules, ..settings.clone() };
            if self.version.dates_settings() {
                self.replace_settings(settings);
                self.start_clocks();
            } else {
                self.settings = Arc::new(settings);
            }
        }
        Ok(())
    }

    /// Adds a transaction to the open ones, unless it is there.
    pub(crate) fn open_transaction(
        &mut self,
        xid: Xid,
        expires_at: LogTime,
        tenant: Option<&TenantName>,
    ) -> &mut OpenTransaction {
        self.usage.insert_transaction(xid, tenant);
        let new = || Arc::new(OpenTransaction { tenant: tenant.cloned(), ..OpenTransaction::new(self.at, expires_at) });
        Arc::make_mut(self.open.get_or_insert_with(xid, new))
    }

    fn register(
        &mut self,
        xid: Xid,
        branches: &[NewBranch],
        timeout_ms: u64,
        tenant: Option<&TenantName>,
        changes: &mut Vec<Change>,
    ) {
        let is_new = !self.open.contains_key(&xid);
        let expires_at = self.at.plus(timeout_ms);
        if is_new {
            changes.push(Change::Begun { xid, expires_at });
        }
        self.open_transaction(xid, expires_at, tenant);
        let transaction = Arc::make_mut(self.open.get_mut(&xid).expect("it was just opened"));
        for branch in branches {
            transaction.register(xid, branch, &mut self.usage);
        }
        if is_new {
            self.active.insert(xid);
            self.record_step(xid, Step::Begun);
        }
    }

    pub(crate) fn txn_state(&self, xid: Xid) -> TxnState {
        if let Some(transaction) = self.transaction(xid) {
            return match &transaction.phase {
                Phase::Active { .. } => TxnState::Active,
                Phase::Voting { .. } => TxnState::Voting,
                Phase::Delegated { .. } => TxnState::Delegated,
                Phase::Decided { outcome, .. } => TxnState::Decided(*outcome),
            };
        }
        if let Some(thawed) = self.thawed_outcome(xid) {
            return TxnState::Ended(thawed.value());
        }
        match self.outcomes.get(xid, &self.settings.rules) {
            Some(record) => TxnState::Ended(record.outcome),
            None => TxnState::Unknown(self.admission(xid)),
        }
    }

    fn admission(&self, xid: Xid) -> Admission {
        let rules = &self.settings.rules;
        let ahead_ms = self.born_ahead_ms(xid);
        if self.birth(xid) < self.horizon() {
            Admission::Expired
        } else if ahead_ms > rules.max_skew_ms {
            Admission::Skewed { ahead_ms, allowed_ms: rules.max_skew_ms }
        } else if self.open_beside(xid) >= rules.max_open {
            Admission::Full { limit: rules.max_open }
        } else {
            Admission::Allowed
        }
    }

    pub(crate) fn closed_list_digest(&self, xid: Xid) -> Option<u64> {
        match self.transaction(xid).map(|transaction| &transaction.phase) {
            Some(Phase::Active { .. }) => None,
            Some(Phase::Voting { list, .. } | Phase::Delegated { list, .. } | Phase::Decided { list, .. }) => {
                Some(*list)
            }
            None => self.outcomes.get(xid, &self.settings.rules).map(|record| record.list),
        }
    }
}
