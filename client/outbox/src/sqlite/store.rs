//! [`SqliteStore`]: a lane of an outbox in SQLite.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension as _, Row, TransactionBehavior, params};
use tokio::task::spawn_blocking;
use verdict_types::Xid;

use crate::{
    Error, Event, from_micros,
    relay::{
        Advance, BEHIND, LaneState, MAX_BATCH_BYTES, ParkedKey, Store, StoredEvent, WAITING, format_batch, parse_batch,
        read_ids::{EventRef, ReadIds},
        refusal::stand_in,
    },
};

const COLUMNS: &str = "seq, lane, id, topic, key, version, payload, headers, xid, at";

/// Selects the event with the number `?1` and the id `?2`, or any id if that is null.
const IS_EVENT: &str = "seq = ?1 AND (?2 IS NULL OR CAST(id AS BLOB) = ?2)";

/// A lane of an outbox in SQLite. There is one writer at a time, so events become visible in the order of their numbers.
#[derive(Debug)]
pub struct SqliteStore {
    database: Arc<Mutex<Connection>>,
    lane: u16,
    ids: ReadIds<Vec<u8>>,
}

/// Events, each with its id as it is stored.
type Found = (Vec<StoredEvent>, Vec<(i64, Vec<u8>)>);

impl SqliteStore {
    pub(super) fn open(path: &Path, lane: u16) -> rusqlite::Result<Self> {
        let database = super::open_file(path)?;
        database.busy_timeout(Duration::from_secs(3))?;
        Ok(Self { database: Arc::new(Mutex::new(database)), lane, ids: ReadIds::new() })
    }

    /// Runs `work` on a thread that may block.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Connection) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let database = Arc::clone(&self.database);
        spawn_blocking(move || work(&mut database.lock().unwrap_or_else(PoisonError::into_inner))).await?
    }
}

/// Reads events of a lane, in the order of their numbers.
fn read_events(
    database: &Connection,
    lane: u16,
    condition: &str,
    limit: usize,
    max_bytes: usize,
) -> Result<Found, Error> {
    let read = format!(
        "SELECT {COLUMNS}, CAST(id AS BLOB) AS stored_id FROM verdict_outbox WHERE lane = ?1 AND {condition} \
         ORDER BY seq LIMIT ?2"
    );
    let mut events = Vec::new();
    let mut ids = Vec::new();
    let mut bytes = 0;
    let mut statement = database.prepare_cached(&read)?;
    let mut rows = statement.query(params![lane, i64::try_from(limit)?])?;
    while bytes < max_bytes
        && let Some(row) = rows.next()?
    {
        let event = stored_event(row)?;
        bytes += event.event.size();
        ids.push((event.seq, row.get::<_, Option<Vec<u8>>>("stored_id")?.unwrap_or_default()));
        events.push(event);
    }
    Ok((events, ids))
}

/// The number of the last of these events that is in the outbox, or 0.
fn last_present(database: &Connection, events: &[EventRef<Vec<u8>>]) -> rusqlite::Result<i64> {
    let mut find = database.prepare_cached(&format!("SELECT 1 FROM verdict_outbox WHERE {IS_EVENT}"))?;
    for (seq, id) in events.iter().rev() {
        if find.exists(params![seq, id])? {
            return Ok(*seq);
        }
    }
    Ok(0)
}

