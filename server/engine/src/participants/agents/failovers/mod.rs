//! The task that follows the servers of one database while this node leads.
//!
//! ```text
//!   a sweep finds another server ──▶ record it; the former one's votes are refused
//!                                      └─▶ review the commits ─┬─ all kept ──▶ confirm the identity
//!                                                              └─ otherwise ─▶ record the losses, and wait for an admin
//! ```
//!
//! A restart counts as another server, because it may be an older copy. So does a server into which a dump was loaded. All
//! progress is in the ledger, so the next leader goes on.

mod marking;
mod precautions;
mod review;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tracing::{error, info, warn};
use verdict_participant::xa::failovers::Failovers;
use verdict_protocol::{
    BranchId, ClusterId, Command, KnownIdentity, KnownServer, Ledger, LogTime, LossRecord, ServerChange, ServerRecord,
    Sighting, Survival, Tenure, UnclearPeriod, Xid, known_identity, known_server, losses,
};

pub(crate) use self::precautions::{is_unrecorded, must_wait, recall};
use self::{
    marking::Marking,
    review::{Findings, Review},
};
use super::Database;
use crate::participants::{
    findings::{COMMITS_IN_AN_ENTRY, describe},
    inquirer::LocalInquirer,
};

/// How often the server's position is logged, for a leader that has not seen that server.
const RECORD_EVERY_MS: u64 = 60_000;
/// How long reviews go on after the change, and after the last loss. It is longer than any transaction votes by default.
const WATCH_FOR_MS: u64 = 180_000;
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// A review is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;
/// The history may not have had the transactions that ended just before a review.
const OVERLAP_MS: u64 = 3_000;
/// The number of errors in a row after which the commits that could not be reviewed are unclear.
const MAX_FAILURES: u32 = 5;
const MAX_FORMER_NAMES: usize = 16;

/// The result of a sweep that has read its database.
#[derive(Clone, Debug)]
pub(super) struct Sight {
    pub(super) sighting: Sighting,
    /// In their order.
    pub(super) prepared: Vec<BranchId>,
}

/// Passes the latest sight from the sweep to this task.
#[derive(Debug, Default)]
pub(super) struct Sights {
    latest: Mutex<Option<Sight>>,
    added: Notify,
}

impl Sights {
    pub(super) fn add(&self, sight: Sight) {
        *self.latest.lock() = Some(sight);
        self.added.notify_one();
    }
}

/// Never returns, if the database's driver can tell its servers apart.
pub(super) async fn run(database: Arc<Database>, inquirer: Arc<LocalInquirer>) {
    let Some(failovers) = database.agent.database().failovers() else { return };
    let (progress, marking) = Default::default();
    let mut follower = Follower { database: &database, inquirer: &inquirer, failovers, last: None, progress, marking };
    loop {
        // A copy of the disk is noticed only if the marker has moved since. So the first commit does not wait for a sweep.
        let is_swept = tokio::select! {
            biased;
            () = database.sights.added.notified() => true,
            () = inquirer.group.database_resumed.notified(), if follower.failovers.markers().is_some() => false,
        };
        let sight = database.sights.latest.lock().clone().filter(|_| is_swept || inquirer.group.leads());
        let cluster = inquirer.group.read(|ledger, _| ledger.cluster());
        if let Some((sight, cluster)) = sight.zip(cluster).filter(|_| database.is_in_use(&inquirer.group)) {
            let swept_at = sight.sighting.at;
            follower.follow(cluster, sight).await;
            inquirer.group.record_look(&database.name, swept_at);
        }
    }
}

struct Follower<'a> {
    database: &'a Database,
    inquirer: &'a LocalInquirer,
    failovers: &'a dyn Failovers,
    /// The latest sighting of the recorded server. The ledger's may be a minute old.
    last: Option<Sighting>,
    progress: Progress,
    marking: Marking,
}

