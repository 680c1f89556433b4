//! A watcher must not wait at a node that has fallen behind.

use futures_util::future::join_all;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::timeout;
use verdict_client::{WatchEvent, WatchQuery};

use super::{BOUND, World};
use crate::randomness::pick;

/// The follower still gets heartbeats, but no entries once it needs a snapshot. Each watcher begins at a random node.
pub(super) async fn the_replies_of_a_follower_are_lost(mut random: StdRng) {
    let world = World::start(&mut random, 3).await;
    let mut watches: Vec<_> = (0..6).map(|_| world.verdict.watch(WatchQuery::default())).collect();
    for watch in &mut watches {
        watch.next().await.expect("a node sends its first mark");
    }
    let leader = world.leader().await;
    world.cut(*pick(&mut random, &world.others(leader)), leader);
    for _ in 0..random.random_range(30..60) {
        world.commit_in_time("a follower was cut off").await;
    }
    let last = world.commit_in_time("a follower was cut off").await;
    let arrivals = watches.iter_mut().map(async |watch| {
        while !matches!(watch.next().await, Ok(WatchEvent::Transition(transition)) if transition.xid == last) {}
    });
    let arrived = timeout(BOUND, join_all(arrivals)).await;
    assert!(arrived.is_ok(), "a watcher has not heard of {last} for {BOUND:?}");
}
