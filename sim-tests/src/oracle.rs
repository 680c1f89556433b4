//! An independent implementation of the protocol's rules: it replays the replicated log and determines what became of
//! each transaction.
//!
//! It is simpler than the product's ledger because it forgets nothing. Where the product's ledger refuses or ignores
//! a command, nothing changes here.

mod time;
mod transaction;

use std::collections::BTreeMap;

use verdict_protocol::{
    BranchId, ClientVote, Command, Conclusion, Instance, Key, ListedBranch, NewBranch, Outcome, Resolution, Rules,
    SagaPlan, SessionName, SessionRef, Settlement, StepKind, VersionedEntry, Vote, Xid,
};

use self::time::Time;
pub use self::transaction::{Decision, TransactionState};
use crate::logs::AppliedLog;

#[derive(Clone, Debug, Default)]
pub struct Oracle {
    pub transactions: BTreeMap<Xid, TransactionState>,
    /// Branches that the log counts as settled, with the index of the entry.
    pub settled: Vec<(u64, BranchId)>,
    /// Decisions, in the order of the log.
    pub decided: Vec<(u64, Xid, Outcome)>,
    /// Transactions that were delegated to one branch, in the order of the log.
    pub delegated: Vec<(u64, Xid)>,
    rules: Option<Rules>,
    /// The instances that opened each session, in order: the last one holds it, and their number is the epoch.
    sessions: BTreeMap<SessionName, Vec<Instance>>,
    /// How each branch was first logged as settled, and the index of that entry.
    pub settlements: BTreeMap<BranchId, (u64, Settlement)>,
    /// The number of commits whose ids only the recorded offset of the clocks admitted.
    pub committed_ahead: u64,
    time: Time,
    position: (u64, u64),
}

impl Oracle {
    /// Replays a log.
    ///
    /// # Errors
    /// An entry cannot be decoded.
    pub fn replay(log: &AppliedLog) -> Result<Self, String> {
        let mut oracle = Self::default();
        for (index, applied) in log {
            let Some(command) = &applied.command else { continue };
            let entry = VersionedEntry::decode(command)
                .map_err(|error| format!("the entry at {index} cannot be decoded: {error}"))?
                .entry;
            oracle.time.advance(entry.at.as_millis());
            // The first byte is the format. An entry in a higher one begins or upgrades the cluster.
            oracle.time.upgrade(command[0]);
            oracle.position = (*index, applied.term);
            for command in &entry.commands {
                oracle.apply(command);
            }
        }
        Ok(oracle)
    }

    /// The log time of the last entry, in milliseconds.
    #[must_use]
    pub fn at(&self) -> u64 {
        self.time.at
    }

    /// Transactions that were created before this log time may have been forgotten.
    #[must_use]
    pub fn furthest_horizon(&self) -> u64 {
        self.time.furthest_horizon
    }

