//! The task that notices when a service's branch table has gone back.
//!
//! The nodes have no login in a service's database, and need none: a branch table lists its records.
//!
//! ```text
//!   each round ──▶ is the service's latest work in its table? ─┬─ yes ──▶ record that work as the latest
//!                                                              └─ no ───▶ review earlier work, and record the losses
//! ```
//!
//! All progress is in the ledger, so the next leader goes on.

mod gate;
mod review;
mod work;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout},
};
use tracing::{debug, error};
use verdict_client::Stamp;
use verdict_protocol::{
    Command, KnownService, LogTime, LossRecord, ResourceName, RestoreStage, ServiceRecord, known_service,
};
use verdict_raft_log::Replica;

pub(crate) use self::gate::{EarlierSteps, await_check_of_steps, check_earlier_steps, needs_check};
use self::review::{Depth, Findings, Review};
use super::{
    contacts::Activity,
    directory::Participant,
    findings::{COMMITS_IN_AN_ENTRY, describe},
};
use crate::{History, group::Group, millis, restore::Table};

const ROUND_EVERY: Duration = Duration::from_secs(2);
/// All sagas may ask for a round at once.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(100);
/// The log and the history have a piece of work at most this long after its reply.
const RECORDED_WITHIN: Duration = Duration::from_secs(3);
const REVIEWED_AT_ONCE: usize = 8;
/// Sagas whose earlier steps are looked up at a time. Further ones wait for their turn.
const GATED_AT_ONCE: usize = 16;
/// A service that has never listed its records is asked again after a pause that doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(3_600);
/// A service that works and lists nothing in this number of rounds is taken to have no branch table any more.
const MAX_FAILURES_AT_WORK: u32 = 30;

/// What the calls of sagas share with the task.
#[derive(Debug)]
pub(crate) struct ServiceChecks {
    calls: Arc<AtomicU32>,
    gate_turns: Semaphore,
    /// The services in which a saga has missed one of its steps.
    suspects: Mutex<BTreeSet<ResourceName>>,
    /// When a saga has last missed one.
    missed_at: Mutex<Option<Instant>>,
    pub(super) round_asked: Notify,
    /// The services that have listed no records when they were asked, as a participant without a branch table does.
    unlisted: Mutex<BTreeSet<ResourceName>>,
    /// Whether the task runs. It needs a history.
    is_running: std::sync::OnceLock<()>,
}

impl Default for ServiceChecks {
    fn default() -> Self {
        Self {
            calls: Arc::default(),
            gate_turns: Semaphore::new(GATED_AT_ONCE),
            suspects: Mutex::default(),
            missed_at: Mutex::default(),
            round_asked: Notify::new(),
            unlisted: Mutex::default(),
            is_running: std::sync::OnceLock::new(),
        }
    }
}

/// None if the service cannot be asked for its records now.
fn table(group: &Group, resource: &ResourceName) -> Option<Table> {
    let directory = &group.dispatcher.directory;
    // A request binds a new participant at that address to this cluster. A result in JSON is text, and can hold no list.
    let participant = directory.get(resource).filter(|participant| !participant.speaks_json())?;
    directory.check_attached(&participant).ok()?;
    // The query travels as the fence of an xid with the time 0. Behind the horizon, it leaves no tombstone.
    let stamp = Stamp { horizon: LogTime::from_millis(1), ..group.stamp()? };
    let calls = Arc::clone(&group.dispatcher.services.calls);
    Some(Table { resource: resource.clone(), manager: directory.manager(&participant).ok()?, stamp, calls })
}

/// What this leader has done about one service.
#[derive(Debug, Default)]
struct Watch {
    /// When the last successful review began.
    reviewed_at: Option<Instant>,
    /// In a row.
    failures: u32,
    failures_at_work: u32,
    next_attempt: Option<Instant>,
}

/// Never returns.
pub(crate) async fn run(group: Arc<Group>, replica: Replica, history: Arc<dyn History>) {
    let checks = &group.dispatcher.services;
    checks.is_running.get_or_init(|| ());
    let mut watches: BTreeMap<ResourceName, Watch> = BTreeMap::new();
    let mut term = None;
    loop {
        let mut services = group.dispatcher.directory.all();
        services.retain(|(_, participant)| participant.kind().may_have_table());
        // A restored cluster reads the tables itself, and may lack transactions that they have.
        let is_due =
            group.read(|ledger, coordinator| coordinator.leads() && !ledger.awaits_stage(RestoreStage::Closed));
        let present_term = group.stamp().map(|stamp| stamp.term).filter(|_| is_due);
        let mut earlier = std::mem::take(&mut watches);
        if std::mem::replace(&mut term, present_term) != present_term {
            earlier.clear();
        }
        let round = Round { group: &group, replica: &replica, history: &*history };
        let mut reviews = Vec::new();
        for (name, participant) in services {
            let watch = earlier.remove(&name).unwrap_or_default();
            reviews.push(round.take_turn(name, participant, watch, is_due));
        }
        watches = stream::iter(reviews).buffer_unordered(REVIEWED_AT_ONCE).collect().await;
        sleep(BETWEEN_ROUNDS).await;
        drop(timeout(ROUND_EVERY - BETWEEN_ROUNDS, checks.round_asked.notified()).await);
    }
}

struct Round<'a> {
    group: &'a Group,
    replica: &'a Replica,
    history: &'a dyn History,
}

