//! One review of a database's commits: the open ones, and then those in the history, the latest first.
//!
//! A server has a beginning of its predecessor's work, never a part from the middle. So once a commit is kept, all are kept
//! that had ended before it began, and the review stops there. What the history lacks up to that time is unclear.

use std::{collections::BTreeMap, sync::Arc};

use tokio::task::yield_now;
use verdict_client::{HistoryQuery, with_causes};
use verdict_participant::xa::{
    BranchName,
    failovers::{CommittedBranch, Failovers, OlderCopy, Succession, Timing},
};
use verdict_protocol::{
    BranchId, BranchNumber, ClusterId, KnownServer, LogTime, Losses, LostCommit, Outcome, ResourceName, ServerChange,
    Survival, UnclearPeriod, Xid, losses,
};

use crate::{
    History,
    commit_details::{Commit, CommitBranch},
    group::Group,
    millis,
    participants::findings::{MAX_LISTED, PAGE, undone_repairs},
};

/// A client's clock may be ahead, so its transaction may have begun this much earlier than its xid says.
const BEGIN_SLACK_MS: u64 = 5_000;
/// How far the review looks for losses in the time that the driver takes for intact.
const LOOK_BACK_MS: u64 = 300_000;
/// If no commit of so long a time can be judged, earlier ones are not listed one by one.
const MAX_UNCLEAR_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) commits: BTreeMap<Xid, LostCommit>,
    pub(super) periods: Vec<UnclearPeriod>,
    /// Whether the same database has only been restarted, and lacks nothing.
    pub(super) is_restart: bool,
    /// Whether the same server goes on where it was, possibly with another identity, as after the maintenance of a table.
    pub(super) has_stayed: bool,
    /// Whether a commit is kept that was made on the former server.
    pub(super) has_followed: bool,
    /// The time of the copy, if these findings replace those about the servers that came after it.
    pub(super) replaced_at: Option<LogTime>,
}

pub(super) struct Review<'a> {
    resource: &'a ResourceName,
    failovers: &'a dyn Failovers,
    server: &'a KnownServer,
    change: &'a ServerChange,
    succession: Succession,
    listed: Arc<Losses>,
    findings: Findings,
    /// Commits that ended before this time need no review.
    kept_until: Option<LogTime>,
    /// The same, as the driver has concluded it from the server's position.
    intact_until: Option<LogTime>,
    /// When the latest of the commits ended that were all unclear since.
    unclear_until: Option<LogTime>,
    /// When the latest commit of the former server was decided that is kept.
    last_kept: Option<LogTime>,
    copy: Option<OlderCopy>,
    is_blank: bool,
}