/// That of this node's reviews.
#[derive(Default)]
struct Progress {
    /// When the server was found that they are about.
    since: LogTime,
    reviewed_at: Option<LogTime>,
    next_at: Option<Instant>,
    failures: u32,
}

impl Follower<'_> {
    fn read(&self) -> (Option<KnownServer>, Option<KnownIdentity>) {
        let name = &self.database.name;
        self.inquirer.group.read(|ledger, _| {
            (known_server(ledger, name).map(|known| KnownServer::clone(known)), known_identity(ledger, name).cloned())
        })
    }

    fn new_record(&self, known: &KnownServer) -> ServerRecord {
        ServerRecord::new(self.database.name.clone(), KnownServer { number: known.number + 1, ..known.clone() })
    }

    /// Returns whether it took effect. If not, the next sweep starts from what the ledger has then.
    async fn propose(&self, record: ServerRecord) -> bool {
        let LocalInquirer { group, replica, .. } = self.inquirer;
        group.propose_alone(replica, Command::RecordServer(Box::new(record))).await == Some(Ok(()))
    }

    async fn propose_loss(&self, record: LossRecord) -> bool {
        let LocalInquirer { group, replica, .. } = self.inquirer;
        group.propose_alone(replica, Command::RecordLoss(Box::new(record))).await == Some(Ok(()))
    }

    async fn follow(&mut self, cluster: ClusterId, sight: Sight) {
        let (known, Some(identity)) = self.read() else { return };
        let Some(mut known) = known else { return self.record_first(sight.sighting, &identity).await };
        let recorded = known.present.last.clone();
        let is_recorded = |sighting: &Sighting| sighting.mark.is_same_server(&recorded.mark);
        if let Some(last) = self.last.clone().filter(|last| is_recorded(last) && last.at > recorded.at) {
            known.present.last = last;
        }
        let Some(sighting) = self.with_contents(cluster, &known, sight.sighting).await else { return };
        if sighting.at < recorded.at {
            // It is from an earlier term.
            return;
        }
        let sight = Sight { sighting, ..sight };
        if !is_recorded(&sight.sighting) || self.has_gone_back(&known, &sight.sighting) {
            return self.record_change(cluster, &known, &identity, sight).await;
        }
        known.present.last = sight.sighting.clone();
        self.last = Some(sight.sighting.clone());
        if known.change.as_ref().is_some_and(|change| change.watched_until.is_some()) {
            self.review(cluster, known).await;
        } else if known.present.last.at.since(recorded.at) >= RECORD_EVERY_MS {
            self.propose(self.new_record(&known)).await;
        }
        self.confirm_if_whole(&sight).await;
        self.advance_marker(cluster, sight.sighting).await;
    }

    async fn record_first(&self, sighting: Sighting, identity: &KnownIdentity) {
        let why = "the identity had changed before the cluster recorded a position".to_owned();
        let period = identity.is_doubted.then_some(UnclearPeriod { first: None, last: sighting.at, why });
        let present = Tenure { first: sighting.clone(), last: sighting };
        let mut record = self.new_record(&KnownServer { present, ..KnownServer::default() });
        record.identity = period.is_some().then(|| with_doubt(identity, true));
        record.periods.extend(period);
        self.propose(record).await;
    }

    async fn record_change(&mut self, cluster: ClusterId, known: &KnownServer, identity: &KnownIdentity, sight: Sight) {
        let Sight { sighting, prepared } = sight;
        let (name, left) = (sighting.mark.name.clone(), &known.present.last.mark);
        // The commits of a server that was never reviewed against its predecessor are reviewed with the next one.
        let unreviewed = known.change.as_ref().filter(|change| change.reviewed_at.is_none());
        let change = ServerChange {
            former: unreviewed.map_or(&known.present, |change| &change.former).clone(),
            carried: prepared,
            reviewed_at: None,
            watched_until: Some(sighting.at.plus(WATCH_FOR_MS)),
        };
        let mut record = self.new_record(known);
        let server = &mut record.server;
        server.former_names.push(left.name.clone());
        server.former_names.retain(|former| *former != name);
        server.former_names.drain(..server.former_names.len().saturating_sub(MAX_FORMER_NAMES));
        server.present = Tenure { first: sighting.clone(), last: sighting.clone() };

        let is_confirmed = identity.found == sighting.identity && !identity.is_doubted;
        let is_return = known.former_names.contains(&name) && !is_confirmed;
        if is_return
            && (sighting.mark.generation < left.generation || !self.has_caught_up(cluster, server, &change).await)
        {
            // The next connection may lead to the right server.
            return self.database.agent.database().close_idle_connections(0);
        }
        server.change = Some(change);
        // The commits that follow are lost in any copy that is older than the marker with which this server has come.
        let is_recorded = match self.failovers.markers().and_then(|markers| markers.time_in(&sighting.mark)) {
            Some(marker) => self.propose_loss(LossRecord::Marker { record, marker }).await,
            None => self.propose(record).await,
        };
        if is_recorded {
            self.marking = Marking::default();
            let resource = &self.database.name;
            info!(%resource, server = name, "the database has restarted, moved or been restored, reviewing its commits");
        }
    }

    /// Whether a former server has followed the one that replaced it, as before a failback. Otherwise it has only kept running.
    async fn has_caught_up(&self, cluster: ClusterId, server: &KnownServer, change: &ServerChange) -> bool {
        let LocalInquirer { group, history, .. } = self.inquirer;
        let since = change.former.first.at;
        let review = Review::new((cluster, &self.database.name), self.failovers, (server, change), group);
        let (findings, error) = review.run(group, history.as_deref(), Some(since)).await;
        findings.has_followed || error.is_none() && findings.commits.values().all(|commit| commit.decided_at < since)
    }

    async fn review(&mut self, cluster: ClusterId, known: KnownServer) {
        let LocalInquirer { group, history, .. } = self.inquirer;
        let Some(mut change) = known.change.clone() else { return };
        if self.progress.since != known.present.first.at {
            self.progress = Progress { since: known.present.first.at, ..Progress::default() };
        }
        let (began, began_at) = (Instant::now(), group.now());
        if self.progress.next_at.is_some_and(|at| began < at) {
            return;
        }
        let since = change.reviewed_at.map(|at| self.progress.reviewed_at.unwrap_or(at).minus(OVERLAP_MS));
        let review = Review::new((cluster, &self.database.name), self.failovers, (&known, &change), group);
        let found_again = review.find_again().await;
        let (mut findings, error) = review.run(group, history.as_deref(), since).await;
        let pause = (began.elapsed() * PAUSE_FACTOR).max(REVIEW_EVERY);
        self.progress.next_at = Some(Instant::now() + if since.is_some() { pause } else { REVIEW_EVERY });
        self.progress.failures = if error.is_some() { self.progress.failures + 1 } else { 0 };
        if let Some(error) = error.filter(|_| self.progress.failures < MAX_FAILURES) {
            return warn!(resource = %self.database.name, error, "could not review the commits, will retry");
        }
        if let Some(reviewed_at) = change.reviewed_at {
            // The first review may have had proofs that this leader lacks.
            findings.commits.retain(|_, commit| commit.survival() == Survival::Lost || commit.decided_at > reviewed_at);
            findings.periods.clear();
        }
        change.reviewed_at.get_or_insert(began_at);
        if findings.has_stayed && findings.commits.is_empty() {
            change.carried.clear();
        }
        if findings.commits.values().any(|commit| commit.survival() == Survival::Lost) {
            change.watched_until = Some(began_at.plus(WATCH_FOR_MS));
        }
        change.watched_until.take_if(|until| *until < began_at);
        let is_news = known.change.as_ref() != Some(&change) || !findings.commits.is_empty() || !found_again.is_empty();
        if !is_news || self.record_findings(known, change, findings, found_again).await {
            self.progress.reviewed_at = Some(began_at);
        }
    }

    /// Only the last entry has the `change`, so a review whose entries are cut short is repeated.
    async fn record_findings(
        &self,
        mut known: KnownServer,
        change: ServerChange,
        findings: Findings,
        found_again: Vec<Xid>,
    ) -> bool {
        let name = &self.database.name;
        let Some(mut identity) = self.read().1 else { return false };
        let is_first = known.change.as_ref().is_some_and(|change| change.reviewed_at.is_none());
        let loss = describe(findings.commits.values(), &findings.periods);
        let loss = loss.map(|loss| format!("found that {name} has {loss}"));
        let is_whole_copy = is_first && !findings.is_restart && !identity.is_doubted;
        let whole = is_whole_copy.then(|| format!("found that {name} is on another server, which has all commits"));
        let mut commits: Vec<_> = findings.commits.into_iter().collect();
        let mut replaced_at = findings.replaced_at;
        let mut propose = async |record| match replaced_at.take() {
            Some(made_at) => self.propose_loss(LossRecord::OlderCopy { record, made_at }).await,
            None => self.propose(record).await,
        };
        while commits.len() > COMMITS_IN_AN_ENTRY {
            identity = with_doubt(&identity, true);
            let mut record = ServerRecord { identity: Some(identity.clone()), ..self.new_record(&known) };
            record.commits = commits.split_off(commits.len() - COMMITS_IN_AN_ENTRY);
            known.number += 1;
            if !propose(record).await {
                return false;
            }
        }
        known.change = Some(change);
        let identity = loss.is_some().then(|| with_doubt(&identity, true));
        let (periods, action) = (findings.periods, loss.clone().or(whole));
        let record = ServerRecord { identity, commits, periods, found_again, action, ..self.new_record(&known) };
        let is_recorded = propose(record).await;
        if let Some(loss) = loss.filter(|_| is_recorded) {
            error!(resource = %name, "{loss}: see `verdict resource losses {name}`");
        }
        is_recorded
    }

    /// Ends the doubt if nothing was lost, and the confirmation would roll back no branch that an admin should see first.
    async fn confirm_if_whole(&self, Sight { sighting, prepared }: &Sight) {
        let name = &self.database.name;
        let (Some(known), Some(identity)) = self.read() else { return };
        let is_reviewed = known.change.as_ref().is_some_and(|change| change.reviewed_at.is_some());
        let needs_admin = |ledger: &Ledger, _: &_| {
            losses(ledger).get(name).is_some_and(|losses| losses.await_confirmation())
                || prepared.iter().any(|branch| must_wait(ledger, name, Some(&sighting.mark), *branch))
        };
        let is_found = identity.found == sighting.identity && known.present.last.mark.is_same_server(&sighting.mark);
        if !identity.is_doubted || !is_reviewed || !is_found || self.inquirer.group.read(needs_admin) {
            return;
        }
        let has_repairs = |ledger: &Ledger, _: &_| {
            let mut listed = losses(ledger).get(name).into_iter().flat_map(|losses| losses.commits.values());
            listed.any(|listed| listed.confirmed_at >= Some(known.present.first.at))
        };
        let why =
            if self.inquirer.group.read(has_repairs) { "whose losses are repaired" } else { "which has all commits" };
        let action = format!("confirmed the identity {} of {name}, {why}", identity.found);
        let identity = Some(with_doubt(&identity, false));
        if self.propose(ServerRecord { identity, action: Some(action.clone()), ..self.new_record(&known) }).await {
            info!(resource = %name, "{action}");
        }
    }
}

fn with_doubt(identity: &KnownIdentity, is_doubted: bool) -> KnownIdentity {
    KnownIdentity { number: identity.number + 1, is_doubted, ..identity.clone() }
}
