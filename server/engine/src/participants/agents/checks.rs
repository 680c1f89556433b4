//! The task that checks whether this node can use a database: at the start, now and then, and when `doctor` asks.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, timeout},
};
use tracing::{debug, error, warn};
use verdict_client::with_causes;
use verdict_participant::{
    NotAnswered,
    xa::{Agent, CheckResult, Severity, XaDatabase},
};
use verdict_protocol::{ClusterId, ResourceName, RestoreStage};

use super::Database;
use crate::participants::inquirer::LocalInquirer;

/// How often a node that does not lead logs in.
const PROBE_EVERY: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// An open console asks every second.
const FRESH_FOR: Duration = Duration::from_secs(3);
/// How long `doctor` waits for a new check before it takes the last one.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// A cluster that runs has ended its branches by then.
const FOREIGN_BRANCH_AGE: Duration = Duration::from_secs(10);
const MAX_NAMED: usize = 5;
/// The name of that finding among the settings.
pub(crate) const FOREIGN_BRANCHES: &str = "the number of old branches of other clusters";

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checked {
    /// Why this node could not use the database.
    pub(crate) error: Option<String>,
    /// None until they have been read.
    pub(crate) settings: Option<Vec<CheckResult>>,
    /// A newer check has not ended in time.
    pub(crate) is_outdated: bool,
    at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    last: Mutex<Checked>,
    asked: Notify,
    done: Notify,
}

impl Checks {
    pub(super) async fn latest(&self) -> Checked {
        let done = self.done.notified();
        if self.last.lock().at.is_none_or(|at| at.elapsed() > FRESH_FOR) {
            // A check that is running answers this call too.
            self.asked.notify_waiters();
            let is_outdated = timeout(ANSWER_WITHIN, done).await.is_err();
            return Checked { is_outdated, ..self.last.lock().clone() };
        }
        self.last.lock().clone()
    }
}

/// Never returns.
pub(super) async fn run(database: Arc<Database>, inquirer: Arc<LocalInquirer>, turns: Arc<Semaphore>) {
    let Database { name, checks, .. } = &*database;
    let group = &inquirer.group;
    let mut is_asked = false;
    loop {
        let mut checked = checks.last.lock().clone();
        let reads_settings = checked.settings.is_none() || is_asked && group.leads();
        if database.is_in_use(group) && (reads_settings || !group.leads()) {
            let _turn = turns.acquire().await;
            let result = check(&database, &inquirer, reads_settings.then_some(&mut checked.settings)).await;
            database.disconnect_unless_leading(group);
            let error = result.err().map(|error| with_causes(&error));
            if error.is_some() && checked.error.is_none() {
                warn!(resource = %name, error, "this node cannot use a database, will retry");
            }
            (checked.error, checked.at) = (error, Some(Instant::now()));
        }
        let pause = if checked.error.is_some() { RETRY_AFTER } else { PROBE_EVERY };
        *checks.last.lock() = checked;
        checks.done.notify_waiters();
        is_asked = timeout(pause, checks.asked.notified()).await.is_ok();
    }
}

async fn check(
    Database { name, agent, .. }: &Database,
    inquirer: &LocalInquirer,
    settings: Option<&mut Option<Vec<CheckResult>>>,
) -> Result<(), NotAnswered> {
    if let Some(settings) = settings {
        let mut found = agent.database().check().await?;
        if let Some(own) = inquirer.group.read(|ledger, _| ledger.cluster()) {
            let rollbacks = agent.database().find_foreign_branches(own, FOREIGN_BRANCH_AGE).await;
            // The check above reports a database whose branches cannot be listed.
            found.extend(describe_foreign_branches(&rollbacks.unwrap_or_default()));
        }
        if settings.replace(found.clone()).is_none() {
            log_findings(name, found);
        }
    }
    // The leader's sweep does this, and must be the only one: the identity belongs to its listing.
    if !inquirer.group.leads() {
        agent.probe().await?;
        compare_incarnations(name, agent, inquirer).await;
    }
    Ok(())
}

fn describe_foreign_branches(rollbacks: &[String]) -> Option<CheckResult> {
    let named = rollbacks.iter().take(MAX_NAMED).map(String::as_str).collect::<Vec<_>>().join("; ");
    (!rollbacks.is_empty()).then(|| CheckResult {
        setting: FOREIGN_BRANCHES,
        value: rollbacks.len().to_string(),
        severity: Severity::Warning,
        advice: format!(
            "they keep their locks until their own cluster runs again. If its data is lost, as after `verdict dev` \
             without --data, end the branches of each transaction alike in all databases: {named}"
        ),
    })
}

/// Stops this node if the cluster was restored without it. Also marks a database that the restore did not reach.
pub(super) async fn compare_incarnations(name: &ResourceName, agent: &Agent<dyn XaDatabase>, inquirer: &LocalInquirer) {
    let Some(own) = inquirer.replica.roster().identity() else { return };
    let group = &inquirer.group;
    let database = agent.database();
    let cluster = ClusterId(own.cluster);
    let Ok(found) = database.incarnation(cluster).await else { return };
    if found > own.incarnation {
        group.stop_for_good(format!(
            "this node is from before a restore: database {name} belongs to incarnation {found} of the cluster, and this \
             node to {}. Keep it stopped, and see docs/backup.md",
            own.incarnation
        ));
    } else if found < own.incarnation
        && group.read(|ledger, _| ledger.restore_stage() > Some(RestoreStage::Paused))
        && let Err(error) = database.record_incarnation(cluster, own.incarnation).await
    {
        debug!(resource = %name, error = with_causes(&error), "could not record the incarnation");
    }
}

/// Logs which settings of a database are wrong.
fn log_findings(name: &ResourceName, findings: Vec<CheckResult>) {
    for CheckResult { setting, value, severity, advice } in findings {
        match severity {
            Severity::Fine => {}
            Severity::Warning => {
                warn!(resource = %name, setting, value, advice, "a database setting should be changed")
            }
            Severity::Error => {
                error!(resource = %name, setting, value, advice, "a database setting makes two-phase commit unsafe");
            }
        }
    }
}
