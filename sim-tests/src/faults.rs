//! Injects the faults of the plan: each kind in a task of its own, once or again and again.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use verdict_raft_log::NodeId;

use crate::{
    folders,
    history::{EventKind, now},
    members,
    plan::{COMMON_OFFSETS_MS, Fault, Host, LARGE_OFFSETS_MS, Moment, Timing, Trigger},
    randomness::{pick, stream},
    situations,
    world::World,
    xa_database::SimDatabase,
};

/// If a moment has not come within this time, a fault strikes without it.
const MOMENT_TIMEOUT: Duration = Duration::from_millis(600);

/// The tasks that inject faults. Faults in progress when they are stopped are ended by [`heal_all`].
#[derive(Debug)]
pub struct Faults(Vec<JoinHandle<()>>);

impl Faults {
    #[must_use]
    pub fn start(world: &Arc<World>) -> Self {
        let plan = &world.shared.plan;
        let start = |(fault, timing): (&Fault, &Timing)| {
            let random = stream(plan.seed, &fault.stream_name());
            tokio::spawn(inject_as_planned(Arc::clone(world), *fault, *timing, random))
        };
        let mut tasks: Vec<_> =
            plan.faults.iter().filter(|(fault, _)| **fault != Fault::ChangeMembers).map(start).collect();
        if plan.faults.contains_key(&Fault::ChangeMembers) {
            drop(world.admin().spawn(members::replace_node(Arc::clone(world))));
        }
        tasks.push(tokio::spawn(restart_exited(Arc::clone(world))));
        tasks.push(tokio::spawn(kill_on_request(Arc::clone(world), stream(plan.seed, "doom"))));
        Self(tasks)
    }

    pub fn stop(self) {
        for task in self.0 {
            task.abort();
        }
    }
}

/// Restarts processes that exited by themselves, as a process supervisor would.
async fn restart_exited(world: Arc<World>) {
    loop {
        sleep(Duration::from_secs(2)).await;
        for host in world.hosts().collect::<Vec<_>>() {
            if world.has_exited(host) {
                world.restart(host);
            }
        }
    }
}

/// Kills the processes that [`Shared::request_kill`] names, and restarts them after a while.
///
/// [`Shared::request_kill`]: crate::shared::Shared::request_kill
async fn kill_on_request(world: Arc<World>, mut random: StdRng) {
    loop {
        world.shared.kill_requested.notified().await;
        for host in world.shared.take_kill_requests() {
            world.kill(host, random.random_bool(0.3) && matches!(host, Host::Node(_)));
            let (world, pause) = (Arc::clone(&world), draw_pause(&mut random, 2_000));
            drop(tokio::spawn(async move {
                sleep(pause).await;
                world.restart(host);
            }));
        }
    }
}

/// Reconnects all links, restarts all processes, and makes the network reliable. Only absent hosts stay as they are.
pub fn heal_all(world: &World) {
    world.shared.network.end_message_faults();
    world.shared.faults_over.store(true, Ordering::Relaxed);
    for node in world.shared.plan.all_nodes() {
        world.set_pace(Host::Node(node), world.shared.plan.sync);
    }
    world.shared.web.heal();
    world.shared.databases.values().for_each(SimDatabase::end_faults);
    let hosts: Vec<Host> = world.hosts().collect();
    for host in &hosts {
        for other in hosts.iter().chain([&Host::Admin]) {
            world.reconnect(*host, *other);
            world.reconnect(*other, *host);
        }
        world.resume(*host);
        world.restart(*host);
    }
    for disk in world.shared.disks.values() {
        disk.fail_syncs(0, 0);
        disk.set_room(None);
    }
}

async fn inject_as_planned(world: Arc<World>, fault: Fault, timing: Timing, mut random: StdRng) {
    match timing {
        Timing::Once(trigger) => {
            wait_for_trigger(&world, trigger).await;
            strike(&world, fault, &mut random).await;
        }
        Timing::Every(gap) => loop {
            let pause = gap.mul_f64(random.random_range(0.1..2.0));
            sleep(pause).await;
            strike(&world, fault, &mut random).await;
        },
    }
}

