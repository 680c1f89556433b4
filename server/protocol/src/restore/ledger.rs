//! A ledger that was restored from a backup, and its frozen window.
//!
//! The lost cluster went on after the backup, and may have decided any xid that it could admit. Such an xid is *frozen*
//! unless the backup has its outcome: no command changes it, and its branches wait until an admin thaws it.
//!
//! ```text
//!   restore ─▶ Paused ── resume ─▶ Resumed ── release ─▶ Released ── close ─▶ Closed
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::thaw::Thawed;
use crate::{
    Answer, BackupEnd, BranchNumber, Change, ClusterVersion, Command, Fact, Key, Ledger, LogTime, OperatorNote,
    Outcome, Refusal, Secret, Settings, State, Xid, facts::with_backup_end,
};

/// How far a restore has come. The log stores the position of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RestoreStage {
    /// The settings may be stale, so no transaction moves and no participant is called.
    Paused,
    /// Transactions outside the window run, unless they need a new key or a session.
    Resumed,
    /// Keys and sessions work again. Nothing is forgotten yet.
    Released,
    /// The horizons move again. The window stays frozen.
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restore {
    incarnation: u64,
    stage: RestoreStage,
    frozen_before: LogTime,
    /// The horizon of the backup.
    horizon: LogTime,
    /// Decided sagas that are not thawed: people may have finished their steps since the backup.
    pub(super) sagas: BTreeSet<Xid>,
    /// Kept for ever, because an xid of the window without an outcome would be frozen again.
    pub(super) thawed: BTreeMap<Xid, Thawed>,
}

/// What a restore needs besides the backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestorePlan {
    /// The present time in microseconds. It becomes the incarnation, the log index and the lowest session epoch.
    pub now_us: u64,
    /// The last moment at which the lost cluster could decide.
    pub stopped_at: LogTime,
    /// The skew that the lost cluster allowed, if it was raised after the backup.
    pub skew_ms: u64,
    pub secret: Secret,
    pub note: OperatorNote,
    pub backup_end: Option<BackupEnd>,
}

impl RestorePlan {
    /// For a cluster that could decide until now.
    #[must_use]
    pub fn new(now_us: u64, secret: Secret, note: OperatorNote) -> Self {
        Self { now_us, stopped_at: LogTime::from_millis(now_us / 1_000), skew_ms: 0, secret, note, backup_end: None }
    }
}

/// Why a restore, or one of its steps, is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RestoreError {
    #[error("the clock of this machine is behind the backup: correct it")]
    ClockBehind,
    #[error("the cluster cannot have stopped before the backup or in the future: correct --stopped-at")]
    StoppedAt,
    #[error("this cluster was never restored, and nothing in it is frozen")]
    NotRestored,
    #[error("the restored cluster is paused: run `verdict restore resume` first")]
    Paused,
    #[error("keys and sessions are still frozen: run `verdict restore release` first")]
    NotReleased,
    #[error("transaction {0} is still frozen: see `verdict tx thaw`")]
    StillFrozen(Xid),
    #[error("the transaction is not frozen: see `verdict tx show`")]
    NotFrozen,
    #[error("the transaction is {0}, and an outcome never changes")]
    OtherOutcome(Outcome),
    #[error(
        "branch {0} does not fit the transaction: `verdict tx thaw XID` shows its branches. If resources that share a branch \
         table list it, name its own with --branch in that command"
    )]
    Branch(BranchNumber),
    #[error(
        "the key cannot be recorded: the transaction is decided or has another one, or the key is taken or above a limit"
    )]
    Key,
    #[error("the transaction is thawed, and branch {0} is being called: settle it with `verdict tx resolve --branch`")]
    Called(BranchNumber),
    #[error("{0}")]
    NeedsForce(&'static str),
}

