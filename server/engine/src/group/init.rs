//! The first entry of a cluster: its id, its secret and its settings.

use std::{mem, sync::Arc, time::Duration};

use tokio::time::sleep;
use tracing::warn;
use verdict_protocol::{
    ClusterId, ClusterVersion, Command, Limit, ProposalId, ResourceKind, Secret, Settings, Timeouts,
};
use verdict_raft_log::Replica;

use super::Group;

/// How often a leader checks whether its cluster is initialized.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// How long a first leader waits for the clocks of all nodes. After that it needs those of a majority.
const WAIT_FOR_CLOCKS: Duration = Duration::from_secs(2);
/// How often a node that starts tries to read the settings in force.
const READ_SETTINGS_EVERY: Duration = Duration::from_millis(250);

/// Initializes the cluster while this node leads it, and returns when it is initialized.
///
/// The first leader waits for the clocks of all nodes, or after a while for those of a majority that agree. Otherwise a
/// clock that is wrong could set log time: if two clocks differ, nothing tells which one is right.
pub(crate) async fn init_cluster(
    group: Arc<Group>,
    cluster: ClusterId,
    secret: Secret,
    settings: Settings,
    common_version: impl Fn() -> ClusterVersion,
) {
    let mut waited = Duration::ZERO;
    let mut warned = false;
    while !group.is_initialized() {
        if group.leads() {
            let readings = group.clocks.readings();
            let nodes = group.clocks.voter_count();
            let majority_agrees = majority_agrees(&readings, nodes, settings.rules.max_skew_ms);
            if readings.len() >= nodes || (waited >= WAIT_FOR_CLOCKS && majority_agrees) {
                group.propose_init(cluster, secret, &settings, common_version());
            } else if waited >= WAIT_FOR_CLOCKS && !mem::replace(&mut warned, true) {
                warn!(
                    clocks_ms = ?readings,
                    "cannot initialize the cluster, because the clocks of the running nodes differ too much: correct \
                     them, or start the other nodes"
                );
            }
            waited += CHECK_EVERY;
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Logs once which settings in this node's configuration differ from those in force, then returns.
///
/// `limits` are those that the configuration names, and `own` has their values.
pub(crate) async fn compare_settings(group: Arc<Group>, replica: Replica, own: Settings, limits: Vec<Limit>) {
    let has_timeouts = own.timeouts != Timeouts::default();
    if limits.is_empty() && own.resources.is_empty() && !has_timeouts {
        return;
    }
    // A node that starts has not applied the latest changes yet.
    while !group.is_initialized() || group.needs_conversion() || replica.read_barrier().await.is_err() {
        sleep(READ_SETTINGS_EVERY).await;
    }
    let in_force = group.read(|ledger, _| Arc::clone(ledger.settings()));
    let limits = limits.into_iter().filter_map(|limit| {
        let (value, here) = (in_force.rules.limit(limit), own.rules.limit(limit));
        (value != here).then(|| format!("{} is {value}, not {here}", limit.name()))
    });
    let is_database = |address| ResourceKind::parse(address).is_database();
    let resources = own.resources.iter().filter_map(|(name, here)| match in_force.resources.get(name) {
        Some(address) if address == here || (is_database(address) && is_database(here)) => None,
        Some(address) => Some(format!("resource {name} is at {address}, not at {here}")),
        None => Some(format!("there is no resource {name}")),
    });
    let timeouts = (has_timeouts && own.timeouts != in_force.timeouts).then(|| "other times in `timeouts`".to_owned());
    let different: Vec<String> = limits.chain(resources).chain(timeouts).collect();
    if !different.is_empty() {
        warn!(
            "the settings of the cluster differ from this node's configuration, which counts only for a new cluster: {}. \
             Change them with `verdict apply` or `verdict resource add`",
            different.join(", ")
        );
    }
}

impl Group {
    /// Proposes the first entry, if this node leads and there is none. Applying it a second time changes nothing.
    ///
    /// Log time starts again from the clocks that are known by now. Nothing depends on it yet, so it may still jump.
    fn propose_init(&self, cluster: ClusterId, secret: Secret, settings: &Settings, version: ClusterVersion) {
        let mut state = self.lock();
        if state.coordinator.leads() && state.ledger.cluster().is_none() {
            state.start_clock(&mut self.clocks.readings());
            state.initial_version.get_or_insert(version);
            // The answer is not needed. The coordinator's own proposals are numbered from 1.
            let commands = vec![Command::InitCluster { cluster, secret, settings: settings.clone() }];
            state.propose(ProposalId(0), commands);
            self.proposals_added.notify_one();
        }
    }
}

/// Whether a majority of all nodes' clocks differ from one of them by at most `max_difference_ms`.
fn majority_agrees(readings: &[u64], nodes: usize, max_difference_ms: u64) -> bool {
    let near = |one: u64| readings.iter().filter(|other| one.abs_diff(**other) <= max_difference_ms).count();
    readings.iter().any(|one| near(*one) * 2 > nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_of_all_nodes_has_to_agree() {
        assert!(majority_agrees(&[7], 1, 0));
        assert!(!majority_agrees(&[7], 3, 5));
        assert!(majority_agrees(&[7, 12], 3, 5));
        assert!(!majority_agrees(&[7, 13], 3, 5));
        assert!(majority_agrees(&[7, 12, 900], 3, 5));
        assert!(!majority_agrees(&[7, 12, 900], 5, 5));
        assert!(majority_agrees(&[7, 9, 12, 900], 5, 5));
    }
}
