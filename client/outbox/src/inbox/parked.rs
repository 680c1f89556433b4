//! The rows of `verdict_inbox_parked`: messages that a consumer has set aside.

use std::collections::BTreeMap;

use bytes::Bytes;
use tracing::warn;

use super::{
    Applied, Inbox, Order,
    apply::lock_key,
    database::{Database, Value},
};
use crate::{
    Message,
    event::micros,
    headers::{from_headers, to_headers},
    relay::BEHIND,
};

/// Why a message is parked that was not refused: those before it have not arrived.
pub(super) const EARLY: &str = "early";
/// Why a message is parked whose version is known under another id.
pub(super) const WENT_BACK: &str = "the producer went back: another event had this version";

/// A message that was set aside.
pub(super) struct Parked {
    pub(super) id: String,
    /// The error tells how the row is damaged. Such a row holds back others as a refused message does.
    pub(super) message: Result<Message, String>,
    pub(super) order: Order,
    /// Grows with each message of a key. The version, if that is the order.
    pub(super) place: i64,
    pub(super) reason: String,
    /// An operator has requested that it is applied.
    pub(super) released: bool,
}

impl Parked {
    /// `last` is the version of its key.
    pub(super) fn is_due(&self, last: i64) -> bool {
        match self.order {
            Order::Any => self.released,
            Order::Arrival => self.released || self.reason == BEHIND,
            Order::Version => self.place == last + 1 && (self.released || self.reason == EARLY),
        }
    }
}

impl Inbox {
    pub(super) async fn park<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        order: Order,
        reason: &str,
    ) -> Result<Applied, D::Error> {
        let key = message.event.key.as_str();
        let place = match (order, message.event.version) {
            (Order::Version, Some(version)) => version,
            _ => {
                lock_key(database, &self.consumer, key).await?;
                self.last_place(database, key).await? + 1
            }
        };
        if reason != BEHIND && reason != EARLY {
            warn!(consumer = self.consumer, event = %message.event.id, key, reason, "parked a message");
        }
        let headers: BTreeMap<_, _> = to_headers(message).into_iter().collect();
        let insert = "INSERT INTO verdict_inbox_parked \
                      (consumer, id, event_key, place, apply_order, topic, payload, headers, reason, released, parked_at) \
                      VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?)";
        let values = vec![
            self.consumer(),
            message.event.id.to_string().into(),
            key.into(),
            place.into(),
            (order as i64).into(),
            message.event.topic.as_str().into(),
            Value::Bytes(message.event.payload.to_vec()),
            // Maps of strings can always be written.
            serde_json::to_string(&headers).unwrap_or_default().into(),
            reason.into(),
            micros(std::time::SystemTime::now()).into(),
        ];
        database.insert(insert, values).await?;
        Ok(Applied::Parked)
    }

    pub(super) async fn park_again<D: Database>(
        &self,
        database: &mut D,
        id: &str,
        reason: &str,
    ) -> Result<(), D::Error> {
        let update = "UPDATE verdict_inbox_parked SET reason = ?, released = 0 WHERE consumer = ? AND id = ?";
        database.execute(update, vec![reason.into(), self.consumer(), id.into()]).await.map(drop)
    }

    async fn last_place<D: Database>(&self, database: &mut D, key: &str) -> Result<i64, D::Error> {
        let last = format!(
            "SELECT place FROM verdict_inbox_parked WHERE consumer = ? AND event_key = ? ORDER BY place DESC LIMIT 1{}",
            D::FOR_UPDATE
        );
        let rows = database.query(&last, vec![self.consumer(), key.into()]).await?;
        Ok(rows.first().map_or(0, |row| row[0].integer()))
    }
}

pub(super) async fn unpark<D: Database>(database: &mut D, consumer: &str, id: &str) -> Result<(), D::Error> {
    let delete = "DELETE FROM verdict_inbox_parked WHERE consumer = ? AND id = ?";
    database.execute(delete, vec![consumer.into(), id.into()]).await.map(drop)
}

/// The first place behind `after` at which a key has a parked message.
pub(super) async fn next_place<D: Database>(
    database: &mut D,
    consumer: &str,
    key: &str,
    after: i64,
) -> Result<Option<i64>, D::Error> {
    let next = format!(
        "SELECT place FROM verdict_inbox_parked WHERE consumer = ? AND event_key = ? AND place > ? ORDER BY place LIMIT 1{}",
        D::FOR_UPDATE
    );
    let rows = database.query(&next, vec![consumer.into(), key.into(), after.into()]).await?;
    Ok(rows.first().map(|row| row[0].integer()))
}

/// The parked messages of a key at one place, in the order in which they were written. There are several if a producer has
/// used a version again.
pub(super) async fn parked_at<D: Database>(
    database: &mut D,
    consumer: &str,
    key: &str,
    place: i64,
) -> Result<Vec<Parked>, D::Error> {
    let query = format!(
        "SELECT id, apply_order, reason, released, payload, headers FROM verdict_inbox_parked \
         WHERE consumer = ? AND event_key = ? AND place = ? ORDER BY parked_at, id{}",
        D::FOR_UPDATE
    );
    let rows = database.query(&query, vec![consumer.into(), key.into(), place.into()]).await?;
    let mut parked: Vec<_> = rows.iter().filter_map(|row| read_parked(row, place)).collect();
    parked.sort_by_key(|parked| parked.message.as_ref().ok().map(|message| message.written_at));
    Ok(parked)
}

fn read_parked(row: &[Value], place: i64) -> Option<Parked> {
    let [id, order, reason, released, payload, headers] = row else { return None };
    let order = [Order::Any, Order::Arrival, Order::Version].into_iter().find(|known| *known as i64 == order.integer());
    Some(Parked {
        id: id.text().to_owned(),
        message: order.ok_or_else(|| "unknown apply_order".to_owned()).and_then(|_| read_message(headers, payload)),
        order: order.unwrap_or(Order::Arrival),
        place,
        reason: reason.text().to_owned(),
        released: released.integer() == 1,
    })
}

fn read_message(headers: &Value, payload: &Value) -> Result<Message, String> {
    let headers: BTreeMap<String, String> =
        serde_json::from_str(headers.text()).map_err(|error| format!("headers: {error}"))?;
    let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let payload = match payload {
        Value::Bytes(bytes) => bytes.as_slice(),
        Value::Text(text) => text.as_bytes(),
        Value::Null | Value::Integer(_) => return Err("the payload is neither bytes nor text".to_owned()),
    };
    from_headers(headers, Bytes::copy_from_slice(payload)).map_err(|error| error.to_string())
}