impl Round<'_> {
    async fn take_turn(
        &self,
        name: ResourceName,
        participant: Arc<Participant>,
        mut watch: Watch,
        is_due: bool,
    ) -> (ResourceName, Watch) {
        let began_at = self.group.now();
        if is_due {
            self.check(&name, participant.contact.activity(), &mut watch).await;
        }
        self.group.record_look(&name, began_at);
        let known = self.known(&name);
        let unlisted = &self.group.dispatcher.services.unlisted;
        if known.is_none_or(|known| known.latest.is_none()) && watch.failures > 0 {
            unlisted.lock().insert(name.clone());
        } else {
            unlisted.lock().remove(&name);
        }
        let has_work = known.is_some_and(|known| known.latest.is_some());
        let is_checked = watch.reviewed_at.is_some() && watch.failures == 0;
        self.group.set_unchecked(&name, has_work && !is_checked);
        (name, watch)
    }

    fn known(&self, name: &ResourceName) -> Option<KnownService> {
        self.group.read(|ledger, _| known_service(ledger, name))
    }

    async fn check(&self, name: &ResourceName, activity: Activity, watch: &mut Watch) {
        let (began, began_at) = (Instant::now(), self.group.now());
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| began - at < ROUND_EVERY + RECORDED_WITHIN);
        let is_at_work = is_recent(activity.worked_at);
        let is_suspect = self.group.dispatcher.services.suspects.lock().remove(name);
        let known = self.known(name);
        let has_work = match known {
            Some(known) => known.latest.is_some() || is_at_work,
            None => activity.worked_at > watch.reviewed_at,
        };
        let is_paused = known.is_none_or(|it| it.latest.is_none()) && watch.next_attempt.is_some_and(|at| began < at);
        if !is_suspect && (!has_work || is_paused) {
            return;
        }
        // Earlier work of a new service may be in a table that was replaced on purpose, unless its saga is still open.
        let depth = if is_suspect || known.is_none() { Depth::AllOpen } else { watch.depth(activity, began) };
        let known = known.unwrap_or_else(|| {
            let worked_for = activity.began_at.map_or(Duration::ZERO, |at| began.saturating_duration_since(at));
            KnownService { checked_until: began_at.minus(millis(worked_for)), ..KnownService::default() }
        });
        let reviewed = match table(self.group, name) {
            Some(table) => Review::new(self.group, self.history, table, known).run(depth).await,
            None => Err("it is not connected".to_owned()),
        };
        match reviewed {
            Ok(findings) => {
                if self.record(name, known, findings, began_at).await {
                    *watch = Watch { reviewed_at: Some(began), ..Watch::default() };
                }
            }
            Err(error) => {
                debug!(resource = %name, error, "could not read the records of a service, will retry");
                watch.record_failure(began, is_at_work);
                if known.latest.is_some() && watch.failures_at_work >= MAX_FAILURES_AT_WORK {
                    self.record(name, known, Findings::default(), began_at).await;
                }
            }
        }
    }

    /// Only the last entry has the new state, so a review whose entries are cut short is repeated.
    async fn record(&self, name: &ResourceName, known: KnownService, findings: Findings, began_at: LogTime) -> bool {
        let Findings { latest, mut lost, periods, lacks_history } = findings;
        let loss = describe(lost.iter().map(|it| &it.commit), &periods).map(|it| format!("found that {name} has {it}"));
        if loss.is_none() && latest == known.latest {
            return true;
        }
        let mut record = ServiceRecord {
            resource: name.clone(),
            service: known,
            lost: Vec::new(),
            periods: Vec::new(),
            action: None,
        };
        while lost.len() > COMMITS_IN_AN_ENTRY {
            record.service.number += 1;
            let lost = lost.split_off(lost.len() - COMMITS_IN_AN_ENTRY);
            if !self.propose(ServiceRecord { lost, ..record.clone() }).await {
                return false;
            }
        }
        let checked_until = if lacks_history { known.checked_until } else { began_at };
        let service = KnownService { number: record.service.number + 1, checked_until, latest };
        let is_recorded = self.propose(ServiceRecord { service, lost, periods, action: loss.clone(), ..record }).await;
        if let Some(loss) = loss.filter(|_| is_recorded) {
            error!(resource = %name, "{loss}: see `verdict resource losses {name}`");
        }
        is_recorded
    }

    async fn propose(&self, record: ServiceRecord) -> bool {
        let command = Command::RecordLoss(Box::new(LossRecord::Service(record)));
        self.group.propose_alone(self.replica, command).await == Some(Ok(()))
    }
}

impl Watch {
    /// A table cannot go back without a pause in its replies. So a busy service needs only a sample, and an idle one less.
    fn depth(&self, activity: Activity, now: Instant) -> Depth {
        let Some(reviewed_at) = self.reviewed_at else { return Depth::Recent };
        let is_unreviewed = |at: Option<Instant>| at.is_some_and(|at| at + RECORDED_WITHIN >= reviewed_at);
        if !is_unreviewed(activity.worked_at) {
            Depth::Latest
        } else if self.failures > 0 || activity.is_pausing(now) || is_unreviewed(activity.paused_until) {
            Depth::Recent
        } else {
            Depth::Sample
        }
    }

    fn record_failure(&mut self, now: Instant, is_at_work: bool) {
        self.failures += 1;
        self.failures_at_work += u32::from(is_at_work);
        let pause = ROUND_EVERY.saturating_mul(2_u32.saturating_pow(self.failures));
        self.next_attempt = Some(now + pause.min(LONGEST_PAUSE));
    }
}
