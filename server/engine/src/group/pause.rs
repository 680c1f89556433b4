//! A pause of the commits in some databases, during which their snapshots agree.
//!
//! The leader keeps back the proposals that could commit there. That only makes a point likely. It is valid if the ledger
//! has applied no such commit between the last look at the databases and the end, so it depends on no clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use tokio::time::Instant;
use verdict_protocol::{
    BranchId, Change, Command, EndedTransaction, Key, Ledger, Outcome, Phase, ProposalId, ResourceName, Xid,
};

use super::{Group, GroupState};

/// The pause ends this long before a waiting transaction would time out.
const BEFORE_DEADLINE_MS: u64 = 250;
/// With their keys, they fit into one message.
pub(crate) const MAX_SAGAS: usize = 20_000;

/// By xid, each with its idempotency key.
pub(crate) type Sagas = BTreeMap<Xid, Option<Key>>;

/// The latest pause of this leadership. It stays after its end, to answer calls that come late or twice.
#[derive(Debug)]
pub(super) struct Pause {
    id: u64,
    resources: BTreeSet<ResourceName>,
    began_at: Instant,
    ends_at: Instant,
    /// Why it ends then, unless its caller ends it.
    why_it_ends: String,
    /// Set at its end.
    lasted: Option<Duration>,
    /// Whether its caller has ended it. Later commits do not concern its snapshots.
    is_closed: bool,
    delayed: Vec<(ProposalId, Vec<Command>)>,
    delayed_xids: BTreeSet<Xid>,
    /// [`GroupState::proposals_made`] at its start.
    earlier_proposals: u64,
    /// No later entry has committed or delegated a transaction of these databases.
    last_commit_index: u64,
    ended_sagas: Sagas,
}

/// Why there is no point.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("another command is taking a point")]
    OtherPause,
    #[error("the leader has changed, or another command has taken a point")]
    Replaced,
    #[error("{0}")]
    Ended(String),
    #[error("the cluster was still recording a commit")]
    Recording,
    #[error("transaction {0} waits for its last resource: see `verdict tx show {0}`")]
    Delegated(Xid),
    #[error("transaction {0} is committed, and still prepared in {1}: see `verdict tx show {0}`")]
    Unsettled(Xid, ResourceName),
    #[error("the server of {0} has changed, and is not confirmed yet: see `verdict doctor`")]
    Unconfirmed(ResourceName),
    #[error("the leader cannot list the prepared branches of {0}: {1}")]
    Unreadable(ResourceName, String),
}

impl Pause {
    fn concerns(&self, ledger: &Ledger, xid: Xid) -> bool {
        ledger
            .transaction(xid)
            .is_some_and(|open| open.branches.values().any(|it| self.resources.contains(&it.resource)))
    }

    /// The transaction that the command could commit or delegate in one of the databases.
    fn find_commit(&self, ledger: &Ledger, command: &Command) -> Option<Xid> {
        let (xid, listed) = match command {
            Command::Prepare { xid, branches, .. } => (*xid, branches.as_slice()),
            Command::Vote { branch, .. } => (branch.xid, [].as_slice()),
            // The pause waits for the answers of last resources, and for what operators decide in their place.
            _ => return None,
        };
        let is_listed = listed.iter().any(|listed| self.resources.contains(&listed.branch.resource));
        // A vote must not overtake its list. The caller of a decided transaction needs its reply to settle the branches.
        let is_decided = ledger.transaction(xid).is_some_and(|open| matches!(open.phase, Phase::Decided { .. }));
        (!is_decided && (is_listed || self.delayed_xids.contains(&xid) || self.concerns(ledger, xid))).then_some(xid)
    }

    fn shorten(&mut self, ends_at: Instant, why: impl FnOnce() -> String) {
        if ends_at < self.ends_at {
            (self.ends_at, self.why_it_ends) = (ends_at, why());
        }
    }

    /// Takes note of the entry that the ledger has just applied.
    pub(super) fn observe(&mut self, ledger: &Ledger, changes: &[Change], ended: &[EndedTransaction]) {
        if self.is_closed {
            return;
        }
        let commits = |change: &Change| match change {
            Change::Decided { xid, outcome } => outcome.value() == Outcome::Committed && self.concerns(ledger, *xid),
            Change::Delegated { xid } => self.concerns(ledger, *xid),
            _ => false,
        };
        if changes.iter().any(commits) {
            self.last_commit_index = ledger.index();
        }
        let room = (MAX_SAGAS + 1).saturating_sub(self.ended_sagas.len());
        self.ended_sagas.extend(ended.iter().filter(|it| it.is_saga).take(room).map(|it| (it.xid, it.key.clone())));
    }

    fn check_unchanged(&self, index: u64) -> Result<(), Obstacle> {
        match self.lasted {
            _ if self.last_commit_index <= index => Ok(()),
            Some(_) => Err(Obstacle::Ended(self.why_it_ends.clone())),
            None => Err(Obstacle::Recording),
        }
    }
}

