//! The task that sweeps one database while this node leads.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::error;
use verdict_participant::{InquiryOptions, ResourceManager, Sweep};
use verdict_protocol::{ClusterId, Event, ResourceName, Sighting};

use super::{Database, MAX_BRANCHES, SweepResults, checks::compare_incarnations, failovers::Sight, identity::Trust};
use crate::{options::DatabaseOptions, participants::inquirer::LocalInquirer};

/// Branches of one database that are looked up and settled at a time.
const MAX_CONCURRENT: usize = 16;
/// How often the leader looks whether the cluster was restored without it. It also does before it ends a branch.
const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// After this time without prepared branches, the leader keeps only one connection.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// How often a sweep that takes long lists the branches again.
const LIST_AGAIN_EVERY: Duration = Duration::from_millis(500);

pub(in crate::participants) fn new_sweep(
    name: ResourceName,
    manager: Arc<dyn ResourceManager>,
    options: &DatabaseOptions,
) -> Sweep {
    let inquiry = InquiryOptions {
        inquire_after: options.settle_after,
        sweep_every: options.sweep_every,
        max_concurrent: MAX_CONCURRENT,
        ..InquiryOptions::default()
    };
    Sweep::new(name, manager, inquiry, MAX_BRANCHES)
}

/// Never returns.
pub(super) async fn run(database: Arc<Database>, inquirer: Arc<LocalInquirer>, results: Arc<SweepResults>) {
    let Database { name, agent, options, .. } = &*database;
    let group = &inquirer.group;
    let mut sweep = new_sweep(name.clone(), Arc::clone(agent) as _, options);
    let mut trust = Trust::new(&database, &inquirer);
    let mut may_hold_branches = false;
    let mut busy_at = Instant::now();
    let mut compare_at = Instant::now();
    loop {
        trust.tell_agent();
        database.skip_replaced_servers(group);
        let is_in_use = database.is_in_use(group);
        let cluster = group.read(|ledger, coordinator| ledger.cluster().filter(|_| coordinator.leads()));
        // A resource can be removed while it has prepared branches of which the ledger knows nothing.
        if let Some(cluster) = cluster.filter(|_| is_in_use || may_hold_branches) {
            if let Err(error) = agent.bind_to_cluster(cluster) {
                error!(resource = %name, %error, "the database's agent belongs to another cluster");
            }
            agent.database().keep_evidence(group.keeps_evidence());
            let failed_before = sweep.error().is_some();
            results.begin_reading(name);
            let began_at = group.now();
            let sweep_and_compare = async {
                sweep.once(&*inquirer).await;
                if sweep.error().is_none() && Instant::now() >= compare_at {
                    compare_at = Instant::now() + COMPARE_EVERY;
                    compare_incarnations(name, agent, &inquirer).await;
                }
            };
            tokio::select! {
                biased;
                () = sweep_and_compare => {}
                never = keep_listing(&database, cluster, &inquirer, &results) => match never {},
            }
            if sweep.error().is_none() {
                results.record_read(name);
                trust.record_identity().await;
                let mark = agent.database().failovers().and_then(|failovers| failovers.last_mark());
                if let Some((mark, identity)) = mark.zip(agent.found_identities().into_iter().next()) {
                    let prepared = sweep.listed().to_vec();
                    database.sights.add(Sight { sighting: Sighting { identity, mark, at: began_at }, prepared });
                }
            }
            results.record(name, &sweep, &inquirer, trust.awaited_confirmation());
            if failed_before && sweep.error().is_none() {
                group.handle(Event::ParticipantConnected { resource: name.clone() });
            }
            if sweep.held().len() > 0 {
                busy_at = Instant::now();
            } else if busy_at.elapsed() >= IDLE_AFTER {
                agent.database().close_idle_connections(1);
            }
            may_hold_branches = is_in_use || sweep.error().is_none() && sweep.held().len() > 0;
        } else {
            results.remove(name);
            sweep = new_sweep(name.clone(), Arc::clone(agent) as _, options);
            may_hold_branches = is_in_use;
            agent.database().close_idle_connections(0);
        }
        sleep(inquirer.finish_sweep(&sweep, options.sweep_every)).await;
    }
}

/// A database that blocks commits can still be read. So operators see its branches, and it is no reason for a handover.
async fn keep_listing(
    database: &Database,
    cluster: ClusterId,
    inquirer: &LocalInquirer,
    results: &SweepResults,
) -> Infallible {
    loop {
        sleep(LIST_AGAIN_EVERY).await;
        results.begin_reading(&database.name);
        if let Ok(listed) = database.agent.database().list_prepared(cluster, MAX_BRANCHES).await {
            let listed: Vec<_> = listed.into_iter().map(|prepared| prepared.branch).collect();
            results.record_listing(&database.name, &listed, inquirer);
        }
    }
}
