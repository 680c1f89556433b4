//! The events, and what the cluster has to report after each.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::{sleep, timeout};
use verdict_client::{BranchId, Outcome, State, Xid, wire::FORMER_SERVER};
use verdict_engine::Options;
use verdict_proto::v1::lost_branch::State::{Lost, Unclear};

use super::{World, application::Application, listed, server::Server};
use crate::{history::now, randomness::pick};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Switchover,
    Failover,
    /// The history of all nodes has dropped the lost commits.
    FailoverWithoutHistory,
    /// The promoted server crashes before the nodes find it, so the end of its last recovery is not the fork.
    FailoverAndCrash,
    /// Another copy of the last server's predecessor takes the same timeline.
    SecondPromotion,
    /// An older copy starts without a new timeline.
    Snapshot,
    /// The former server keeps running, and so do the connections to it.
    Split,
    /// The nodes reach that server again.
    Return,
}

struct Story {
    world: World,
    applications: [Application; 3],
    has_positions: bool,
    /// The server before the present one, and the length of its log that the present one has.
    former: Option<(Server, usize)>,
    /// Those that an admin has seen.
    halves: BTreeSet<Xid>,
}

pub(super) async fn servers_change_under_load(mut random: StdRng) {
    let world = World::start(&mut random, |_| {}).await;
    let has_positions = random.random_bool(0.8);
    let application = || Application::new(&world.verdict, !has_positions, &world.for_applications, &world.shop);
    let applications = std::array::from_fn(|_| application());
    let mut story = Story { world, applications, has_positions, former: None, halves: BTreeSet::new() };
    let mut chapters: [&[Event]; 5] = [
        &[Event::Switchover],
        &[Event::Failover, Event::SecondPromotion],
        &[Event::FailoverWithoutHistory],
        &[Event::FailoverAndCrash],
        // Without positions, it is noticed only if it is older than the last mark of the leader.
        if has_positions { &[Event::Snapshot] } else { &[] },
    ];
    chapters.shuffle(&mut random);
    for event in chapters.concat().into_iter().chain([Event::Split, Event::Return]) {
        story.play(event, &mut random).await;
    }
}

impl Story {
    async fn play(&mut self, event: Event, random: &mut StdRng) {
        let (ends_at, reached_at) = (Mutex::new(None), Mutex::new(None));
        let left = self.world.bank();
        let work = async |application: &Application| {
            while ends_at.lock().is_none_or(|at| now() < at) {
                let is_late = reached_at.lock().is_some_and(|at| now() > at + SECOND * 2);
                let (server, Some(decision)) = application.transfer().await else { continue };
                let is_refused = decision.reason.is_some_and(|reason| reason.source_code == FORMER_SERVER);
                let is_left = Arc::ptr_eq(&server, &left);
                assert!(!is_refused || is_left || event == Event::Return, "a vote of the new server is refused");
                assert!(!is_late || !is_left || event != Event::Split, "an application still uses the former server");
                let is_commit = decision.outcome == Outcome::Committed;
                assert!(!is_commit || is_left || event != Event::Return, "the cluster has returned without an admin");
            }
        };
        let change = async {
            let former = self.change_server(event, random).await;
            *reached_at.lock() = Some(now());
            *ends_at.lock() = Some(now() + if event == Event::Split { SECOND * 3 } else { SECOND });
            former
        };
        let (_, former) = join(join_all(self.applications.iter().map(work)), change).await;
        self.former = Some(former);
        if event == Event::Return {
            sleep(SECOND * 11).await;
            self.world.confirm().await;
            let (_, decision) = self.applications[0].transfer().await;
            assert_eq!(decision.map(|it| it.outcome), Some(Outcome::Committed), "a confirmed server is refused");
        }
        sleep(SECOND * 3).await;
        self.check(event).await;
    }

    /// Returns when the nodes reach the new server.
    async fn change_server(&self, event: Event, random: &mut StdRng) -> (Server, usize) {
        let (world, left) = (&self.world, self.world.bank());
        sleep(Duration::from_millis(random.random_range(300..1_500))).await;
        let replicated = left.lock().log_length();
        sleep(Duration::from_millis(random.random_range(100..1_500))).await;
        let (next, length) = {
            let left = &mut *left.lock();
            left.is_down = event != Event::Split;
            let length = if event == Event::Switchover { left.log_length() } else { replicated };
            let next = match (event, &self.former) {
                (Event::Return, Some((former, _))) => Arc::clone(former),
                (Event::SecondPromotion, Some((former, forked))) => {
                    let mut former = former.lock();
                    // Then the copy has used all numbers and positions of the server that it replaces.
                    former.do_other_work(*pick(random, &[0, 5_000]));
                    former.copy(*pick(random, &[*forked, former.log_length()]), Some(left.timeline))
                }
                (Event::Snapshot, _) => left.copy(length, None),
                _ => left.copy(length, Some(left.timeline + 1)),
            };
            (next, length)
        };
        next.lock().do_other_work(*pick(random, &[0, 300, 300]));
        let next = if event == Event::FailoverAndCrash {
            let state = next.lock();
            state.copy(state.log_length(), None)
        } else {
            next
        };
        if event == Event::FailoverWithoutHistory {
            world.nodes.iter().for_each(|(.., history)| history.drop_rows());
        }
        *world.for_applications.lock() = Arc::clone(&next);
        sleep(Duration::from_millis(random.random_range(1..1_000))).await;
        *world.for_nodes.lock() = next;
        if ![Event::Split, Event::Return].contains(&event) && random.random_bool(0.4) {
            // Before the review, or in the middle of it.
            sleep(Duration::from_millis(random.random_range(0..600))).await;
            world.restart_leader(random).await;
        }
        (left, length)
    }

