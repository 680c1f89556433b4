//! What web applications meet: names of pods, other roles, tenants, keys, and clients that go away.

use std::{
    future::poll_fn,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{sync::Barrier, time::Instant};
use verdict_client::{AtomicError, Outcome, ReasonCode, Retries, Verdict};
use verdict_testkit::postgres::{APP, PostgresServer};

use super::{Bank, a_cycle_has_one_victim, in_time, reason_of};
use crate::support::{Cluster, STEADY_LEADER, database_tables};

const POD: &str = "payments-7d9f8b6c5d-x2x4z-with-a-very-long-name";

/// Two databases of one server.
struct Site {
    server: PostgresServer,
    cluster: Cluster,
    verdict: Verdict,
    bank: Bank,
    shop: Bank,
}

impl Site {
    async fn start() -> Self {
        let (server, names) = (PostgresServer::start(&["max_prepared_transactions=60"]).await, ["bank", "shop"]);
        for name in names {
            server.database(name).await;
        }
        let tables = database_tables(&names.map(|name| (name, "postgres", server.dsn_file(name))), "");
        let cluster = Cluster::start_with_config(&(tables + STEADY_LEADER)).await;
        let verdict = cluster.client();
        let bank = Bank::open(&verdict, "bank", &format!("{} application_name={POD}", server.dsn(APP, "bank"))).await;
        let shop = Bank::open(&verdict, "shop", &server.dsn(APP, "shop")).await;
        Self { server, cluster, verdict, bank, shop }
    }

    async fn balances(&self) -> [String; 2] {
        [self.server.balances("bank").await.remove(0), self.server.balances("shop").await.remove(0)]
    }

    /// The older transaction locks `bank` and the younger one `shop`. After `between`, each takes the other database.
    async fn lose_a_deadlock(&self, older: &Verdict, younger: &Verdict, between: impl AsyncFnOnce()) -> String {
        let (locked, goes_on) = (Barrier::new(3), Barrier::new(3));
        let transfer = async |transaction: verdict_client::Transaction, from: &Bank, to: &Bank| {
            let work = transaction.run(async |tx| {
                from.add(tx, 0).await?;
                locked.wait().await;
                goes_on.wait().await;
                to.add(tx, 0).await
            });
            work.await
        };
        let first = transfer(older.transaction(), &self.bank, &self.shop);
        tokio::time::sleep(Duration::from_millis(5)).await;
        let second = transfer(younger.transaction(), &self.shop, &self.bank);
        let direct = async {
            locked.wait().await;
            between().await;
            goes_on.wait().await;
        };
        let (first, second, ()) = in_time(async { tokio::join!(first, second, direct) }).await;
        assert!(first.is_ok() != second.is_ok(), "{first:?}, {second:?}");
        reason_of(first.and(second)).text
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_deadlock_ends_with_a_long_name_or_a_waiter_of_another_role_and_hides_other_tenants() {
    let site = Site::start().await;
    a_cycle_has_one_victim(&site.verdict, &[("bank", &site.bank), ("shop", &site.shop)], false).await;

    let batch_job = site.server.superuser("bank").await;
    let queue_up = async || {
        drop(tokio::spawn(async move {
            batch_job.batch_execute("UPDATE account SET balance = balance WHERE id = 1").await
        }));
        site.server.wait_for_row("SELECT 1 FROM pg_locks WHERE NOT granted").await;
    };
    let text = site.lose_a_deadlock(&site.verdict, &site.verdict, queue_up).await;
    assert!(text.contains("in bank for transaction"), "{text}");

    let [north, south] = site.cluster.create_tenants(["north", "south"]).map(|it| site.cluster.client_with(&it));
    for tenant in [&north, &south] {
        // A client learns there that the cluster reads the names of branches.
        Bank::open(tenant, "shop", &site.server.dsn(APP, "shop")).await;
    }
    assert_eq!(site.lose_a_deadlock(&north, &south, async || {}).await, "deadlock: it waited for another transaction");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn retries_take_a_key_and_a_total_timeout_and_follow_a_lost_connection() {
    let Site { verdict, bank, shop, server, .. } = &Site::start().await;
    let barrier = &Barrier::new(2);
    let payments = [("a", bank, shop), ("b", shop, bank)].map(|(key, from, to)| async move {
        let attempts = AtomicU32::new(0);
        let payment = verdict.retrying_once(key, Retries::default(), async |tx| {
            from.add(tx, -1).await?;
            if attempts.fetch_add(1, Relaxed) == 0 {
                barrier.wait().await;
            }
            to.add(tx, 2).await
        });
        payment.await.unwrap();
        attempts.into_inner()
    });
    assert!(in_time(join_all(payments)).await.iter().sum::<u32>() > 2);
    let repeated = verdict.retrying_once::<()>("a", Retries::default(), async |_| panic!("it ran again")).await;
    let Err(AtomicError::Existing(status)) = repeated else { panic!("{repeated:?}") };
    assert_eq!(status.decision.unwrap().outcome, Outcome::Committed);

    let attempts = AtomicU32::new(0);
    let idle = verdict.retrying(async |tx| {
        let session = bank.enlist(tx).await?;
        if attempts.fetch_add(1, Relaxed) == 0 {
            session.run("SET LOCAL idle_in_transaction_session_timeout = 10").await?;
            let gone = "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name ~ ' v:')";
            server.wait_for_row(gone).await;
        }
        session.run("SELECT 1").await
    });
    idle.await.unwrap();
    assert_eq!(attempts.into_inner(), 2);

    let mut holder = verdict.transaction();
    bank.add(&mut holder, 0).await.unwrap();
    let retries = Retries::default().attempts(u32::MAX).total_timeout(Duration::from_secs(3));
    let reason = reason_of(in_time(verdict.retrying_with(retries, async |tx| bank.add(tx, 1).await)).await);
    assert_eq!(reason.code, ReasonCode::Timeout);
    assert!(reason.text.contains(&format!("it waited in bank for transaction {}", holder.xid())), "{reason:?}");
}

/// The cluster would clean up too, but only after it has missed the application for over a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_commit_goes_on_if_its_future_is_dropped_at_any_await() {
    let site = Site::start().await;
    let mut moved = 0;
    for polls in 1.. {
        let (transaction, has_returned) = (site.verdict.transaction(), AtomicU32::new(0));
        let xid = transaction.xid();
        let mut transfer = Box::pin(transaction.run(async |tx| {
            site.bank.add(tx, -1).await?;
            site.shop.add(tx, 1).await?;
            has_returned.store(1, Relaxed);
            Ok(())
        }));
        let mut left = 1..polls;
        let has_ended = poll_fn(|context| match transfer.as_mut().poll(context) {
            Poll::Pending if has_returned.load(Relaxed) == 0 || left.next().is_some() => Poll::Pending,
            poll => Poll::Ready(poll.is_ready()),
        })
        .await;
        drop(transfer);
        moved += 1;
        let decision = site.cluster.wait_for_state(xid, verdict_client::State::Ended).await.decision.unwrap();
        assert_eq!(decision.outcome, Outcome::Committed, "poll {polls}");
        assert_eq!(site.balances().await, [100 - moved, 100 + moved].map(|it| it.to_string()), "poll {polls}");
        if has_ended {
            break;
        }
    }
    assert!(moved > 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn an_error_of_the_application_does_not_wait_for_a_cluster_that_is_down() {
    let mut site = Site::start().await;
    site.cluster.kill_nodes();
    let (deadline, began) = (Duration::from_secs(600), Instant::now());
    let failed = site.verdict.with_deadline(deadline).transaction().run(async |tx| {
        site.bank.add(tx, 1).await?;
        site.shop.enlist(tx).await?.run("SELECT 1 / 0").await
    });
    assert!(matches!(in_time(failed).await, Err(AtomicError::Work(_))), "after {:?}", began.elapsed());
    let free = "SET lock_timeout = '10s'; UPDATE account SET balance = balance WHERE id = 1";
    site.server.client("bank").await.batch_execute(free).await.unwrap();
    assert_eq!(site.balances().await, ["100", "100"]);
}
