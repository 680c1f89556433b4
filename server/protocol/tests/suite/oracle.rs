//! An independent model of the ledger. It replays the log, keeps everything, and derives each outcome from the whole
//! history of its transaction, without the ledger's buckets, transition table and digests.

use std::collections::BTreeMap;

use verdict_protocol::{
    BranchNumber, Command, Conclusion, Entry, Instance, Key, ListedBranch, LogTime, NewBranch, Outcome, Resolution,
    Rules, SessionName, SessionRef, Vote, Xid,
};

/// Everything that the log contains about one transaction.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub registered: BTreeMap<BranchNumber, NewBranch>,
    /// Every vote for a registered branch, in order.
    pub votes: BTreeMap<BranchNumber, Vec<Vote>>,
    pub closed: bool,
    pub key: Option<Key>,
    pub session: Option<SessionRef>,
    /// The branch that decides after all others have voted.
    pub delegate: Option<BranchNumber>,
    /// All others have voted.
    pub delegated: bool,
    /// The outcome and the index of the entry that fixed it.
    pub outcome: Option<(Outcome, u64)>,
}

#[derive(Clone, Debug, Default)]
pub struct Oracle {
    at: LogTime,
    index: u64,
    rules: Option<Rules>,
    /// The index of the entry that changed the limit of branches last. The tests change no other setting.
    settings_version: u64,
    transactions: BTreeMap<Xid, History>,
    /// The instances that have opened each session, in order. The last one holds it, and its position is its epoch.
    sessions: BTreeMap<SessionName, Vec<Instance>>,
}

impl Oracle {
    pub fn apply(&mut self, index: u64, entry: &Entry) {
        self.index = index;
        self.at = self.at.max(entry.at);
        for command in &entry.commands {
            match (self.rules, command) {
                (None, Command::InitCluster { settings, .. }) => {
                    (self.rules, self.settings_version) = (Some(settings.rules), index);
                }
                (Some(rules), Command::ChangeSettings { based_on, settings, .. }) => {
                    if *based_on == self.settings_version && rules != settings.rules {
                        (self.rules, self.settings_version) = (Some(settings.rules), index);
                    }
                }
                (Some(rules), command) => self.apply_command(&rules, command),
                (None, _) => {}
            }
        }
    }

    pub fn transaction(&self, xid: Xid) -> Option<&History> {
        self.transactions.get(&xid)
    }

    pub fn outcome(&self, xid: Xid) -> Option<Outcome> {
        self.transaction(xid)?.outcome.map(|(outcome, _)| outcome)
    }

    /// Whether this branch may be told to commit.
    pub fn may_commit(&self, xid: Xid, number: BranchNumber) -> bool {
        self.transaction(xid).is_some_and(|history| {
            matches!(history.outcome, Some((Outcome::Committed, _)))
                && history.votes.get(&number).and_then(|votes| votes.first()) == Some(&Vote::Prepared)
        })
    }

    pub fn is_expired(&self, xid: Xid) -> bool {
        let Some(rules) = self.rules else { return false };
        xid.created_at().as_millis() + rules.retention_ms + rules.max_lifetime_ms < self.at.as_millis()
    }

    fn is_too_far_ahead(&self, rules: &Rules, xid: Xid) -> bool {
        xid.created_at().as_millis() > self.at.as_millis() + rules.max_skew_ms
    }

    /// The transaction that holds the key: it is undecided or committed.
    pub fn holder(&self, key: &Key) -> Option<Xid> {
        let holds = |history: &History| {
            history.key.as_ref() == Some(key)
                && history.outcome.is_none_or(|(outcome, _)| outcome == Outcome::Committed)
        };
        self.transactions.iter().find(|(_, history)| holds(history)).map(|(xid, _)| *xid)
    }

    fn admits(&self, session: Option<&SessionRef>) -> bool {
        session.is_none_or(|session| self.epoch(&session.name) == Some(session.epoch))
    }

    fn epoch(&self, name: &SessionName) -> Option<u64> {
        self.sessions.get(name).map(|instances| instances.len() as u64)
    }

