//! Hosts that stay away, whatever other faults do to them, and however often those are healed.

use std::{collections::BTreeSet, time::Duration};

use super::World;
use crate::{
    history::EventKind,
    plan::{Absence, Direction, Host, Others},
};

/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(3_600);

impl World {
    pub(crate) fn take_away(&self, host: Host, absence: Absence) {
        let shared = &self.shared;
        shared.history.record(host, EventKind::Absent(absence));
        shared.absences.lock().insert(host, absence);
        match absence {
            Absence::Dead => self.kill(host, false),
            Absence::Paused => self.pause(host),
            Absence::SlowDisk(_) | Absence::HangingDisk => {
                shared.timeline.set_slow(host, true);
                self.set_pace(host, shared.plan.sync);
            }
            Absence::SlowLinks(lag) => {
                shared.timeline.set_slow(host, true);
                shared.network.set_lag(host, lag);
            }
            Absence::CutOff(direction, others) => {
                for (from, to) in self.links(host, direction, others) {
                    self.lasting_cuts.lock().insert((from, to));
                    self.cut(from, to);
                }
            }
        }
    }

    /// Lets the hosts return with the next [`heal_all`](crate::faults::heal_all).
    pub(crate) fn end_absences(&self, of: impl Fn(Host) -> bool) {
        let shared = &self.shared;
        let ended: Vec<(Host, Absence)> = shared.absences.lock().extract_if(.., |host, _| of(*host)).collect();
        for (host, absence) in ended {
            shared.history.record(host, EventKind::Returned);
            match absence {
                Absence::Dead | Absence::Paused | Absence::SlowDisk(_) => {}
                // The sync in progress never returns.
                Absence::HangingDisk => self.kill(host, true),
                Absence::SlowLinks(_) => shared.network.set_lag(host, Duration::ZERO),
                Absence::CutOff(..) => self.lasting_cuts.lock().retain(|(from, to)| ![*from, *to].contains(&host)),
            }
            shared.timeline.set_slow(host, false);
        }
    }

    /// Sets how long the syncs of a node take. A disk that stays slow gets no faster.
    pub(crate) fn set_pace(&self, host: Host, sync: Duration) {
        let Host::Node(node) = host else { return };
        let least = match self.shared.absences.lock().get(&host) {
            Some(Absence::SlowDisk(least)) => *least,
            Some(Absence::HangingDisk) => FOREVER,
            _ => Duration::ZERO,
        };
        self.shared.paces[&node].set(sync.max(least));
    }

    /// Whether the process must neither be restarted nor resumed.
    pub(super) fn stays_stopped(&self, host: Host) -> bool {
        matches!(self.shared.absences.lock().get(&host), Some(Absence::Dead | Absence::Paused))
    }

    fn links(&self, host: Host, direction: Direction, others: Others) -> BTreeSet<(Host, Host)> {
        let all = self.hosts().chain([Host::Admin]).filter(|other| *other != host);
        let (nodes, rest): (Vec<Host>, Vec<Host>) = all.partition(|other| matches!(other, Host::Node(_)));
        let others = match others {
            Others::All => [nodes, rest].concat(),
            Others::Nodes => nodes,
            Others::OneNode => {
                let leader = self.shared.leader().map(Host::Node).filter(|leader| *leader != host);
                vec![leader.unwrap_or(nodes[0])]
            }
            Others::AllButNodes => rest,
            Others::OneParticipant => vec![Host::Participant(0)],
        };
        let links = others.into_iter().flat_map(|other| match direction {
            Direction::Incoming => vec![(other, host)],
            Direction::Outgoing => vec![(host, other)],
            Direction::Both => vec![(other, host), (host, other)],
        });
        links.collect()
    }
}
