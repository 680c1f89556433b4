//! What a node measures: numbers of the ledger, for metrics and the console.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc, time::Duration};

use verdict_protocol::{Limit, ResourceName};

use super::{Services, wire};

/// The state of a node. All numbers about transactions are those of the whole cluster, as far as this node has applied
/// the log.
#[derive(Clone, Debug, Default)]
pub struct NodeStats {
    pub leads: bool,
    /// Whether this node is in contact with a leader, or as the leader with a majority.
    pub has_leader: bool,
    /// Whether this node can serve clients, itself or through the leader.
    pub is_serving: bool,
    pub has_stopped_history: bool,
    /// By node, if this one leads: for how long a follower has been silent or has lacked an entry. Zero unless it is late.
    pub late_nodes: BTreeMap<u64, Duration>,
    pub applied_index: u64,
    pub open: u64,
    pub in_doubt: u64,
    /// The age of the oldest transaction with a branch in doubt.
    pub oldest_in_doubt: Duration,
    /// Settled transactions that are kept for an operator because a branch ended against the decision.
    pub heuristic: u64,
    /// By resource: branches that have not voted, or not acknowledged the outcome.
    pub unsettled: BTreeMap<ResourceName, u64>,
    /// By name: how much of a limit is in use, and its value.
    pub limits: BTreeMap<&'static str, (u64, u64)>,
}

/// Learns of each batch of commands that this node appends as the leader.
pub trait AppendObserver: Debug + Send + Sync {
    /// `time` has passed from the proposal until the entry was applied, or given up.
    fn record_append(&self, commands: usize, time: Duration);
}

impl Services {
    /// Sets the observer of appends, in the place of an earlier one.
    pub fn observe_appends(&self, observer: Arc<dyn AppendObserver>) {
        *self.0.group.append_observer.lock() = Some(observer);
    }

    pub(super) fn limits_in_use(&self) -> BTreeMap<&'static str, (u64, u64)> {
        let max_open_bytes = self.0.group.max_open_bytes() as u64;
        self.0.group.read(|ledger, _| {
            let limits = Limit::ALL.into_iter();
            let limits =
                limits.filter_map(|limit| Some((limit.name(), (ledger.used(limit)?, ledger.rules().limit(limit)))));
            limits.chain([("open_bytes", (ledger.open_bytes() as u64, max_open_bytes))]).collect()
        })
    }

    #[must_use]
    pub fn stats(&self) -> NodeStats {
        let group = &self.0.group;
        let now = group.now();
        let leads = group.leads();
        let has_leader = group.leader().is_some_and(|leader| self.0.has_contact(leader));
        let limits = self.limits_in_use();
        let is_serving = self.0.not_serving().is_none();
        let has_stopped_history = self.0.history.as_ref().is_some_and(|history| history.problem().is_some());
        let mut late_nodes: BTreeMap<_, _> =
            self.0.peers.nodes().filter(|_| leads).map(|node| (node.0, Duration::ZERO)).collect();
        // A former leader that is cut off would blame the healthy nodes.
        if has_leader {
            late_nodes.extend(self.0.late_nodes().into_iter().map(|it| (it.node, Duration::from_millis(it.late_ms))));
        }
        group.read(|ledger, _| {
            let in_doubt = ledger.in_doubt_count();
            let oldest = || ledger.open().find(|(_, open)| open.is_in_doubt()).map(|(_, open)| wire::age_ms(open, now));
            let oldest_ms = if in_doubt > 0 { oldest().unwrap_or(0) } else { 0 };
            let resources = ledger.settings().resources.keys();
            NodeStats {
                leads,
                has_leader,
                is_serving,
                has_stopped_history,
                late_nodes,
                applied_index: ledger.index(),
                open: ledger.open_count() as u64,
                in_doubt,
                oldest_in_doubt: Duration::from_millis(oldest_ms),
                heuristic: ledger.heuristic_count(),
                unsettled: resources.map(|name| (name.clone(), ledger.unsettled_at(name))).collect(),
                limits,
            }
        })
    }
}
