//! [`PostgresStore`]: a lane of an outbox in PostgreSQL.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::{try_join, try_join3};
use tokio_postgres::{Client, Error as PostgresError, Row, Statement, types::ToSql};
use uuid::Uuid;
use verdict_types::Xid;

use super::{
    text::{bytes_of, exact, lossy, select_bytes},
    visibility::check_visibility,
};
use crate::{
    Error, Event,
    relay::{
        Advance, BEHIND, LaneState, MAX_BATCH_BYTES, ParkedKey, Store, StoredEvent, WAITING, format_batch, parse_batch,
        read_ids::ReadIds, refusal::stand_in,
    },
};

/// Scans of whole tables are never right here: after a burst, deleted events are in their way. Recording a batch is durable,
/// and with it all transactions before: none of their events is published and then lost in a crash. A relay that is paused
/// within a transaction loses its session, so that another one can take the lane.
///
/// The settings end with the transaction: behind a pooler, those of a session would reach other clients.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL enable_seqscan = off; \
                     SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off; SET LOCAL lock_timeout = '3s'; \
                     SET LOCAL idle_in_transaction_session_timeout = '3s'; SET LOCAL synchronous_commit = on";

/// A parallel restore loads the tables in any order, and new events could overtake parked ones that are not loaded yet. It
/// builds a table's indexes only after its rows, so the last column names a table that has none.
const STATE: &str = "
    SELECT n, source, position, batch, holder, clock_timestamp(), (
        SELECT min(relname::text) FROM pg_class
        WHERE oid IN ('verdict_outbox'::regclass, 'verdict_parked'::regclass) AND relkind = 'r' AND NOT relhasindex
    ) FROM verdict_relay WHERE lane = $1 ORDER BY n DESC LIMIT 1";

/// Changes nothing if the lane's number is another. `$9` has the ids of the events to park and of the published ones.
const ADVANCE: &str = "
    WITH held AS (
        UPDATE verdict_relay SET n = n + 1, position = $3, batch = $4, holder = $5, moved_at = now()
        WHERE lane = $1 AND n = $2 RETURNING 1
    ), deleted AS (
        DELETE FROM verdict_outbox WHERE lane = $1 AND seq = ANY ($7::bigint[] || $6::bigint[])
        AND id = coalesce(($9::uuid[])[array_position($7::bigint[] || $6::bigint[], seq)], id)
        AND EXISTS (SELECT FROM held) RETURNING *
    ), parked AS (
        INSERT INTO verdict_parked (lane, seq, id, topic, key, version, payload, headers, xid, at, reason)
        SELECT lane, seq, id, topic, key, version, payload, headers, xid, at, reason
        FROM deleted JOIN unnest($7::bigint[], $8::text[]) AS park (seq, reason) USING (seq)
    )
    SELECT FROM held";

/// The first two parts find events that became visible after the relay had read beyond their numbers: those of
/// transactions that were in progress at the last read, and of newer ones. Both are needed, in this form, to use the
/// indexes: `seq + 0` keeps them from that on the number.
const NEXT_EVENTS: &str = "
    (SELECT 1) AS one LEFT JOIN (
        SELECT * FROM (
            SELECT *, sum(bytes) OVER (ORDER BY seq) - bytes AS bytes_before FROM (
                SELECT *, octet_length(payload) + octet_length(headers) + octet_length(key) + octet_length(topic) AS bytes
                FROM (
                    SELECT * FROM verdict_outbox
                    WHERE lane = $1 AND tx = ANY ($2::text[]::xid8[]) AND seq + 0 <= $4 AND {NOT_RECORDED}
                    UNION ALL
                    SELECT * FROM verdict_outbox
                    WHERE lane = $1 AND tx >= $3::text::xid8 AND seq + 0 <= $4 AND {NOT_RECORDED}
                    UNION ALL
                    (SELECT * FROM verdict_outbox WHERE lane = $1 AND seq > $4 AND {NOT_RECORDED} ORDER BY seq LIMIT $5)
                ) AS visible ORDER BY seq LIMIT $5
            ) AS next
        ) AS sized WHERE bytes_before < $7
    ) AS event ON true ORDER BY seq";

/// `$6` and `$8` are the numbers and ids of the recorded batch.
const NOT_RECORDED: &str = "(seq <> ALL ($6::bigint[]) OR id <> ($8::uuid[])[array_position($6::bigint[], seq)])";

const BATCH_EVENTS: &str = "verdict_outbox WHERE lane = $1 AND seq = ANY ($2) ORDER BY seq";

/// What [`stored_event`] reads.
fn event_columns() -> String {
    format!("seq, id, version, payload, xid, at, {}", select_bytes(&["topic", "key", "headers"]))
}

