use std::collections::BTreeMap;

use rusqlite::{Connection, Row, TransactionBehavior, params};
use uuid::Uuid;

use super::{
    Outbox, open_error,
    store::{find_parked, lossy},
};
use crate::{
    Error, LaneStatus, OpenError, Operator, ParkedStatus,
    relay::{
        holder::{Holder, problems},
        refusal::shown_id,
    },
};

/// These calls block for as long as another connection writes.
impl Operator for Connection {
    async fn init(&mut self, lanes: u16) -> Result<(), OpenError> {
        Outbox::init(self, lanes).map(drop)
    }

    async fn lanes(&mut self) -> Result<Vec<LaneStatus>, OpenError> {
        let lanes = "SELECT lane, holder, unixepoch('subsec') - unixepoch(moved_at, 'subsec'), \
                     (SELECT COUNT(*) FROM verdict_outbox e WHERE e.lane = r.lane), \
                     (SELECT unixepoch('subsec') - MIN(at) / 1e6 FROM verdict_outbox e WHERE e.lane = r.lane), \
                     (SELECT COUNT(*) FROM verdict_parked p WHERE p.lane = r.lane) \
                     FROM verdict_relay r ORDER BY lane";
        let lane = |row: &Row<'_>| {
            Ok(LaneStatus {
                lane: row.get(0)?,
                holder: Holder::parse(&row.get::<_, String>(1)?).name,
                renewed_seconds: row.get(2)?,
                events: row.get(3)?,
                oldest_seconds: row.get(4)?,
                parked: row.get(5)?,
            })
        };
        let lanes = self.prepare(lanes).and_then(|mut lanes| lanes.query_map([], lane)?.collect());
        lanes.map_err(open_error)
    }

    async fn lane_problems(&mut self) -> Result<BTreeMap<u16, String>, Error> {
        let mut select = self.prepare("SELECT lane, holder FROM verdict_relay")?;
        let lanes = select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect::<Result<_, _>>()?;
        Ok(problems(lanes))
    }

    async fn strays(&mut self) -> Result<u64, Error> {
        let strays = "SELECT count(*) FROM verdict_outbox WHERE lane NOT IN (SELECT lane FROM verdict_relay)";
        Ok(self.query_row(strays, [], |row| row.get::<_, i64>(0))?.unsigned_abs())
    }

    async fn parked(&mut self, limit: u32) -> Result<Vec<ParkedStatus>, Error> {
        let parked = "SELECT id, topic, key, version, reason, unixepoch('subsec') - unixepoch(parked_at, 'subsec'), redrive, seq \
                      FROM verdict_parked ORDER BY seq LIMIT ?1";
        let mut parked = self.prepare(parked)?;
        let mut rows = parked.query([limit])?;
        let mut events = Vec::new();
        while let Some(row) = rows.next()? {
            events.push(ParkedStatus {
                id: shown_id(row.get("seq")?, &lossy(row, "id")),
                topic: lossy(row, "topic"),
                key: lossy(row, "key"),
                version: row.get(3).unwrap_or_default(),
                reason: row.get(4)?,
                parked_seconds: row.get(5)?,
                redrive: row.get(6)?,
            });
        }
        Ok(events)
    }

    async fn redrive(&mut self, key: Option<&str>) -> Result<u64, Error> {
        let redrive = "UPDATE verdict_parked SET redrive = 1 WHERE ?1 IS NULL OR CAST(key AS TEXT) = ?1";
        Ok(self.execute(redrive, params![key])? as u64)
    }

    async fn discard(&mut self, id: Uuid) -> Result<bool, Error> {
        discard(self, id, None)
    }

    async fn discard_with_reason(&mut self, id: Uuid, reason: &str) -> Result<bool, Error> {
        discard(self, id, Some(reason))
    }

    async fn replace_sources(&mut self) -> Result<(), Error> {
        let transaction = self.transaction_with_behavior(TransactionBehavior::Immediate)?;
        for lane in 0..super::count_lanes(&transaction)? {
            let replace = "UPDATE verdict_relay SET source = ?2, n = n + 1, holder = '' WHERE lane = ?1";
            transaction.execute(replace, params![lane, Uuid::new_v4().to_string()])?;
        }
        Ok(transaction.commit()?)
    }
}

fn discard(database: &mut Connection, id: Uuid, reason: Option<&str>) -> Result<bool, Error> {
    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let found = find_parked(&transaction, |seq, row| shown_id(seq, &lossy(row, "id")) == id)?;
    for seq in &found {
        if let Some(reason) = reason {
            let record = "INSERT INTO verdict_discarded (id, topic, event_key, refusal, reason) \
                          SELECT id, topic, key, reason, ?2 FROM verdict_parked WHERE seq = ?1";
            transaction.execute(record, params![seq, reason])?;
        }
        transaction.execute("DELETE FROM verdict_parked WHERE seq = ?1", [seq])?;
    }
    transaction.commit()?;
    Ok(!found.is_empty())
}