pub(crate) async fn wait_for_trigger(world: &World, Trigger { after, moment }: Trigger) {
    sleep(after.saturating_sub(now())).await;
    wait_for_moment(world, moment).await;
}

pub(crate) async fn wait_for_moment(world: &World, moment: Moment) {
    if timeout(MOMENT_TIMEOUT, world.shared.history.wait_for(moment)).await.is_ok() {
        world.shared.history.record(Host::Admin, EventKind::Reached(situations::STRUCK_AT_MOMENT));
    }
}

async fn strike(world: &Arc<World>, fault: Fault, random: &mut StdRng) {
    let lock = &world.shared.fault_lock;
    let _guard = match fault {
        Fault::PutBackFolder => (Some(lock.write().await), None),
        _ => (None, Some(lock.read().await)),
    };
    world.shared.history.record(Host::Admin, EventKind::FaultBegan(fault));
    inject(world, fault, random).await;
    world.shared.history.record(Host::Admin, EventKind::FaultEnded(fault));
}

/// Draws a node, more often than not the leader.
pub(crate) fn pick_node(world: &World, random: &mut StdRng) -> Host {
    let any = *pick(random, &world.shared.nodes());
    let leader = world.shared.leader().filter(|_| random.random_bool(0.6) || world.shared.plan.is_focused);
    Host::Node(leader.unwrap_or(any))
}

pub(crate) fn pick_host(world: &World, random: &mut StdRng, of: fn(&Host) -> bool) -> Host {
    let hosts: Vec<Host> = world.hosts().filter(of).collect();
    *pick(random, &hosts)
}

pub(crate) fn draw_pause(random: &mut StdRng, max_ms: u64) -> Duration {
    // Mostly short: a process that is back soon meets the messages and state that it left behind.
    let max = if random.random_bool(0.6) { max_ms / 8 } else { max_ms };
    Duration::from_millis(random.random_range(1..=max.max(1)))
}

