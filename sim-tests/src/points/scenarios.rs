//! The two scripts: one for safety amid faults, and one for what applications notice without faults.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use madsim::runtime::Handle;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::sleep;
use verdict_raft_log::NodeId;

use super::{LIMIT, World, load::Work};
use crate::script_nodes::connect;

const USUAL_WORK: [Work; 4] = [Work::Transfer, Work::Transfer, Work::WithParticipant, Work::WithLastResource];
/// More than a commit takes without a pause.
const COMMIT_TIME: Duration = Duration::from_millis(450);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    SlowCaller,
    LeaderRestarts,
    /// It still reaches the caller and the databases.
    LeaderIsCutOff,
    /// A copy of the first call arrives after another command's point.
    LateCopy,
    /// The last resource has committed, and its reply is late.
    SlowLastResource,
    DeadApplication,
}

pub(super) async fn valid_points_agree(mut random: StdRng) {
    use Fault::{DeadApplication, LateCopy, LeaderIsCutOff, LeaderRestarts, SlowCaller, SlowLastResource};
    let world = World::start(&mut random).await;
    for work in USUAL_WORK {
        world.start_application(work, &mut random);
    }
    let mut faults = [SlowCaller, LeaderRestarts, LeaderIsCutOff, LateCopy, SlowLastResource, DeadApplication];
    faults.shuffle(&mut random);
    for fault in faults {
        attempt_with(fault, &world, &mut random).await;
        let mut obstacles = Vec::new();
        while let Err(obstacle) = world.take_point(random.random(), pause_for(0..60, &mut random)).await {
            obstacles.push(obstacle);
            assert!(obstacles.len() < 10, "there is no point after {fault:?}: {obstacles:?}");
            sleep(LIMIT).await;
        }
    }
}

fn pause_for(millis: std::ops::Range<u64>, random: &mut StdRng) -> impl Future<Output = ()> + use<> {
    let duration = Duration::from_millis(random.random_range(millis));
    async move { sleep(duration).await }
}

/// The point may be valid or not.
async fn attempt_with(fault: Fault, world: &Arc<World>, random: &mut StdRng) {
    let leader = world.admin.cluster_status().await.ok().and_then(|status| status.leader).unwrap_or(1);
    let others = || (1..=3).filter(move |node| *node != leader);
    match fault {
        Fault::SlowLastResource => world.mainframe.hold("reply"),
        Fault::DeadApplication => {
            let (world, mut random) = (Arc::clone(world), StdRng::from_rng(random));
            let verdict = connect(1..=3, random.random(), 0);
            drop(tokio::spawn(async move { drop(world.commit(&verdict, Work::HalfSettled, &mut random).await) }));
        }
        _ => {}
    }
    pause_for(100..400, random).await;
    let id = random.random();
    let meanwhile = async {
        match fault {
            Fault::SlowCaller => pause_for(800..1_300, random).await,
            Fault::LeaderRestarts => {
                let (machine, disk) = &world.nodes[usize::try_from(leader - 1).expect("there are three")];
                Handle::current().kill(machine.id());
                disk.crash(random);
                Handle::current().restart(machine.id());
                pause_for(0..1_500, random).await;
            }
            Fault::LeaderIsCutOff => {
                let pairs = others().flat_map(|other| [(leader, other), (other, leader)]);
                world.network.cuts.lock().extend(pairs.map(|(from, to)| (NodeId(from), NodeId(to))));
                pause_for(500..900, random).await;
                drop(world.commit(&connect(others(), random.random(), 0), Work::Transfer, random).await);
            }
            Fault::LateCopy => {
                sleep(LIMIT + COMMIT_TIME).await;
                drop(world.take_point(random.random(), async {}).await);
                pause_for(0..200, random).await;
                drop(world.pause(id).await);
            }
            Fault::SlowLastResource | Fault::DeadApplication => {}
        }
    };
    drop(world.take_point(id, meanwhile).await);
    world.mainframe.release("reply");
    world.network.cuts.lock().clear();
}

pub(super) async fn pauses_only_delay(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let mut paused = USUAL_WORK.map(|work| world.start_application(work, &mut random)).to_vec();
    let elsewhere = world.start_application(Work::Elsewhere, &mut random);
    for _ in 0..12 {
        pause_for(50..300, &mut random).await;
        let taken = world.take_point(random.random(), pause_for(0..100, &mut random)).await;
        taken.expect("without faults the first attempt succeeds");
    }

    // The command dies. Neither a copy of its call nor a second command prolongs the pause.
    let [id, other] = random.random();
    world.pause(id).await.expect("nothing prevents it");
    sleep(LIMIT * 2 / 3).await;
    drop(join(world.pause(id), world.pause(other)).await);
    sleep(LIMIT * 2).await;

    paused.push(world.start_application(Work::Hurried, &mut random));
    drop(world.pause(random.random()).await);
    sleep(LIMIT).await;
    let before: Vec<usize> = paused.iter().map(|seen| seen.lock().commits).collect();
    sleep(LIMIT).await;
    for (seen, before) in paused.iter().map(|seen| seen.lock().clone()).zip(before) {
        assert!(seen.commits > before && seen.failures.is_empty() && seen.longest < LIMIT + COMMIT_TIME, "{seen:?}");
    }
    let seen = elsewhere.lock().clone();
    assert!(seen.commits > 0 && seen.failures.is_empty() && seen.longest < COMMIT_TIME, "another database: {seen:?}");
}
