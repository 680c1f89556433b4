//! [`PostgresStore`]: a lane of an outbox in PostgreSQL.

use futures_util::future::{try_join, try_join3};
use tokio_postgres::{Client, Error as PostgresError, Row, Statement, types::ToSql};
use verdict_types::Xid;

use crate::{
    Error, Event,
    relay::{
        Advance, BEHIND, LaneState, MAX_BATCH_BYTES, ParkedKey, Store, StoredEvent, WAITING, format_batch, parse_batch,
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

const STATE: &str = "SELECT n, source, position, batch, holder, clock_timestamp() FROM verdict_relay WHERE lane = $1 \
                     ORDER BY n DESC LIMIT 1";

/// Changes nothing if the lane's number is another.
const ADVANCE: &str = "
    WITH held AS (
        UPDATE verdict_relay SET n = n + 1, position = $3, batch = $4, holder = $5, moved_at = now()
        WHERE lane = $1 AND n = $2 RETURNING 1
    ), deleted AS (
        DELETE FROM verdict_outbox WHERE lane = $1 AND seq = ANY ($6::bigint[] || $7::bigint[]) AND EXISTS (SELECT FROM held) RETURNING *
    ), parked AS (
        INSERT INTO verdict_parked (lane, seq, id, topic, key, version, payload, headers, xid, at, reason)
        SELECT lane, seq, id, topic, key, version, payload, headers, xid, at, reason
        FROM deleted JOIN unnest($7::bigint[], $8::text[]) AS park (seq, reason) USING (seq)
    )
    SELECT FROM held";

/// The first two parts find events that became visible after the relay had read beyond their numbers: those of
/// transactions that were in progress at the last read, and of newer ones. Both are needed, in this form, to use the
/// indexes: `seq + 0` keeps them from that on the number.
const READ: &str = "
    SELECT pg_current_snapshot()::text, event.* FROM (SELECT 1) AS one LEFT JOIN (
        SELECT * FROM (
            SELECT *, sum(bytes) OVER (ORDER BY seq) - bytes AS bytes_before FROM (
                SELECT *, octet_length(payload) + octet_length(headers) + octet_length(key) + octet_length(topic) AS bytes
                FROM (
                    SELECT * FROM verdict_outbox
                    WHERE lane = $1 AND tx = ANY ($2::text[]::xid8[]) AND seq + 0 <= $4 AND seq <> ALL ($6)
                    UNION ALL
                    SELECT * FROM verdict_outbox
                    WHERE lane = $1 AND tx >= $3::text::xid8 AND seq + 0 <= $4 AND seq <> ALL ($6)
                    UNION ALL
                    (SELECT * FROM verdict_outbox WHERE lane = $1 AND seq > $4 AND seq <> ALL ($6) ORDER BY seq LIMIT $5)
                ) AS visible ORDER BY seq LIMIT $5
            ) AS next
        ) AS sized WHERE bytes_before < $7
    ) AS event ON true ORDER BY seq";

const READ_BATCH: &str = "SELECT * FROM verdict_outbox WHERE lane = $1 AND seq = ANY ($2) ORDER BY seq";

const PARKED_KEYS: &str = "
    SELECT key, bool_or(redrive), bool_or(reason NOT IN ($2, $3)), min(encode(xid, 'hex')) FILTER (WHERE reason = $3)
    FROM verdict_parked WHERE lane = $1 GROUP BY key";

const REDRIVE: &str = "
    WITH returned AS (DELETE FROM verdict_parked WHERE lane = $1 AND key = ANY ($2) RETURNING *)
    INSERT INTO verdict_outbox (lane, seq, id, topic, key, version, payload, headers, xid, at)
    OVERRIDING SYSTEM VALUE
    SELECT lane, seq, id, topic, key, version, payload, headers, xid, at FROM returned";

/// A lane of an outbox in PostgreSQL.
#[derive(Debug)]
pub struct PostgresStore {
    client: Client,
    lane: i16,
    state: Statement,
    advance: Statement,
    read: Statement,
    cursor: Cursor,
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
    pub(super) async fn open(client: Client, lane: u16) -> Result<Self, PostgresError> {
        let (state, advance, read) =
            (client.prepare(STATE).await?, client.prepare(ADVANCE).await?, client.prepare(READ).await?);
        Ok(Self { client, lane: lane.cast_signed(), state, advance, read, cursor: Cursor::start() })
    }

    /// Runs a statement in a transaction, in one round trip: the driver sends each request when it is first polled.
    async fn query(&self, statement: &Statement, values: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, PostgresError> {
        let client = &self.client;
        Ok(try_join3(client.batch_execute(BEGIN), client.query(statement, values), client.batch_execute("COMMIT"))
            .await?
            .1)
    }
}

impl Store for PostgresStore {
    async fn state(&mut self) -> Result<Option<LaneState>, Error> {
        let Some(row) = self.query(&self.state, &[&self.lane]).await?.pop() else { return Ok(None) };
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
        let values: [&(dyn ToSql + Sync); 8] =
            [&self.lane, &n, &change.position, &batch, &change.holder, &change.published, &park, &reasons];
        if change.redrive.is_empty() {
            return Ok(!self.query(&self.advance, &values).await?.is_empty());
        }
        let client = &self.client;
        if try_join(client.batch_execute(BEGIN), client.query(&self.advance, &values)).await?.1.is_empty() {
            client.batch_execute("ROLLBACK").await?;
            return Ok(false);
        }
        client.execute(REDRIVE, &[&self.lane, &change.redrive]).await?;
        client.batch_execute("COMMIT").await?;
        self.cursor = Cursor::start();
        Ok(true)
    }

    async fn read(&mut self, recorded: &[i64], limit: usize) -> Result<Vec<StoredEvent>, Error> {
        let Cursor { head, in_progress, next } = &self.cursor;
        let (limit, bytes) = (i64::try_from(limit)?, i64::try_from(MAX_BATCH_BYTES)?);
        let values: [&(dyn ToSql + Sync); 7] = [&self.lane, in_progress, next, head, &limit, &recorded, &bytes];
        let rows = self.query(&self.read, &values).await?;
        let snapshot: &str = rows.first().ok_or("PostgreSQL returned no snapshot")?.get(0);
        let events = rows.iter().filter(|row| row.get::<_, Option<i64>>("seq").is_some()).map(stored_event);
        let events = events.collect::<Result<Vec<_>, _>>()?;
        let last = events.last().map_or(*head, |last| last.seq);
        // If all of them were late, there may be more: the next read looks for them with the same snapshot.
        if events.is_empty() || last > *head {
            self.cursor = Cursor::after(snapshot, last)?;
        }
        Ok(events)
    }

    async fn read_batch(&mut self, numbers: &[i64]) -> Result<Vec<StoredEvent>, Error> {
        let read = self.client.prepare(READ_BATCH).await?;
        self.query(&read, &[&self.lane, &numbers]).await?.iter().map(stored_event).collect()
    }

    async fn parked_keys(&mut self) -> Result<Vec<ParkedKey>, Error> {
        let rows = self.client.query(PARKED_KEYS, &[&self.lane, &BEHIND, &WAITING]).await?;
        let key = |row: &Row| ParkedKey {
            key: row.get(0),
            redrive: row.get(1),
            refused: row.get(2),
            waits_for: row.get::<_, Option<&str>>(3).and_then(|xid| Xid::parse(xid).ok()),
        };
        Ok(rows.iter().map(key).collect())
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

fn stored_event(row: &Row) -> Result<StoredEvent, Error> {
    let xid: Option<&[u8]> = row.get("xid");
    let event = Event {
        id: row.get("id"),
        topic: row.get("topic"),
        key: row.get("key"),
        version: row.get("version"),
        payload: row.get::<_, Vec<u8>>("payload").into(),
        headers: Event::read_headers(row.get("headers")),
        xid: xid.and_then(|xid| Xid::from_slice(xid).ok()),
    };
    Ok(StoredEvent { seq: row.get("seq"), written_at: row.get("at"), event })
}
