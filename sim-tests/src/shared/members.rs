//! Which nodes are members, before, during and after the replacement of one.

use std::time::Duration;

use super::Span;
use crate::plan::Host;

#[derive(Clone, Debug)]
pub struct Members {
    /// They are numbered from 1. The next number replaces one.
    pub(crate) founders: u64,
    /// The node that is replaced, and since when.
    pub(crate) leaving: Option<(u64, Duration)>,
    pub(crate) replaced_at: Option<Duration>,
}

impl Members {
    fn old(&self) -> Vec<u64> {
        (1..=self.founders).collect()
    }

    fn next(&self) -> Vec<u64> {
        let gone = self.leaving.map_or(self.founders + 1, |(node, _)| node);
        (1..=self.founders + 1).filter(|node| *node != gone).collect()
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.leaving.is_some() && self.replaced_at.is_none()
    }

    /// During the change, both nodes.
    pub(crate) fn present(&self) -> Vec<u64> {
        if self.is_changing() { (1..=self.founders + 1).collect() } else { self.next() }
    }

    /// Whether these nodes could have committed an entry by that time.
    pub(crate) fn may_have_committed(&self, nodes: &[u64], at: Duration) -> bool {
        is_majority(nodes, &self.old())
            || self.leaving.is_some_and(|(_, since)| since <= at) && is_majority(nodes, &self.next())
    }

    /// Each set of nodes with the time in which it is certain to be a majority.
    pub(crate) fn majorities(&self) -> Vec<(Vec<Host>, Span)> {
        let last = self.founders + u64::from(self.leaving.is_some());
        let sets = (0..2_u64 << last).step_by(2).filter_map(|set| {
            let nodes: Vec<u64> = (1..=last).filter(|node| set & 1 << node != 0).collect();
            let from = if is_majority(&nodes, &self.old()) { Duration::ZERO } else { self.replaced_at? };
            let until = if is_majority(&nodes, &self.next()) { Duration::MAX } else { self.leaving?.1 };
            (from < until).then(|| (nodes.into_iter().map(Host::Node).collect(), (from, until)))
        });
        sets.collect()
    }
}

fn is_majority(nodes: &[u64], of: &[u64]) -> bool {
    nodes.iter().filter(|node| of.contains(node)).count() * 2 > of.len()
}