async fn inject(world: &Arc<World>, fault: Fault, random: &mut StdRng) {
    match fault {
        Fault::KillNode => kill(world, vec![pick_node(world, random)], false, random).await,
        Fault::PowerLoss => kill(world, vec![pick_node(world, random)], true, random).await,
        Fault::PowerLossEverywhere => {
            kill(world, world.shared.nodes().into_iter().map(Host::Node).collect(), true, random).await
        }
        Fault::KillParticipant => {
            let participant = pick_host(world, random, |host| matches!(host, Host::Participant(_)));
            kill(world, vec![participant], false, random).await;
        }
        Fault::KillClient => {
            let client = pick_host(world, random, |host| matches!(host, Host::Client(_)));
            kill(world, vec![client], false, random).await;
        }
        Fault::KillAll => {
            let power = random.random_bool(0.5);
            kill(world, world.hosts().collect(), power, random).await;
        }
        Fault::Transfer => transfer(world, random),
        Fault::Isolate => {
            let node = pick_node(world, random);
            let others = world.hosts().filter(|host| *host != node);
            let links = others.flat_map(|other| [(node, other), (other, node)]).collect();
            cut(world, links, random).await;
        }
        Fault::CutOneWay | Fault::CutPair => {
            let node = pick_node(world, random);
            let other = pick_host(world, random, |_| true);
            if other == node {
                return;
            }
            let (from, to) = if random.random_bool(0.5) { (node, other) } else { (other, node) };
            let links = if fault == Fault::CutPair { vec![(from, to), (to, from)] } else { vec![(from, to)] };
            cut(world, links, random).await;
        }
        Fault::Pause => pause(world, pick_node(world, random), random).await,
        Fault::PauseOther => {
            let other = pick_host(world, random, |host| !matches!(host, Host::Node(_)));
            pause(world, other, random).await;
        }
        Fault::SlowSync => {
            let node = pick_node(world, random);
            let each = Duration::from_millis(random.random_range(20..=1_500));
            world.record_fault(node, format!("each sync takes {each:?}"));
            world.set_pace(node, each);
            sleep(draw_pause(random, 4_000)).await;
            world.record_fault(node, "syncs at normal speed again");
            world.set_pace(node, world.shared.plan.sync);
        }
        Fault::HalfConnect | Fault::HangDisk => {
            let (world, node) = (Arc::clone(world), pick_node(world, random));
            let (lasts, only_clients) =
                (Duration::from_millis(random.random_range(1_000..9_000)), random.random_bool(0.4));
            let is_focused = world.shared.plan.is_focused;
            let (lasts, only_clients) = if is_focused { (Duration::from_secs(9), true) } else { (lasts, only_clients) };
            if is_focused && fault == Fault::HangDisk {
                restart_with_longest_log(&world, node).await;
            }
            // In a task of its own, because the end of the faults does not end a sync that hangs.
            let long = tokio::spawn(async move {
                let leads = || world.shared.leader().map(Host::Node) == Some(node);
                let led = leads();
                let situation = if fault == Fault::HangDisk {
                    hang_disk(&world, node, lasts).await;
                    situations::HANGING_LEADER
                } else {
                    half_connect(&world, node, lasts, only_clients).await;
                    situations::HALF_CONNECTED_LEADER
                };
                if led && !leads() {
                    world.shared.history.record(node, EventKind::Reached(situation));
                }
            });
            drop(long.await);
        }
        Fault::KillAtVote => world.shared.kill_at_next_vote.store(true, Ordering::Relaxed),
        Fault::FailSync => {
            let Host::Node(node) = pick_node(world, random) else { return };
            world.record_fault(Host::Node(node), "a sync will fail");
            world.shared.disks[&node].fail_syncs(random.random_range(0..4), 1);
        }
        Fault::FullDisk => {
            let Host::Node(node) = pick_node(world, random) else { return };
            let room = random.random_range(0..64 << 10);
            world.record_fault(Host::Node(node), format!("has {room} bytes of disk space left"));
            world.shared.disks[&node].set_room(Some(room));
            sleep(draw_pause(random, 4_000)).await;
            world.record_fault(Host::Node(node), "has disk space again");
            world.shared.disks[&node].set_room(None);
        }
        Fault::ChangeMembers => unreachable!("the admin does that once"),
        Fault::BitFlip => {
            let (node, other) = (pick_node(world, random), &mut rand::SeedableRng::from_rng(random));
            futures_util::future::join(crate::tables::damage(world, node, other), flip(world, random)).await;
        }
        Fault::RemoveFolder => folders::remove(world, random).await,
        Fault::PutBackFolder => folders::put_back(world, random).await,
        Fault::AllClocksJump => {
            let offset_ms = *pick(random, &COMMON_OFFSETS_MS);
            world.shared.history.record(Host::Admin, EventKind::AllClocksSet { offset_ms });
            world.shared.common_jump_ms.store(offset_ms, Ordering::Relaxed);
        }
        Fault::ClockJump => {
            let by = *pick(random, &LARGE_OFFSETS_MS);
            world.record_fault(Host::Node(world.shared.plan.skewed_node), format!("sets its clock off by {by} ms"));
            world.shared.clock_jump_ms.store(by, Ordering::Relaxed);
        }
    }
}

async fn half_connect(world: &World, node: Host, lasts: Duration, only_clients: bool) {
    let is_cut =
        |host: &Host| if only_clients { matches!(host, Host::Client(_)) } else { !matches!(host, Host::Node(_)) };
    let others: Vec<Host> = world.hosts().chain([Host::Admin]).filter(is_cut).collect();
    world.record_fault(node, format!("is cut off from {others:?} for {lasts:?}"));
    let links = || others.iter().flat_map(|other| [(node, *other), (*other, node)]);
    links().for_each(|(from, to)| world.cut(from, to));
    sleep(lasts).await;
    links().for_each(|(from, to)| world.reconnect(from, to));
}

/// Restarts all nodes. The leader dies last, so it has entries that the others lack.
async fn restart_with_longest_log(world: &World, leader: Host) {
    let nodes = || world.shared.nodes().into_iter().map(Host::Node);
    nodes().filter(|node| *node != leader).for_each(|node| world.kill(node, false));
    sleep(Duration::from_millis(200)).await;
    world.kill(leader, false);
    nodes().for_each(|node| world.restart(node));
    sleep(Duration::from_millis(100)).await;
}