impl Ledger {
    /// Turns the ledger of a backup into the first state of a new incarnation.
    ///
    /// # Errors
    /// A [`RestoreError`] if the times do not fit the backup.
    pub fn into_restored(mut self, plan: &RestorePlan) -> Result<Self, RestoreError> {
        let incarnation = plan.now_us;
        let now = LogTime::from_millis(plan.now_us / 1_000);
        // Epochs and earlier incarnations are never above the index. Log time may be ahead of correct clocks.
        let taken_at = self.at.min(self.majority_time());
        if incarnation <= self.index || now < taken_at {
            return Err(RestoreError::ClockBehind);
        }
        if plan.stopped_at < taken_at || plan.stopped_at > now {
            return Err(RestoreError::StoppedAt);
        }
        let skew_ms = plan.skew_ms.max(self.settings.rules.max_skew_ms);
        let last_admitted = plan.stopped_at.plus(self.at.since(taken_at)).plus(skew_ms);
        let last_open = self.open.keys().map(|xid| self.birth(*xid)).max().unwrap_or_default();
        let frozen_before = last_admitted.max(last_open).plus(1).max(self.frozen_before());
        let unfinished = self.usage.unfinished.iter().copied();
        let sagas = unfinished.filter(|xid| self.is_saga(*xid) && self.outcome(*xid).is_some()).collect();
        let horizon = self.horizon();
        let thawed = self.restored.take().map(|earlier| Arc::unwrap_or_clone(earlier).thawed).unwrap_or_default();
        let stage = RestoreStage::Paused;
        self.restored = Some(Arc::new(Restore { incarnation, stage, frozen_before, horizon, sagas, thawed }));

        let action = format!("restored the backup of log index {} as incarnation {incarnation}", self.index);
        self.begin_entry(incarnation, now);
        self.version = self.version.max(ClusterVersion::V5);
        self.secret = Some(plan.secret);
        self.replace_settings(Settings { tokens: BTreeMap::new(), ..Settings::clone(&self.settings) });
        self.fence_sessions(incarnation);
        let note = plan.backup_end.map_or_else(|| plan.note.clone(), |end| with_backup_end(&plan.note, end));
        self.record_action(&note, action, plan.backup_end.map(Fact::Restored));
        self.actions.clear();
        Ok(self)
    }

