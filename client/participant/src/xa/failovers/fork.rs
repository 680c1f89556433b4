//! Which commits a PostgreSQL server has kept of a former one. Pure.
//!
//! ```text
//!   former   ── 731 ── 732 ── 733 ──┬── 734 ── 735      lost
//!   present                    fork └── 734 ── 735      other transactions with the same numbers
//! ```
//!
//! The status of a number shows a commit only if the number was in use before the fork. There are three proofs of that:
//!
//! - The vote has a position in the log that is not after the fork. It was read after the branch's writes and before its
//!   PREPARE, so a later position shows that the branch is lost.
//! - The agent has seen the former server past that number, at such a position.
//! - Its commit time (`track_commit_timestamp`) is not after the last one that was replayed. This assumes that the present
//!   server's clock is behind by less than the failover took.
//!
//! Where the log proves nothing, the [`Contents`] may.

mod contents;

use std::{fmt, str::FromStr, time::Duration};

use verdict_types::LogTime;

pub use self::contents::{Contents, Marker, MarkerKind, OidRange};
use super::{CommittedBranch, Continuity, OlderCopy, ServerMark, Succession, Survival, Timing};
use crate::xa::XaOutcome;

/// Commit times are taken shortly before their records are written, and the clocks of two servers differ.
const CLOCK_SLACK_MS: u64 = 2_000;

/// Where a server stands. Times are by its own clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub system: i64,
    pub timeline: u32,
    pub started_ms: u64,
    pub clock_ms: u64,
    /// No transaction with this number or a higher one has ended.
    pub next_number: u64,
    pub flushed: u64,
    pub recovery: Recovery,
    /// Only the marks that a leader reads at cluster version 9 have them.
    pub contents: Option<Contents>,
}

/// The replay of the log with which a server began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// None if the server no longer shows it.
    pub end: Option<u64>,
    /// The time of the last commit that it has replayed. Recovery from a crash does not set it.
    pub last_commit_ms: Option<u64>,
    /// Whether it is known to have started on its own log, after a crash or a shutdown.
    pub is_plain_start: bool,
}

impl Position {
    #[must_use]
    pub fn to_mark(self) -> ServerMark {
        let Self { system, timeline, started_ms, clock_ms, next_number, flushed, recovery, contents } = self;
        let contents = contents.and_then(|it| serde_json::to_string(&it).ok()).map(|json| format!(";{json}"));
        let [end, last_commit_ms] = [recovery.end, recovery.last_commit_ms].map(Option::unwrap_or_default);
        ServerMark {
            name: format!("{system}/{timeline}"),
            process: started_ms.to_string(),
            generation: timeline.into(),
            position: format!(
                "{clock_ms} {next_number} {flushed} {end} {last_commit_ms} {}{}",
                u8::from(recovery.is_plain_start),
                contents.unwrap_or_default()
            ),
        }
    }

    /// None for the mark of another kind of database.
    #[must_use]
    pub fn from_mark(mark: &ServerMark) -> Option<Self> {
        let (system, timeline) = mark.name.split_once('/')?;
        let (numbers, contents) = mark.position.split_once(';').unwrap_or((&mark.position, ""));
        let numbers: Option<Vec<u64>> = numbers.split(' ').map(|number| number.parse().ok()).collect();
        let [clock_ms, next_number, flushed, end, last_commit_ms, is_plain_start] = numbers?.try_into().ok()?;
        let [end, last_commit_ms] = [end, last_commit_ms].map(|number| (number != 0).then_some(number));
        Some(Self {
            system: system.parse().ok()?,
            timeline: timeline.parse().ok()?,
            started_ms: mark.process.parse().ok()?,
            clock_ms,
            next_number,
            flushed,
            recovery: Recovery { end, last_commit_ms, is_plain_start: is_plain_start != 0 },
            contents: serde_json::from_str(contents).ok(),
        })
    }

    /// As [`Failovers::has_gone_back`](super::Failovers::has_gone_back).
    #[must_use]
    pub fn has_gone_back(last: &ServerMark, found: &ServerMark, written_since: LogTime) -> bool {
        let [last, found] = [last, found].map(|mark| Self::from_mark(mark)?.contents);
        found.zip(last).is_some_and(|(found, last)| found.has_gone_back(&last, written_since))
    }
}