    fn apply(&mut self, command: &Command) {
        if let Command::InitCluster { settings, .. } = command
            && self.rules.is_none()
        {
            self.rules = Some(settings.rules);
            self.time.start(&settings.rules);
        }
        let Some(rules) = self.rules else { return };
        let index = self.position.0;
        if let Command::Prepare { xid, .. }
        | Command::Submit { xid, .. }
        | Command::Abort { xid, .. }
        | Command::PresumeAbort { xid }
        | Command::Vote { branch: BranchId { xid, .. }, .. } = command
            && !self.transactions.contains_key(xid)
        {
            self.time.report(xid.begun_at().as_millis());
        }
        match command {
            Command::InitCluster { .. } | Command::Forget { .. } => {}
            Command::RecordClockOffset { offset_ms } => self.time.set_offset(*offset_ms),
            // No bound that the oracle judges by.
            Command::ChangeSettings { .. }
            | Command::Audit { .. }
            | Command::RecordIdentity { .. }
            | Command::RecordLoss(_)
            | Command::RecordServer(_) => {}
            // No database of these runs has a former server.
            Command::CheckOrigins { .. } => {}
            Command::Settled { items } => {
                for item in items {
                    self.settled.push((index, item.branch));
                    self.settlements.entry(item.branch).or_insert((index, item.settlement));
                }
            }
            Command::Begin { xid, timeout_ms, key, session, .. } => {
                let taken = key.as_ref().is_some_and(|key| self.holds(key, *xid));
                if self.may_begin(*xid, &rules) && !taken && self.admits(session.as_ref()) {
                    let transaction = self.transaction(*xid);
                    (transaction.due, transaction.key) = (Some((index, *timeout_ms)), key.clone());
                    transaction.session.clone_from(session);
                }
            }
            Command::Enlist { xid, branches, timeout_ms, .. } => {
                if self.is_open(*xid, &rules) && is_consistent(self.transactions.get(xid), branches.iter()) {
                    self.register(*xid, branches.iter());
                    self.transaction(*xid).due.get_or_insert((index, *timeout_ms));
                }
            }
            Command::OpenSession { name, instance } => self.open_session(name, *instance),
            Command::Prepare { xid, branches, vote_timeout_ms, delegate, session, .. } => {
                if self.prepare(*xid, branches, *delegate, session.as_ref(), &rules) {
                    self.transaction(*xid).due = Some((index, *vote_timeout_ms));
                }
            }
            Command::Submit { xid, plan, .. } => {
                let taken = plan.key.as_ref().is_some_and(|key| self.holds(key, *xid));
                if self.may_begin(*xid, &rules) && !taken {
                    self.submit(*xid, plan);
                }
            }
            Command::Vote { branch, vote, .. } => self.vote(*branch, *vote),
            Command::Abort { xid, .. } => {
                let unknown = !self.transactions.contains_key(xid);
                if !(unknown && self.is_expired(*xid)) {
                    self.decide(*xid, Outcome::Aborted);
                }
            }
            Command::Conclude { branch, conclusion } => {
                if self.transactions.get(&branch.xid).and_then(|transaction| transaction.delegate)
                    == Some(branch.number)
                {
                    self.conclude(branch.xid, matches!(conclusion, Conclusion::Committed(_)));
                }
            }
            Command::Resolve { xid, resolution: Resolution::Decide(outcome), force, seen: None, .. } => {
                let known = self.transactions.contains_key(xid);
                if *force {
                    self.conclude(*xid, *outcome == Outcome::Committed);
                }
                if known && *outcome == Outcome::Aborted {
                    self.decide(*xid, Outcome::Aborted);
                }
            }
            Command::Resolve { .. }
            | Command::AdvanceRestore { .. }
            | Command::Thaw(_)
            | Command::SetVersion { .. }
            | Command::Remark { .. } => {}
            Command::AbortAbandoned { branch: BranchId { xid, number } } => {
                let awaits_commit = self.transactions.get(xid).map_or(!self.is_expired(*xid), |known| {
                    !known.closed && known.decision.is_none() && !known.branches.contains_key(number)
                });
                if awaits_commit && xid.is_marked() && self.time.version >= 6 {
                    self.transaction(*xid).abandoned = true;
                    self.decide(*xid, Outcome::Aborted);
                }
            }
            Command::PresumeAbort { xid } => {
                if !self.transactions.contains_key(xid) && !self.is_expired(*xid) {
                    self.transaction(*xid).presumed = true;
                    self.decide(*xid, Outcome::Aborted);
                }
            }
        }
    }

    fn transaction(&mut self, xid: Xid) -> &mut TransactionState {
        self.transactions.entry(xid).or_default()
    }

    fn is_expired(&self, xid: Xid) -> bool {
        xid.begun_at().as_millis() < self.time.horizon
    }

    fn is_skewed(&self, xid: Xid, rules: &Rules) -> bool {
        xid.begun_at().as_millis() > self.time.latest() + rules.max_skew_ms
    }

    fn may_begin(&self, xid: Xid, rules: &Rules) -> bool {
        !self.transactions.contains_key(&xid) && !self.is_expired(xid) && !self.is_skewed(xid, rules)
    }

    /// Whether branches may be added.
    fn is_open(&self, xid: Xid, rules: &Rules) -> bool {
        match self.transactions.get(&xid) {
            Some(transaction) => !transaction.closed && transaction.decision.is_none(),
            None => self.may_begin(xid, rules),
        }
    }