async fn hang_disk(world: &World, host: Host, lasts: Duration) {
    let until = now() + lasts;
    world.record_fault(host, format!("its disk hangs for {lasts:?}"));
    // It is not part of a majority.
    world.shared.timeline.set_cut(host, host, true);
    while now() < until && !world.shared.faults_over.load(Ordering::Relaxed) {
        world.set_pace(host, until - now());
        sleep(Duration::from_millis(50)).await;
    }
    world.set_pace(host, world.shared.plan.sync);
    sleep(until.saturating_sub(now())).await;
    world.shared.timeline.set_cut(host, host, false);
}

async fn pause(world: &World, host: Host, random: &mut StdRng) {
    world.record_fault(host, "is paused");
    world.pause(host);
    sleep(draw_pause(random, 3_000)).await;
    world.resume(host);
    world.record_fault(host, "is resumed");
}

async fn kill(world: &World, hosts: Vec<Host>, power: bool, random: &mut StdRng) {
    for host in &hosts {
        world.kill(*host, power && matches!(host, Host::Node(_)));
    }
    sleep(draw_pause(random, 3_000)).await;
    for host in hosts {
        world.restart(host);
        if random.random_bool(0.3) {
            sleep(draw_pause(random, 500)).await;
        }
    }
}

/// Flips a bit of the log or of a snapshot, which other nodes can replace. There is no second copy of a ballot: a node
/// with a damaged one does not start.
async fn flip(world: &World, random: &mut StdRng) {
    let node = *pick(random, &world.shared.nodes());
    if !folders::mark_damaged(world, node) {
        return;
    }
    world.kill(Host::Node(node), false);
    let disk = &world.shared.disks[&node];
    // Tables are most of the files.
    let with_tables = random.random_bool(0.3);
    let files: Vec<(String, u64)> = disk
        .sizes()
        .into_iter()
        .filter(|(name, _)| with_tables || !crate::tables::is_table(name))
        .filter(|(name, size)| {
            *size > 0 && (name.ends_with(".seg") || name.ends_with(".sec") || name.ends_with(".manifest"))
        })
        .collect();
    if !files.is_empty() {
        let (name, size) = pick(random, &files);
        // Most records of a log file are in its first part.
        let reach = if random.random_bool(0.7) { (*size).min(8 << 10) } else { *size };
        let bit = random.random_range(0..reach * 8);
        let flipped = disk.flip_bit(name, bit).is_ok();
        world.record_fault(Host::Node(node), format!("bit {bit} of {name} flips: {flipped}"));
    }
    sleep(draw_pause(random, 1_000)).await;
    world.restart(Host::Node(node));
}

async fn cut(world: &World, links: Vec<(Host, Host)>, random: &mut StdRng) {
    let named: Vec<String> = links.iter().map(|(from, to)| format!("{from}>{to}")).collect();
    world.record_fault(Host::Admin, format!("cuts {}", named.join(" ")));
    for (from, to) in &links {
        world.cut(*from, *to);
    }
    sleep(draw_pause(random, 4_000)).await;
    world.record_fault(Host::Admin, format!("reconnects {}", named.join(" ")));
    for (from, to) in &links {
        world.reconnect(*from, *to);
    }
}

fn transfer(world: &World, random: &mut StdRng) {
    let to = random.random_bool(0.7).then(|| NodeId(*pick(random, &world.shared.nodes())));
    world.record_fault(Host::Admin, format!("asks the leader to transfer leadership to {to:?}"));
    let shared = Arc::clone(&world.shared);
    drop(world.admin().spawn(async move {
        let verdict = shared.verdict(Host::Admin).with_deadline(Duration::from_secs(2));
        let answer = match verdict.transfer_leader(to.map(|node| node.0)).await {
            Ok(leader) => format!("node {leader} leads"),
            Err(error) => error.to_string(),
        };
        shared.history.record(Host::Admin, EventKind::Fault(format!("leadership transfer: {answer}")));
    }));
}