    /// Equal for oracles that behave alike from now on.
    pub fn digest(&self) -> u64 {
        use std::hash::{DefaultHasher, Hash, Hasher};
        let mut hasher = DefaultHasher::new();
        (self.at, &self.sessions).hash(&mut hasher);
        for (xid, history) in &self.transactions {
            let History { registered, votes, closed, key, session, delegate, delegated, outcome } = history;
            (xid, closed, key, session, delegate, delegated, outcome.map(|(outcome, _)| outcome)).hash(&mut hasher);
            registered.keys().for_each(|number| number.hash(&mut hasher));
            for (number, votes) in votes {
                (number, votes.first(), votes.contains(&Vote::Refused)).hash(&mut hasher);
            }
        }
        hasher.finish()
    }

    /// The epoch of an instance that has opened the session.
    pub fn epoch_of(&self, name: &SessionName, instance: Instance) -> Option<u64> {
        let position = self.sessions.get(name)?.iter().position(|other| *other == instance)?;
        Some(position as u64 + 1)
    }

    /// A transaction of an earlier epoch that is not decided.
    pub fn undecided_before(&self, name: &SessionName, epoch: u64) -> Option<Xid> {
        let is_earlier = |history: &History| {
            let session = history.session.as_ref();
            session.is_some_and(|of| of.name == *name && of.epoch < epoch) && history.outcome.is_none()
        };
        self.transactions.iter().find(|(_, history)| is_earlier(history)).map(|(xid, _)| *xid)
    }

    fn open_session(&mut self, name: &SessionName, instance: Instance) {
        let instances = self.sessions.entry(name.clone()).or_default();
        if !instances.contains(&instance) {
            instances.push(instance);
        }
        let (epoch, index) = (instances.len() as u64, self.index);
        for history in self.transactions.values_mut() {
            let is_older = history.session.as_ref().is_some_and(|of| of.name == *name && of.epoch < epoch);
            if is_older && !history.closed {
                history.outcome.get_or_insert((Outcome::Aborted, index));
            }
        }
    }

    /// Records the decision of the delegate, or of an operator in its place.
    fn conclude(&mut self, xid: Xid, outcome: Outcome) {
        let index = self.index;
        let Some(history) = self.transactions.get_mut(&xid).filter(|history| history.delegated) else { return };
        if history.outcome.is_none() {
            history.outcome = Some((outcome, index));
            let vote = if outcome == Outcome::Committed { Vote::Prepared } else { Vote::Refused };
            history.votes.insert(history.delegate.expect("it is delegated"), vec![vote]);
        }
    }