fn redrive_statement() -> String {
    format!(
        "
    WITH returned AS (DELETE FROM verdict_parked WHERE lane = $1 AND {} = ANY ($2) RETURNING *)
    INSERT INTO verdict_outbox (lane, seq, id, topic, key, version, payload, headers, xid, at)
    OVERRIDING SYSTEM VALUE
    SELECT lane, seq, id, topic, key, version, payload, headers, xid, at FROM returned",
        bytes_of("key")
    )
}

/// A lane of an outbox in PostgreSQL.
#[derive(Debug)]
pub struct PostgresStore {
    client: Client,
    lane: i16,
    state: Statement,
    advance: Statement,
    read: Statement,
    cursor: Cursor,
    ids: ReadIds<Uuid>,
    /// Whether policies of the outbox applied to this role at the last read.
    has_policies: bool,
}

/// Where the relay reads on.
#[derive(Debug)]
struct Cursor {
    /// The largest number read.
    head: i64,
    /// Transactions that were in progress when it was read, and the first that had not begun.
    in_progress: Vec<String>,
    next: String,
}

impl Cursor {
    /// Before the first event.
    fn start() -> Self {
        Self { head: 0, in_progress: Vec::new(), next: u64::MAX.to_string() }
    }
}

impl PostgresStore {
    pub(super) async fn open(client: Client, lane: u16) -> Result<Self, Error> {
        check_visibility(&client).await?;
        let columns = event_columns();
        let events = NEXT_EVENTS.replace("{NOT_RECORDED}", NOT_RECORDED);
        let read = format!(
            "SELECT pg_current_snapshot()::text, row_security_active('verdict_outbox'::regclass), {columns} FROM {events}"
        );
        let state = client.prepare(STATE).await?;
        let advance = client.prepare(ADVANCE).await?;
        let read = client.prepare(&read).await?;
        let lane = lane.cast_signed();
        let cursor = Cursor::start();
        let ids = ReadIds::new();
        Ok(Self { client, lane, state, advance, read, cursor, ids, has_policies: false })
    }

    /// Runs a statement in a transaction, in one round trip: the driver sends each request when it is first polled.
    async fn query(&self, statement: &Statement, values: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, PostgresError> {
        let client = &self.client;
        Ok(try_join3(client.batch_execute(BEGIN), client.query(statement, values), client.batch_execute("COMMIT"))
            .await?
            .1)
    }

    /// A row for each key with parked events.
    async fn read_parked(&self) -> Result<Vec<Row>, PostgresError> {
        let keys = format!(
            "SELECT {}, bool_or(redrive), bool_or(reason NOT IN ($2, $3)), \
             min(encode(xid, 'hex')) FILTER (WHERE reason = $3) FROM verdict_parked WHERE lane = $1 GROUP BY 1",
            select_bytes(&["key"])
        );
        self.client.query(&keys, &[&self.lane, &BEHIND, &WAITING]).await
    }
}

impl Store for PostgresStore {
    async fn state(&mut self) -> Result<Option<LaneState>, Error> {
        let Some(row) = self.query(&self.state, &[&self.lane]).await?.pop() else { return Ok(None) };
        if let Some(table) = row.get::<_, Option<&str>>(6) {
            return Err(format!("{table} has no primary key yet: the relay waits until its restore is complete").into());
        }
        Ok(Some(LaneState {
            n: row.get(0),
            source: row.get(1),
            position: row.get(2),
            batch: parse_batch(row.get(3))?,
            holder: row.get(4),
            now: row.get(5),
        }))
    }

    async fn advance(&mut self, n: i64, change: &Advance<'_>) -> Result<bool, Error> {
        let batch = format_batch(change.batch);
        let (park, reasons): (Vec<i64>, Vec<&str>) =
            change.park.iter().map(|(seq, reason)| (seq, reason.as_str())).unzip();
        let (published, published_ids): (Vec<i64>, Vec<_>) = self.ids.recorded(change.published).into_iter().unzip();
        let ids: Vec<Option<Uuid>> = park.iter().map(|seq| self.ids.to_park(*seq).1).chain(published_ids).collect();
        self.ids.note_change(change);
        let values: [&(dyn ToSql + Sync); 9] =
            [&self.lane, &n, &change.position, &batch, &change.holder, &published, &park, &reasons, &ids];
        if change.redrive.is_empty() {
            return Ok(!self.query(&self.advance, &values).await?.is_empty());
        }
        let client = &self.client;
        if try_join(client.batch_execute(BEGIN), client.query(&self.advance, &values)).await?.1.is_empty() {
            client.batch_execute("ROLLBACK").await?;
            return Ok(false);
        }
        // The relay knows a key that is no UTF-8 only by its lossy form.
        let parked = self.read_parked().await?;
        let wanted: BTreeSet<_> = change.redrive.iter().collect();
        let keys: Vec<&[u8]> =
            parked.iter().filter(|row| wanted.contains(&lossy(row, "key"))).map(|row| row.get("key")).collect();
        client.execute(&redrive_statement(), &[&self.lane, &keys]).await?;
        client.batch_execute("COMMIT").await?;
        self.cursor = Cursor::start();
        Ok(true)
    }

