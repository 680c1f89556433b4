//! Injects the faults that stay, and kills the leader again meanwhile.

use std::{sync::Arc, time::Duration};

use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};

use crate::{
    faults::{draw_pause, pick_host, pick_node, wait_for_moment, wait_for_trigger},
    history::EventKind,
    plan::{Absence, Host, Moment},
    randomness::stream,
    shared::Shared,
    situations,
    world::World,
};

const POLL: Duration = Duration::from_millis(20);
/// How long the next death waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns after the last death of a leader. The absent hosts stay away.
pub(crate) async fn inject(world: Arc<World>) {
    let Some(outage) = &world.shared.plan.outage else { return };
    let random = &mut stream(world.shared.plan.seed, "absences");
    wait_for_trigger(&world, outage.begins).await;
    while !has_whole_members(&world.shared) {
        sleep(POLL).await;
    }
    for absence in &outage.absences {
        if has_room(&world.shared) {
            let node = pick_present_node(&world, random);
            if world.shared.leader().map(Host::Node) == Some(node) {
                world.shared.history.record(node, EventKind::Reached(situations::LEADER_ABSENT));
            }
            world.take_away(node, *absence);
        }
    }
    if outage.loses_participant {
        world.take_away(pick_host(&world, random, |host| matches!(host, Host::Participant(_))), Absence::Dead);
    }
    for moment in &outage.leader_deaths {
        kill_leader(&world, *moment, random).await;
    }
}

/// A node that has not joined yet, has lost data, or is being replaced would be a further faulty one.
fn has_whole_members(shared: &Shared) -> bool {
    let is_folder_replaced = shared.fault_lock.try_read().is_err();
    !is_folder_replaced
        && shared.damaged_node.lock().is_none()
        && !shared.members.lock().is_changing()
        && shared.nodes().into_iter().all(|node| shared.log_observer.has_joined(node))
}

/// Whether a majority is left without one more node.
fn has_room(shared: &Shared) -> bool {
    let nodes = shared.nodes();
    let present = nodes.iter().filter(|node| !shared.is_absent(Host::Node(**node))).count();
    (present - 1) * 2 > nodes.len()
}

fn pick_present_node(world: &World, random: &mut StdRng) -> Host {
    let mut drawn = std::iter::repeat_with(|| pick_node(world, random));
    drawn.find(|node| !world.shared.is_absent(*node)).expect("the draws never end")
}

async fn kill_leader(world: &World, moment: Moment, random: &mut StdRng) {
    let shared = &world.shared;
    let present_leader = || shared.leader().map(Host::Node).filter(|leader| !shared.is_absent(*leader));
    let elected = async {
        while present_leader().is_none() {
            shared.history.wait_for(Moment::LeaderElected).await;
        }
    };
    let is_new = present_leader().is_none() && timeout(LEADER_TIMEOUT, elected).await.is_ok();
    if !(is_new && moment == Moment::LeaderElected) {
        wait_for_moment(world, moment).await;
    }
    let Some(leader) = present_leader() else { return };
    shared.history.record(leader, EventKind::Reached(situations::LEADER_DIED_AGAIN));
    if has_room(shared) {
        return world.take_away(leader, Absence::Dead);
    }
    world.kill(leader, random.random_bool(0.5));
    sleep(draw_pause(random, 1_000)).await;
    world.restart(leader);
}
