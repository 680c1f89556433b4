//! A transaction with prepared branches is aborted soon after its client has stopped holding it, and not before.

use std::{collections::BTreeMap, time::Duration};

use verdict_protocol::Xid;

use super::Evidence;
use crate::{
    history::{Effect, EventKind},
    plan::Host,
    shared::Span,
};

const FREE_WITHIN: Duration = Duration::from_secs(3);

/// Who has held each marked transaction, from when until it dropped the handle or died.
pub(super) fn spans(evidence: &Evidence) -> BTreeMap<Xid, (Host, Span)> {
    let mut held: BTreeMap<Xid, (Host, Span)> = BTreeMap::new();
    for event in &evidence.events {
        let end = |(host, (_, until)): &mut (Host, Span)| {
            if *host == event.host {
                *until = event.at.min(*until);
            }
        };
        match event.kind {
            EventKind::Holding { xid, holds: true } if xid.is_marked() => {
                held.insert(xid, (event.host, (event.at, evidence.end)));
            }
            EventKind::Holding { xid, .. } => held.get_mut(&xid).into_iter().for_each(end),
            EventKind::Killed { .. } => held.values_mut().for_each(end),
            _ => {}
        }
    }
    held
}

/// A client that runs and reaches all nodes loses nothing, whatever happens to them. Nor does one that misses a single
/// node while the nodes reach each other.
pub(super) fn spared(evidence: &Evidence) -> Vec<String> {
    let faults = evidence.plan.message_faults;
    if faults.loss > 0.01 || faults.delay > 0.0 && faults.max_delay > Duration::from_millis(100) {
        return Vec::new();
    }
    let nodes: Vec<Host> = evidence.plan.all_nodes().map(Host::Node).collect();
    let wrong = spans(evidence).into_iter().filter_map(|(xid, (client, (since, until)))| {
        let at = evidence.decided_at(xid).filter(|at| *at <= until && evidence.oracle.transactions[&xid].abandoned)?;
        let is_whole = |hosts: &[Host]| {
            evidence.timeline.connected(hosts, evidence.end).iter().any(|(from, to)| *from <= since && at <= *to)
        };
        let missed = evidence.timeline.cut_off_from(client, (since, at)).len();
        (is_whole(&[client]) && (missed == 0 || missed == 1 && is_whole(&nodes)))
            .then(|| format!("{xid} was aborted at {at:?}, and {client} has held it since {since:?}"))
    });
    wrong.collect()
}

/// Without faults. With them, I7 has the bound.
pub(super) fn freed(evidence: &Evidence) -> Vec<String> {
    if !evidence.plan.is_fault_free() {
        return Vec::new();
    }
    let held = spans(evidence);
    let wrong = evidence.events.iter().filter(|event| evidence.plan.is_database(event.host)).filter_map(|event| {
        let EventKind::Effect { branch, effect: Effect::Cancelled } = event.kind else { return None };
        let (_, (_, dropped)) = held.get(&branch.xid)?;
        let is_registered = evidence.oracle.transactions.get(&branch.xid)?.branches.contains_key(&branch.number);
        // The simulated agent cannot close a session that it has no evidence of, so its attempt counts.
        let mut in_time = evidence.events.iter().take_while(|event| event.at <= *dropped + FREE_WITHIN);
        let is_late = !is_registered && event.at > *dropped + FREE_WITHIN;
        (is_late && !in_time.any(|event| event.kind == EventKind::SessionConnected { branch }))
            .then(|| format!("{branch} was dropped at {dropped:?}, and rolled back at {:?}", event.at))
    });
    wrong.collect()
}
