//! Prepared branches are rolled back when their application falls silent, and stay while it holds them.

use std::{
    future::pending,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::future::join_all;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::{
    error::OTelSdkResult,
    trace::{SdkTracerProvider, SpanData, SpanExporter},
};
use prost::Message as _;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tracing::Instrument as _;
use tracing_subscriber::layer::SubscriberExt as _;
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
    api::every_method::call,
    databases::postgres::DelayedVote,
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

    /// Sends holds until the node gives a long pause. Returns a time before its end.
    async fn overload(&self, node: u64, token: &str) -> Instant {
        let channel = Channel::from_shared(format!("http://{}", self.cluster.nodes[&node])).unwrap().connect_lazy();
        let hold = async |_| {
            let (mut request, sent_at) = (tonic::Request::new(HoldRequest::default()), Instant::now());
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
            let reply = HoldsClient::new(channel.clone()).hold(request).await;
            sent_at + Duration::from_millis(reply.map_or(0, |reply| reply.get_ref().pause_ms.into()))
        };
        for _ in 0..40 {
            // Makes its timers late.
            self.cluster.pause(node);
            sleep(Duration::from_millis(240)).await;
            self.cluster.resume(node);
            let end = join_all((0..1_000).map(hold)).await.into_iter().max().unwrap();
            if end > Instant::now() + Duration::from_secs(8) {
                return end;
            }
        }
        panic!("node {node} gives no long pause");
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
    let vectors: serde_json::Value = serde_json::from_str(include_str!("../../../../sdk/vectors.json")).unwrap();
    for vector in (0..3).map(|at| &vectors["marked_xids"][at]) {
        let now = LogTime::from_millis(vector["now_ms"].as_u64().unwrap());
        let plain = Xid::new(now, 0, u64::from_str_radix(vector["random"].as_str().unwrap(), 16).unwrap());
        assert_eq!(plain.marked().to_string(), vector["xid"]);
        assert!(plain.marked().is_marked() && !plain.is_marked() && !plain.postdated(u64::MAX).is_marked());
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_slow_prepare_commits_although_the_runtime_is_blocked_and_the_leader_freezes_full_tier() {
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
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_dropped_commit_is_aborted_although_another_tenant_holds_it_full_tier() {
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
#[ignore = "needs PostgreSQL and MariaDB"]
async fn without_holds_the_grace_period_counts_from_the_prepare_under_any_leader_full_tier() {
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
#[ignore = "needs PostgreSQL and MariaDB"]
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
#[ignore = "needs PostgreSQL and MariaDB"]
async fn the_pause_that_an_overloaded_follower_has_given_binds_the_next_leader_and_no_other_tenant_full_tier() {
    let test = Test::start("").await;
    let [shop, bank] = test.cluster.create_tenants(["shop", "bank"]);
    let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap().into_temp_path();
    let owner = |(name, resource)| format!("[tenants.{name}]\nclients = ['{name}']\nresources = ['{resource}']\n");
    std::fs::write(&file, [("shop", "accounts"), ("bank", "ledger")].map(owner).concat()).unwrap();
    assert!(test.cluster.run(1, &["apply", "--yes", "-f", file.to_str().unwrap()]).status.success());
    let (of_shop, of_bank) = (test.cluster.client_with(&shop), test.cluster.client_with(&bank));
    let (mut debit, mut credit) = (of_shop.transaction(), of_bank.transaction());
    test.debit(&of_shop, &mut debit).await;
    test.credit(&of_bank, &mut credit).await;
    let followers = test.cluster.all_but(test.cluster.leader().await);
    let end = test.overload(followers[0], &shop).await;
    test.stall(&mut debit, 1).await;
    test.stall(&mut credit, 2).await;
    let to = format!("--to={}", followers[1]);
    let transfer = async || test.cluster.run(1, &["cluster", "transfer-leader", &to]).status.success();
    test.cluster.wait_until("the other follower leads", transfer).await;
    drop((debit, credit));
    test.cluster.wait_until("the bank's branch is rolled back", async || test.bank.prepared().await == 0).await;
    assert!(Instant::now() < end, "the bank has waited for the shop's pause");
    test.wait_for_prepared(0).await;
    assert!(Instant::now() > end, "the shop's branch was rolled back in its pause");
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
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
#[ignore = "needs PostgreSQL and MariaDB"]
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

#[derive(Debug)]
struct Exporter(mpsc::Sender<Vec<SpanData>>);

impl SpanExporter for Exporter {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        self.0.send(spans).ok();
        Ok(())
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_slow_prepare_commits_under_opentelemetry() {
    let (test, (sender, spans)) = (Test::start("").await, mpsc::channel());
    let provider = SdkTracerProvider::builder().with_simple_exporter(Exporter(sender)).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("bank"));
    let _traced = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let verdict = test.cluster.client();
    let work = async {
        let mut transfer = verdict.transaction();
        test.debit(&verdict, &mut transfer).await;
        test.credit(&verdict, &mut transfer).await;
        delay_last_vote(&mut transfer, sleep(Duration::from_secs(4)));
        transfer.commit().await.unwrap().outcome
    };
    assert_eq!(work.instrument(tracing::info_span!("transfer")).await, Outcome::Committed);
    // A task of the client that kept the span open would keep it from the collector.
    let is_exported = async || spans.try_iter().flatten().any(|span| span.name == "transfer");
    test.cluster.wait_until("the span has ended", is_exported).await;
}