    async fn read(&mut self, recorded: &[i64], limit: usize) -> Result<Vec<StoredEvent>, Error> {
        let Cursor { head, in_progress, next } = &self.cursor;
        let limit = i64::try_from(limit)?;
        let bytes = i64::try_from(MAX_BATCH_BYTES)?;
        let (recorded, ids): (Vec<i64>, Vec<Option<Uuid>>) = self.ids.recorded(recorded).into_iter().unzip();
        let values: [&(dyn ToSql + Sync); 8] = [&self.lane, in_progress, next, head, &limit, &recorded, &bytes, &ids];
        let rows = self.query(&self.read, &values).await?;
        let first = rows.first().ok_or("PostgreSQL returned no snapshot")?;
        let snapshot: &str = first.get(0);
        let has_policies: bool = first.get(1);
        // The cursor must not pass rows that are hidden. Changed policies are noticed with the parked keys.
        if has_policies && !self.has_policies {
            check_visibility(&self.client).await?;
        }
        self.has_policies = has_policies;
        let found = rows.iter().filter(|row| row.get::<_, Option<i64>>("seq").is_some());
        self.ids.note_read(found.clone().map(number_and_id));
        let events = found.map(stored_event).collect::<Vec<_>>();
        let last = events.last().map_or(*head, |last| last.seq);
        // If all of them were late, there may be more: the next read looks for them with the same snapshot.
        if events.is_empty() || last > *head {
            self.cursor = Cursor::after(snapshot, last)?;
        }
        Ok(events)
    }

    async fn read_batch(&mut self, numbers: &[i64]) -> Result<Vec<StoredEvent>, Error> {
        let read = self.client.prepare(&format!("SELECT {} FROM {BATCH_EVENTS}", event_columns())).await?;
        let rows = self.query(&read, &[&self.lane, &numbers]).await?;
        self.ids.note_batch(numbers, rows.iter().map(number_and_id));
        Ok(rows.iter().map(stored_event).collect())
    }

    async fn parked_keys(&mut self) -> Result<Vec<ParkedKey>, Error> {
        check_visibility(&self.client).await?;
        // Keys that are no UTF-8 may have the same lossy form.
        let mut keys = BTreeMap::new();
        for row in self.read_parked().await? {
            let key = lossy(&row, "key");
            let parked =
                keys.entry(key.clone()).or_insert(ParkedKey { key, redrive: false, refused: false, waits_for: None });
            parked.redrive |= row.get::<_, bool>(1);
            parked.refused |= row.get::<_, bool>(2);
            parked.waits_for = parked.waits_for.or(row.get::<_, Option<&str>>(3).and_then(|xid| Xid::parse(xid).ok()));
        }
        Ok(keys.into_values().collect())
    }
}

impl Cursor {
    /// `snapshot` is `xmin:xmax:in progress,…`.
    fn after(snapshot: &str, head: i64) -> Result<Self, Error> {
        let mut parts = snapshot.split(':').skip(1);
        let next = parts.next().ok_or("PostgreSQL returned an unknown form of snapshot")?.to_owned();
        let in_progress = parts.next().unwrap_or_default().split(',').filter(|tx| !tx.is_empty());
        Ok(Self { head, in_progress: in_progress.map(str::to_owned).collect(), next })
    }
}

fn number_and_id(row: &Row) -> (i64, Uuid) {
    (row.get("seq"), row.get("id"))
}

fn stored_event(row: &Row) -> StoredEvent {
    let seq = row.get("seq");
    match read_event(row) {
        Ok(event) => StoredEvent { seq, written_at: row.get("at"), event },
        Err(cause) => stand_in(seq, &row.get::<_, Uuid>("id").to_string(), lossy(row, "key"), &cause),
    }
}

fn read_event(row: &Row) -> Result<Event, Error> {
    let xid: Option<&[u8]> = row.get("xid");
    Ok(Event {
        id: row.get("id"),
        topic: exact(row, "topic")?.to_owned(),
        key: exact(row, "key")?.to_owned(),
        version: row.get("version"),
        payload: row.get::<_, Vec<u8>>("payload").into(),
        headers: Event::read_headers(exact(row, "headers")?)?,
        xid: xid.and_then(|xid| Xid::from_slice(xid).ok()),
    })
}
