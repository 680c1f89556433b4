//! What a node measures: numbers of the ledger, for metrics and the console.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc, time::Duration};

use verdict_protocol::{Limit, ResourceName};

use super::{Services, wire};

/// The state of a node. All numbers about transactions are those of the whole cluster, as far as this node has applied
/// the log.
#[derive(Clone, Debug, Default)]
pub struct NodeStats {
    pub leads: bool,
    /// Whether this node knows a leader.
    pub has_leader: bool,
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
        let has_leader = group.leader().is_some();
        let limits = self.limits_in_use();
        group.read(|ledger, _| {
            let in_doubt = ledger.in_doubt_count();
            let oldest = || ledger.open().find(|(_, open)| open.is_in_doubt()).map(|(_, open)| wire::age_ms(open, now));
            let oldest_ms = if in_doubt > 0 { oldest().unwrap_or(0) } else { 0 };
            let resources = ledger.settings().resources.keys();
            NodeStats {
                leads,
                has_leader,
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
