//! Links of little bandwidth carry large entries and snapshots. Nothing but their bytes may hold the cluster up.

use std::time::Duration;

use madsim::net::NetSim;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_raft_log::NodeId;

use super::{BOUND, World, links::Line};
use crate::{history::now, randomness::pick};

/// A piece and its reply take turns, so a distant link is mostly idle. Two followers also share the leader's line.
const SLOWDOWN: u32 = 12;
const MEGABYTE: usize = 1_000_000;
const PAYLOAD_BYTES: usize = 30_000;
/// More entries than a node keeps in its log.
const PURGED_AFTER: usize = 60;

/// The links of a run.
#[derive(Clone, Copy, Debug)]
struct Weather {
    bytes_a_second: u64,
    round_trip: Duration,
    loss: f64,
    /// How long the large data of the run fills a line. No deadline of a single message is that long.
    line_time: Duration,
}

impl Weather {
    fn draw(random: &mut StdRng, bytes: usize) -> Self {
        let line_ms = random.random_range(1_200..3_000);
        Self {
            bytes_a_second: bytes as u64 * 1_000 / line_ms,
            round_trip: Duration::from_millis(*pick(random, &[0, 0, 20, 80])),
            loss: *pick(random, &[0.0, 0.0, 0.005, 0.02]),
            line_time: Duration::from_millis(line_ms),
        }
    }

    fn bound(self) -> Duration {
        BOUND + self.line_time * SLOWDOWN
    }

    fn narrow(self, world: &World, node: u64) {
        world.network.lines.lock().insert(NodeId(node), Line::new(self.bytes_a_second, self.loss));
    }
}

/// All later entries wait behind it, so the whole cluster depends on its arrival.
pub(super) async fn a_large_entry_crosses_narrow_links(mut random: StdRng) {
    let count = *pick(&mut random, &[3, 3, 3, 5]);
    let world = World::start(&mut random, count).await;
    let bytes = random.random_range(300_000..MEGABYTE);
    let mut weather = Weather::draw(&mut random, bytes);
    // Four followers share the leader's line.
    weather.bytes_a_second *= count / 2;
    (1..=count).for_each(|node| weather.narrow(&world, node));
    let one_way = weather.round_trip / 2;
    NetSim::current().update_config(|it| it.send_latency = one_way..one_way + Duration::from_millis(5));
    let (leader, term) = (world.leader().await, world.term().await);

    let death = random.random_bool(0.2).then(|| weather.line_time.mul_f64(random.random()));
    let dies = async {
        if let Some(after) = death {
            sleep(after).await;
            world.nodes[&leader].kill();
        }
    };
    let (started, ()) = tokio::join!(timeout(weather.bound(), world.start_saga(bytes)), dies);
    assert!(started.is_ok(), "an entry of {bytes} bytes was not committed with {weather:?}");
    if death.is_none() && weather.loss == 0.0 {
        assert_eq!(world.term().await, term, "heartbeats have waited behind the entry, with {weather:?}");
    }
    timeout(weather.bound(), world.commit()).await.expect("small work goes on");
}

/// It is under way for about 40 seconds. A second copy of it would hold the cluster up for as long again.
pub(super) async fn a_very_slow_entry_is_sent_once(mut random: StdRng) {
    let world = World::start(&mut random, 3).await;
    let line_time = Duration::from_secs(random.random_range(18..23));
    let weather = Weather {
        bytes_a_second: MEGABYTE as u64 / line_time.as_secs(),
        round_trip: Duration::ZERO,
        loss: 0.0,
        line_time,
    };
    (1..=3).for_each(|node| weather.narrow(&world, node));
    let started = timeout(line_time * 4, world.start_saga(MEGABYTE)).await;
    assert!(started.is_ok(), "the entry was not committed with {weather:?}");
    world.commit_in_time(&format!("the entry had arrived, with {weather:?}")).await;
}

/// It gets entries, or a snapshot, or copies both into an empty folder. The others go on taking snapshots meanwhile.
pub(super) async fn a_follower_catches_up_over_a_narrow_link(mut random: StdRng) {
    let world = World::start(&mut random, 3).await;
    let leader = world.leader().await;
    let [late, other] = world.others(leader)[..] else { unreachable!("there are three") };
    world.nodes[&late].kill();
    let open = random.random_range(15..30);
    for _ in 0..open {
        world.start_saga(PAYLOAD_BYTES).await;
    }
    for _ in 0..*pick(&mut random, &[0, PURGED_AFTER]) {
        world.commit_at(&["seats"]).await;
    }
    let weather = Weather::draw(&mut random, open * PAYLOAD_BYTES);
    weather.narrow(&world, late);
    world.network.lags.lock().insert(NodeId(late), weather.round_trip);
    if random.random_bool(0.3) {
        world.nodes[&late].lose_folder();
    }
    world.nodes[&late].restart();

    let began = now();
    loop {
        let end = world.verdict.cluster_status().await.expect("a node answers").last_index;
        for _ in 0..10 {
            timeout(BOUND, world.commit_at(&["seats"])).await.expect("the other two commit meanwhile");
            sleep(Duration::from_millis(30)).await;
        }
        let status = world.verdict.cluster_status().await.expect("a node answers");
        if status.nodes.iter().any(|node| node.node == late && node.matched_index >= end) {
            break;
        }
        assert!(now() - began < weather.bound(), "node {late} has not caught up under load, with {weather:?}");
    }
    // These logs keep only four entries, so one lost message under load can make a further snapshot necessary.
    let load_ended = now();
    while weather.loss > 0.0 && !has_whole_log(&world, late).await {
        assert!(now() - load_ended < weather.bound(), "node {late} has not got the whole log, with {weather:?}");
        sleep(Duration::from_millis(100)).await;
    }
    world.nodes[&other].kill();
    world.commit_in_time("the follower had caught up").await;
}

async fn has_whole_log(world: &World, follower: u64) -> bool {
    let status = world.verdict.cluster_status().await.expect("a node answers");
    status.nodes.iter().any(|node| node.node == follower && node.matched_index >= status.last_index)
}
