//! Changes of the system clock while a node runs, as after a suspend or by an operator.

use std::{
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::SeqCst},
    },
    time::Duration,
};

use crate::support::{self, LocalNode, NodeProcess, http};
use tokio::time::{Instant, sleep};
use verdict_client::{CallError, Clock, ListQuery, LogTime, Options, RefusalCode, SystemClock, Verdict};

const HOUR_MS: i64 = 3_600_000;

/// The system's clock plus an offset in milliseconds.
#[derive(Debug)]
struct OffsetClock(AtomicI64);

impl Clock for OffsetClock {
    fn now(&self) -> LogTime {
        LogTime::from_millis(SystemClock.now().as_millis().saturating_add_signed(self.0.load(SeqCst)))
    }
}

/// One node, and a client with the same clock.
struct Cluster {
    node: LocalNode,
    clock: Arc<OffsetClock>,
    verdict: Verdict,
}

impl Cluster {
    async fn start(offset_ms: i64) -> Self {
        let clock = Arc::new(OffsetClock(offset_ms.into()));
        let node = LocalNode::start(|_, environment| environment.clock = Arc::clone(&clock) as _).await;
        let verdict = client(&node, Arc::clone(&clock));
        begin(&verdict).await.unwrap();
        Self { node, clock, verdict }
    }

    /// Sets the clock, and waits until the node accepts new transactions.
    async fn set_clock(&self, offset_ms: i64) {
        self.clock.0.store(offset_ms, SeqCst);
        let by = Instant::now() + Duration::from_secs(5);
        while let Err(error) = begin(&self.verdict).await {
            assert!(Instant::now() < by, "offset {offset_ms} ms: {error}");
            sleep(Duration::from_millis(50)).await;
        }
    }
}

fn client(node: &LocalNode, clock: Arc<OffsetClock>) -> Verdict {
    Verdict::new(Options { clock, ..Options::new([&*node.address]) }).unwrap()
}

async fn begin(verdict: &Verdict) -> Result<(), CallError> {
    verdict.begin(Duration::from_secs(60)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_accepts_new_transactions_within_seconds_after_its_clock_was_changed() {
    let cluster = Cluster::start(3 * HOUR_MS).await;
    for offset_ms in [0, HOUR_MS, 365 * 24 * HOUR_MS, -HOUR_MS] {
        cluster.set_clock(offset_ms).await;
    }
    // A client with a wrong clock is still refused.
    let wrong = client(&cluster.node, Arc::new(OffsetClock((24 * HOUR_MS).into())));
    let refused = begin(&wrong).await.unwrap_err();
    assert!(matches!(refused, CallError::Refused { code: RefusalCode::Skewed, .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_age_of_a_transaction_grows_while_the_cluster_is_idle() {
    let cluster = Cluster::start(0).await;
    let idle = Duration::from_millis(300);
    let xid = cluster.verdict.begin(Duration::from_secs(60)).await.unwrap().xid();
    sleep(idle).await;
    let age = cluster.verdict.get(xid).await.unwrap().age;
    assert!(age >= idle, "{age:?}");
    let old = cluster.verdict.list(ListQuery { older_than: idle, ..ListQuery::default() }).await.unwrap();
    assert!(old.transactions.iter().any(|transaction| transaction.xid == xid), "{old:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs libfaketime"]
async fn a_node_whose_clock_is_ahead_dates_its_xids_by_the_other_nodes() {
    let folders = std::fs::read_dir("/usr/lib").unwrap().map(|entry| entry.unwrap().path());
    let mut libraries =
        folders.chain(["/usr/lib".into(), "/usr/lib64".into()]).map(|it| it.join("faketime/libfaketimeMT.so.1"));
    let library = libraries.find(|it| it.exists()).unwrap();
    let mut cluster = support::Cluster::start().await;
    cluster.kill(3);
    let node = NodeProcess::start_with(&cluster.config(3), |command| {
        command.env("LD_PRELOAD", library).envs([("FAKETIME", "+2h"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")])
    });
    let address = &cluster.http[&3];
    let is_ready = || TcpStream::connect(address).is_ok() && http(address, "GET /readyz", &[], "").status == 200;
    cluster.wait_for("it is ready", |_| is_ready()).await;
    // The library leaves these behind when its process is killed.
    for name in ["faketime_shm", "sem.faketime_sem"] {
        drop(std::fs::remove_file(format!("/dev/shm/{name}_{}", node.id())));
    }
    assert_eq!(http(address, "POST /v1/transactions", &[], r#"{"commit": true}"#).ok()["outcome"], "COMMITTED");
    http(address, "POST /v1/sagas", &[], r#"{"steps": [{"resource": "seats"}], "wait": "0s"}"#).ok();
}
