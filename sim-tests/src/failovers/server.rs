//! A database server with a log, like PostgreSQL. A copy of the beginning of that log becomes another server.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use verdict_client::Clock as _;
use verdict_participant::xa::{
    XaOutcome,
    failovers::fork::{Origin, Position, Recovery, Stage, Trace},
};
use verdict_protocol::{BranchId, Outcome};

use crate::script_nodes::AheadClock;

const SYSTEM: i64 = 7;

pub(crate) type Server = Arc<Mutex<State>>;

#[derive(Clone, Copy, Debug)]
enum Record {
    /// It takes the next number.
    Write,
    Prepare {
        number: u64,
        branch: BranchId,
    },
    End {
        number: u64,
        outcome: Outcome,
        at_ms: u64,
    },
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) is_down: bool,
    pub(crate) timeline: u32,
    started_ms: u64,
    recovery: Recovery,
    log: Vec<Record>,
    /// By number, from 0. The rest follows from the log as well.
    statuses: Vec<XaOutcome>,
    pub(crate) prepared: BTreeMap<BranchId, u64>,
    pub(crate) committed: BTreeSet<BranchId>,
}

fn now_ms() -> u64 {
    AheadClock(0).now().as_millis()
}

impl State {
    pub(crate) fn start() -> Server {
        let mut state = Self { timeline: 1, started_ms: now_ms(), ..Self::default() };
        state.do_other_work(1);
        Arc::new(Mutex::new(state))
    }

    pub(crate) fn log_length(&self) -> usize {
        self.log.len()
    }

    /// A server that has replayed `length` records. Without a new `timeline` it has recovered as from a crash.
    pub(crate) fn copy(&self, length: usize, timeline: Option<u32>) -> Server {
        let mut copy = Self { timeline: timeline.unwrap_or(self.timeline), started_ms: now_ms(), ..Self::default() };
        self.log[..length].iter().for_each(|record| copy.append(*record));
        let ended_at = |record: &Record| if let Record::End { at_ms, .. } = record { Some(*at_ms) } else { None };
        let last_commit_ms = timeline.and_then(|_| copy.log.iter().rev().find_map(ended_at));
        copy.recovery = Recovery { end: Some(length as u64), last_commit_ms, is_plain_start: timeline.is_none() };
        let prepared: BTreeSet<u64> = copy.prepared.values().copied().collect();
        for (number, status) in (0..).zip(&mut copy.statuses) {
            if *status == XaOutcome::Open && !prepared.contains(&number) {
                *status = XaOutcome::Aborted;
            }
        }
        Arc::new(Mutex::new(copy))
    }

    fn append(&mut self, record: Record) {
        self.log.push(record);
        match record {
            Record::Write => self.statuses.push(XaOutcome::Open),
            Record::Prepare { number, branch } => drop(self.prepared.insert(branch, number)),
            Record::End { number, outcome, .. } => {
                let is_commit = outcome == Outcome::Committed;
                let status = &mut self.statuses[usize::try_from(number).expect("it is small")];
                *status = if is_commit { XaOutcome::Committed } else { XaOutcome::Aborted };
                let ended = self.prepared.extract_if(.., |_, its| *its == number).map(|(branch, _)| branch);
                self.committed.extend(ended.filter(|_| is_commit));
            }
        }
    }

    fn write(&mut self) -> u64 {
        let number = self.statuses.len() as u64;
        self.append(Record::Write);
        number
    }

    /// Transactions of programs that do not use the cluster.
    pub(crate) fn do_other_work(&mut self, transactions: usize) {
        for _ in 0..transactions {
            let number = self.write();
            self.append(Record::End { number, outcome: Outcome::Committed, at_ms: now_ms() });
        }
    }

    /// Returns its evidence. Released SDKs send no position.
    pub(crate) fn prepare(&mut self, branch: BranchId, with_position: bool) -> Bytes {
        let number = self.write();
        let position = if with_position { format!(" {} {}", self.log.len(), self.started_ms) } else { String::new() };
        self.append(Record::Prepare { number, branch });
        format!("{} {number}{position}", self.timeline).into()
    }

    /// Returns whether it was prepared.
    pub(crate) fn finish(&mut self, branch: BranchId, outcome: Outcome) -> bool {
        let number = self.prepared.get(&branch).copied();
        number.inspect(|&number| self.append(Record::End { number, outcome, at_ms: now_ms() })).is_some()
    }

    pub(crate) fn position(&self) -> Position {
        Position {
            system: SYSTEM,
            timeline: self.timeline,
            started_ms: self.started_ms,
            clock_ms: now_ms(),
            next_number: self.statuses.len() as u64,
            flushed: self.log.len() as u64,
            recovery: self.recovery,
            contents: None,
        }
    }

    pub(crate) fn trace(&self, branch: BranchId, number: u64) -> Trace {
        let status = usize::try_from(number).ok().and_then(|number| self.statuses.get(number));
        let status = status.copied().unwrap_or(XaOutcome::Aborted);
        Trace { is_prepared: self.prepared.contains_key(&branch), status, has_replayed_time: false }
    }
}

pub(crate) fn read_evidence(evidence: &[u8]) -> Option<Origin> {
    let mut numbers = std::str::from_utf8(evidence).ok()?.split(' ').map_while(|number| number.parse::<u64>().ok());
    let (timeline, number) = (numbers.next()?.try_into().ok()?, numbers.next()?);
    let stage = numbers.next().zip(numbers.next()).map(|(position, started_ms)| Stage { position, started_ms });
    Some(Origin { system: SYSTEM, timeline, number, stage, passed_at: None })
}
