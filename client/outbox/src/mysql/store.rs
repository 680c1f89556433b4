//! [`MysqlStore`]: a lane of an outbox in MariaDB or MySQL.

use std::{collections::VecDeque, fmt::Write as _, time::Duration};

use mysql_async::{
    Conn, Row, Value,
    prelude::{FromValue, Queryable as _},
};
use tokio::time::Instant;
use verdict_types::Xid;

use crate::{
    Error, Event, from_micros,
    relay::{
        Advance, BEHIND, LaneState, MAX_BATCH_BYTES, ParkedKey, Store, StoredEvent, WAITING, format_batch, parse_batch,
        read_ids::{EventRef, ReadIds},
        refusal::stand_in,
    },
};

const ISOLATION: &str = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED";
/// Literals are written for this `sql_mode`.
const SETTINGS: &str = "SET SESSION innodb_lock_wait_timeout = 3, sql_mode = 'STRICT_TRANS_TABLES'";
/// How often to look for numbers that are still in use.
const OPEN_INTERVAL: Duration = Duration::from_millis(500);
/// An INSERT of several rows reserves its numbers before the rows are there.
const RESERVED_FOR: Duration = Duration::from_secs(2);
/// Numbers in use that the relay knows at most.
const MAX_OPEN: usize = 1000;

const COLUMNS: &str =
    "seq, id, topic, `key`, version, payload, headers, xid, CAST(UNIX_TIMESTAMP(at) * 1000000 AS SIGNED) AS at";
const BYTES: &str = "(LENGTH(payload) + LENGTH(headers))";
/// Joins a list from [`list_of`] with the outbox.
const IS_LISTED: &str = "o.seq = l.seq AND (l.id IS NULL OR CAST(o.id AS BINARY) = l.id)";
const EVENT_COLUMNS: &str = "lane, seq, id, topic, `key`, version, payload, headers, xid, at";

/// A lane of an outbox in MariaDB or MySQL.
///
/// Numbers are taken before the commit, so an event may appear below others that were read. The relay reads all numbers
/// above `head`, and of those below it the `open` ones: whose rows exist, committed or not.
#[derive(Debug)]
pub struct MysqlStore {
    connection: Conn,
    lane: u16,
    head: i64,
    open: Vec<i64>,
    opened_at: Option<Instant>,
    /// The largest number at each look.
    read: VecDeque<(Instant, i64)>,
    ids: ReadIds<Vec<u8>>,
}

impl MysqlStore {
    pub(super) async fn open(mut connection: Conn, lane: u16) -> Result<Self, mysql_async::Error> {
        connection.query_drop(ISOLATION).await?;
        connection.query_drop(SETTINGS).await?;
        Ok(Self {
            connection,
            lane,
            head: 0,
            open: Vec::new(),
            opened_at: None,
            read: VecDeque::new(),
            ids: ReadIds::new(),
        })
    }

    /// Moves `head` up, and reads which numbers below it are in use.
    async fn find_open(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        if self.opened_at.is_some_and(|at| now - at < OPEN_INTERVAL) {
            return Ok(());
        }
        while let Some((_, seq)) = self.read.pop_front_if(|(at, _)| now - *at >= RESERVED_FOR) {
            self.head = self.head.max(seq);
        }
        // For the next statement only.
        self.connection.query_drop("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").await?;
        let open = "SELECT seq FROM verdict_outbox WHERE lane = ? AND seq <= ? ORDER BY seq LIMIT ?";
        self.open = self.connection.exec(open, (self.lane, self.head, MAX_OPEN)).await?;
        if let (MAX_OPEN, Some(last)) = (self.open.len(), self.open.last()) {
            self.head = *last;
        }
        self.opened_at = Some(Instant::now());
        Ok(())
    }

    async fn read_except(&mut self, recorded: &[i64], limit: usize) -> Result<Vec<Row>, Error> {
        self.find_open().await?;
        let lane = self.lane;
        let head = self.head;
        let numbers = |numbers: &[i64]| numbers.iter().map(i64::to_string).collect::<Vec<_>>().join(", ");
        let mut wanted = format!("lane = {lane} AND (seq > {head}");
        if !self.open.is_empty() {
            write!(wanted, " OR seq IN ({})", numbers(&self.open))?;
        }
        wanted.push(')');
        if !recorded.is_empty() {
            write!(wanted, " AND seq NOT IN ({})", numbers(recorded))?;
        }
        let next = format!("SELECT * FROM verdict_outbox WHERE {wanted} ORDER BY seq LIMIT {limit}");
        let sized = format!("SELECT *, SUM({BYTES}) OVER (ORDER BY seq) - {BYTES} AS bytes_before FROM ({next}) next");
        let read = format!("SELECT {COLUMNS} FROM ({sized}) sized WHERE bytes_before < {MAX_BATCH_BYTES} ORDER BY seq");
        Ok(self.connection.query(read).await?)
    }

