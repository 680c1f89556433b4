//! An admin replaces a node of the main run, while other faults strike.

use std::{sync::Arc, time::Duration};

use rand::RngExt as _;
use tokio::time::sleep;
use verdict_client::MemberChange;
use verdict_protocol::OperatorNote;

use crate::{
    addresses::node_address,
    history::{EventKind, now},
    plan::Host,
    randomness::stream,
    situations,
    world::World,
};

const PAUSE: Duration = Duration::from_millis(100);

/// Once it has begun, the run does not settle before the change is complete.
pub(crate) async fn replace_node(world: Arc<World>) {
    let shared = &world.shared;
    let (mut random, admin) = (stream(shared.plan.seed, "replacement"), shared.verdict(Host::Admin));
    sleep(random.random_range(Duration::ZERO..=shared.plan.length / 2)).await;
    // A node that has lost its data needs all other members.
    while !admin.node_version().await.is_ok_and(|it| it.cluster_version > 0) || shared.damaged_node.lock().is_some() {
        sleep(PAUSE).await;
    }
    if shared.registry.is_closing() || shared.has_outage() {
        return;
    }
    let (old, new) = (random.random_range(1..=shared.plan.nodes), shared.plan.nodes + 1);
    shared.members.lock().leaving = Some((old, now()));
    world.record_fault(Host::Admin, format!("replaces node {old} with node {new}"));
    let change = MemberChange::default().add_node(new, node_address(new)).remove_node(old);
    let note = OperatorNote { who: "admin".to_owned(), why: "a new machine".to_owned() };
    loop {
        match admin.change_members(&change, note.clone()).await.map(|progress| progress.waiting) {
            Ok(None) => break,
            waiting => shared.history.note(Host::Admin, format_args!("waits for the change: {waiting:?}")),
        }
        sleep(PAUSE).await;
    }
    world.kill(Host::Node(old), false);
    shared.members.lock().replaced_at = Some(now());
    shared.history.record(Host::Admin, EventKind::Reached(situations::NODE_REPLACED));
}
