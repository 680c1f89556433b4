use std::collections::BTreeMap;

use tokio_postgres::Client;
use uuid::Uuid;

use super::{
    Outbox, open_error,
    text::{lossy, select_bytes},
    visibility::check_visibility,
};
use crate::{
    Error, LaneStatus, OpenError, Operator, ParkedStatus,
    relay::holder::{Holder, problems},
};

impl Operator for Client {
    async fn init(&mut self, lanes: u16) -> Result<(), OpenError> {
        Outbox::init(self, lanes).await.map(drop)
    }

    async fn lanes(&mut self) -> Result<Vec<LaneStatus>, OpenError> {
        let lanes = "SELECT lane, holder, extract(epoch FROM now() - moved_at)::float8, \
                     (SELECT count(*) FROM verdict_outbox e WHERE e.lane = r.lane), \
                     (SELECT extract(epoch FROM now() - min(at))::float8 FROM verdict_outbox e \
                      WHERE e.lane = r.lane AND isfinite(at)), \
                     (SELECT count(*) FROM verdict_parked p WHERE p.lane = r.lane) \
                     FROM verdict_relay r ORDER BY lane";
        check_visibility(self).await.map_err(OpenError::Database)?;
        let rows = self.query(lanes, &[]).await.map_err(open_error)?;
        let count = |count: i64| u32::try_from(count).unwrap_or(u32::MAX);
        let lane = |row: &tokio_postgres::Row| LaneStatus {
            lane: row.get::<_, i16>(0).cast_unsigned(),
            holder: Holder::parse(row.get(1)).name,
            renewed_seconds: row.get(2),
            events: count(row.get(3)),
            oldest_seconds: row.get(4),
            parked: count(row.get(5)),
        };
        Ok(rows.iter().map(lane).collect())
    }

    async fn lane_problems(&mut self) -> Result<BTreeMap<u16, String>, Error> {
        let rows = self.query("SELECT lane, holder FROM verdict_relay", &[]).await?;
        Ok(problems(rows.iter().map(|row| (row.get::<_, i16>(0).cast_unsigned(), row.get(1))).collect()))
    }

    async fn strays(&mut self) -> Result<u64, Error> {
        let strays = "SELECT count(*) FROM verdict_outbox WHERE lane NOT IN (SELECT lane FROM verdict_relay)";
        Ok(self.query_one(strays, &[]).await?.get::<_, i64>(0).unsigned_abs())
    }

    async fn parked(&mut self, limit: u32) -> Result<Vec<ParkedStatus>, Error> {
        let parked = format!(
            "SELECT id, {}, version, reason, extract(epoch FROM now() - parked_at)::float8, redrive \
             FROM verdict_parked ORDER BY seq LIMIT $1",
            select_bytes(&["topic", "key"])
        );
        check_visibility(self).await?;
        let rows = self.query(&parked, &[&i64::from(limit)]).await?;
        let event = |row: &tokio_postgres::Row| ParkedStatus {
            id: row.get(0),
            topic: lossy(row, "topic"),
            key: lossy(row, "key"),
            version: row.get(3),
            reason: row.get(4),
            parked_seconds: row.get(5),
            redrive: row.get(6),
        };
        Ok(rows.iter().map(event).collect())
    }

    async fn redrive(&mut self, key: Option<&str>) -> Result<u64, Error> {
        let redrive = "UPDATE verdict_parked SET redrive = true WHERE $1::text IS NULL OR key = $1";
        Ok(self.execute(redrive, &[&key]).await?)
    }

    async fn replace_sources(&mut self) -> Result<(), Error> {
        Ok(self.batch_execute("UPDATE verdict_relay SET source = gen_random_uuid(), n = n + 1, holder = ''").await?)
    }

    async fn discard_with_reason(&mut self, id: Uuid, reason: &str) -> Result<bool, Error> {
        let discard = "WITH gone AS (DELETE FROM verdict_parked WHERE id = $1 RETURNING *) \
                       INSERT INTO verdict_discarded (id, topic, event_key, refusal, reason) \
                       SELECT id, topic, key, reason, $2 FROM gone";
        Ok(self.execute(discard, &[&id, &reason]).await? > 0)
    }

    async fn discard(&mut self, id: Uuid) -> Result<bool, Error> {
        Ok(self.execute("DELETE FROM verdict_parked WHERE id = $1", &[&id]).await? > 0)
    }
}
