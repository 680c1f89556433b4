//! Transactions that lock the same rows in two databases: a random load, and then each known trap.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    time::Duration,
};

use futures_util::future::{join, join_all};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{ClusterSettings, OperatorNote, Outcome, Voted, Xid};

use super::{World, name, row_locks::RowLocks};
use crate::history::now;

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(5);
const DATABASES: [&str; 2] = ["bank", "shop"];

pub(super) async fn run(mut random: StdRng) {
    let world = World::start(&mut random).await;
    for database in DATABASES {
        world.locks(database).latency = Duration::from_millis(random.random_range(0..30));
    }
    world.transfer_both_ways(&mut random).await;
    world.locks("bank").latency = TICK * 20;
    world.locks("shop").latency = TICK * 2;
    world.waits_that_take_turns_are_no_cycle().await;
    world.a_stale_view_proves_no_cycle().await;
    world.a_late_cancel_misses_the_next_user().await;
    world.a_commit_without_the_log_is_not_reported_aborted().await;
    world.a_timeout_frees_the_locks_of_a_frozen_application().await;
    world.the_waits_of_two_tenants_are_not_merged().await;
    assert!(DATABASES.iter().all(|it| world.locks(it).wrong_hits == 0), "a cancel has hit a connection's next user");
}

async fn wait_until(what: &str, within: Duration, condition: impl Fn() -> bool) {
    let deadline = now() + within;
    while !condition() {
        assert!(now() < deadline, "not within {within:?}: {what}");
        sleep(TICK).await;
    }
}