    fn apply_command(&mut self, rules: &Rules, command: &Command) {
        let xid = match command {
            Command::OpenSession { name, instance } => return self.open_session(name, *instance),
            Command::InitCluster { .. }
            | Command::Settled { .. }
            | Command::Forget { .. }
            | Command::ChangeSettings { .. }
            | Command::Audit { .. }
            | Command::RecordIdentity { .. }
            | Command::RecordLoss(_)
            | Command::RecordServer(_)
            | Command::RecordClockOffset { .. } => return,
            Command::Submit { .. } => panic!("this model has no sagas"),
            Command::AbortAbandoned { .. }
            | Command::CheckOrigins { .. }
            | Command::AdvanceRestore { .. }
            | Command::Thaw(_)
            | Command::SetVersion { .. }
            | Command::Remark { .. } => {
                panic!("this model has only the commands of cluster version 4")
            }
            Command::Begin { xid, .. }
            | Command::Enlist { xid, .. }
            | Command::Prepare { xid, .. }
            | Command::Abort { xid, .. }
            | Command::PresumeAbort { xid }
            | Command::Resolve { xid, .. } => *xid,
            Command::Vote { branch, .. } | Command::Conclude { branch, .. } => branch.xid,
        };
        let known = self.transactions.contains_key(&xid);
        if !known && self.is_expired(xid) {
            return;
        }
        let skewed = !known && self.is_too_far_ahead(rules, xid);
        let index = self.index;
        let abort = |history: &mut History| {
            if !history.delegated {
                history.outcome.get_or_insert((Outcome::Aborted, index));
            }
        };
        match command {
            Command::InitCluster { .. }
            | Command::Submit { .. }
            | Command::Settled { .. }
            | Command::Forget { .. }
            | Command::OpenSession { .. }
            | Command::ChangeSettings { .. }
            | Command::Audit { .. }
            | Command::RecordIdentity { .. }
            | Command::RecordLoss(_)
            | Command::RecordServer(_)
            | Command::RecordClockOffset { .. }
            | Command::CheckOrigins { .. }
            | Command::AdvanceRestore { .. }
            | Command::Thaw(_)
            | Command::AbortAbandoned { .. }
            | Command::SetVersion { .. }
            | Command::Remark { .. } => {}
            Command::Begin { key, session, .. } => {
                let taken = key.as_ref().is_some_and(|key| self.holder(key).is_some_and(|holder| holder != xid));
                if !known && !skewed && !taken && self.admits(session.as_ref()) {
                    let history = self.transactions.entry(xid).or_default();
                    (history.key, history.session) = (key.clone(), session.clone());
                }
            }
            Command::Enlist { branches, .. } => {
                let mut history = self.transaction(xid).cloned().unwrap_or_default();
                if history.closed || history.outcome.is_some() || skewed {
                    return;
                }
                if add(&mut history, branches) && history.registered.len() as u64 <= rules.max_branches {
                    self.transactions.insert(xid, history);
                }
            }
            Command::Prepare { branches, delegate, session, .. } => {
                let mut history = self.transaction(xid).cloned().unwrap_or_default();
                let registered = history.registered.len();
                if history.closed || history.outcome.is_some() {
                    return;
                }
                if skewed {
                    abort(self.transactions.entry(xid).or_default());
                    return;
                }
                let is_forged = |listed: &ListedBranch| {
                    let forged = listed.vote.as_ref().is_some_and(|vote| !vote.proven);
                    forged && history.registered.contains_key(&listed.branch.number)
                };
                if branches.iter().any(is_forged) {
                    return;
                }
                let list: Vec<NewBranch> = branches.iter().map(|listed| listed.branch.clone()).collect();
                if !add(&mut history, &list) || delegate.is_some_and(|number| !history.registered.contains_key(&number))
                {
                    return;
                }
                let too_many =
                    history.registered.len() > registered && history.registered.len() as u64 > rules.max_branches;
                if too_many || !self.admits(session.as_ref()) {
                    abort(self.transactions.entry(xid).or_default());
                    return;
                }
                (history.closed, history.delegate) = (true, *delegate);
                history.session = session.clone().or(history.session);
                for listed in branches {
                    let vote = listed.vote.as_ref().map(|client_vote| client_vote.vote);
                    history.votes.entry(listed.branch.number).or_default().extend(vote);
                }
                self.transactions.insert(xid, history);
            }
            Command::Vote { branch, vote, .. } => {
                if let Some(history) = self.transactions.get_mut(&xid)
                    && history.outcome.is_none()
                    && !history.delegated
                    && history.registered.contains_key(&branch.number)
                {
                    history.votes.entry(branch.number).or_default().push(*vote);
                }
            }
            Command::Abort { .. } => abort(self.transactions.entry(xid).or_default()),
            Command::Conclude { branch, conclusion } => {
                let outcome = match conclusion {
                    Conclusion::Committed(_) => Outcome::Committed,
                    Conclusion::Fenced(_) => Outcome::Aborted,
                };
                if self.transaction(xid).is_some_and(|history| history.delegate == Some(branch.number)) {
                    self.conclude(xid, outcome);
                }
            }
            Command::Resolve { resolution: Resolution::Decide(outcome), force, .. } => {
                if *force {
                    self.conclude(xid, *outcome);
                }
                if let Some(history) = self.transactions.get_mut(&xid)
                    && *outcome == Outcome::Aborted
                {
                    abort(history);
                }
            }
            Command::Resolve { .. } => {}
            Command::PresumeAbort { .. } => {
                if !known {
                    abort(self.transactions.entry(xid).or_default());
                }
            }
        }
        if let Some(history) = self.transactions.get_mut(&xid) {
            let refused = history.votes.values().flatten().any(|vote| *vote == Vote::Refused);
            let complete = history.closed
                && history.registered.keys().all(|number| {
                    history.delegate == Some(*number) || history.votes.get(number).is_some_and(|v| !v.is_empty())
                });
            let undecided_delegate =
                history.delegate.filter(|number| history.votes.get(number).is_none_or(Vec::is_empty));
            if history.outcome.is_none() && !history.delegated {
                match (refused, complete, undecided_delegate) {
                    (true, ..) => abort(history),
                    (false, true, Some(_)) => history.delegated = true,
                    (false, true, None) => history.outcome = Some((Outcome::Committed, index)),
                    (false, false, _) => {}
                }
            }
        }
    }
}

/// Registers the branches. False if a number is reused for another branch.
fn add(history: &mut History, branches: &[NewBranch]) -> bool {
    branches.iter().all(|branch| {
        let known = history.registered.entry(branch.number).or_insert_with(|| branch.clone());
        known == branch
    })
}
