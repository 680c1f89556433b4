//! Chooses the address of each peer: the recorded one, then the one in `[nodes]`, then one that was discovered.
//!
//! A message names its receiver, so a wrong address costs only time. Hence addresses can change without a majority.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_raft_log::{NodeId, Roster};

/// An address that has left calls unanswered for this long is given up for the next one.
const SWITCH_AFTER: Duration = Duration::from_secs(1);
/// More discovered nodes than this cannot all be members.
const MAX_DISCOVERED: usize = 100;

#[derive(Debug)]
pub(crate) struct PeerRoutes {
    own: NodeId,
    configured: BTreeMap<NodeId, String>,
    roster: Roster,
    discovered: Mutex<BTreeMap<NodeId, String>>,
    routes: Mutex<BTreeMap<NodeId, Route>>,
}

#[derive(Debug, Default)]
struct Route {
    /// The first one is in use.
    addresses: Vec<String>,
    /// The same in their order of preference.
    candidates: Vec<String>,
    unanswered_since: Option<Instant>,
    /// The last address that replied.
    confirmed: Option<String>,
    /// An address was given up, and none has replied since.
    is_lost: bool,
}

impl Route {
    fn switch(&mut self) {
        self.addresses.rotate_left(1);
        (self.unanswered_since, self.is_lost) = (None, true);
    }
}

/// What has happened to a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum CallState {
    Unanswered,
    Answered,
    Unreachable,
}

impl PeerRoutes {
    pub(super) fn new(own: NodeId, configured: BTreeMap<NodeId, String>, roster: Roster) -> Self {
        Self { own, configured, roster, discovered: Mutex::default(), routes: Mutex::default() }
    }

    pub(crate) fn discover(&self, node: NodeId, address: &str) {
        let mut discovered = self.discovered.lock();
        if discovered.len() >= MAX_DISCOVERED {
            discovered.clear();
        }
        discovered.insert(node, address.to_owned());
    }

    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.routes.lock().get(&node).is_some_and(|route| route.is_lost)
    }

    pub(super) fn candidates(&self, node: NodeId) -> Vec<String> {
        let recorded = self.roster.address(node);
        let discovered = self.discovered.lock();
        distinct([recorded.as_ref(), self.configured.get(&node), discovered.get(&node)]).cloned().collect()
    }

    fn with_route<T>(&self, node: NodeId, act: impl FnOnce(&mut Route) -> T) -> Option<T> {
        let recorded = self.roster.address(node);
        let discovered = self.discovered.lock();
        let candidates = distinct([recorded.as_ref(), self.configured.get(&node), discovered.get(&node)]);
        candidates.clone().next()?;
        let mut routes = self.routes.lock();
        let route = routes.entry(node).or_default();
        if !route.candidates.iter().eq(candidates.clone()) {
            let candidates: Vec<String> = candidates.cloned().collect();
            *route = Route { addresses: candidates.clone(), candidates, ..Route::default() };
        }
        Some(act(route))
    }

    /// The address for the next call.
    pub(super) fn pick(&self, node: NodeId) -> Option<String> {
        self.with_route(node, |route| {
            if route.unanswered_since.is_some_and(|since| since.elapsed() > SWITCH_AFTER) {
                route.switch();
            }
            route.addresses[0].clone()
        })
    }

    /// A late report about an address that was given up changes nothing.
    pub(super) fn record(&self, node: NodeId, address: &str, state: CallState) {
        let mut routes = self.routes.lock();
        let Some(route) = routes.get_mut(&node).filter(|route| route.addresses[0] == address) else { return };
        match state {
            CallState::Unanswered => route.unanswered_since = route.unanswered_since.or_else(|| Some(Instant::now())),
            CallState::Answered => {
                (route.unanswered_since, route.is_lost) = (None, false);
                address.clone_into(route.confirmed.get_or_insert_default());
            }
            CallState::Unreachable => route.switch(),
        }
    }

    /// The address that clients and operators are given. Empty if none is known.
    pub(crate) fn address(&self, node: NodeId) -> String {
        if node == self.own {
            return self.configured.get(&node).cloned().unwrap_or_default();
        }
        self.with_route(node, |route| route.confirmed.as_ref().unwrap_or(&route.candidates[0]).clone())
            .unwrap_or_default()
    }
}

fn distinct([first, second, third]: [Option<&String>; 3]) -> impl Iterator<Item = &String> + Clone {
    [first, second.filter(|_| second != first), third.filter(|_| third != first && third != second)]
        .into_iter()
        .flatten()
}
