//! Finds deadlocks in the lock waits of several databases. It reads no clock and calls nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry};

use verdict_participant::xa::sessions::Session;
use verdict_protocol::{ResourceName, Xid};

/// All branches of a named transaction are one party.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Party {
    Named(Xid),
    Unnamed { resource: ResourceName, session: u64, transaction: String },
}

/// Two readings have an equal edge only if the wait has lasted from the one to the other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    pub(super) waiter: Party,
    pub(super) holder: Party,
    pub(super) resource: ResourceName,
    statement: String,
}

#[derive(Debug)]
pub(super) struct Deadlock<'a> {
    pub(super) victim: Xid,
    /// Begins and ends with the victim.
    pub(super) cycle: Vec<&'a Edge>,
}

/// Each waiting session with each session that holds its lock. Those in the queue before it are skipped: ending one of
/// them would free nothing.
pub(crate) fn waits(sessions: &[Session]) -> Vec<(&Session, &Session)> {
    let by_name: BTreeMap<_, _> = sessions.iter().map(|session| (&session.transaction, session)).collect();
    let mut pairs = Vec::new();
    for waiter in sessions {
        let queue = std::iter::successors(waiter.wait.as_ref(), |wait| {
            by_name.get(wait.queued_behind.as_ref()?)?.wait.as_ref()
        });
        let Some(first) = queue.take(sessions.len()).find(|wait| !wait.holders.is_empty()) else { continue };
        pairs.extend(first.holders.iter().filter_map(|holder| Some((waiter, *by_name.get(holder)?))));
    }
    pairs
}

/// Leaves out a cycle that the database sees by itself. PostgreSQL can often end one without a victim.
pub(super) fn edges(resource: &ResourceName, sessions: &[Session]) -> BTreeSet<Edge> {
    let party = |session: &Session| match session.xid {
        Some(xid) => Party::Named(xid),
        None => {
            Party::Unnamed { resource: resource.clone(), session: session.id, transaction: session.transaction.clone() }
        }
    };
    let mut waits = waits(sessions);
    let local = Graph::new(waits.iter().map(|&(waiter, holder)| (&waiter.transaction, &holder.transaction, ())));
    waits.retain(|(waiter, _)| local.cycle(&waiter.transaction).is_none());
    let edge = |(waiter, holder): (&Session, &Session)| {
        let statement = format!("{} {}", waiter.transaction, waiter.wait.as_ref()?.statement);
        Some(Edge { waiter: party(waiter), holder: party(holder), resource: resource.clone(), statement })
    };
    waits.into_iter().filter_map(edge).collect()
}

/// The youngest transaction of each cycle loses. A cycle with a transaction in `ended` needs no further victim.
pub(super) fn find<'a>(
    edges: impl Iterator<Item = &'a Edge>,
    ended: &BTreeSet<Xid>,
    may_lose: impl Fn(Xid) -> bool,
) -> Vec<Deadlock<'a>> {
    let mut graph = Graph::new(edges.map(|edge| (&edge.waiter, &edge.holder, edge)));
    graph.0.retain(|party, _| !matches!(party, Party::Named(xid) if ended.contains(xid)));
    let youngest_first: Vec<&Party> = graph.0.keys().rev().copied().collect();
    let mut deadlocks = Vec::new();
    for party in youngest_first {
        if let Party::Named(victim) = *party
            && may_lose(victim)
            && let Some(cycle) = graph.cycle(party)
        {
            graph.0.remove(party);
            deadlocks.push(Deadlock { victim, cycle });
        }
    }
    deadlocks
}

impl Party {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Named(xid) => format!("transaction {xid}"),
            Self::Unnamed { session, .. } => format!("session {session}"),
        }
    }
}

impl Deadlock<'_> {
    /// A transaction that waits for its own other branch would do so again.
    pub(super) fn is_retryable(&self) -> bool {
        self.cycle.len() > 1
    }

    /// The reason in a cluster with tenants. The victim's may be unknown, and then each of them can read it.
    pub(super) fn describe_without_names(&self) -> String {
        format!(
            "deadlock: it waited for {}",
            if self.is_retryable() { "another transaction" } else { "its own other branch" }
        )
    }

    /// The reason of the victim's abort.
    pub(super) fn describe(&self) -> String {
        let step = |edge: &&Edge| {
            let holder = match &edge.holder {
                _ if self.cycle.len() == 1 => "its own other branch".to_owned(),
                Party::Named(xid) if *xid == self.victim => "it".to_owned(),
                other => other.describe(),
            };
            format!("waited in {} for {holder}", edge.resource)
        };
        format!("deadlock: it {}", self.cycle.iter().map(step).collect::<Vec<_>>().join(", which "))
    }
}

/// For each node: where its edges lead, and their labels.
struct Graph<N, L>(BTreeMap<N, Vec<(N, L)>>);

impl<N: Copy + Ord, L: Copy> Graph<N, L> {
    fn new(edges: impl Iterator<Item = (N, N, L)>) -> Self {
        let mut graph = Self(BTreeMap::new());
        edges.for_each(|(from, to, label)| graph.0.entry(from).or_default().push((to, label)));
        graph
    }

    /// The labels on a shortest way from a node to itself.
    fn cycle(&self, start: N) -> Option<Vec<L>> {
        let mut reached = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while !reached.contains_key(&start) {
            let from = queue.pop_front()?;
            for &(to, label) in self.0.get(&from).into_iter().flatten() {
                if let Entry::Vacant(entry) = reached.entry(to) {
                    entry.insert((from, label));
                    queue.push_back(to);
                }
            }
        }
        let backwards =
            std::iter::successors(reached.get(&start), |(from, _)| reached.get(from).filter(|_| *from != start));
        let mut labels: Vec<L> = backwards.map(|(_, label)| *label).collect();
        labels.reverse();
        Some(labels)
    }
}

#[cfg(test)]
mod tests;
