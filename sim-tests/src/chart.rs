//! The timeline of a seed for the report: leaders, outages and faults as bars over simulated time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use verdict_client::wire::millis;

use crate::{
    history::{Event, EventKind},
    plan::Host,
};

/// All times are in milliseconds of simulated time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Chart {
    pub length: u64,
    /// When the last fault had ended.
    pub faults_end: Option<u64>,
    pub rows: Vec<Row>,
}

/// A host, or a kind of fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    pub name: String,
    pub bars: Vec<Bar>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Bar {
    pub kind: Kind,
    pub from: u64,
    pub to: u64,
    pub what: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Leads,
    Down,
    Fault,
}

/// Bars that have begun and not ended.
struct Open {
    rows: BTreeMap<String, Vec<Bar>>,
    begun: BTreeMap<(String, Kind), (u64, String)>,
}

impl Open {
    fn begin(&mut self, row: &str, kind: Kind, at: u64, what: String) {
        self.begun.entry((row.to_owned(), kind)).or_insert((at, what));
    }

    fn end(&mut self, row: &str, kind: Kind, to: u64) {
        if let Some((from, what)) = self.begun.remove(&(row.to_owned(), kind)) {
            self.rows.entry(row.to_owned()).or_default().push(Bar { kind, from, to, what });
        }
    }
}

impl Chart {
    #[must_use]
    pub fn of(events: &[Event]) -> Self {
        let length = events.last().map_or(0, |last| millis(last.at));
        let mut open = Open { rows: BTreeMap::new(), begun: BTreeMap::new() };
        let nodes = events.iter().filter(|event| matches!(event.host, Host::Node(_)));
        open.rows.extend(nodes.map(|event| (event.host.to_string(), Vec::new())));
        let mut faults_end = None;
        for Event { at, host, kind: event } in events {
            let (at, host) = (millis(*at), host.to_string());
            match event {
                EventKind::Killed { .. } | EventKind::Stopped(_) => {
                    open.end(&host, Kind::Leads, at);
                    open.begin(&host, Kind::Down, at, event.to_string());
                }
                EventKind::Started => open.end(&host, Kind::Down, at),
                EventKind::BecameLeader { .. } => {
                    let others: Vec<String> = open.begun.keys().map(|(row, _)| row.clone()).collect();
                    others.iter().for_each(|other| open.end(other, Kind::Leads, at));
                    open.begin(&host, Kind::Leads, at, event.to_string());
                }
                EventKind::FaultBegan(fault) => open.begin(&fault.to_string(), Kind::Fault, at, fault.to_string()),
                EventKind::FaultEnded(fault) => open.end(&fault.to_string(), Kind::Fault, at),
                EventKind::Absent(_) => open.begin(&format!("{host} is away"), Kind::Down, at, event.to_string()),
                EventKind::Returned => open.end(&format!("{host} is away"), Kind::Down, at),
                EventKind::AllFaultsEnded => {
                    faults_end = Some(at);
                    let begun: Vec<_> = open.begun.keys().cloned().collect();
                    for (row, kind) in begun.into_iter().filter(|(_, kind)| *kind == Kind::Fault) {
                        open.end(&row, kind, at);
                    }
                }
                _ => {}
            }
        }
        for (row, kind) in open.begun.keys().cloned().collect::<Vec<_>>() {
            open.end(&row, kind, length);
        }
        let mut rows: Vec<Row> = open.rows.into_iter().map(|(name, bars)| Row { name, bars }).collect();
        // Nodes first, then other hosts, then faults, each group by name.
        let is_fault = |row: &Row| row.bars.iter().any(|bar| bar.kind == Kind::Fault);
        rows.sort_by_key(|row| (is_fault(row), !row.name.starts_with("node-")));
        Self { length, faults_end, rows }
    }
}