impl Store for SqliteStore {
    async fn state(&mut self) -> Result<Option<LaneState>, Error> {
        let lane = self.lane;
        self.run(move |database| {
            let state = "SELECT n, source, position, batch, holder FROM verdict_relay WHERE lane = ?1";
            let row = |row: &Row<'_>| {
                Ok((row.get(0)?, row.get::<_, String>(1)?, row.get(2)?, row.get::<_, String>(3)?, row.get(4)?))
            };
            let Some((n, source, position, batch, holder)) = database.query_row(state, [lane], row).optional()? else {
                return Ok(None);
            };
            let source = source.parse()?;
            let batch = parse_batch(&batch)?;
            let now = SystemTime::now();
            Ok(Some(LaneState { n, source, position, batch, holder, now }))
        })
        .await
    }

    async fn advance(&mut self, n: i64, change: &Advance<'_>) -> Result<bool, Error> {
        let lane = self.lane;
        let position = change.position;
        let batch = format_batch(change.batch);
        let holder = change.holder.to_owned();
        let published = self.ids.recorded(change.published);
        let redrive = change.redrive.to_vec();
        let park: Vec<_> = change.park.iter().map(|(seq, reason)| (self.ids.to_park(*seq), reason.clone())).collect();
        self.ids.note_change(change);
        self.run(move |database| {
            let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let change = "UPDATE verdict_relay SET n = n + 1, position = ?3, batch = ?4, holder = ?5, \
                          moved_at = CURRENT_TIMESTAMP WHERE lane = ?1 AND n = ?2";
            if transaction.execute(change, params![lane, n, position, batch, holder])? == 0 {
                return Ok(false);
            }
            let mut delete = transaction.prepare_cached(&format!("DELETE FROM verdict_outbox WHERE {IS_EVENT}"))?;
            for (seq, id) in published {
                delete.execute(params![seq, id])?;
            }
            for ((seq, id), reason) in park {
                let copy = format!("INSERT INTO verdict_parked ({COLUMNS}, reason) SELECT {COLUMNS}, ?3 FROM verdict_outbox WHERE {IS_EVENT}");
                transaction.execute(&copy, params![seq, id, reason])?;
                delete.execute(params![seq, id])?;
            }
            drop(delete);
            if !redrive.is_empty() {
                return_parked(&transaction, lane, &redrive.into_iter().collect())?;
            }
            transaction.commit()?;
            Ok(true)
        })
        .await
    }

    async fn read(&mut self, recorded: &[i64], limit: usize) -> Result<Vec<StoredEvent>, Error> {
        let lane = self.lane;
        let recorded = self.ids.recorded(recorded);
        let read = self.run(move |database| {
            let snapshot = database.transaction()?;
            // All events of the lane up to the last recorded one are recorded, or were parked.
            let last = last_present(&snapshot, &recorded)?;
            read_events(&snapshot, lane, &format!("seq > {last}"), limit, MAX_BATCH_BYTES)
        });
        let (events, ids) = read.await?;
        self.ids.note_read(ids);
        Ok(events)
    }

    async fn read_batch(&mut self, numbers: &[i64]) -> Result<Vec<StoredEvent>, Error> {
        let list = numbers.iter().map(i64::to_string).collect::<Vec<_>>().join(", ");
        let lane = self.lane;
        let count = numbers.len();
        let read =
            self.run(move |database| read_events(database, lane, &format!("seq IN ({list})"), count, usize::MAX));
        let (events, ids) = read.await?;
        self.ids.note_batch(numbers, ids);
        Ok(events)
    }

    async fn parked_keys(&mut self) -> Result<Vec<ParkedKey>, Error> {
        let lane = self.lane;
        self.run(move |database| {
            let keys = "SELECT key, MAX(redrive), MAX(reason NOT IN (?2, ?3)), MIN(CASE WHEN reason = ?3 THEN hex(xid) END) \
                        FROM verdict_parked WHERE lane = ?1 GROUP BY CAST(key AS TEXT)";
            let key = |row: &Row<'_>| {
                let waits_for: Option<String> = row.get(3)?;
                let waits_for = waits_for.and_then(|xid| Xid::parse(&xid).ok());
                Ok(ParkedKey { key: lossy(row, "key"), redrive: row.get(1)?, refused: row.get(2)?, waits_for })
            };
            let mut keys = database.prepare_cached(keys)?;
            let keys = keys.query_map(params![lane, BEHIND, WAITING], key)?.collect::<Result<_, _>>()?;
            Ok(keys)
        })
        .await
    }
}

fn return_parked(transaction: &Connection, lane: u16, keys: &BTreeSet<String>) -> rusqlite::Result<()> {
    let copy = format!("INSERT INTO verdict_outbox ({COLUMNS}) SELECT {COLUMNS} FROM verdict_parked WHERE seq = ?1");
    for seq in find_parked(transaction, |_, row| row.get("lane") == Ok(lane) && keys.contains(&lossy(row, "key")))? {
        transaction.prepare_cached(&copy)?.execute([seq])?;
        transaction.prepare_cached("DELETE FROM verdict_parked WHERE seq = ?1")?.execute([seq])?;
    }
    Ok(())
}

/// The numbers of parked rows. SQL would not find a damaged id or key by the text that is shown for it.
pub(super) fn find_parked(
    database: &Connection,
    matches: impl Fn(i64, &Row<'_>) -> bool,
) -> rusqlite::Result<Vec<i64>> {
    let mut all = database.prepare("SELECT seq, lane, id, key FROM verdict_parked")?;
    let found = all.query_map([], |row| Ok(Some(row.get(0)?).filter(|seq| matches(*seq, row))))?;
    found.filter_map(Result::transpose).collect()
}

/// A column of the type TEXT, which may hold any bytes.
pub(super) fn lossy(row: &Row<'_>, column: &str) -> String {
    let bytes = row.get_ref(column).ok().and_then(|value| value.as_bytes().ok());
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

fn stored_event(row: &Row<'_>) -> Result<StoredEvent, Error> {
    read_event(row).or_else(|cause| Ok(stand_in(row.get("seq")?, &lossy(row, "id"), lossy(row, "key"), &cause)))
}

fn read_event(row: &Row<'_>) -> Result<StoredEvent, Error> {
    let xid: Option<Vec<u8>> = row.get("xid")?;
    let event = Event {
        id: row.get::<_, String>("id")?.parse().map_err(|_| "the id is no UUID")?,
        topic: row.get("topic")?,
        key: row.get("key")?,
        version: row.get("version")?,
        // Programs in other languages may write it as text.
        payload: Bytes::copy_from_slice(row.get_ref("payload")?.as_bytes().map_err(|_| "the payload is a number")?),
        headers: Event::read_headers(&row.get::<_, String>("headers")?)?,
        xid: xid.and_then(|xid| Xid::from_slice(&xid).ok()),
    };
    Ok(StoredEvent { seq: row.get("seq")?, written_at: from_micros(row.get("at")?), event })
}
