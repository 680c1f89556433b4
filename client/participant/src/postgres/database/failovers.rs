//! Reads what [`Fork`] needs to judge the commits of a former server.

use std::collections::{BTreeSet, VecDeque};

use tokio_postgres::{Client, SimpleQueryRow, error::SqlState};
use verdict_types::LogTime;

use super::{Database, query_rows, select_identity};
use crate::{
    NotAnswered,
    driver::postgres::{evidence::Evidence, gid::Gid},
    xa::{
        BranchName, XaOutcome,
        failovers::{
            CommittedBranch, Continuity, Failovers, Markers, ServerMark, Succession, Survival, Timing, another_server,
            fork::{Fork, Origin, Position, Recovery, Stage, Trace},
        },
    },
};

/// Ten minutes of sweeps under load.
const MAX_SAMPLES: usize = 1_200;

/// A clean start has no replay, and begins at the checkpoint of the shutdown. The checkpoint after a crash lies at the end of the
/// replay, or after the header of the next page.
const RECOVERY: &str = "SELECT ended - '0/0', (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::int8, \
    timeline_id = prev_timeline_id AND redo_lsn = checkpoint_lsn AND redo_lsn - ended BETWEEN 0 AND 40 \
    FROM pg_control_checkpoint(), coalesce(pg_last_wal_replay_lsn(), CASE WHEN redo_lsn = checkpoint_lsn THEN redo_lsn END) ended";

/// What the agent has seen of the database's servers.
#[derive(Default)]
pub(super) struct Sightings {
    last: Option<Position>,
    /// Oldest first. Each has a number below which all had been assigned at its position in the log.
    samples: VecDeque<Evidence>,
}

impl Sightings {
    fn record(&mut self, position: Position, inserted: u64) {
        let Position { system, timeline, next_number, started_ms, .. } = position;
        let stage = Some(Stage { position: inserted, started_ms });
        let next = Evidence { xid8: next_number, system: Some(system), timeline, stage };
        // A crash can take back numbers whose records were not flushed.
        self.samples.retain(|seen| !is_later(*seen, next));
        if self.samples.back().is_none_or(|seen| Evidence { stage, ..*seen } != next) {
            self.samples.push_back(next);
        }
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.last = Some(position);
    }

    /// None for the evidence of release 0.1.0, which names no system.
    fn origin(&self, evidence: Evidence) -> Option<Origin> {
        let Evidence { xid8: number, system, timeline, stage } = evidence;
        let passed = stage.or_else(|| self.samples.iter().find(|seen| is_later(**seen, evidence))?.stage);
        Some(Origin { system: system?, timeline, number, stage, passed_at: passed.map(|passed| passed.position) })
    }
}

fn is_later(one: Evidence, other: Evidence) -> bool {
    (one.system, one.timeline) == (other.system, other.timeline) && one.xid8 > other.xid8
}

/// The row begins with the columns of [`select_identity`]. Returns no recovery, and also the position of the next record.
/// None on Aurora, which has no such log.
pub(super) fn read_position(row: &SimpleQueryRow) -> Option<(Position, u64)> {
    let number = |column: usize| row.get(column)?.parse::<u64>().ok();
    let position = Position {
        system: row.get(0)?.parse().ok()?,
        timeline: row.get(1)?.parse().ok()?,
        next_number: number(2)?,
        flushed: number(4)?,
        clock_ms: number(5)?,
        started_ms: number(6)?,
        recovery: Recovery::default(),
        contents: None,
    };
    Some((position, number(3)?))
}

/// Some managed services refuse these functions. Less can be proven then.
fn unless_refused<T: Default>(read: Result<T, tokio_postgres::Error>) -> Result<T, tokio_postgres::Error> {
    match read {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(T::default()),
        read => read,
    }
}

async fn read_recovery(client: &Client) -> Result<Recovery, tokio_postgres::Error> {
    let rows = unless_refused(query_rows(client, RECOVERY).await)?;
    let column = |at: usize| rows.first()?.get(at);
    let number = |at: usize| column(at)?.parse().ok();
    Ok(Recovery { end: number(0), last_commit_ms: number(1), is_plain_start: column(2) == Some("t") })
}