/// Where a server stood between the writes of a branch and its PREPARE. As text: `50331648-1700000000123`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stage {
    pub position: u64,
    pub started_ms: u64,
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.position, self.started_ms)
    }
}

impl FromStr for Stage {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (position, started_ms) = text.split_once('-').ok_or(())?;
        Ok(Self { position: position.parse().map_err(drop)?, started_ms: started_ms.parse().map_err(drop)? })
    }
}

/// Where a branch was prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub system: i64,
    pub timeline: u32,
    pub number: u64,
    /// From its vote. SDKs up to 0.1.4 send none.
    pub stage: Option<Stage>,
    /// The first position at which the agent has seen its server past that number.
    pub passed_at: Option<u64>,
}

/// What the present server says about a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trace {
    /// By its name.
    pub is_prepared: bool,
    /// That of its number. A number that is not in use yet counts as aborted.
    pub status: XaOutcome,
    /// Whether the commit time of its number is not after the last one that was replayed.
    pub has_replayed_time: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Restart,
    /// A higher timeline.
    Promotion,
    /// An older copy of the same timeline. It may have run elsewhere before, so its last recovery need not end at the fork.
    Rewind,
    /// Another promotion, which has taken the same number for its timeline.
    Sibling,
    /// A lower timeline, or another system.
    Unrelated,
    /// A dump has been loaded, or the tables were dropped. The log and its numbers tell nothing about the data.
    Load,
}

/// In whose data a branch was committed.
#[derive(Clone, Copy, Debug)]
enum Side {
    Former,
    Present,
    Either,
}

#[derive(Clone, Copy, Debug)]
pub struct Fork {
    /// The first and the last position of the former server.
    since: Position,
    former: Position,
    present: Position,
    /// When the former server was last seen.
    former_until: LogTime,
    has_lost: bool,
}

impl Fork {
    /// None if the marks are those of another kind of database.
    #[must_use]
    pub fn new(succession: &Succession) -> Option<Self> {
        let Succession { former: [since, former], present, former_until, has_lost, .. } = succession;
        let [since, former, present] = [since, former, present].map(Position::from_mark);
        Some(Self {
            since: since?,
            former: former?,
            present: present?,
            former_until: *former_until,
            has_lost: *has_lost,
        })
    }

    /// A number that the former server has rolled back. A server that shows it as committed is an older copy.
    #[must_use]
    pub fn aborted_number(&self) -> Option<u64> {
        self.former.contents?.aborted_number.filter(|_| self.kind() == Kind::Restart)
    }

    /// For a branch of whose server nothing else is known.
    #[must_use]
    pub fn after(origin: Origin, present: Position) -> Self {
        let former = Position { system: origin.system, timeline: origin.timeline, ..Position::default() };
        Self { since: former, former, present, former_until: LogTime::default(), has_lost: false }
    }

    fn kind(&self) -> Kind {
        let Self { former, present, .. } = self;
        let has_run_beside = present.started_ms + CLOCK_SLACK_MS < former.clock_ms;
        // A machine may come back from a crash with a wrong clock.
        let is_promoted = present.recovery.end.is_some() && !present.recovery.is_plain_start;
        let has_shorter_log = present.recovery.end.unwrap_or(present.flushed) < former.flushed;
        if self.is_load() {
            Kind::Load
        } else if present.system != former.system || present.timeline < former.timeline {
            Kind::Unrelated
        } else if present.timeline > former.timeline {
            Kind::Promotion
        } else if present.recovery.last_commit_ms.is_some() || has_run_beside && is_promoted {
            Kind::Sibling
        } else if has_shorter_log || self.has_lost || self.has_older_marker() {
            Kind::Rewind
        } else {
            Kind::Restart
        }
    }

    fn is_load(&self) -> bool {
        let Self { former, present, .. } = self;
        let Some((new, old)) = present.contents.zip(former.contents) else { return false };
        // Without a restart, only a dump can bring a marker from the past.
        let is_same_process = (present.timeline, present.started_ms) == (former.timeline, former.started_ms);
        let has_past_marker = new.marker.is_some() && (old.marker.is_none() || new.is_older_than(&old));
        present.system != former.system || is_same_process && has_past_marker || new.is_loaded_over(&old)
    }

