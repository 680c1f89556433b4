//! What a node measures about itself, for Prometheus and for the curves of the console, and its traces.
//!
//! Nothing in the library knows of it: the parts that a node gets from outside (disk, network, history) are wrapped, and a
//! layer around the gRPC services sees each call.

pub mod catalog;
mod databases;
pub mod events;
mod process;
mod samples;
mod wrappers;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::text::encode,
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{self, Registry},
};
use tokio::time::sleep;
use verdict_client::{Clock as _, EndedTransaction, SystemClock, tls::Tls};
use verdict_engine::{
    AppendObserver, Environment, Services,
    internal::{capacity::forecast, count_damaged_sections, count_late_doubts, count_parked, disk_wait},
};
use verdict_proto::v1::restore_status::Stage;
use verdict_protocol::{Outcome, Reason, ReasonCode};

use self::samples::Samples;
pub use self::samples::{SAMPLE_EVERY, Sample};
use super::traces::Traces;

/// From half a millisecond to 16 seconds.
const BUCKETS: (f64, f64, u16) = (0.0005, 2.0, 16);
/// Transactions that ended longer ago do not count for the present rate.
const RECENT_MS: u64 = 10_000;
const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 24 * 3_600);

/// A label with its value.
pub type Label = [(&'static str, String); 1];
pub type Number = Gauge<f64, AtomicU64>;

/// The metrics of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    registry: Registry,
    transactions: Family<Label, Counter>,
    presumed_done: Family<Label, Counter>,
    commit_seconds: Histogram,
    prepare_seconds: Family<Label, Histogram, fn() -> Histogram>,
    calls: Family<Label, Counter>,
    calls_rejected: Family<Label, Counter>,
    write_seconds: Histogram,
    sync_seconds: Histogram,
    append_seconds: Histogram,
    batch_commands: Histogram,
    snapshot_seconds: Histogram,
    leader_changes: Counter,
    /// Set when the metrics are read.
    gauges: Gauges,
    samples: Samples,
    /// Whether this node leads, as far as it was told.
    leads: AtomicBool,
    traces: Option<Traces>,
}

#[derive(Debug, Default)]
struct Gauges {
    open: Number,
    in_doubt: Number,
    oldest_in_doubt: Number,
    heuristic: Number,
    late_hazards: Number,
    parked_steps: Number,
    disk_wait_seconds: Number,
    disk_free_bytes: Number,
    damaged_sections: Number,
    capacity_left: Family<Label, Number>,
    databases: databases::DatabaseGauges,
    settle_backlog: Family<Label, Number>,
    limit_used: Family<Label, Number>,
    applied_index: Number,
    leads: Number,
    has_leader: Number,
    serving: Number,
    follower_late: Family<Label, Number>,
    history_stopped: Number,
    cluster_version: Number,
    differing_ledgers: Number,
    frozen_transactions: Number,
    restore_open: Number,
    certificate_ends_soon: Number,
}

pub fn register_process_counters(registry: &mut Registry) {
    register(registry, "panics", &process::ProcessCounter(verdict_engine::internal::panics::count));
    register(registry, "log_lines_dropped", &process::ProcessCounter(crate::logging::dropped_lines));
}

pub fn new_histogram() -> Histogram {
    let (first, factor, count) = BUCKETS;
    Histogram::new(exponential_buckets(first, factor, count))
}

/// Registers a metric of the catalog.
fn register<M: registry::Metric + Clone>(registry: &mut Registry, name: &'static str, metric: &M) {
    let help = catalog::METRICS.iter().find(|known| known.name == name).map_or("", |known| known.help);
    registry.register(name, help, metric.clone());
}

impl AppendObserver for Metrics {
    fn record_append(&self, commands: usize, time: Duration) {
        self.0.append_seconds.observe(time.as_secs_f64());
        self.0.batch_commands.observe(commands as f64);
    }
}

impl Metrics {
    pub fn new(traces: Option<Traces>) -> Self {
        let mut registry = Registry::with_prefix("verdict");
        let all = &mut registry;
        let transactions = Family::default();
        let calls = Family::default();
        let calls_rejected = Family::default();
        let leader_changes = Counter::default();
        register(all, "transactions", &transactions);
        register(all, "calls", &calls);
        register(all, "calls_rejected", &calls_rejected);
        register(all, "leader_changes", &leader_changes);
        let commit_seconds = new_histogram();
        let write_seconds = new_histogram();
        let sync_seconds = new_histogram();
        register(all, "commit_seconds", &commit_seconds);
        register(all, "write_seconds", &write_seconds);
        register(all, "sync_seconds", &sync_seconds);
        let append_seconds = new_histogram();
        let snapshot_seconds = new_histogram();
        let batch_commands = Histogram::new(exponential_buckets(1.0, 2.0, 13));
        register(all, "append_seconds", &append_seconds);
        register(all, "batch_commands", &batch_commands);
        register(all, "snapshot_seconds", &snapshot_seconds);
        let prepare_seconds = Family::<Label, Histogram, fn() -> Histogram>::new_with_constructor(new_histogram);
        register(all, "prepare_seconds", &prepare_seconds);
        let presumed_done = Family::<Label, Counter>::default();
        register(all, "branches_presumed_done", &presumed_done);
        let gauges = Gauges::default();
        gauges.databases.register(all);
        register(all, "open_transactions", &gauges.open);
        register(all, "in_doubt_transactions", &gauges.in_doubt);
        register(all, "in_doubt_oldest_seconds", &gauges.oldest_in_doubt);
        register(all, "heuristic_transactions", &gauges.heuristic);
        register_process_counters(all);
        register(all, "disk_wait_seconds", &gauges.disk_wait_seconds);
        register(all, "disk_free_bytes", &gauges.disk_free_bytes);
        register(all, "damaged_sections", &gauges.damaged_sections);
        register(all, "capacity_left_seconds", &gauges.capacity_left);
        register(all, "late_hazards", &gauges.late_hazards);
        register(all, "parked_steps", &gauges.parked_steps);
        register(all, "settle_backlog", &gauges.settle_backlog);
        register(all, "limit_used_ratio", &gauges.limit_used);
        register(all, "applied_index", &gauges.applied_index);
        register(all, "leads", &gauges.leads);
        register(all, "has_leader", &gauges.has_leader);
        register(all, "serving", &gauges.serving);
        register(all, "follower_late_seconds", &gauges.follower_late);
        register(all, "history_stopped", &gauges.history_stopped);
        register(all, "cluster_version", &gauges.cluster_version);
        register(all, "differing_ledgers", &gauges.differing_ledgers);
        register(all, "frozen_transactions", &gauges.frozen_transactions);
        register(all, "restore_open", &gauges.restore_open);
        register(all, "certificate_ends_soon", &gauges.certificate_ends_soon);
        Self(Arc::new(Inner {
            registry,
            transactions,
            presumed_done,
            commit_seconds,
            prepare_seconds,
            calls,
            calls_rejected,
            write_seconds,
            sync_seconds,
            append_seconds,
            batch_commands,
            snapshot_seconds,
            leader_changes,
            gauges,
            samples: Samples::default(),
            leads: AtomicBool::new(false),
            traces,
        }))
    }

    /// Measures the disk, the participants and the history of a node.
    pub fn wrap(&self, environment: Environment) -> Environment {
        wrappers::wrap(self, environment)
    }

    pub fn record_commit(&self, time: Duration) {
        self.0.commit_seconds.observe(time.as_secs_f64());
        self.0.samples.record_commit(time);
    }

    /// `method` is one that exists.
    pub fn record_call(&self, method: String) {
        self.0.calls.get_or_create(&[("method", method)]).inc();
    }

    /// `code` is a gRPC status.
    pub fn record_rejected(&self, code: String) {
        self.0.calls_rejected.get_or_create(&[("code", code)]).inc();
    }

    pub fn set_leads(&self, leads: bool) {
        self.0.leads.store(leads, Relaxed);
    }

    pub fn record_leader_change(&self) {
        self.0.leader_changes.inc();
    }

    fn record_ended(&self, ended: &EndedTransaction) {
        // After a restart, old entries of the log are applied again.
        if SystemClock.now().since(ended.ended_at) < RECENT_MS {
            self.0.samples.record_ended();
        }
        if self.0.leads.load(Relaxed) {
            self.0.transactions.get_or_create(&[("outcome", ended.outcome.name().to_owned())]).inc();
            let is_presumed =
                |reason: &&Reason| reason.code == ReasonCode::Presumed && ended.outcome == Outcome::Committed;
            for resource in ended.reason.iter().filter(is_presumed).flat_map(|reason| reason.source_code.split(',')) {
                self.0.presumed_done.get_or_create(&[("resource", resource.to_owned())]).inc();
            }
            self.0.traces.iter().for_each(|traces| traces.record_ended(ended));
        }
    }

    /// All metrics in the text format of Prometheus.
    pub fn text(&self, services: &Services, tls: Option<&Tls>) -> String {
        self.update(services, tls);
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = encode(&mut text, &self.0.registry);
        text
    }

    #[allow(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
    fn update(&self, services: &Services, tls: Option<&Tls>) {
        let stats = services.stats();
        let gauges = &self.0.gauges;
        gauges.databases.update(services);
        gauges.open.set(stats.open as f64);
        gauges.in_doubt.set(stats.in_doubt as f64);
        gauges.oldest_in_doubt.set(stats.oldest_in_doubt.as_secs_f64());
        gauges.heuristic.set(stats.heuristic as f64);
        gauges.disk_wait_seconds.set(disk_wait(services).as_secs_f64());
        let forecast = forecast(services);
        gauges.disk_free_bytes.set(forecast.free_bytes.map_or(f64::NAN, |bytes| bytes as f64));
        for (name, time) in forecast.time_left {
            gauges.capacity_left.get_or_create(&[("of", name.to_owned())]).set(time.as_secs_f64());
        }
        gauges.damaged_sections.set(count_damaged_sections(services) as f64);
        gauges.parked_steps.set(count_parked(services) as f64);
        gauges.late_hazards.set(count_late_doubts(services) as f64);
        gauges.applied_index.set(stats.applied_index as f64);
        gauges.leads.set(f64::from(u8::from(stats.leads)));
        gauges.has_leader.set(f64::from(u8::from(stats.has_leader)));
        gauges.serving.set(f64::from(u8::from(stats.is_serving)));
        gauges.history_stopped.set(f64::from(u8::from(stats.has_stopped_history)));
        gauges.follower_late.clear();
        for (node, time) in stats.late_nodes {
            gauges.follower_late.get_or_create(&[("follower", node.to_string())]).set(time.as_secs_f64());
        }
        let version = services.version();
        gauges.cluster_version.set(version.cluster_version.into());
        gauges.differing_ledgers.set(version.differs_from.len() as f64);
        let restore = services.restore_status();
        gauges.frozen_transactions.set(restore.frozen as f64);
        gauges.restore_open.set(f64::from(u8::from(!matches!(restore.stage(), Stage::Unspecified | Stage::Closed))));
        let ends_soon = tls.is_some_and(|tls| tls.problem_in(CERTIFICATE_WARNING).is_some());
        gauges.certificate_ends_soon.set(f64::from(u8::from(ends_soon)));
        // A resource may have been removed.
        gauges.settle_backlog.clear();
        for (resource, count) in stats.unsettled {
            gauges.settle_backlog.get_or_create(&[("resource", resource.into())]).set(count as f64);
        }
        for (limit, (used, value)) in stats.limits {
            gauges.limit_used.get_or_create(&[("limit", limit.to_owned())]).set(used as f64 / value as f64);
        }
    }

    /// The last minutes, oldest first.
    pub fn samples(&self) -> Vec<Sample> {
        self.0.samples.all()
    }

    /// Takes samples for the console. Never returns.
    pub async fn take_samples(self, services: Services) {
        loop {
            sleep(SAMPLE_EVERY).await;
            self.0.samples.take(&services.stats());
        }
    }
}
