//! What the `verdict` binary and the simulation need of the library besides its API. It is not offered to users: any release
//! may change or remove it.

pub mod capacity {
    use crate::Services;
    pub use crate::capacity::{DISK, DiskSpace, Forecast};

    /// Keeps the [`forecast`] up to date, and refuses new work while disks are full. Never returns.
    pub async fn follow<F: Future<Output = Option<DiskSpace>>>(services: Services, measure: impl Fn() -> F) {
        services.follow_capacity(measure).await;
    }

    #[must_use]
    pub fn forecast(services: &Services) -> Forecast {
        services.forecast()
    }
}

pub mod heavy_work {
    pub use crate::heavy_work::{LIGHT_BYTES, run};
}

pub mod panics {
    pub use crate::panics::{count, keep_running, not_ready, start_counting};
}

pub mod request_budget {
    pub use crate::{
        api::rooms::{Sender, grpc_room, http_room},
        request_budget::{NoRoom, Room, SMALL_BYTES},
    };
}

use bytes::Bytes;
use verdict_protocol::{BranchId, StepResult};

pub use crate::{
    api::{
        multiplexer::{CallMonitor, multiplexer},
        xid_clock::xid_clock,
    },
    environment::DetailedPage,
    toml_depth::check_depth as check_toml_depth,
    web_steps::{
        Answer, Answers, Attempt, Body, Bounds, Done, Doubt, Encoding, Fields, Gate, Heard, Meaning, ReplyRule, Shape,
        Target, Template, WebClient, WebRequest, WebResponse, WebRules, check_references, digest, idempotency_key,
    },
};

/// How many XA errors of the last day have arrived after their branch was presumed done.
#[must_use]
pub fn count_late_doubts(services: &crate::Services) -> usize {
    services.count_late_doubts()
}

/// Like [`crate::Node::status_changed`], but only for the leadership, the settings and the cluster version. For one caller only.
pub async fn cluster_changed(node: &crate::Node, known: &verdict_raft_log::Status) -> verdict_raft_log::Status {
    node.cluster_changed(known).await
}

/// The parked steps, if this node leads.
#[must_use]
pub fn count_parked(services: &crate::Services) -> usize {
    services.count_parked()
}

/// How many sections of the snapshot await their repair.
#[must_use]
pub fn count_damaged_sections(services: &crate::Services) -> usize {
    services.count_damaged_sections()
}

/// How long the running operation of the log's disk has taken so far.
#[must_use]
pub fn disk_wait(services: &crate::Services) -> std::time::Duration {
    services.disk_wait()
}

/// Returns a function that takes the time for which a client's connection has waited to be read.
pub fn read_delay_recorder(services: &crate::Services) -> impl Fn(std::time::Duration) + Send + Sync + use<> {
    let services = services.clone();
    move |delay| services.record_read_delay(delay)
}

/// Limits the open requests to web services and to participants that use JSON over HTTP. Further ones wait.
pub fn set_max_http_requests(services: &crate::Services, limit: usize) {
    services.set_max_http_requests(limit);
}

/// Limits the blocks of keys, and those of outcomes, that stay in memory after their use.
pub fn set_cached_blocks(services: &crate::Services, blocks: usize) {
    services.set_cached_blocks(blocks);
}

#[must_use]
pub fn web_step(branch: BranchId, payload: Bytes, results: Vec<StepResult>) -> crate::WebStep {
    crate::WebStep { branch, payload, results }
}

/// Whether `verdict restore finish` has run since the latest restore, at whichever leader.
#[must_use]
pub fn has_restore_finish_run(services: &crate::Services) -> bool {
    services.has_restore_finish_run()
}

/// Tells a node of the lost cluster at this address to stop, once the restore has fenced the resources.
pub async fn supersede(services: &crate::Services, address: &str) {
    services.supersede(address).await;
}

/// Why the node has stopped, if a restored cluster has taken its place.
#[must_use]
pub fn superseded(services: &crate::Services) -> Option<String> {
    services.superseded()
}