/// The names come first: a branch that ends in between has a status by then.
async fn read_traces(client: &Client, branches: &[(BranchName, u64)]) -> Result<Vec<Trace>, tokio_postgres::Error> {
    let names = query_rows(client, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()").await?;
    let names: BTreeSet<&str> = names.iter().filter_map(|row| row.get(0)).collect();
    let numbers: Vec<String> = branches.iter().map(|(_, number)| number.to_string()).collect();
    let query = format!(
        "SELECT status, CASE WHEN status = 'committed' AND current_setting('track_commit_timestamp')::bool \
         THEN pg_xact_commit_timestamp(xid(number)) <= pg_last_xact_replay_timestamp() END \
         FROM unnest('{{{}}}'::xid8[]) WITH ORDINALITY branch (number, place), LATERAL (SELECT \
         CASE WHEN number < pg_snapshot_xmax(pg_current_snapshot()) THEN pg_xact_status(number) ELSE 'aborted' END AS status) s \
         ORDER BY place",
        numbers.join(",")
    );
    let rows = unless_refused(query_rows(client, &query).await)?;
    let trace = |(place, (name, _)): (usize, &(BranchName, u64))| {
        let column = |at: usize| rows.get(place)?.get(at);
        let status = match column(0) {
            Some("committed") => XaOutcome::Committed,
            Some("aborted") => XaOutcome::Aborted,
            Some("in progress") => XaOutcome::Open,
            _ => XaOutcome::Unknown,
        };
        let is_prepared = names.contains(Gid(*name).to_string().as_str());
        Trace { is_prepared, status, has_replayed_time: column(1) == Some("t") }
    };
    Ok(branches.iter().enumerate().map(trace).collect())
}

impl Database {
    /// Takes the row of [`select_identity`] that this connection has returned. Reads a server's recovery once.
    pub(super) async fn record_position(
        &self,
        client: &Client,
        row: Option<&SimpleQueryRow>,
    ) -> Result<Option<Position>, tokio_postgres::Error> {
        let Some((mut position, inserted)) = row.and_then(read_position) else { return Ok(None) };
        let server = |it: &Position| (it.system, it.timeline, it.started_ms);
        let known = self.sightings.lock().last.filter(|last| server(last) == server(&position));
        position.recovery = match known {
            Some(known) => known.recovery,
            None => read_recovery(client).await?,
        };
        self.sightings.lock().record(position, inserted);
        Ok(Some(position))
    }

    /// Returns the position of the server that has answered, and what it says about these branches and numbers.
    async fn trace(&self, branches: &[(BranchName, u64)]) -> Result<(Option<Position>, Vec<Trace>), NotAnswered> {
        let read = async |client: &super::Lease| {
            let rows = query_rows(client, &select_identity()).await?;
            let position = self.record_position(client, rows.first()).await?;
            Ok((position, read_traces(client, branches).await?))
        };
        self.ask(|| "can't read which commits it has kept".to_owned(), read).await
    }

    /// None if the marks are those of another kind of database.
    async fn fork(&self, succession: &Succession) -> Result<Option<Fork>, NotAnswered> {
        let fork = Fork::new(succession);
        let Some(number) = fork.and_then(|fork| fork.aborted_number()) else { return Ok(fork) };
        let is_reused = format!(
            "SELECT WHERE CASE WHEN '{number}' < pg_snapshot_xmax(pg_current_snapshot()) \
             THEN pg_xact_status('{number}') = 'committed' END"
        );
        let read = async |client: &super::Lease| unless_refused(query_rows(client, &is_reused).await);
        let has_lost = !self.ask(|| "can't read which commits it has kept".to_owned(), read).await?.is_empty();
        Ok(Fork::new(&Succession { has_lost, ..succession.clone() }))
    }

    /// Whether a branch of an earlier timeline is proven to be committed.
    pub(super) async fn has_kept(&self, name: BranchName, evidence: Evidence) -> Result<bool, NotAnswered> {
        let Some(origin) = self.sightings.lock().origin(evidence) else { return Ok(false) };
        let (Some(present), traces) = self.trace(&[(name, origin.number)]).await? else { return Ok(false) };
        let is_kept =
            |trace: &Trace| Fork::after(origin, present).judge(origin, Timing::Before, *trace) == Some(Survival::Kept);
        let is_committed = |trace: &Trace| trace.status == XaOutcome::Committed && !trace.is_prepared && is_kept(trace);
        Ok(present.timeline > origin.timeline && traces.first().is_some_and(is_committed))
    }

    /// Whether an earlier process wrote the branch beyond the end of the log that this one has recovered. PostgreSQL then gives
    /// its number to another transaction.
    pub(super) async fn is_past_recovery(&self, name: BranchName, evidence: Evidence) -> Result<bool, NotAnswered> {
        let Some(stage) = evidence.stage else { return Ok(false) };
        let (Some(present), _) = self.trace(&[(name, evidence.xid8)]).await? else { return Ok(false) };
        let is_of_earlier_process = stage.started_ms != present.started_ms;
        Ok(is_of_earlier_process && present.recovery.end.is_some_and(|end| stage.position > end))
    }
}

#[tonic::async_trait]
impl Failovers for Database {
    fn last_mark(&self) -> Option<ServerMark> {
        self.sightings.lock().last.map(Position::to_mark)
    }

    fn server_of(&self, evidence: &[u8]) -> Option<String> {
        let Evidence { system, timeline, .. } = Evidence::parse(evidence)?;
        Some(format!("{}/{timeline}", system?))
    }

    fn records_names(&self) -> bool {
        false
    }

    fn markers(&self) -> Option<&dyn Markers> {
        Some(self)
    }

    fn has_gone_back(&self, last: &ServerMark, found: &ServerMark, written_since: LogTime) -> bool {
        Position::has_gone_back(last, found, written_since)
    }

    async fn continuity(&self, succession: &Succession) -> Result<Continuity, NotAnswered> {
        Ok(self.fork(succession).await?.as_ref().map(Fork::continuity).unwrap_or_default())
    }

    async fn examine(
        &self,
        succession: &Succession,
        branches: &[CommittedBranch],
    ) -> Result<Vec<Option<Survival>>, NotAnswered> {
        let origin = |branch: &CommittedBranch| self.sightings.lock().origin(Evidence::parse(&branch.evidence)?);
        let origins: Vec<Option<Origin>> = branches.iter().map(origin).collect();
        let numbers = origins.iter().map(|origin| origin.map_or(0, |origin| origin.number));
        let asked: Vec<(BranchName, u64)> = branches.iter().map(|branch| branch.name).zip(numbers).collect();
        let (position, traces) = self.trace(&asked).await?;
        if !position.is_some_and(|position| position.to_mark().is_same_server(&succession.present)) {
            return Err(another_server());
        }
        let fork = self.fork(succession).await?;
        let judge = |((branch, origin), trace): ((&CommittedBranch, Option<Origin>), Trace)| match fork {
            Some(fork) => fork.examine(branch, origin, trace),
            None if branch.timing == Timing::After => None,
            None => Some(if trace.is_prepared { Survival::Kept } else { Survival::Unclear }),
        };
        Ok(branches.iter().zip(origins).zip(traces).map(judge).collect())
    }
}
