//! An outbox and a broker in memory, for tests.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use uuid::Uuid;

use super::{
    Advance, BEHIND, Broker, Connect, LaneState, LastMessage, MAX_BATCH_BYTES, ParkedKey, PublishError, Store,
    StoredEvent, WAITING,
};
use crate::{Error, Event, Message};

/// An outbox with one lane. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryOutbox(Arc<Mutex<Tables>>);

#[derive(Debug)]
struct Tables {
    lane: LaneState,
    last_seq: i64,
    events: BTreeMap<i64, StoredEvent>,
    parked: BTreeMap<i64, ParkedEvent>,
}

/// An event that is set aside, with all later ones of its key.
#[derive(Clone, Debug)]
pub struct ParkedEvent {
    pub stored: StoredEvent,
    pub reason: String,
    redrive: bool,
}

impl Default for MemoryOutbox {
    fn default() -> Self {
        let now = SystemTime::now();
        let batch = Vec::new();
        let holder = String::new();
        let lane = LaneState { n: 0, source: Uuid::new_v4(), position: 0, batch, holder, now };
        Self(Arc::new(Mutex::new(Tables { lane, last_seq: 0, events: BTreeMap::new(), parked: BTreeMap::new() })))
    }
}

impl MemoryOutbox {
    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes an event.
    pub fn add(&self, event: Event) {
        let mut tables = self.lock();
        tables.last_seq += 1;
        let stored = StoredEvent { seq: tables.last_seq, written_at: SystemTime::now(), event };
        tables.events.insert(stored.seq, stored);
    }

    /// The events that are not confirmed as published.
    #[must_use]
    pub fn events(&self) -> Vec<StoredEvent> {
        self.lock().events.values().cloned().collect()
    }

    #[must_use]
    pub fn parked(&self) -> Vec<ParkedEvent> {
        self.lock().parked.values().cloned().collect()
    }

    /// Requests that the parked events of a key are published again.
    pub fn redrive(&self, key: &str) {
        self.lock()
            .parked
            .values_mut()
            .filter(|parked| parked.stored.event.key == key)
            .for_each(|parked| parked.redrive = true);
    }

    /// Deletes a parked event.
    pub fn discard(&self, id: Uuid) {
        self.lock().parked.retain(|_, parked| parked.stored.event.id != id);
    }
}

impl Connect for MemoryOutbox {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        Ok(self.clone())
    }
}

impl Store for MemoryOutbox {
    async fn state(&mut self) -> Result<Option<LaneState>, Error> {
        Ok(Some(LaneState { now: SystemTime::now(), ..self.lock().lane.clone() }))
    }

    async fn advance(&mut self, n: i64, change: &Advance<'_>) -> Result<bool, Error> {
        let mut tables = self.lock();
        if tables.lane.n != n {
            return Ok(false);
        }
        tables.lane.n += 1;
        tables.lane.position = change.position;
        tables.lane.batch = change.batch.to_vec();
        change.holder.clone_into(&mut tables.lane.holder);
        for seq in change.published {
            tables.events.remove(seq);
        }
        for (seq, reason) in change.park {
            if let Some(stored) = tables.events.remove(seq) {
                tables.parked.insert(*seq, ParkedEvent { stored, reason: reason.clone(), redrive: false });
            }
        }
        let returns = |_: &i64, parked: &mut ParkedEvent| change.redrive.contains(&parked.stored.event.key);
        let returned: Vec<_> = tables.parked.extract_if(.., returns).collect();
        tables.events.extend(returned.into_iter().map(|(seq, parked)| (seq, parked.stored)));
        Ok(true)
    }

    async fn read(&mut self, recorded: &[i64], limit: usize) -> Result<Vec<StoredEvent>, Error> {
        let mut bytes = 0;
        let tables = self.lock();
        let new = tables.events.values().filter(|stored| !recorded.contains(&stored.seq)).take(limit);
        let fits = new.take_while(|stored| {
            let before = bytes;
            bytes += stored.event.size();
            before < MAX_BATCH_BYTES
        });
        Ok(fits.cloned().collect())
    }

    async fn read_batch(&mut self, numbers: &[i64]) -> Result<Vec<StoredEvent>, Error> {
        let tables = self.lock();
        Ok(numbers.iter().filter_map(|seq| tables.events.get(seq).cloned()).collect())
    }

    async fn parked_keys(&mut self) -> Result<Vec<ParkedKey>, Error> {
        let mut keys: BTreeMap<String, ParkedKey> = BTreeMap::new();
        for parked in self.lock().parked.values() {
            let event = &parked.stored.event;
            let new = || ParkedKey { key: event.key.clone(), redrive: false, refused: false, waits_for: None };
            let key = keys.entry(event.key.clone()).or_insert_with(new);
            key.redrive |= parked.redrive;
            match parked.reason.as_str() {
                BEHIND => {}
                WAITING => key.waits_for = event.xid,
                _ => key.refused = true,
            }
        }
        Ok(keys.into_values().collect())
    }
}

/// A broker that stores messages in a list. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct MemoryBroker(Arc<Mutex<Vec<Message>>>);

impl MemoryBroker {
    fn lock(&self) -> MutexGuard<'_, Vec<Message>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All messages, in the order in which they were stored.
    #[must_use]
    pub fn messages(&self) -> Vec<Message> {
        self.lock().clone()
    }

    /// Stores a message that comes from elsewhere.
    pub fn add(&self, message: Message) {
        self.lock().push(message);
    }
}

impl Connect for MemoryBroker {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        Ok(self.clone())
    }
}

impl Broker for MemoryBroker {
    /// Refuses events without a topic.
    fn check(&self, event: &Event) -> Result<(), String> {
        if event.topic.is_empty() { Err("the event has no topic".to_owned()) } else { Ok(()) }
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let mut log = self.lock();
        let last = log.last().map(|last| LastMessage { position: last.position, id: last.event.id });
        let stored = last.unwrap_or_default().count_stored(messages)?;
        log.extend_from_slice(&messages[stored..]);
        Ok(())
    }
}
