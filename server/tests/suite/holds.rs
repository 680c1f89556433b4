//! Prepared branches are rolled back when their application falls silent, and stay while it holds them.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use verdict_client::{LogTime, Outcome, ReasonCode, Transaction, Verdict, Xid, wire::ToWire as _};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable as _},
    postgres::{self, Postgres},
};
use verdict_proto::v1::{HoldRequest, holds_client::HoldsClient};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

use crate::{
    every_method::call,
    postgres::DelayedVote,
    support::{Cluster, database_tables, name},
};

struct Test {
    cluster: Cluster,
    shop: PostgresServer,
    bank: MariaDb,
}

impl Test {
    async fn start(config: &str) -> Self {
        let (shop, bank) = tokio::join!(PostgresServer::start(&["max_prepared_transactions=10"]), MariaDb::start());
        shop.database("shop").await;
        let databases = [("accounts", "postgres", shop.dsn_file("shop")), ("ledger", "mariadb", bank.url_file())];
        let cluster = Cluster::start_with_config(&(database_tables(&databases, "") + config)).await;
        Self { cluster, shop, bank }
    }

    async fn debit(&self, verdict: &Verdict, transaction: &mut Transaction) {
        let pool = postgres::pool(&self.shop.dsn(APP, "shop"), 2).unwrap();
        let session = Postgres::open(verdict, name("accounts"), pool).await.unwrap().enlist(transaction).await.unwrap();
        session.connection().await.unwrap().batch_execute("UPDATE account SET balance = balance - 1").await.unwrap();
    }

    async fn credit(&self, verdict: &Verdict, transaction: &mut Transaction) {
        let pool = mysql::pool(&self.bank.url("root", "bank"), 2).unwrap();
        let session = Mysql::open(verdict, name("ledger"), pool).await.unwrap().enlist(transaction).await.unwrap();
        session.connection().await.unwrap().query_drop("UPDATE accounts SET balance = balance + 1").await.unwrap();
    }

    async fn prepared(&self) -> usize {
        self.shop.prepared().await.len() + self.bank.prepared().await
    }

    async fn wait_for_prepared(&self, count: usize) {
        self.cluster
            .wait_until(&format!("{count} branches are prepared"), async || self.prepared().await == count)
            .await;
    }

    /// Begins a commit that never gets its last vote. Returns when so many branches are prepared.
    async fn stall(&self, transaction: &mut Transaction, count: usize) {
        delay_last_vote(transaction, pending());
        tokio::select! {
            result = transaction.commit() => panic!("{result:?}"),
            () = self.wait_for_prepared(count) => {}
        }
    }
}

fn delay_last_vote(transaction: &mut Transaction, until: impl Future<Output = ()> + Send + 'static) {
    let branch = transaction.add(name("seats"), "".into()).unwrap();
    transaction.drive_locally(branch.number, Arc::new(DelayedVote(Some(until).into()))).unwrap();
}

#[test]
fn marked_xids_match_the_vectors_of_all_sdks() {
    let vectors: serde_json::Value = serde_json::from_str(include_str!("../../../sdk/vectors.json")).unwrap();
    for vector in (0..3).map(|at| &vectors["marked_xids"][at]) {
        let now = LogTime::from_millis(vector["now_ms"].as_u64().unwrap());
        let plain = Xid::new(now, 0, u64::from_str_radix(vector["random"].as_str().unwrap(), 16).unwrap());
        assert_eq!(plain.marked().to_string(), vector["xid"]);
        assert!(plain.marked().is_marked() && !plain.is_marked() && !plain.postdated(u64::MAX).is_marked());
    }
}

#[tokio::test]
async fn a_slow_prepare_commits_although_the_runtime_is_blocked_and_the_leader_freezes() {
    let test = Test::start("").await;
    let (verdict, leader) = (test.cluster.client(), test.cluster.leader().await);
    let (mut transfer, (vote, may_vote)) = (verdict.transaction(), tokio::sync::oneshot::channel());
    test.debit(&verdict, &mut transfer).await;
    test.credit(&verdict, &mut transfer).await;
    delay_last_vote(&mut transfer, async { may_vote.await.unwrap() });
    let block = async {
        test.wait_for_prepared(2).await;
        std::thread::sleep(Duration::from_secs(3));
        test.cluster.pause(leader);
        // Beyond the client's deadline.
        sleep(Duration::from_secs(if std::env::var_os("VERDICT_TEST_FULL").is_some() { 27 } else { 8 })).await;
        test.cluster.resume(leader);
        vote.send(()).unwrap();
    };
    let (decision, ()) = tokio::join!(transfer.commit(), block);
    assert_eq!(decision.unwrap().outcome, Outcome::Committed);
}

#[tokio::test]
async fn a_dropped_commit_is_aborted_although_another_tenant_holds_it() {
    let test = Test::start("").await;
    let [own, other] = test.cluster.create_tenants(["shop", "bank"]);
    let verdict = test.cluster.client_with(&own);
    let mut transfer = verdict.begin(Duration::ZERO).await.unwrap();
    test.debit(&verdict, &mut transfer).await;
    test.stall(&mut transfer, 1).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(test.prepared().await, 1, "its own tenant holds it");
    let xid = transfer.xid();
    drop(transfer);
    let hold = HoldRequest { xids: vec![xid.to_wire()] }.encode_to_vec();
    let is_free = async || call(&test.cluster, &other, "Holds/Hold", &hold).await.is_ok() && test.prepared().await == 0;
    test.cluster.wait_until("the branch is rolled back", is_free).await;
    let reason = verdict.get(xid).await.unwrap().decision.unwrap().reason.unwrap();
    assert!(
        reason.code == ReasonCode::Presumed && reason.retryable && reason.text.contains("timeouts.hold"),
        "{reason:?}"
    );
}