    /// 1, or the time of the latest restore in microseconds.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.restored.as_ref().map_or(1, |restore| restore.incarnation)
    }

    /// None if the cluster was never restored.
    #[must_use]
    pub fn restore_stage(&self) -> Option<RestoreStage> {
        self.restored.as_ref().map(|restore| restore.stage)
    }

    /// Whether a restore has not reached this stage yet.
    #[must_use]
    pub fn awaits_stage(&self, stage: RestoreStage) -> bool {
        self.restore_stage().is_some_and(|reached| reached < stage)
    }

    /// The end of the frozen window; 0 if the cluster was never restored.
    #[must_use]
    pub fn frozen_before(&self) -> LogTime {
        self.restored.as_ref().map(|restore| restore.frozen_before).unwrap_or_default()
    }

    /// Whether only a thaw moves this transaction.
    #[must_use]
    pub fn is_frozen(&self, xid: Xid) -> bool {
        let Some(restore) = &self.restored else { return false };
        if self.is_continued(xid) {
            return false;
        }
        self.birth(xid) < restore.frozen_before && (self.outcome(xid).is_none() || restore.sagas.contains(&xid))
    }

    /// The frozen transactions that the backup knows. Resources may hold branches of others.
    pub fn frozen(&self) -> impl Iterator<Item = Xid> {
        self.restored.iter().flat_map(|_| self.open.keys().copied()).filter(|xid| self.is_frozen(*xid))
    }

    /// Whether the transaction is frozen, or the whole cluster paused.
    pub(crate) fn is_held(&self, xid: Xid) -> bool {
        self.awaits_stage(RestoreStage::Resumed) || self.is_frozen(xid)
    }

    /// The lost cluster may have committed any key that the backup does not show as committed.
    fn is_frozen_key(&self, key: &Key) -> bool {
        self.awaits_stage(RestoreStage::Released) && !matches!(self.keys.holder(key), Some((_, Some(_))))
    }

    /// Comes before all other checks, because some refusals record ABORTED.
    pub(crate) fn check_not_frozen(&self, command: &Command) -> Answer {
        let is_frozen = match command {
            Command::Begin { xid, key, .. } | Command::Submit { xid, plan: crate::SagaPlan { key, .. }, .. } => {
                self.is_held(*xid) || key.as_ref().is_some_and(|key| self.is_frozen_key(key))
            }
            Command::Enlist { xid, .. }
            | Command::Prepare { xid, .. }
            | Command::Abort { xid, .. }
            | Command::CheckOrigins { xid, .. }
            | Command::PresumeAbort { xid }
            | Command::Resolve { xid, .. }
            | Command::Forget { xid, .. } => self.is_held(*xid),
            Command::Vote { branch, .. } | Command::Conclude { branch, .. } | Command::AbortAbandoned { branch } => {
                self.is_held(branch.xid)
            }
            Command::Settled { items } => items.iter().any(|item| self.is_held(item.branch.xid)),
            Command::OpenSession { .. } => self.awaits_stage(RestoreStage::Released),
            Command::InitCluster { .. }
            | Command::RecordClockOffset { .. }
            | Command::ChangeSettings { .. }
            | Command::Audit { .. }
            | Command::RecordIdentity { .. }
            | Command::RecordLoss(_)
            | Command::RecordServer(_)
            | Command::AdvanceRestore { .. }
            | Command::Thaw(_)
            | Command::SetVersion { .. }
            | Command::Remark { .. } => false,
        };
        if is_frozen { Err(Refusal::Frozen) } else { Ok(()) }
    }

    /// The state that clients see of a frozen transaction without an outcome. UNKNOWN would mean that it never committed.
    pub(crate) fn frozen_state(&self, xid: Xid) -> Option<State> {
        let state = if self.awaits_stage(RestoreStage::Closed) { State::Voting } else { State::Expired };
        (self.is_frozen(xid) && self.outcome(xid).is_none()).then_some(state)
    }

    /// Until the restore is closed, participants must keep their records as evidence.
    pub(crate) fn held_horizon(&self) -> Option<LogTime> {
        self.restored.as_ref().filter(|restore| restore.stage < RestoreStage::Closed).map(|restore| restore.horizon)
    }

    /// Checks whether the restore can go on to this stage. A stage that was reached before passes.
    ///
    /// # Errors
    /// A [`RestoreError`] that names the step to take first.
    pub fn check_stage(&self, wanted: RestoreStage) -> Result<(), RestoreError> {
        use RestoreStage::{Closed, Paused, Released, Resumed};
        match (self.restore_stage().ok_or(RestoreError::NotRestored)?, wanted) {
            (Paused, Released | Closed) => Err(RestoreError::Paused),
            (Resumed, Closed) => Err(RestoreError::NotReleased),
            (Released, Closed) => self.frozen().next().map_or(Ok(()), |xid| Err(RestoreError::StillFrozen(xid))),
            (_, Paused | Resumed) | (Resumed | Released, Released) | (Closed, _) => Ok(()),
        }
    }

    pub(crate) fn advance_restore(
        &mut self,
        stage: RestoreStage,
        note: &OperatorNote,
        summary: &str,
        changes: &mut Vec<Change>,
    ) -> Answer {
        self.check_stage(stage).map_err(|_| Refusal::Closed)?;
        let Some(restore) = self.restored.as_mut().filter(|restore| restore.stage < stage) else { return Ok(()) };
        Arc::make_mut(restore).stage = stage;
        self.record_action(note, summary.to_owned(), None);
        if stage == RestoreStage::Resumed {
            let decided = self.open.keys().copied().filter(|xid| !self.is_frozen(*xid));
            changes.extend(decided.filter_map(|xid| Some(Change::Decided { xid, outcome: self.outcome(xid)? })));
        }
        Ok(())
    }
}