    fn has_older_marker(&self) -> bool {
        self.present.contents.zip(self.former.contents).is_some_and(|(new, old)| new.is_older_than(&old))
    }

    /// That of the present data, if it proves anything.
    fn marker(&self) -> Option<Marker> {
        let contents = self.present.contents?;
        let marker = contents.marker?;
        if !self.is_load() {
            // Work may have followed the restore that has left an exact one.
            return Some(marker).filter(|marker| marker.kind == MarkerKind::Plain);
        }
        let is_same_system = self.present.system == self.former.system;
        let is_left = is_same_system && self.former.contents.is_some_and(|old| contents.has_left_marker_of(&old));
        (!is_left).then_some(marker)
    }

    /// The end of the recovery, unless the present server may have replayed later transactions than those of the former.
    fn proven_fork(&self) -> Option<u64> {
        let Recovery { end, last_commit_ms, is_plain_start } = self.present.recovery;
        let is_next = self.present.timeline == self.former.timeline + 1;
        let ends_in_former = last_commit_ms.is_some_and(|at| at <= self.former.clock_ms);
        match self.kind() {
            Kind::Promotion => end.filter(|_| !is_plain_start && (is_next || ends_in_former)),
            Kind::Sibling => end.filter(|_| ends_in_former || last_commit_ms.is_none()),
            Kind::Restart | Kind::Rewind | Kind::Unrelated | Kind::Load => None,
        }
    }

    /// Whether the present server has replayed none of the former's commits. It may then come from an earlier server, whose
    /// log has other transactions at the same positions.
    fn may_bypass_former(&self) -> bool {
        let has_worked = self.former.next_number > self.since.next_number;
        self.kind() == Kind::Sibling
            || has_worked && self.present.recovery.last_commit_ms.is_some_and(|at| at < self.since.clock_ms)
    }

    #[must_use]
    pub fn continuity(&self) -> Continuity {
        let marked_at = self.marker().map(|marker| marker.at);
        let by_marker = marked_at.map(|at| Duration::from_millis(self.former_until.since(at)));
        let stands_alone = self.is_load();
        let copied_at = marked_at.filter(|_| stands_alone || self.has_older_marker());
        Continuity {
            intact_before: [self.intact_by_log(), by_marker].into_iter().flatten().min(),
            is_restart: self.kind() == Kind::Restart,
            copy: copied_at.map(|made_at| OlderCopy { made_at, stands_alone }),
            is_blank: stands_alone && marked_at.is_none(),
        }
    }

    fn intact_by_log(&self) -> Option<Duration> {
        let is_restart = self.kind() == Kind::Restart;
        let fork = self.proven_fork();
        if is_restart || !self.may_bypass_former() && fork.is_some_and(|fork| fork >= self.former.flushed) {
            return Some(Duration::ZERO);
        }
        let replayed_until = fork.and(self.present.recovery.last_commit_ms);
        let intact_until =
            replayed_until.map(|at| if self.may_bypass_former() { at.min(self.since.clock_ms) } else { at });
        let before = |until: u64| Duration::from_millis((self.former.clock_ms + CLOCK_SLACK_MS).saturating_sub(until));
        intact_until.map(before)
    }

    /// Decides from the log and the marker whether the database still has a commit. Returns None for a branch that was
    /// prepared on the present server. `origin` is None if the branch's vote does not name its server.
    #[must_use]
    pub fn examine(&self, branch: &CommittedBranch, origin: Option<Origin>, trace: Trace) -> Option<Survival> {
        let by_marker = self.marker().map_or(Survival::Unclear, |marker| marker.judge(branch));
        if origin.is_none() && branch.timing == Timing::After {
            return None;
        }
        // It may have been committed since it was found. Neither the log nor the marker of an older copy shows that.
        let is_prepared = trace.is_prepared || branch.was_carried && trace.status == XaOutcome::Committed;
        let trace = Trace { is_prepared, ..trace };
        let by_log = match origin {
            Some(origin) if !self.is_load() => self.judge(origin, branch.timing, trace)?,
            _ if trace.is_prepared => Survival::Kept,
            _ => Survival::Unclear,
        };
        if by_log != Survival::Unclear {
            return Some(by_log);
        }
        match self.side_of(branch.timing, origin) {
            Side::Former => Some(by_marker),
            Side::Present => None,
            Side::Either => Some(by_marker.min(Survival::Unclear)),
        }
    }

