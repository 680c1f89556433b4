//! The end of a run: everything must settle, first without the hosts that stay away.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use verdict_client::ListQuery;
use verdict_protocol::CoordinatorStats;

use crate::{faults::heal_all, history::now, plan::Host, world::World};

/// How long everything may take to settle after the last fault, in simulated time: the longest vote, or the grace
/// period of an unknown transaction; then the bound of I7; then the last request of a client.
pub(crate) const SETTLES_WITHIN: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// Returns how long it took after the last fault, or what is left.
pub(crate) async fn settle_everything(world: &Arc<World>) -> Result<Duration, Vec<String>> {
    let plan = &world.shared.plan;
    settle_at_present_participants(world).await;
    world.end_absences(|host| matches!(host, Host::Participant(_)));
    let took = settle(world).await?;
    // Delayed messages must not start anything new.
    sleep(plan.longest_delay()).await;
    settle(world).await?;
    if let Some(after) = plan.outage.as_ref().and_then(|outage| outage.ends_after)
        && world.shared.has_outage()
    {
        sleep(after).await;
        world.end_absences(|_| true);
        settle(world).await?;
    }
    Ok(took)
}

/// A deposed leader that stays cut off from its peers may prepare a branch at any time, also during the last checks.
pub(crate) async fn settle_late_branches(world: &Arc<World>) -> Result<(), Vec<String>> {
    while world.shared.branches_in_doubt() > 0 {
        settle(world).await?;
    }
    Ok(())
}

/// Some branches may wait for a participant that is away, for example if it decides. I7 knows which, and judges the others.
async fn settle_at_present_participants(world: &World) {
    let (shared, until) = (&world.shared, now() + SETTLES_WITHIN);
    let misses_participant = world.hosts().any(|host| matches!(host, Host::Participant(_)) && shared.is_absent(host));
    while misses_participant && now() < until && shared.branches_in_doubt_at(|host| !shared.is_absent(host)) > 0 {
        heal_all(world);
        sleep(POLL).await;
    }
}

/// Waits until everything is decided and settled, and the cluster keeps nothing for it. Otherwise returns what is
/// left.
async fn settle(world: &Arc<World>) -> Result<Duration, Vec<String>> {
    let begun = now();
    loop {
        heal_all(world);
        let unsettled = unsettled(world).await;
        let took = now().saturating_sub(begun);
        if unsettled.is_empty() {
            return Ok(took);
        }
        if took > SETTLES_WITHIN {
            let absences = world.shared.absences.lock();
            let without = if absences.is_empty() { String::new() } else { format!(", without {absences:?}") };
            return Err(unsettled.into_iter().map(|what| what + &without).collect());
        }
        sleep(POLL).await;
    }
}

async fn unsettled(world: &Arc<World>) -> Vec<String> {
    let shared = &world.shared;
    let mut open = Vec::new();
    let statuses = shared.statuses();
    let is_present = |node: &u64| !shared.is_absent(Host::Node(*node));
    for host in world.hosts().filter(|host| world.is_down(*host) && !shared.is_absent(*host)) {
        open.push(format!("{host} is down"));
    }
    let Some(leader) = shared.leader() else {
        open.push("there is no leader".to_owned());
        return open;
    };
    let applied = |node: &u64| statuses.get(node).and_then(|status| status.applied.as_ref()).map(|at| at.index);
    // A leader that is cut off from only one node has a majority, and that node is the minority.
    let is_linked = |node: &u64| !shared.network.is_cut_either_way(Host::Node(*node), Host::Node(leader));
    for node in statuses.keys().filter(|node| is_present(node) && is_linked(node) && applied(node) != applied(&leader))
    {
        open.push(format!("node {node} has applied {:?}, the leader {:?}", applied(node), applied(&leader)));
    }
    if shared.members.lock().is_changing() {
        open.push("the change of the members is not complete".to_owned());
    }
    let busy = shared.registry.busy_workers();
    if busy > 0 {
        open.push(format!("{busy} transactions of clients are still running"));
    }
    let held = shared.branches_in_doubt();
    if held > 0 {
        open.push(format!("{held} branches are prepared"));
    }
    if open.is_empty() {
        open.extend(listed(world).await);
    }
    if open.is_empty() {
        let stats = shared
            .coordinator_stats()
            .into_iter()
            .filter(|(node, stats)| is_present(node) && *stats != CoordinatorStats::default());
        open.extend(stats.map(|(node, stats)| format!("nothing is open, but node {node} still keeps {stats:?} (I18)")));
    }
    open
}

/// The transactions that the cluster lists as open.
async fn listed(world: &Arc<World>) -> Vec<String> {
    let shared = Arc::clone(&world.shared);
    let listing = world.admin().spawn(async move {
        let verdict = shared.verdict(Host::Admin);
        verdict.list(ListQuery { limit: 5, ..ListQuery::default() }).await
    });
    match listing.await {
        Ok(Ok(page)) => page.transactions.iter().map(|open| format!("open: {open:?}")).collect(),
        Ok(Err(error)) => vec![format!("the open transactions cannot be listed: {error}")],
        Err(error) => vec![format!("the listing did not finish: {error}")],
    }
}