impl GroupState {
    /// At most `room` proposals wait, so that the calls for other resources are still taken.
    pub(super) fn propose_unless_paused(&mut self, id: ProposalId, commands: Vec<Command>, room: usize) {
        let pause = self.pause.as_ref().filter(|pause| pause.lasted.is_none());
        let xid = pause.and_then(|pause| commands.iter().find_map(|it| pause.find_commit(&self.ledger, it)));
        let Some(xid) = xid else { return self.propose(id, commands) };
        let now = self.now();
        let pause = self.pause.as_mut().expect("it has found the commit");
        pause.delayed.push((id, commands));
        pause.delayed_xids.insert(xid);
        if let Some(Phase::Active { expires_at: deadline } | Phase::Voting { deadline, .. }) =
            self.ledger.transaction(xid).map(|open| &open.phase)
        {
            let left = Duration::from_millis(deadline.since(now).saturating_sub(BEFORE_DEADLINE_MS));
            pause.shorten(Instant::now() + left, || format!("transaction {xid} would have timed out during the pause"));
        }
        if pause.delayed.len() >= room {
            pause.shorten(Instant::now(), || "too many commits were waiting: raise limits.calls".to_owned());
        }
    }

    fn end_pause(&mut self) {
        let Some(pause) = &mut self.pause else { return };
        pause.lasted.get_or_insert_with(|| pause.began_at.elapsed());
        pause.delayed_xids.clear();
        for (id, commands) in mem::take(&mut pause.delayed) {
            self.propose(id, commands);
        }
    }

    /// Returns when the pause ends, if it goes on.
    pub(super) fn end_pause_if_due(&mut self) -> Option<Instant> {
        let ends_at = self.pause.as_ref().filter(|pause| pause.lasted.is_none())?.ends_at;
        if Instant::now() < ends_at {
            return Some(ends_at);
        }
        self.end_pause();
        None
    }

    fn find_pause(&self, id: u64) -> Result<&Pause, Obstacle> {
        self.pause.as_ref().filter(|pause| pause.id == id).ok_or(Obstacle::Replaced)
    }
}

impl Group {
    /// There is one pause at a time, so that no commit waits for several. A repeated call changes nothing.
    pub(crate) fn begin_pause(
        &self,
        id: u64,
        resources: BTreeSet<ResourceName>,
        limit: Duration,
    ) -> Result<(), Obstacle> {
        let mut state = self.lock();
        match &state.pause {
            _ if !state.coordinator.leads() => return Err(Obstacle::Replaced),
            Some(pause) if pause.id == id => return Ok(()),
            Some(pause) if pause.lasted.is_none() => return Err(Obstacle::OtherPause),
            Some(_) | None => {}
        }
        state.pause = Some(Pause {
            id,
            resources,
            began_at: Instant::now(),
            ends_at: Instant::now() + limit,
            why_it_ends: format!("the pause has reached its limit of {limit:?}"),
            lasted: None,
            is_closed: false,
            delayed: Vec::new(),
            delayed_xids: BTreeSet::new(),
            earlier_proposals: state.proposals_made,
            // A late copy of a call can begin its pause again, also at the next leader.
            last_commit_index: state.ledger.index(),
            ended_sagas: Sagas::new(),
        });
        self.proposals_added.notify_one();
        Ok(())
    }

    /// The ledger's index, once it has the outcome of each transaction that can commit during the pause.
    pub(crate) fn decided_index(&self, id: u64) -> Result<u64, Obstacle> {
        let state = self.lock();
        let (pause, ledger) = (state.find_pause(id)?, &state.ledger);
        if pause.lasted.is_some() {
            return Err(Obstacle::Ended(pause.why_it_ends.clone()));
        }
        if state.proposals_answered < pause.earlier_proposals {
            return Err(Obstacle::Recording);
        }
        let is_delegated = |branch: &BranchId| {
            ledger.transaction(branch.xid).is_some_and(|open| matches!(open.phase, Phase::Delegated { .. }))
        };
        let delegated = pause.resources.iter().find_map(|it| ledger.unsettled_branches(it).find(is_delegated));
        delegated.map_or(Ok(ledger.index()), |branch| Err(Obstacle::Delegated(branch.xid)))
    }

    /// Fails if a transaction of the paused databases has committed after `index`.
    pub(crate) fn check_pause(&self, id: u64, index: u64) -> Result<(), Obstacle> {
        self.lock().find_pause(id)?.check_unchanged(index)
    }

    /// Lets the commits go on, without an answer about the snapshots.
    pub(crate) fn cancel_pause(&self, id: u64, why: &Obstacle) {
        if let Some(pause) = self.lock().pause.as_mut().filter(|pause| pause.id == id) {
            pause.shorten(Instant::now(), || why.to_string());
            self.proposals_added.notify_one();
        }
    }

    /// Lets the commits go on. Unless one came after `index`, returns the pause's length and the sagas that ended during it.
    /// The caller must have taken its snapshots, and a majority must have confirmed this leader since.
    pub(crate) fn close_pause(&self, id: u64, index: u64) -> Result<(Duration, Sagas), Obstacle> {
        let mut state = self.lock();
        let unchanged = state.find_pause(id)?.check_unchanged(index);
        state.end_pause();
        self.proposals_added.notify_one();
        let pause = state.pause.as_mut().expect("it was found above");
        pause.is_closed = true;
        unchanged.map(|()| (pause.lasted.unwrap_or_default(), pause.ended_sagas.clone()))
    }
}