impl<'a> Review<'a> {
    pub(super) fn new(
        (cluster, resource): (ClusterId, &'a ResourceName),
        failovers: &'a dyn Failovers,
        (server, change): (&'a KnownServer, &'a ServerChange),
        group: &Group,
    ) -> Self {
        let former = [&change.former.first, &change.former.last].map(|sighting| sighting.mark.clone());
        Self {
            resource,
            failovers,
            server,
            change,
            succession: Succession {
                cluster,
                former,
                former_since: change.former.first.at,
                former_until: change.former.last.at,
                present: server.present.first.mark.clone(),
                has_lost: false,
            },
            listed: group.read(|ledger, _| losses(ledger).get(resource).cloned()).unwrap_or_default(),
            findings: Findings::default(),
            kept_until: None,
            intact_until: None,
            unclear_until: None,
            last_kept: None,
            copy: None,
            is_blank: false,
        }
    }

    /// With `since`, it leaves out the commits that ended earlier. An error comes with what was found before it.
    pub(super) async fn run(
        mut self,
        group: &Group,
        history: Option<&dyn History>,
        since: Option<LogTime>,
    ) -> (Findings, Option<String>) {
        self.kept_until = since;
        let mut error = self.read_all(group, history).await.err();
        if self.findings.is_restart && self.findings.commits.values().any(|it| it.survival() == Survival::Lost) {
            // The other commits were only presumed kept, as after a restart.
            self.succession.has_lost = true;
            (self.kept_until, self.unclear_until, self.last_kept) = (since, None, None);
            self.findings = Findings::default();
            error = self.read_all(group, history).await.err();
        }
        if let Some(error) = &error {
            self.add_period(self.complete_until(), group.now(), error);
        }
        self.findings.is_restart &= self.findings.commits.values().all(|commit| commit.survival() != Survival::Lost);
        if self.findings.is_restart {
            (self.findings.commits, self.findings.periods) = Default::default();
        } else if since.is_none() {
            self.revise_listed(group);
        }
        (self.findings, error)
    }

    /// A server that has gone back may lack repairs, and may have commits again that its predecessors had lost.
    fn revise_listed(&mut self, group: &Group) {
        let Findings { commits, periods, .. } = &mut self.findings;
        if self.copy.is_none() && commits.is_empty() && periods.is_empty() {
            return;
        }
        let copied_at = self.copy.map(|copy| copy.made_at);
        let all = group.read(|ledger, _| losses(ledger).clone());
        let undone = undone_repairs(&all, self.resource, copied_at.max(self.last_kept));
        let times = || undone.values().map(|listed| listed.commit.decided_at);
        if let Some(last) = times().max().filter(|_| self.is_blank) {
            // A dump may follow. To judge it, the ledger must still know when each was repaired.
            periods.push(UnclearPeriod { first: times().min(), last, why: "their repairs may be undone".to_owned() });
        } else {
            for (xid, listed) in undone {
                commits.entry(xid).or_insert(listed.commit);
            }
        }
        for (xid, listed) in self.listed.commits.iter().filter(|(_, listed)| listed.confirmed_at.is_none()) {
            if copied_at.is_some_and(|at| at <= listed.last_seen_at) {
                let mut commit = listed.commit.clone();
                commit.branches.iter_mut().for_each(|(.., survival)| *survival = Survival::Unclear.min(*survival));
                commits.insert(*xid, commit);
            }
        }
    }

    /// What was listed about the servers after this copy is examined again.
    fn forget_listed_since(&mut self, copied_at: LogTime) {
        let listed = &mut Arc::make_mut(&mut self.listed).commits;
        // Only an undone repair is unclear at other resources too. No evidence shows whether the copy has a repair.
        let was_repaired = |commit: &LostCommit| {
            commit.branches.iter().any(|(_, at, survival)| at != self.resource && *survival == Survival::Unclear)
        };
        listed.retain(|_, it| it.last_seen_at < copied_at || it.confirmed_at.is_some() || was_repaired(&it.commit));
        self.findings.replaced_at = Some(copied_at);
    }

    async fn read_all(&mut self, group: &Group, history: Option<&dyn History>) -> Result<(), String> {
        let former = &self.change.former.last;
        if self.kept_until.is_none() {
            let continuity = self.failovers.continuity(&self.succession).await.map_err(|error| with_causes(&error))?;
            self.intact_until = continuity.intact_before.map(|before| former.at.minus(millis(before)));
            let present = &self.server.present.first;
            self.findings.is_restart = continuity.is_restart && former.identity == present.identity;
            self.findings.has_stayed = continuity.is_restart && former.mark.name == present.mark.name;
            self.is_blank = continuity.is_blank;
            self.copy = continuity.copy;
            if let Some(copy) = self.copy.filter(|copy| copy.stands_alone) {
                self.forget_listed_since(copy.made_at);
            }
        }
        // In this order, a transaction that ends meanwhile is not missed.
        self.read_open(group).await?;
        match history {
            Some(history) => self.read_history(history).await,
            None => {
                self.add_period(self.complete_until(), group.now(), "the leader runs without a history");
                Ok(())
            }
        }
    }

    async fn read_open(&mut self, group: &Group) -> Result<(), String> {
        let mut after = None;
        loop {
            let (commits, last) = group.read(|ledger, _| {
                let page: Vec<_> = ledger.open_after(after).take(PAGE as usize).collect();
                let commits: Vec<_> =
                    page.iter().filter_map(|(xid, open)| Commit::of_open(*xid, open, ledger)).collect();
                (commits, page.last().map(|(xid, _)| *xid))
            });
            if last.is_none() {
                return Ok(());
            }
            self.examine(commits).await?;
            after = last;
            yield_now().await;
        }
    }

    async fn read_history(&mut self, history: &dyn History) -> Result<(), String> {
        let (resource, outcome) = (Some(self.resource.clone()), Some(Outcome::Committed));
        let mut query = HistoryQuery { limit: PAGE, resource, outcome, ..HistoryQuery::default() };
        let mut gaps = Vec::new();
        let unread_until = loop {
            query.since = self.read_until();
            let read = history.search_with_details(query.clone()).await;
            let (page, details) = read.map_err(|why| format!("the leader's history is not available: {why}"))?;
            gaps.extend(page.gaps);
            query.before = page.transactions.last().map(|last| (last.ended_at, last.xid)).or(query.before);
            let rows = page.transactions.into_iter().zip(details);
            self.examine(rows.filter_map(|(ended, details)| Commit::of_ended(ended, &details)).collect()).await?;
            let oldest = query.before.map_or(self.change.former.last.at, |(at, _)| at);
            let is_hopeless = self.unclear_until.is_some_and(|until| until.since(oldest) > MAX_UNCLEAR_MS);
            if !page.more && self.read_until() >= query.since {
                // Another server that has nothing in common with the former one may be the wrong one.
                let is_other = self.change.former.last.mark.name != self.server.present.first.mark.name;
                let is_unproven = is_other && self.complete_until().is_none();
                break is_unproven.then_some((oldest, "the server does not show which it has"));
            } else if self.listed.commits.len() + self.findings.commits.len() >= MAX_LISTED {
                break Some((oldest, "there are too many to list"));
            } else if is_hopeless {
                break Some((oldest, "the server does not show which it has"));
            }
        };
        let complete_until = self.complete_until();
        gaps.sort_unstable();
        gaps.dedup();
        gaps.retain(|(_, last)| Some(*last) >= complete_until.max(unread_until.map(|(oldest, _)| oldest)));
        for (first, last) in gaps {
            self.add_period(Some(first).max(complete_until), last, "the leader's history does not have them");
        }
        if let Some((oldest, why)) = unread_until.filter(|(oldest, _)| Some(*oldest) > complete_until) {
            self.add_period(complete_until, oldest, why);
        }
        Ok(())
    }

    fn complete_until(&self) -> Option<LogTime> {
        self.kept_until.max(self.intact_until)
    }

    fn read_until(&self) -> Option<LogTime> {
        self.kept_until.max(self.intact_until.map(|until| until.minus(LOOK_BACK_MS)))
    }

    fn add_period(&mut self, first: Option<LogTime>, last: LogTime, why: &str) {
        let first = first.filter(|first| *first > LogTime::default());
        self.findings.periods.push(UnclearPeriod { first, last, why: why.to_owned() });
    }

    fn timing(&self, commit: &Commit) -> Timing {
        match commit.decided_at {
            at if at < self.change.former.last.at => Timing::Before,
            at if at <= self.server.present.first.at => Timing::Between,
            _ => Timing::After,
        }
    }

    /// The branches of the commit that the database has to be asked about.
    fn branches_of(&self, commit: &Commit) -> Vec<CommittedBranch> {
        let timing = self.timing(commit);
        let is_new = |name: String| timing == Timing::After && !self.server.former_names.contains(&name);
        let own = commit.branches.iter().filter(|branch| {
            branch.resource == *self.resource && !self.failovers.server_of(&branch.evidence).is_some_and(is_new)
        });
        let asked = |branch: &CommitBranch| CommittedBranch {
            name: self.name_of(commit.xid, branch.number),
            evidence: branch.evidence.clone(),
            timing,
            decided_at: commit.decided_at,
            ended_at: commit.ended_at,
            marker_before: branch.marker_before,
            was_carried: self
                .change
                .carried
                .binary_search(&BranchId { xid: commit.xid, number: branch.number })
                .is_ok(),
        };
        own.map(asked).collect()
    }

    fn name_of(&self, xid: Xid, number: BranchNumber) -> BranchName {
        BranchName { cluster: self.succession.cluster, branch: BranchId { xid, number } }
    }

    async fn examine(&mut self, mut commits: Vec<Commit>) -> Result<(), String> {
        commits.retain(|commit| !self.listed.commits.contains_key(&commit.xid));
        let branches: Vec<CommittedBranch> = commits.iter().flat_map(|commit| self.branches_of(commit)).collect();
        if branches.is_empty() {
            return Ok(());
        }
        let found = self.failovers.examine(&self.succession, &branches).await.map_err(|error| with_causes(&error))?;
        let found: BTreeMap<BranchId, Survival> =
            branches.iter().zip(found).filter_map(|(branch, found)| Some((branch.name.branch, found?))).collect();
        let own = self.resource;
        for commit in commits {
            let survival_of = |branch: &CommitBranch| {
                let id = BranchId { xid: commit.xid, number: branch.number };
                found.get(&id).copied().filter(|_| branch.resource == *own)
            };
            let worst = commit.branches.iter().filter_map(survival_of).max();
            if worst.is_some_and(|worst| self.weigh(&commit, worst)) {
                let branches = commit.branches.iter().map(|branch| {
                    (branch.number, branch.resource.clone(), survival_of(branch).unwrap_or(Survival::Kept))
                });
                let lost =
                    LostCommit { key: commit.key.clone(), decided_at: commit.decided_at, branches: branches.collect() };
                self.findings.commits.insert(commit.xid, lost);
            }
        }
        Ok(())
    }

    fn was_prepared_on_former(&self, commit: &Commit) -> bool {
        let former = &self.change.former.last.mark.name;
        let mut own = commit.branches.iter().filter(|branch| branch.resource == *self.resource);
        let is_other = *former != self.server.present.first.mark.name;
        is_other && own.all(|branch| self.failovers.server_of(&branch.evidence).as_ref() == Some(former))
    }

    /// Concludes what it can about earlier commits. Returns whether this one has to be listed.
    fn weigh(&mut self, commit: &Commit, survival: Survival) -> bool {
        let has_ended_before =
            |until: Option<LogTime>| commit.ended_at.zip(until).is_some_and(|(at, until)| at < until);
        match survival {
            Survival::Kept if self.timing(commit) == Timing::Before => {
                let began_at = commit.xid.begun_at().min(commit.decided_at);
                self.kept_until = self.kept_until.max(Some(began_at.minus(BEGIN_SLACK_MS)));
                self.last_kept = self.last_kept.max(Some(commit.decided_at));
                self.findings.has_followed |= commit.decided_at > self.change.former.first.at;
                self.unclear_until = None;
                false
            }
            Survival::Kept => {
                // A new leader knows of the former server only what was logged, which may be a minute old.
                if self.was_prepared_on_former(commit) {
                    self.last_kept = self.last_kept.max(Some(commit.xid.begun_at().min(commit.decided_at)));
                }
                false
            }
            Survival::Unclear if has_ended_before(self.complete_until()) => false,
            Survival::Unclear => {
                self.unclear_until = self.unclear_until.or(commit.ended_at);
                true
            }
            Survival::Lost => {
                if has_ended_before(self.intact_until) {
                    self.intact_until = None;
                }
                self.unclear_until = None;
                true
            }
        }
    }

    /// The listed commits that the database has after all, as when the rest of a dump has been loaded.
    pub(super) async fn find_again(&self) -> Vec<Xid> {
        let listed = self.listed.commits.iter().filter(|(_, listed)| listed.confirmed_at.is_none());
        let listed: Vec<(&Xid, &LostCommit)> = listed.map(|(xid, listed)| (xid, &listed.commit)).collect();
        let mut found = Vec::new();
        for page in listed.chunks(PAGE as usize).filter(|_| self.failovers.records_names()) {
            let branches_of = |(xid, commit): &(&Xid, &LostCommit)| {
                let missing = commit.branches.iter().filter(|(.., survival)| *survival != Survival::Kept);
                let branch = |number| CommittedBranch {
                    name: self.name_of(**xid, number),
                    evidence: "".into(),
                    timing: Timing::Before,
                    decided_at: commit.decided_at,
                    ended_at: None,
                    marker_before: None,
                    was_carried: false,
                };
                missing.map(|(number, ..)| branch(*number)).collect::<Vec<_>>()
            };
            let branches: Vec<CommittedBranch> = page.iter().flat_map(branches_of).collect();
            // The next review tries again.
            let Ok(survivals) = self.failovers.examine(&self.succession, &branches).await else { break };
            let mut is_whole: BTreeMap<Xid, bool> = BTreeMap::new();
            for (branch, survival) in branches.iter().zip(survivals) {
                *is_whole.entry(branch.name.branch.xid).or_insert(true) &= survival == Some(Survival::Kept);
            }
            found.extend(is_whole.into_iter().filter(|(_, is_whole)| *is_whole).map(|(xid, _)| xid));
        }
        found
    }
}
