//! The task that logs in to a database afresh while this node leads.
//!
//! A name in DNS or a proxy moves only new connections. The sweeps would keep theirs to a former primary for ever.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, sleep, sleep_until},
};
use tracing::debug;
use verdict_client::with_causes;
use verdict_protocol::{ResourceName, known_server};

use super::{Agents, Database};
use crate::{group::Group, panics::catch_in_driver};

const LOG_IN_EVERY: Duration = Duration::from_secs(4);
/// All applications may ask for a login at once. They share one, and the next begins this much later at the earliest.
const BETWEEN_LOGINS: Duration = Duration::from_millis(100);

/// When the last one began. It is locked during a login.
#[derive(Debug, Default)]
pub(super) struct Logins(Mutex<Option<Instant>>);

/// Never returns. The databases take `turns`, because many may share one server and its connections.
pub(super) async fn run(database: Arc<Database>, group: Arc<Group>, turns: Arc<Semaphore>) {
    loop {
        sleep(LOG_IN_EVERY).await;
        if group.leads() && database.is_in_use(&group) {
            let _turn = turns.acquire().await;
            database.follow_address().await;
        }
    }
}

impl Database {
    /// Each node does this, so that it skips them with its first connection as a leader.
    pub(super) fn skip_replaced_servers(&self, group: &Group) {
        if let Some(address) = self.agent.database().address() {
            let names = group.read(|ledger, _| known_server(ledger, &self.name).map(|it| it.former_names.clone()));
            address.skip_servers(names.unwrap_or_default());
        }
    }

    async fn follow_address(&self) {
        let Some(address) = self.agent.database().address() else { return };
        let asked_at = Instant::now();
        let mut began_at = self.logins.0.lock().await;
        if let Some(last) = *began_at {
            if last > asked_at {
                return;
            }
            sleep_until(last + BETWEEN_LOGINS).await;
        }
        *began_at = Some(Instant::now());
        if let Err(error) = catch_in_driver(address.follow()).await {
            debug!(resource = %self.name, error = with_causes(&error), "keeps its open connections");
        }
    }
}

impl Agents {
    /// Afterwards the agent reaches the primary that a new connection reached at some time during this call.
    pub(crate) async fn follow_address(&self, name: &ResourceName) {
        if let Some(database) = self.0.get(name) {
            database.follow_address().await;
        }
    }
}