impl World {
    fn locks(&self, database: &str) -> MappedMutexGuard<'_, RowLocks> {
        MutexGuard::map(self.databases[database].lock(), |state| &mut state.locks)
    }

    fn end_sessions(&self, id: u64) {
        for database in DATABASES {
            self.locks(database).end(id);
        }
    }

    /// The members of the cycle that a transaction is in at this moment.
    fn cycle_of(&self, xid: Xid) -> Option<BTreeSet<Xid>> {
        let waits: BTreeMap<Xid, Xid> = DATABASES.iter().flat_map(|it| self.locks(it).waits()).collect();
        let awaited: BTreeSet<_> =
            iter::successors(waits.get(&xid), |it| waits.get(*it)).take(waits.len()).copied().collect();
        awaited.contains(&xid).then_some(awaited)
    }

    async fn is_aborted(&self, xid: Xid) -> bool {
        self.verdict
            .get(xid)
            .await
            .expect("the leader answers")
            .decision
            .is_some_and(|it| it.outcome == Outcome::Aborted)
    }

    async fn transfer_both_ways(&self, random: &mut StdRng) {
        let restarts = random.random_bool(0.5);
        let (bound, victims) = (SECOND * if restarts { 6 } else { 2 }, &Mutex::new(0));
        let client = |(id, mut random): (u64, StdRng)| async move {
            while *victims.lock() < 5 {
                let has_committed = self.transfer(id, bound, &mut random).await;
                *victims.lock() += u32::from(!has_committed);
            }
        };
        let clients: Vec<_> = (1..=6).map(|id| (id, StdRng::from_rng(random))).map(client).collect();
        let faults = async {
            if restarts {
                sleep(Duration::from_millis(random.random_range(0..1_500))).await;
                self.restart_nodes(random).await;
            }
        };
        join(join_all(clients), faults).await;
    }

    /// The application ignores a failed statement, and asks to commit the rest.
    async fn transfer(&self, id: u64, bound: Duration, random: &mut StdRng) -> bool {
        let mut transaction = self.verdict.without_holds().transaction();
        let (xid, first) = (transaction.xid(), usize::from(random.random_bool(0.5)));
        let (mut is_whole, mut may_lose) = (true, false);
        for database in [DATABASES[first], DATABASES[1 - first]] {
            let (row, mut cycle, mut since) = (random.random_range(0..3), None, now());
            self.locks(database).request(id, xid, row);
            while self.locks(database).ahead_of(id).is_some() {
                if cycle.is_none() || cycle != self.cycle_of(xid) {
                    (cycle, since) = (self.cycle_of(xid), now());
                }
                may_lose |= cycle.as_ref().and_then(BTreeSet::last) == Some(&xid);
                assert!(now() - since < bound, "a cycle has lasted for {bound:?}");
                sleep(TICK).await;
            }
            is_whole &= self.locks(database).holds(id, row);
            sleep(TICK * random.random_range(0..10)).await;
        }
        let branch = transaction.add(name("bank"), "".into()).expect("the branch is valid");
        transaction.set_vote(branch.number, Voted::READ_ONLY).expect("it was added");
        let has_committed = transaction.commit().await.expect("the cluster decides").outcome == Outcome::Committed;
        self.end_sessions(id);
        assert!(is_whole || !has_committed, "{xid} has committed without a cancelled statement");
        assert!(has_committed || may_lose, "{xid} has lost, and was not the youngest of a cycle");
        has_committed
    }

    /// Connection 1 has the older transaction, which holds a row in `bank`. Connection 2 holds one in `shop`.
    async fn begin_pair(&self) -> (Xid, Xid) {
        (1..=2).for_each(|id| self.end_sessions(id));
        let older = self.verdict.new_xid();
        sleep(SECOND).await;
        let younger = self.verdict.new_xid();
        self.locks("bank").request(1, older, 0);
        self.locks("shop").request(2, younger, 0);
        (older, younger)
    }

    /// Returns the victim. The cycle forms between two rounds of readings.
    async fn begin_cycle(&self) -> Xid {
        let (older, younger) = self.begin_pair().await;
        self.wait_for_reading("bank").await;
        self.locks("shop").request(1, older, 0);
        self.locks("bank").request(2, younger, 0);
        younger
    }

    async fn wait_for_reading(&self, database: &str) {
        let before = self.locks(database).readings;
        wait_until("the leader reads", SECOND * 3, || self.locks(database).readings > before).await;
    }

    async fn waits_that_take_turns_are_no_cycle(&self) {
        let (older, younger) = self.begin_pair().await;
        for (database, id, xid) in [("shop", 1, older), ("bank", 2, younger)].repeat(4) {
            self.locks(database).request(id, xid, 0);
            self.wait_for_reading(database).await;
            self.locks(database).fail_statement(id);
        }
        assert!(!self.is_aborted(younger).await, "a cycle that never existed has a victim");
    }

    async fn a_stale_view_proves_no_cycle(&self) {
        let (older, younger) = self.begin_pair().await;
        {
            let mut shop = self.locks("shop");
            shop.request(1, older, 0);
            shop.stale = Some(shop.view());
            shop.fail_statement(1);
        }
        self.locks("bank").request(2, younger, 0);
        sleep(SECOND * 3).await;
        assert!(!self.is_aborted(younger).await, "a wait that had ended has a victim");
        self.locks("shop").stale = None;
    }

    async fn a_late_cancel_misses_the_next_user(&self) {
        let victim = self.begin_cycle().await;
        let before = self.locks("bank").cancels_sent;
        wait_until("a cancel is sent", SECOND * 3, || self.locks("bank").cancels_sent > before).await;
        self.end_sessions(2);
        _ = self.verdict.resume(victim).rollback("its lock timeout has passed").await.expect("the leader answers");
        self.locks("bank").request(2, self.verdict.new_xid(), 0);
        sleep(SECOND / 2).await;
    }

    /// As Java's only writer does. The other transaction gives up just after the second reading.
    async fn a_commit_without_the_log_is_not_reported_aborted(&self) {
        let victim = self.begin_cycle().await;
        self.wait_for_reading("bank").await;
        self.wait_for_reading("bank").await;
        self.end_sessions(1);
        let commits = !self.is_aborted(victim).await;
        self.end_sessions(2);
        sleep(SECOND).await;
        assert_ne!(commits, self.is_aborted(victim).await, "a transaction is reported ABORTED after it has committed");
    }

    async fn a_timeout_frees_the_locks_of_a_frozen_application(&self) {
        let xid = self.verdict.without_holds().begin(SECOND * 2).await.expect("the leader answers").xid();
        self.locks("shop").request(3, xid, 1);
        sleep(SECOND * 19 / 10).await;
        assert!(self.locks("shop").holds(3, 1), "a session was ended before its timeout");
        wait_until("the locks are free", SECOND * 3, || !self.locks("shop").holds(3, 1)).await;
    }

    async fn the_waits_of_two_tenants_are_not_merged(&self) {
        let version = self.verdict.settings().await.expect("the leader answers").version;
        let toml = DATABASES.map(|it| format!("[tenants.{it}]\nclients = ['{it}']\nresources = ['{it}']\n")).concat();
        let note = OperatorNote { who: "admin".to_owned(), why: "a test".to_owned() };
        self.verdict
            .change_settings(ClusterSettings { version, toml }, note, false)
            .await
            .expect("the settings are valid");
        let younger = self.begin_cycle().await;
        sleep(SECOND * 3).await;
        assert!(!self.is_aborted(younger).await, "a name in another tenant's database has made a victim");
    }
}
