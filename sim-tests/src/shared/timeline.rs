//! Records which processes run and which links are connected. This shows when a majority was connected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use verdict_protocol::BranchId;

use crate::{history::now, plan::Host};

/// A beginning and an end.
pub type Span = (Duration, Duration);

/// Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct Timeline(Arc<Mutex<Vec<(Duration, Change)>>>);

/// What a request to a participant is about.
#[derive(Clone, Debug)]
pub enum Subject {
    Branch(BranchId),
    /// The search for prepared branches, by an agent that already knows these.
    Listing {
        known: BTreeSet<BranchId>,
    },
}

impl Subject {
    /// Whether the cluster may have to wait for the reply before it can settle this branch.
    fn is_needed_by(&self, branch: BranchId) -> bool {
        match self {
            Self::Branch(own) => *own == branch,
            Self::Listing { known } => !known.contains(&branch),
        }
    }
}

#[derive(Clone, Debug)]
enum Change {
    /// Whether a process serves requests.
    Serving(Host, bool),
    /// Whether a process is paused.
    Paused(Host, bool),
    /// Whether one direction between two hosts is cut.
    Cut(Host, Host, bool),
    /// Whether a node's disk or links stay slow. It is then not part of a majority.
    Slow(Host, bool),
    /// A host was slow to answer, or to fail, during this span.
    SlowReply(Host, Span, Subject),
}

impl Timeline {
    fn add(&self, change: Change) {
        self.0.lock().push((now(), change));
    }

    pub(crate) fn set_serving(&self, host: Host, is: bool) {
        self.add(Change::Serving(host, is));
    }

    pub(crate) fn set_paused(&self, host: Host, is: bool) {
        self.add(Change::Paused(host, is));
    }

    pub(crate) fn set_slow(&self, host: Host, is: bool) {
        self.add(Change::Slow(host, is));
    }

    pub(crate) fn set_cut(&self, from: Host, to: Host, is: bool) {
        self.add(Change::Cut(from, to, is));
    }

    pub(crate) fn record_slow_reply(&self, host: Host, span: Span, subject: Subject) {
        self.add(Change::SlowReply(host, span, subject));
    }

    /// When the host was slow with an answer that this branch needs: disjoint spans, in order.
    #[must_use]
    pub fn slow_replies(&self, of: Host, branch: BranchId) -> Vec<Span> {
        let changes = self.0.lock();
        let slow = changes.iter().filter_map(|(_, change)| match change {
            Change::SlowReply(host, span, subject) if *host == of && subject.is_needed_by(branch) => Some(*span),
            Change::SlowReply(..) | Change::Slow(..) | Change::Serving(..) | Change::Paused(..) | Change::Cut(..) => {
                None
            }
        });
        let mut spans: Vec<Span> = Vec::new();
        for (since, until) in slow.collect::<BTreeSet<_>>() {
            match spans.last_mut() {
                Some(last) if since <= last.1 => last.1 = until.max(last.1),
                Some(_) | None => spans.push((since, until)),
            }
        }
        spans
    }

    /// The hosts whose link with this one was cut, in either direction, at some time in the span.
    pub(crate) fn cut_off_from(&self, host: Host, (since, until): Span) -> BTreeSet<Host> {
        let mut cuts = BTreeSet::new();
        for (at, change) in self.0.lock().iter().take_while(|(at, _)| *at <= until) {
            match change {
                Change::Cut(from, to, true) if [*from, *to].contains(&host) => drop(cuts.insert((*from, *to))),
                Change::Cut(from, to, false) if *at < since => drop(cuts.remove(&(*from, *to))),
                _ => {}
            }
        }
        cuts.into_iter().map(|(from, to)| if from == host { to } else { from }).collect()
    }

    /// When all these hosts were running, neither paused nor slow, and connected in both directions: spans without interruption,
    /// until `end`.
    #[must_use]
    pub fn connected(&self, hosts: &[Host], end: Duration) -> Vec<Span> {
        let mut serving: BTreeMap<Host, bool> = hosts.iter().map(|host| (*host, false)).collect();
        let mut paused = BTreeSet::new();
        let mut slow = BTreeSet::new();
        let mut cuts = BTreeSet::new();
        let mut spans = Vec::new();
        let mut since = None;
        for (at, change) in self.0.lock().iter() {
            match change {
                Change::Serving(host, is) => {
                    if let Some(serves) = serving.get_mut(host) {
                        *serves = *is;
                    }
                }
                Change::Paused(host, true) if serving.contains_key(host) => drop(paused.insert(*host)),
                Change::Paused(host, _) => drop(paused.remove(host)),
                Change::Cut(from, to, true) if serving.contains_key(from) && serving.contains_key(to) => {
                    cuts.insert((*from, *to));
                }
                Change::Cut(from, to, _) => drop(cuts.remove(&(*from, *to))),
                Change::Slow(host, true) if serving.contains_key(host) => drop(slow.insert(*host)),
                Change::Slow(host, _) => drop(slow.remove(host)),
                Change::SlowReply(..) => {}
            }
            let connected =
                paused.is_empty() && slow.is_empty() && cuts.is_empty() && serving.values().all(|serves| *serves);
            if connected {
                since.get_or_insert(*at);
            } else {
                spans.extend(since.take().map(|since| (since, *at)));
            }
        }
        spans.extend(since.map(|since| (since, end)));
        spans
    }
}