    /// The numbers of those events that are in the outbox.
    async fn find_present(&mut self, events: &[EventRef<Vec<u8>>]) -> Result<Vec<i64>, Error> {
        if events.is_empty() {
            return Ok(Vec::new());
        }
        let list = list_of(events);
        let lane = self.lane;
        let join = format!("STRAIGHT_JOIN verdict_outbox o FORCE INDEX (PRIMARY) ON o.lane = {lane} AND {IS_LISTED}");
        Ok(self.connection.query(format!("SELECT o.seq FROM ({list}) l {join}")).await?)
    }
}

impl Store for MysqlStore {
    async fn state(&mut self) -> Result<Option<LaneState>, Error> {
        let state = "SELECT n, source, position, batch, holder, CAST(UNIX_TIMESTAMP(NOW(6)) * 1000000 AS SIGNED) \
                     FROM verdict_relay WHERE lane = ? ORDER BY n DESC LIMIT 1";
        let row: Option<(i64, String, i64, String, String, i64)> =
            self.connection.exec_first(state, (self.lane,)).await?;
        let Some((n, source, position, batch, holder, now)) = row else { return Ok(None) };
        let source = source.parse()?;
        let batch = parse_batch(&batch)?;
        let now = from_micros(now);
        Ok(Some(LaneState { n, source, position, batch, holder, now }))
    }

    /// All statements go to the server at once, so that a relay can't be paused between them. After the first, each changes
    /// something only if the lane's number was `n`.
    async fn advance(&mut self, n: i64, change: &Advance<'_>) -> Result<bool, Error> {
        let lane = self.lane;
        let position = change.position;
        let batch = format_batch(change.batch);
        let holder = quote(change.holder);
        let mut sql = format!(
            "START TRANSACTION; \
             UPDATE verdict_relay SET n = n + 1, position = {position}, batch = '{batch}', holder = {holder}, \
             moved_at = CURRENT_TIMESTAMP(3) WHERE lane = {lane} AND n = {n}; \
             SET @held = ROW_COUNT(); "
        );
        if !change.park.is_empty() {
            let row = |(seq, reason): &(i64, String)| {
                format!("{}, {} AS reason", list_of(&[self.ids.to_park(*seq)]), quote(reason))
            };
            let rows = change.park.iter().map(row);
            let rows = rows.collect::<Vec<_>>().join(" UNION ALL ");
            write!(
                sql,
                "INSERT INTO verdict_parked ({EVENT_COLUMNS}, reason) SELECT {}, reason FROM ({rows}) l \
                 STRAIGHT_JOIN verdict_outbox o FORCE INDEX (PRIMARY) ON o.lane = {lane} AND {IS_LISTED} WHERE @held = 1; ",
                EVENT_COLUMNS.replace("lane, seq, id", "o.lane, o.seq, o.id"),
            )?;
        }
        let mut events = self.ids.recorded(change.published);
        events.extend(change.park.iter().map(|(seq, _)| self.ids.to_park(*seq)));
        self.ids.note_change(change);
        let gone = list_of(&events);
        if !gone.is_empty() {
            // `seq IN (…)` would scan the lane, and wait for the row locks of branches in doubt.
            write!(
                sql,
                "DELETE o FROM ({gone}) l STRAIGHT_JOIN verdict_outbox o FORCE INDEX (PRIMARY) \
                 ON o.lane = {lane} AND {IS_LISTED} WHERE @held = 1; "
            )?;
        }
        if !change.redrive.is_empty() {
            let keys = change.redrive.iter().map(|key| quote(key)).collect::<Vec<_>>().join(", ");
            let returned =
                format!("verdict_parked WHERE lane = {lane} AND CAST(`key` AS BINARY) IN ({keys}) AND @held = 1");
            write!(
                sql,
                "INSERT INTO verdict_outbox ({EVENT_COLUMNS}) SELECT {EVENT_COLUMNS} FROM {returned}; DELETE FROM {returned}; "
            )?;
        }
        sql.push_str("COMMIT; SELECT @held");
        let mut results = self.connection.query_iter(sql).await?;
        let mut held = 0;
        while !results.is_empty() {
            held = results.collect::<i64>().await?.first().copied().unwrap_or(held);
        }
        // The driver keeps a later statement's error for the next call.
        results.drop_result().await?;
        if !change.redrive.is_empty() {
            (self.head, self.opened_at) = (0, None);
            self.read.clear();
        }
        Ok(held == 1)
    }