    async fn check(&mut self, event: Event) {
        let (halves, losses) = (self.world.halves(), self.world.losses().await);
        let (lost, unclear) = (listed(&losses, Lost), listed(&losses, Unclear));
        let periods: Vec<_> = losses.databases.iter().flat_map(|it| &it.periods).collect();
        let is_in_period = |xid: &Xid| {
            // A period has the times at which transactions have ended.
            let began_ms = xid.created_at().as_millis();
            periods.iter().any(|period| period.first_ms <= began_ms + 3_000 && began_ms <= period.last_ms)
        };
        let is_reported =
            |xid: &&Xid| [&lost, &unclear, &self.halves].iter().any(|it| it.contains(xid)) || is_in_period(xid);
        assert_eq!(halves.iter().find(|xid| !is_reported(xid)), None, "{event:?}: a half transaction is not listed");
        assert_eq!(lost.difference(&halves).next(), None, "{event:?}: a whole transaction is listed as lost");
        if self.has_positions && [Event::Switchover, Event::Failover, Event::Split].contains(&event) {
            assert_eq!((unclear.len(), periods.len()), (0, 0), "{event:?}: something is unclear: {losses:?}");
        }
        if losses.databases.is_empty() {
            sleep(SECOND * 10).await;
            assert_eq!(self.world.awaited_identity().await, None, "{event:?}: an admin is asked, and nothing is lost");
        } else {
            self.world.confirm().await;
            assert_eq!(self.world.losses().await.databases, [], "{event:?}: the losses stay after their confirmation");
        }
        self.halves.extend(halves);
    }
}

/// The backup has a prepared branch of a commit that has expired. It may have another one, whose commit has left no trace in
/// the history, or was made without the cluster.
pub(super) async fn a_restore_brings_back_branches(mut random: StdRng) {
    let shorten = |options: &mut Options| {
        let Options { rules, timeouts, .. } = options;
        (rules.retention_ms, rules.max_lifetime_ms, rules.bucket_ms) = (3_000, 20_000, 1_000);
        (timeouts.max_vote_ms, timeouts.transaction_ms, timeouts.grace_ms) = (10_000, 10_000, 15_000);
    };
    let world = World::start(&mut random, shorten).await;
    let bank = world.bank();
    Application::new(&world.verdict, false, &world.for_applications, &world.shop).transfer().await;
    let committed = *bank.lock().committed.first().expect("the transfer has committed");
    let expiry = async {
        while !world.verdict.get(committed.xid).await.is_ok_and(|status| status.state == State::Expired) {
            sleep(SECOND * 5).await;
        }
    };
    timeout(SECOND * 300, expiry).await.expect("the transfer expires");

    // The log ends with the transfer's commit.
    let (length, timeline) = (bank.lock().log_length() - 1, *pick(&mut random, &[Some(2), None]));
    let restored = bank.lock().copy(length, timeline);
    let forgotten = Xid::new(committed.xid.created_at(), 0, 1);
    let waiting = BranchId { xid: *pick(&mut random, &[forgotten, world.verdict.new_xid().marked()]), number: 1 };
    if timeline.is_some() {
        restored.lock().prepare(waiting, true);
    }
    *world.for_nodes.lock() = Arc::clone(&restored);
    if random.random_bool(0.5) {
        sleep(Duration::from_millis(random.random_range(0..600))).await;
        world.restart_leader(&mut random).await;
    }
    sleep(SECOND * 13).await;
    assert!(restored.lock().committed.contains(&committed), "a commit in the history was rolled back");
    if timeline.is_some() {
        assert!(restored.lock().prepared.keys().eq([&waiting]), "a branch was rolled back before an admin saw it");
        world.confirm().await;
        sleep(SECOND * 5).await;
    }
    let losses = world.losses().await;
    assert_eq!((world.halves(), world.awaited_identity().await), (BTreeSet::new(), None), "{timeline:?}: {losses:?}");
}