    fn side_of(&self, timing: Timing, origin: Option<Origin>) -> Side {
        let Self { former, present, .. } = self;
        let Some(origin) = origin else { return if timing == Timing::Before { Side::Former } else { Side::Either } };
        if origin.system != present.system {
            return Side::Former;
        }
        if present.system != former.system && self.is_load() {
            return Side::Present;
        }
        match timing {
            Timing::Before => Side::Former,
            Timing::After if self.is_load() => Side::Present,
            Timing::Between if self.is_load() => self.side_of_load(origin),
            Timing::Between | Timing::After if origin.timeline != present.timeline => Side::Former,
            Timing::Between | Timing::After if origin.stage.is_some() => Side::Former,
            Timing::Between | Timing::After => Side::Either,
        }
    }

    /// The numbers of one timeline show whether a branch began before the load. A later one may still have worked in the former
    /// database, if the dump went into another one.
    fn side_of_load(&self, origin: Origin) -> Side {
        let Some((old, new)) = self.former.contents.zip(self.present.contents) else { return Side::Either };
        let Some(marker) = self.marker().filter(|_| origin.timeline == self.present.timeline) else {
            return Side::Either;
        };
        let has_taken_name = new.name_hash == old.name_hash && origin.number > new.named_by;
        if origin.number < marker.written_by {
            Side::Former
        } else if new.database == old.database || has_taken_name {
            Side::Present
        } else {
            Side::Either
        }
    }

    /// Uses only the log. None for a branch that was prepared on the present server.
    #[must_use]
    pub fn judge(&self, origin: Origin, timing: Timing, trace: Trace) -> Option<Survival> {
        let (kind, present) = (self.kind(), self.present);
        let names_present = (origin.system, origin.timeline) == (present.system, present.timeline);
        let is_name_new = kind == Kind::Promotion || present.system != self.former.system;
        let is_of_process = origin.stage.is_some_and(|stage| stage.started_ms == present.started_ms);
        if names_present && (is_name_new || is_of_process || timing == Timing::After) {
            return None;
        }
        let is_in_use = matches!(trace.status, XaOutcome::Committed | XaOutcome::Open);
        Some(if trace.is_prepared {
            Survival::Kept
        } else if origin.system != present.system {
            Survival::Unclear
        } else if trace.status == XaOutcome::Aborted {
            Survival::Lost
        } else if self.is_after_fork(origin) {
            let may_be_new = names_present && timing == Timing::Between && origin.stage.is_none();
            if may_be_new { Survival::Unclear } else { Survival::Lost }
        } else if kind == Kind::Restart || is_in_use && self.is_before_fork(origin, trace) {
            Survival::Kept
        } else {
            Survival::Unclear
        })
    }

    fn is_after_fork(&self, origin: Origin) -> bool {
        let (kind, present) = (self.kind(), self.present);
        // A recovery after the promotion ends later than the fork, never earlier.
        let end = present.recovery.end.filter(|_| kind != Kind::Unrelated);
        origin.number >= present.next_number
            || origin.timeline > present.timeline
            || origin.timeline == present.timeline && kind == Kind::Sibling
            || origin.stage.zip(end).is_some_and(|(stage, end)| stage.position > end)
    }

    fn is_before_fork(&self, origin: Origin, trace: Trace) -> bool {
        let is_followed = origin.timeline < self.former.timeline
            || origin.timeline == self.former.timeline && !self.may_bypass_former();
        let is_passed = |fork: u64| {
            origin.stage.map(|stage| stage.position).or(origin.passed_at).is_some_and(|position| position <= fork)
        };
        is_followed && self.proven_fork().is_some_and(|fork| is_passed(fork) || trace.has_replayed_time)
    }
}

#[cfg(test)]
mod tests;