#[tokio::test]
async fn without_holds_the_grace_period_counts_from_the_prepare_under_any_leader() {
    let mut test = Test::start("").await;
    let verdict = test.cluster.client().without_holds();
    let (mut debit, mut credit) = (verdict.transaction(), verdict.transaction());
    test.debit(&verdict, &mut debit).await;
    test.credit(&verdict, &mut credit).await;
    test.stall(&mut debit, 1).await;
    test.stall(&mut credit, 2).await;
    let prepared_at = Instant::now();
    drop((debit, credit));
    sleep(Duration::from_secs(3)).await;
    let leader = test.cluster.leader().await;
    test.cluster.kill(leader);
    sleep(Duration::from_secs(10)).await;
    let counts_from_prepare = async || {
        let left = Duration::from_secs(91) - prepared_at.elapsed();
        let branches = verdict.list_resources().await.unwrap().into_iter().flat_map(|resource| resource.prepared);
        branches.filter(|branch| branch.presumed_in.unwrap() < left).count() == 2
    };
    test.cluster.wait_until("the new leader knows both ages", counts_from_prepare).await;
}

#[tokio::test]
async fn the_timeout_can_be_raised_and_no_hold_outlasts_the_grace_period() {
    let test = Test::start("[timeouts]\nhold = '1h'\nvote = '2s'\nmax_vote = '2s'\ngrace = '4s'\n").await;
    let verdict = test.cluster.client();
    let (mut held, mut dropped) = (verdict.transaction(), verdict.transaction());
    test.debit(&verdict, &mut held).await;
    test.credit(&verdict, &mut dropped).await;
    test.stall(&mut held, 1).await;
    test.stall(&mut dropped, 2).await;
    let xid = dropped.xid();
    drop(dropped);
    test.wait_for_prepared(0).await;
    let reason = verdict.get(xid).await.unwrap().decision.unwrap().reason.unwrap();
    assert!(reason.code == ReasonCode::Presumed && !reason.text.contains("timeouts.hold"), "{reason:?}");
}

#[tokio::test]
async fn the_leader_waits_for_the_pause_that_an_overloaded_follower_has_given() {
    let test = Test::start("").await;
    let gid = test.cluster.postgres_gid(test.cluster.client().without_holds().transaction().xid().marked()).await;
    let follower = test.cluster.all_but(test.cluster.leader().await)[0];
    let channel = Channel::from_shared(format!("http://{}", test.cluster.nodes[&follower])).unwrap().connect_lazy();
    let hold = async |_| HoldsClient::new(channel.clone()).hold(HoldRequest::default()).await;
    let gives_long_pauses =
        async || join_all((0..400).map(hold)).await.iter().flatten().any(|reply| reply.get_ref().pause_ms >= 6_000);
    test.cluster.wait_until("the follower gives a pause of six seconds", gives_long_pauses).await;
    let began = Instant::now();
    test.shop.client("shop").await.batch_execute(&format!("BEGIN; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    test.wait_for_prepared(0).await;
    assert!(began.elapsed() > Duration::from_secs(4), "{:?}", began.elapsed());
}

#[tokio::test]
async fn the_sweep_leaves_a_slow_application_its_time_to_settle() {
    let test = Test::start("[timeouts]\nsettle_grace = '1m'\n[log]\nelection_max = '1s'\n").await;
    let mut debit = test.cluster.client().transaction();
    let prepare = format!("BEGIN; PREPARE TRANSACTION '{}'", test.cluster.postgres_gid(debit.xid()).await);
    test.shop.client("shop").await.batch_execute(&prepare).await.unwrap();
    let branch = debit.add(name("accounts"), "".into()).unwrap();
    debit.set_vote(branch.number, verdict_client::Voted::PREPARED).unwrap();
    sleep(Duration::from_secs(3)).await;
    // The decision comes while the sweep's inquiry waits for a majority.
    let followers = test.cluster.all_but(test.cluster.leader().await);
    followers.iter().for_each(|node| test.cluster.pause(*node));
    let began = Instant::now();
    let resume = async {
        sleep(Duration::from_millis(900)).await;
        followers.iter().for_each(|node| test.cluster.resume(*node));
    };
    assert_eq!(tokio::join!(debit.commit(), resume).0.unwrap().outcome, Outcome::Committed);
    test.wait_for_prepared(0).await;
    assert!(began.elapsed() > Duration::from_millis(1_500));
}

/// Only this command frees the branches of a released SDK early.
#[tokio::test]
async fn an_operator_cancels_a_transaction_that_only_a_database_knows() {
    let test = Test::start("").await;
    let verdict = test.cluster.client().without_holds();
    let mut debit = verdict.transaction();
    test.debit(&verdict, &mut debit).await;
    test.stall(&mut debit, 1).await;
    let cancel =
        || test.cluster.run(1, &["tx", "cancel", &debit.xid().to_string(), "--reason", "dead"]).status.success();
    test.cluster.wait_until("the sweep has found it", async || cancel()).await;
    test.wait_for_prepared(0).await;
}