    async fn read(&mut self, recorded: &[i64], limit: usize) -> Result<Vec<StoredEvent>, Error> {
        let recorded = self.ids.recorded(recorded);
        let mut rows = self.read_except(&recorded.iter().map(|(seq, _)| *seq).collect::<Vec<_>>(), limit).await?;
        // Only a recorded event that is still there shows that the numbers have not begun anew.
        if !rows.is_empty() && self.find_present(&recorded[recorded.len().saturating_sub(1)..]).await?.is_empty() {
            let present = self.find_present(&recorded).await?;
            self.opened_at = None;
            rows = self.read_except(&present, limit).await?;
        }
        self.ids.note_read(rows.iter().filter_map(number_and_id));
        let events = rows.into_iter().map(stored_event).collect::<Result<Vec<_>, _>>()?;
        if let Some(last) = events.last() {
            self.read.push_back((Instant::now(), last.seq));
        }
        Ok(events)
    }

    async fn read_batch(&mut self, numbers: &[i64]) -> Result<Vec<StoredEvent>, Error> {
        if numbers.is_empty() {
            return Ok(Vec::new());
        }
        let list = numbers.iter().map(i64::to_string).collect::<Vec<_>>().join(", ");
        let read = format!("SELECT {COLUMNS} FROM verdict_outbox WHERE lane = ? AND seq IN ({list}) ORDER BY seq");
        let rows: Vec<Row> = self.connection.exec(read, (self.lane,)).await?;
        self.ids.note_batch(numbers, rows.iter().filter_map(number_and_id));
        rows.into_iter().map(stored_event).collect()
    }

    async fn parked_keys(&mut self) -> Result<Vec<ParkedKey>, Error> {
        // As bytes, for tables that are not migrated.
        let keys = "SELECT CAST(`key` AS BINARY) AS exact, MAX(redrive), MAX(reason NOT IN (?, ?)), \
                    MIN(CASE WHEN reason = ? THEN HEX(xid) END) \
                    FROM verdict_parked WHERE lane = ? GROUP BY exact";
        let keys: Vec<(Vec<u8>, bool, bool, Option<String>)> =
            self.connection.exec(keys, (BEHIND, WAITING, WAITING, self.lane)).await?;
        let key = |(key, redrive, refused, xid): (Vec<u8>, _, _, Option<String>)| {
            let waits_for = xid.and_then(|xid| Xid::parse(&xid).ok());
            ParkedKey { key: lossy(&key), redrive, refused, waits_for }
        };
        Ok(keys.into_iter().map(key).collect())
    }
}

/// A query whose rows are these events' `seq` and `id`.
fn list_of(events: &[EventRef<Vec<u8>>]) -> String {
    let row = |(seq, id): &EventRef<Vec<u8>>| {
        let id =
            id.as_ref().map_or_else(|| "NULL".to_owned(), |id| format!("_binary {}", Value::from(id).as_sql(false)));
        format!("SELECT {seq} AS seq, {id} AS id")
    };
    events.iter().map(row).collect::<Vec<_>>().join(" UNION ALL ")
}

fn number_and_id(row: &Row) -> Option<(i64, Vec<u8>)> {
    Some((row.get_opt("seq")?.ok()?, row.get_opt("id")?.ok()?))
}

/// A text as a literal of SQL.
fn quote(text: &str) -> String {
    Value::from(text).as_sql(false)
}

pub(super) fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

fn stored_event(mut row: Row) -> Result<StoredEvent, Error> {
    let seq = take(&mut row, "seq")?;
    let id = take::<Vec<u8>>(&mut row, "id")?;
    let key = take::<Vec<u8>>(&mut row, "key")?;
    let mut read = || {
        let event = Event {
            id: uuid::Uuid::try_parse_ascii(&id).map_err(|_| "the id is no UUID")?,
            topic: take(&mut row, "topic")?,
            key: str::from_utf8(&key).map_err(|_| "the key is no UTF-8")?.to_owned(),
            version: take(&mut row, "version")?,
            payload: take::<Vec<u8>>(&mut row, "payload")?.into(),
            headers: Event::read_headers(&take::<String>(&mut row, "headers")?)?,
            xid: take::<Option<Vec<u8>>>(&mut row, "xid")?.and_then(|xid| Xid::from_slice(&xid).ok()),
        };
        Ok(StoredEvent { seq, written_at: from_micros(take(&mut row, "at")?), event })
    };
    Ok(read().unwrap_or_else(|cause| stand_in(seq, &lossy(&id), lossy(&key), &cause)))
}

fn take<T: FromValue>(row: &mut Row, column: &str) -> Result<T, Error> {
    row.take_opt(column).and_then(Result::ok).ok_or_else(|| format!("the column {column} has an invalid value").into())
}
