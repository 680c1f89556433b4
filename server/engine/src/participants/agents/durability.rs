//! Refuses the votes of a database whose settings let a crash lose them.
//!
//! Such a setting can change while the server runs. Commits do not wait for a reading: the leader reads the settings each
//! second while there are commits, and when an application first asks about the database.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};
use verdict_participant::xa::CheckResult;
use verdict_protocol::{ListedBranch, Reason, ResourceName, Vote};

use super::{Agents, Database};
use crate::{group::Group, panics::catch_in_driver};

const READ_EVERY: Duration = Duration::from_secs(1);
const READ_IDLE_EVERY: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const SOURCE_CODE: &str = "NOT_DURABLE";

#[derive(Debug, Default)]
pub(super) struct Durability {
    wrong_setting: Mutex<Option<CheckResult>>,
    /// Since the last reading.
    has_votes: AtomicBool,
}

impl Database {
    /// If the database does not answer, the last reading stands.
    async fn read_durability(&self) {
        let reading = timeout(READ_TIMEOUT, catch_in_driver(self.agent.database().find_undurable_setting())).await;
        let Ok(Ok(found)) = reading else { return };
        let earlier = std::mem::replace(&mut *self.durability.wrong_setting.lock(), found.clone());
        match (earlier, found) {
            (None, Some(CheckResult { setting, value, advice, .. })) => {
                error!(resource = %self.name, setting, value, advice, "began to refuse the commits of a database");
            }
            (Some(_), None) => info!(resource = %self.name, "the database is durable again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}

/// Never returns.
pub(super) async fn run(database: Arc<Database>, group: Arc<Group>) {
    let durability = &database.durability;
    let mut due_at = Instant::now();
    loop {
        let is_watched = durability.has_votes.swap(false, Relaxed) || durability.wrong_setting.lock().is_some();
        if !group.leads() || !database.is_in_use(&group) {
            // It may be outdated when this node leads again.
            *durability.wrong_setting.lock() = None;
            due_at = Instant::now();
        } else if is_watched || Instant::now() >= due_at {
            database.read_durability().await;
            due_at = Instant::now() + READ_IDLE_EVERY;
        }
        sleep(READ_EVERY).await;
    }
}

impl Agents {
    pub(crate) async fn read_durability(&self, resource: &ResourceName) {
        if let Some(database) = self.0.get(resource) {
            database.read_durability().await;
        }
    }

    /// Why a commit has to abort, if a crash could lose one of its prepared branches.
    pub(crate) fn refuse_undurable(&self, branches: &[ListedBranch]) -> Option<Reason> {
        let is_prepared = |listed: &&ListedBranch| listed.vote.as_ref().is_some_and(|it| it.vote == Vote::Prepared);
        branches.iter().filter(is_prepared).find_map(|listed| {
            let Database { name, durability, .. } = &**self.0.get(&listed.branch.resource)?;
            durability.has_votes.store(true, Relaxed);
            let CheckResult { setting, value, advice, .. } = durability.wrong_setting.lock().clone()?;
            Some(Reason::refused(format!("{name}: {setting} is {value}, so {advice}"), SOURCE_CODE, false))
        })
    }
}
