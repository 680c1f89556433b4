//! The metrics of databases.

use std::sync::atomic::Ordering::Relaxed;

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use verdict_engine::{DatabaseStats, Services};

use super::{Label, Number, register};

type Read = fn(&DatabaseStats) -> f64;

const GAUGES: [(&str, Read); 7] = [
    ("database_unconfigured", |stats| (!stats.is_configured).into()),
    ("database_unreachable", |stats| stats.is_unreachable.into()),
    ("database_identity_unconfirmed", |stats| stats.has_unconfirmed_identity.into()),
    ("database_prepared_oldest_seconds", |stats| stats.oldest_prepared.as_secs_f64()),
    ("database_lock_wait_seconds", |stats| stats.longest_lock_wait.as_secs_f64()),
    ("database_last_point_timestamp_seconds", |stats| stats.last_point.unwrap_or_default().as_millis() as f64 / 1e3),
    ("database_last_dump_timestamp_seconds", |stats| stats.last_dump.unwrap_or_default().as_millis() as f64 / 1e3),
];

#[derive(Debug, Default)]
pub(super) struct DatabaseGauges {
    gauges: [Family<Label, Number>; GAUGES.len()],
    lost_commits: Family<Label, Number>,
    deadlocks: Counter,
}

impl DatabaseGauges {
    pub(super) fn register(&self, registry: &mut Registry) {
        register(registry, "deadlocks", &self.deadlocks);
        register(registry, "database_lost_commits", &self.lost_commits);
        for ((name, _), family) in GAUGES.into_iter().zip(&self.gauges) {
            register(registry, name, family);
        }
    }

    pub(super) fn update(&self, services: &Services) {
        self.deadlocks.inner().fetch_max(services.deadlocks(), Relaxed);
        self.lost_commits.clear();
        for (name, count) in services.lost_commits() {
            self.lost_commits.get_or_create(&[("resource", name.to_string())]).set(count as f64);
        }
        let databases = services.database_stats();
        for ((_, read), family) in GAUGES.into_iter().zip(&self.gauges) {
            // A resource may have been removed.
            family.clear();
            for (name, stats) in &databases {
                family.get_or_create(&[("resource", name.to_string())]).set(read(stats));
            }
        }
    }
}