    fn register<'a>(&mut self, xid: Xid, branches: impl Iterator<Item = &'a NewBranch>) {
        let index = self.position.0;
        let transaction = self.transaction(xid);
        for branch in branches {
            transaction.branches.entry(branch.number).or_insert_with(|| (branch.clone(), None));
            transaction.registered.entry(branch.number).or_insert(index);
        }
    }

    /// Closes the list of branches. Returns whether it is closed by this command.
    fn prepare(
        &mut self,
        xid: Xid,
        listed: &[ListedBranch],
        delegate: Option<u32>,
        session: Option<&SessionRef>,
        rules: &Rules,
    ) -> bool {
        if !self.transactions.contains_key(&xid) && !self.is_expired(xid) && self.is_skewed(xid, rules) {
            self.decide(xid, Outcome::Aborted);
            return false;
        }
        let branches = || listed.iter().map(|listed| &listed.branch);
        if !self.is_open(xid, rules) || !is_consistent(self.transactions.get(&xid), branches()) {
            return false;
        }
        let registered = self.transactions.get(&xid).map(|transaction| &transaction.branches);
        let is_listed = |number: u32| {
            registered.is_some_and(|all| all.contains_key(&number)) || branches().any(|branch| branch.number == number)
        };
        if delegate.is_some_and(|number| !is_listed(number)) {
            return false;
        }
        // Only the client that registered a branch may vote for it. It proves this with the branch's credential.
        let unproven = |listed: &&ListedBranch| listed.vote.as_ref().is_some_and(|brought| !brought.proven);
        let is_registered = |number: u32| registered.is_some_and(|all| all.contains_key(&number));
        if listed.iter().filter(unproven).any(|listed| is_registered(listed.branch.number)) {
            return false;
        }
        if !self.admits(session) {
            self.decide(xid, Outcome::Aborted);
            return false;
        }
        self.register(xid, branches());
        let transaction = self.transaction(xid);
        if session.is_some() {
            transaction.session = session.cloned();
        }
        (transaction.closed, transaction.delegate) = (true, delegate);
        for ListedBranch { branch, vote } in listed {
            if let Some(ClientVote { vote, .. }) = vote {
                set_vote(transaction, branch.number, *vote);
            }
        }
        self.count_votes(xid);
        true
    }

    fn submit(&mut self, xid: Xid, plan: &SagaPlan) {
        self.register(xid, plan.steps.iter().map(|step| &step.branch));
        let index = self.position.0;
        let transaction = self.transaction(xid);
        (transaction.closed, transaction.key) = (true, plan.key.clone());
        transaction.due = Some((index, plan.time_limit_ms));
        let pivot = plan.steps.iter().find(|step| step.order.kind == StepKind::Pivot);
        transaction.delegate = pivot.map(|step| step.branch.number);
        transaction.saga = Some(plan.clone());
        self.count_votes(xid);
    }

    /// The first vote counts. A refusal counts even after another vote, until the decision.
    fn vote(&mut self, branch: BranchId, vote: Vote) {
        let Some(transaction) = self.transactions.get_mut(&branch.xid) else { return };
        let Some((_, recorded)) = transaction.branches.get(&branch.number) else { return };
        if transaction.decision.is_some() || transaction.delegated {
            return;
        }
        if transaction.saga.is_some() && *recorded == Some(Vote::Prepared) && vote == Vote::Refused {
            // The step has taken effect, and has to be undone.
            self.decide(branch.xid, Outcome::Aborted);
        } else {
            set_vote(transaction, branch.number, vote);
            self.count_votes(branch.xid);
        }
    }

    fn count_votes(&mut self, xid: Xid) {
        let Some(transaction) = self.transactions.get(&xid) else { return };
        let silent = |number: u32| transaction.branches.get(&number).is_some_and(|(_, vote)| vote.is_none());
        let complete = transaction.branches.keys().all(|number| !transaction.has_vote(*number) || !silent(*number));
        if transaction.branches.values().any(|(_, vote)| *vote == Some(Vote::Refused)) {
            self.decide(xid, Outcome::Aborted);
        } else if transaction.closed && complete && transaction.delegate.is_some_and(silent) {
            let index = self.position.0;
            if !std::mem::replace(&mut self.transaction(xid).delegated, true) {
                self.delegated.push((index, xid));
            }
        } else if transaction.closed && complete {
            self.decide(xid, Outcome::Committed);
        }
    }

    /// Whether another transaction holds the key, or has committed under it. An aborted saga holds it until every step
    /// is undone.
    fn holds(&self, key: &Key, xid: Xid) -> bool {
        let holds = |other: Xid, transaction: &TransactionState| {
            transaction.key.as_ref() == Some(key)
                && transaction.decision.is_none_or(|decision| {
                    decision.outcome == Outcome::Committed || transaction.saga.is_some() && self.is_being_undone(other)
                })
        };
        self.transactions.iter().any(|(other, transaction)| *other != xid && holds(*other, transaction))
    }

    fn is_being_undone(&self, xid: Xid) -> bool {
        let transaction = &self.transactions[&xid];
        let mut steps = transaction.branches.iter().filter(|(number, _)| transaction.has_vote(**number));
        steps.any(|(number, (_, vote))| {
            let branch = BranchId { xid, number: *number };
            matches!(vote, None | Some(Vote::Prepared)) && self.settled.iter().all(|(_, settled)| *settled != branch)
        })
    }

    fn admits(&self, session: Option<&SessionRef>) -> bool {
        let epoch = |name| self.sessions.get(name).map_or(0, |instances| instances.len() as u64);
        session.is_none_or(|session| epoch(&session.name) == session.epoch)
    }

    fn open_session(&mut self, name: &SessionName, instance: Instance) {
        let instances = self.sessions.entry(name.clone()).or_default();
        if !instances.contains(&instance) {
            instances.push(instance);
        }
        let epoch = instances.len() as u64;
        let is_older = |transaction: &TransactionState| {
            transaction.session.as_ref().is_some_and(|of| of.name == *name && of.epoch < epoch)
        };
        let left: Vec<Xid> = self
            .transactions
            .iter()
            .filter(|(_, transaction)| is_older(transaction) && !transaction.closed)
            .map(|(xid, _)| *xid)
            .collect();
        for xid in left {
            self.decide(xid, Outcome::Aborted);
        }
    }

    /// Records the decision of the delegate, or of an operator in its place.
    fn conclude(&mut self, xid: Xid, committed: bool) {
        let Some(transaction) = self.transactions.get_mut(&xid).filter(|transaction| transaction.delegated) else {
            return;
        };
        transaction.delegated = false;
        if let Some((_, vote)) = transaction.delegate.and_then(|number| transaction.branches.get_mut(&number)) {
            *vote = Some(if committed { Vote::Prepared } else { Vote::Refused });
        }
        self.decide(xid, if committed { Outcome::Committed } else { Outcome::Aborted });
    }

    fn decide(&mut self, xid: Xid, outcome: Outcome) {
        let (index, term) = self.position;
        let transaction = self.transaction(xid);
        if !transaction.delegated && transaction.decision.is_none() {
            transaction.decision = Some(Decision { outcome, index, term });
            if outcome == Outcome::Committed {
                transaction.promise_retriable_steps();
                let admitted = self.time.at + self.rules.unwrap_or_default().max_skew_ms;
                self.committed_ahead += u64::from(xid.begun_at().as_millis() > admitted);
            }
            self.decided.push((index, xid, outcome));
        }
    }
}

fn set_vote(transaction: &mut TransactionState, number: u32, vote: Vote) {
    let Some((_, recorded)) = transaction.branches.get_mut(&number) else { return };
    if recorded.is_none() || vote == Vote::Refused {
        if *recorded == Some(Vote::Prepared) {
            transaction.broken.push(number);
        }
        *recorded = Some(vote);
    }
}

/// Whether these branches contradict neither the registered ones nor each other.
fn is_consistent<'a>(transaction: Option<&TransactionState>, branches: impl Iterator<Item = &'a NewBranch>) -> bool {
    let mut seen: BTreeMap<u32, &NewBranch> = BTreeMap::new();
    let registered = transaction.map(|transaction| &transaction.branches);
    for branch in branches {
        let known = registered.and_then(|all| all.get(&branch.number)).map(|(known, _)| known);
        if known.is_some_and(|known| known != branch) || seen.get(&branch.number).is_some_and(|known| *known != branch)
        {
            return false;
        }
        seen.insert(branch.number, branch);
    }
    true
}
