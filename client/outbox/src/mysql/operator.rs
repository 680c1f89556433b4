use std::collections::BTreeMap;

use mysql_async::{Conn, TxOpts, prelude::Queryable as _};
use uuid::Uuid;

use super::{Outbox, open_error, store::lossy};
use crate::{
    Error, LaneStatus, OpenError, Operator, ParkedStatus,
    relay::{
        holder::{Holder, problems},
        refusal::shown_id,
    },
};

impl Operator for Conn {
    async fn init(&mut self, lanes: u16) -> Result<(), OpenError> {
        Outbox::init(self, lanes).await.map(drop)
    }

    async fn lanes(&mut self) -> Result<Vec<LaneStatus>, OpenError> {
        let lanes = "SELECT lane, holder, TIMESTAMPDIFF(MICROSECOND, moved_at, NOW(6)) / 1e6, \
                     (SELECT COUNT(*) FROM verdict_outbox e WHERE e.lane = r.lane), \
                     (SELECT TIMESTAMPDIFF(MICROSECOND, MIN(at), NOW(6)) / 1e6 FROM verdict_outbox e WHERE e.lane = r.lane), \
                     (SELECT COUNT(*) FROM verdict_parked p WHERE p.lane = r.lane) \
                     FROM verdict_relay r ORDER BY lane";
        let lane = |(lane, holder, renewed_seconds, events, oldest_seconds, parked): (_, String, _, _, _, _)| {
            LaneStatus { lane, holder: Holder::parse(&holder).name, renewed_seconds, events, oldest_seconds, parked }
        };
        self.query_map(lanes, lane).await.map_err(open_error)
    }

    async fn lane_problems(&mut self) -> Result<BTreeMap<u16, String>, Error> {
        Ok(problems(self.query("SELECT lane, holder FROM verdict_relay").await?))
    }

    async fn strays(&mut self) -> Result<u64, Error> {
        let strays = "SELECT count(*) FROM verdict_outbox WHERE lane NOT IN (SELECT lane FROM verdict_relay)";
        Ok(self.query_first(strays).await?.unwrap_or(0))
    }

    async fn parked(&mut self, limit: u32) -> Result<Vec<ParkedStatus>, Error> {
        let parked = "SELECT seq, id, topic, `key`, version, reason, TIMESTAMPDIFF(MICROSECOND, parked_at, NOW(6)) / 1e6, redrive \
                      FROM verdict_parked ORDER BY seq LIMIT ?";
        let event = |(seq, id, topic, key, version, reason, parked_seconds, redrive)| {
            let [id, topic, key] = [id, topic, key].map(|text: Vec<u8>| lossy(&text));
            ParkedStatus { id: shown_id(seq, &id), topic, key, version, reason, parked_seconds, redrive }
        };
        Ok(self.exec_map(parked, (limit,), event).await?)
    }

    async fn redrive(&mut self, key: Option<&str>) -> Result<u64, Error> {
        let redrive =
            "UPDATE verdict_parked SET redrive = true WHERE ? IS NULL OR CAST(`key` AS BINARY) = CAST(? AS BINARY)";
        self.exec_drop(redrive, (key, key)).await?;
        Ok(self.affected_rows())
    }

    async fn discard(&mut self, id: Uuid) -> Result<bool, Error> {
        discard(self, id, None).await
    }

    async fn discard_with_reason(&mut self, id: Uuid, reason: &str) -> Result<bool, Error> {
        discard(self, id, Some(reason)).await
    }

    async fn replace_sources(&mut self) -> Result<(), Error> {
        Ok(self.query_drop("UPDATE verdict_relay SET source = uuid(), n = n + 1, holder = ''").await?)
    }
}

async fn discard(connection: &mut Conn, id: Uuid, reason: Option<&str>) -> Result<bool, Error> {
    // The column may hold any spelling of the id, or none.
    let find = |mut found: Vec<(u16, i64)>, (lane, seq, stored): (u16, i64, Vec<u8>)| {
        found.extend((shown_id(seq, &lossy(&stored)) == id).then_some((lane, seq)));
        found
    };
    let found = connection.query_fold("SELECT lane, seq, id FROM verdict_parked", Vec::new(), find).await?;
    let mut transaction = connection.start_transaction(TxOpts::default()).await?;
    let mut deleted = 0;
    for (lane, seq) in found {
        if let Some(reason) = reason {
            let record = "INSERT INTO verdict_discarded (id, topic, event_key, refusal, reason) \
                          SELECT id, topic, `key`, reason, ? FROM verdict_parked WHERE lane = ? AND seq = ? FOR UPDATE";
            transaction.exec_drop(record, (reason, lane, seq)).await?;
        }
        transaction.exec_drop("DELETE FROM verdict_parked WHERE lane = ? AND seq = ?", (lane, seq)).await?;
        deleted += transaction.affected_rows();
    }
    transaction.commit().await?;
    Ok(deleted > 0)
}
