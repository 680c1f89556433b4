//! A client's connection to a database.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use rand::RngExt as _;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use verdict_participant::{
    NotAnswered, Voted,
    xa::{BranchName, Finished},
};
use verdict_protocol::{Outcome, Settlement};

use super::SimDatabase;
use crate::{history::EventKind, network::SimNetwork};

/// How long a client waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A client's connection. It is closed when it is dropped, after the requests that were already sent.
pub struct Connection {
    database: SimDatabase,
    number: u64,
}

impl Connection {
    /// Opens a connection. If the database is down, it is closed at once.
    #[must_use]
    pub fn open(database: &SimDatabase) -> Arc<Self> {
        let state = &mut *database.state();
        state.last_connection += 1;
        if state.up {
            state.connections.insert(state.last_connection);
        }
        Arc::new(Self { database: database.clone(), number: state.last_connection })
    }

    /// Executes and prepares a branch. Returns the vote, and the evidence that belongs to it.
    ///
    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the branch is prepared, or will be.
    pub async fn prepare(
        self: &Arc<Self>,
        network: &SimNetwork,
        name: BranchName,
        payload: Bytes,
    ) -> Result<(Voted, Bytes), NotAnswered> {
        // It waits for a lock, and may still wait when its client has given up.
        let waits = !self.database.is_reliable() && self.database.state().random.random_bool(0.025);
        let wait = if waits { REPLY_TIMEOUT * 3 / 2 } else { Duration::ZERO };
        self.send(network, wait, move |own| own.database.prepare(own.number, name, &payload)).await?
    }

    /// Ends a branch that was prepared on this connection.
    ///
    /// # Errors
    /// [`NotAnswered`] unless the branch was prepared, and has ended as requested.
    pub async fn finish(
        self: &Arc<Self>,
        network: &SimNetwork,
        name: BranchName,
        outcome: Outcome,
    ) -> Result<(), NotAnswered> {
        let finish = move |own: &Self| {
            if !own.database.state().connections.contains(&own.number) {
                return Err(NotAnswered::unavailable("the connection is closed"));
            }
            match own.database.end(name, outcome, Some(own.number), b"") {
                Finished::Done => {
                    let settled = EventKind::Settled { branch: name.branch, outcome, settlement: Settlement::Done };
                    own.database.0.history.record(own.database.0.host, settled);
                    Ok(())
                }
                other => Err(NotAnswered::unavailable(format!("{name}: {other:?}"))),
            }
        };
        self.send(network, Duration::ZERO, finish).await?
    }

    /// Sends a request. It is executed even if nobody waits for the reply any more.
    async fn send<T: Send + 'static>(
        self: &Arc<Self>,
        network: &SimNetwork,
        wait: Duration,
        request: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, NotAnswered> {
        let (own, (reply, replied)) = (Arc::clone(self), oneshot::channel());
        let (there, back) = (self.database.draw_delay(), self.database.draw_delay());
        network.spawn_in_transit(async move {
            sleep(there + wait).await;
            let result = request(&own);
            sleep(back).await;
            drop(reply.send(result));
        });
        match timeout(REPLY_TIMEOUT, replied).await {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(_)) | Err(_) => Err(NotAnswered::unavailable("the database does not answer")),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.database.state().connections.remove(&self.number);
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("database", &self.database).field("number", &self.number).finish()
    }
}
