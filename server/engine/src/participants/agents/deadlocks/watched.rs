//! One database in the search for deadlocks: when it is read, and how its sessions are ended.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{Instant, timeout};
use verdict_client::with_causes;
use verdict_participant::xa::sessions::{Interruption, Reading};
use verdict_protocol::{ClusterId, Xid};

use super::{super::Database, LockWaits, Named};
use crate::panics::catch_in_driver;

/// The other databases wait for a slow one this long, and then go on without it for a while.
const TIME_LIMIT: Duration = Duration::from_secs(1);
const REST_AFTER_TIMEOUT: Duration = Duration::from_secs(3);
/// A live application rolls back within this time, and keeps its connections.
const DISCONNECT_AFTER: Duration = Duration::from_secs(1);
/// A deadlock's victim is likely to be alive, and needs its connections for the next attempt.
const DISCONNECT_VICTIM_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Watched {
    pub(super) database: Arc<Database>,
    pub(super) reading: Reading,
    /// Deadlocks come in series, so the database is read in quick rounds after one.
    pub(super) hot_until: Instant,
    rests_until: Instant,
    /// Since when each session has been seen in a transaction that has to end.
    doomed: BTreeMap<(u64, Xid), Instant>,
}

impl Watched {
    pub(super) fn new(database: Arc<Database>) -> Self {
        let now = Instant::now();
        Self { database, reading: Reading::default(), hot_until: now, rests_until: now, doomed: BTreeMap::new() }
    }

    pub(super) fn is_hot(&self) -> bool {
        Instant::now() < self.hot_until
    }

    /// An idle database that gives no hints is read only if `includes_idle` is set.
    pub(super) async fn read(&mut self, cluster: ClusterId, round: u64, includes_idle: bool, results: &LockWaits) {
        let name = &self.database.name;
        let was_idle = std::mem::take(&mut self.reading).sessions.is_empty();
        let Some(sessions) = self.database.agent.database().sessions() else { return };
        results.readings.lock().entry(name.clone()).or_insert(Ok(Vec::new()));
        let is_due = sessions.take_hint().unwrap_or(includes_idle) || !was_idle || self.is_hot();
        if !is_due || Instant::now() < self.rests_until {
            return;
        }
        let shown = match timeout(TIME_LIMIT, catch_in_driver(sessions.read(cluster, round))).await {
            Ok(Ok(reading)) => {
                self.reading = reading;
                Ok(self.reading.sessions.clone())
            }
            Ok(Err(error)) => Err(with_causes(&error)),
            Err(_) => {
                self.rests_until = Instant::now() + REST_AFTER_TIMEOUT;
                Err(format!("no answer within {TIME_LIMIT:?}"))
            }
        };
        results.readings.lock().insert(name.clone(), shown);
        if let Some(problem) = self.reading.problem.take() {
            results.record_problem(name, problem);
        }
    }

    /// Cancels the waiting statements of ended transactions at once, and disconnects the sessions that stay.
    pub(super) async fn end_sessions(&mut self, cluster: ClusterId, named: &Named, results: &LockWaits) {
        let earlier = std::mem::take(&mut self.doomed);
        let mut due = Vec::new();
        for session in self.reading.sessions.iter().filter(|session| session.id != 0) {
            let Some(xid) = session.xid.filter(|xid| named.ended.contains(xid)) else { continue };
            let since = earlier.get(&(session.id, xid)).copied().unwrap_or_else(Instant::now);
            self.doomed.insert((session.id, xid), since);
            let patience = if named.victims.contains(&xid) { DISCONNECT_VICTIM_AFTER } else { DISCONNECT_AFTER };
            if since.elapsed() >= patience {
                due.push((xid, session.id, Interruption::Disconnect));
            } else if session.wait.is_some() {
                due.push((xid, session.id, Interruption::Cancel));
            }
        }
        let (resource, Some(sessions)) = (&self.database.name, self.database.agent.database().sessions()) else {
            return;
        };
        // One after the other, so that many sessions take one connection. The next round ends the rest.
        let end_all = async {
            for (xid, session, how) in due {
                match catch_in_driver(sessions.interrupt(cluster, xid, session, how)).await {
                    Ok(true) if how == Interruption::Disconnect => {
                        tracing::warn!(%resource, %xid, session, "disconnected a session after an abort or a timeout");
                    }
                    Ok(_) => {}
                    Err(error) => results.record_problem(resource, with_causes(&error)),
                }
            }
        };
        drop(timeout(TIME_LIMIT, end_all).await);
    }
}
