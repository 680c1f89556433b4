//! Code that panics or computes for seconds, in nodes of this process.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::time::sleep;
use verdict_client::{Outcome, ResourceName, SagaStep, Verdict};
use verdict_engine::{
    AppendObserver, DatabaseOptions, Environment, Options, ParticipantAddress, Participants, Transport, WebReply,
    WebService, WebStep, internal::panics,
};
use verdict_participant::{
    NotAnswered, ResourceManager,
    xa::{BranchName, CheckResult, Finished, Identity, PreparedBranch, XaDatabase, XaOutcome},
};
use verdict_protocol::ClusterId;
use verdict_raft_log::{NodeId, PeerLink};

use crate::support::{LocalNode, MAX_WAIT, free_addresses, name, stdout, verdict};

#[derive(Clone, Debug, Default)]
struct Faulty(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    is_computing: AtomicBool,
    checks: AtomicUsize,
    actions: AtomicUsize,
    probes: AtomicUsize,
}

impl Faulty {
    fn install(&self, options: &mut Options, environment: &mut Environment) {
        options.resources.insert(name("pay"), ParticipantAddress::Endpoint("web".to_owned()));
        environment.transport = Arc::new(self.clone());
    }
}

impl Transport for Faulty {
    fn participants(&self, _: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        Ok(Participants::new())
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn web_service(&self, _: &ResourceName) -> Option<Arc<dyn WebService>> {
        Some(Arc::new(self.clone()))
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        plain
    }
}

#[tonic::async_trait]
impl WebService for Faulty {
    /// The handler of a saga calls this.
    fn check(&self, payload: &Bytes, _: &BTreeSet<u32>) -> Result<(), String> {
        if self.0.checks.fetch_add(1, Relaxed) == 0 {
            assert_ne!(payload, "panic", "on purpose");
            self.0.is_computing.store(true, Relaxed);
            let by = Instant::now() + MAX_WAIT;
            while self.0.is_computing.load(Relaxed) && Instant::now() < by {
                std::hint::spin_loop();
            }
            self.0.is_computing.store(false, Relaxed);
        }
        Ok(())
    }

    async fn act(&self, step: &WebStep) -> Result<WebReply, NotAnswered> {
        assert!(self.0.actions.fetch_add(1, Relaxed) > 0 || step.payload != "panic", "on purpose");
        Ok(WebReply::Done(Some(Vec::new())))
    }

    async fn undo(&self, _: &WebStep, _: &[u8]) -> Result<(), NotAnswered> {
        Ok(())
    }

    async fn probe(&self) -> Result<(), NotAnswered> {
        Ok(())
    }
}

#[tonic::async_trait]
impl XaDatabase for Faulty {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        assert!(self.0.probes.fetch_add(1, Relaxed) > 1, "a secret");
        Err(NotAnswered::unavailable("it is down"))
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        XaDatabase::probe(self).await.map(|_| Vec::new())
    }

    async fn list_prepared(&self, _: ClusterId, _: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        Ok(Vec::new())
    }

    async fn is_prepared(&self, _: BranchName) -> Result<bool, NotAnswered> {
        unreachable!()
    }

    async fn finish(&self, _: BranchName, _: Outcome, _: &[u8]) -> Result<Finished, NotAnswered> {
        unreachable!()
    }

    async fn xa_outcome(&self, _: BranchName, _: &[u8]) -> Result<XaOutcome, NotAnswered> {
        unreachable!()
    }
}

impl AppendObserver for Faulty {
    fn record_append(&self, _: usize, _: Duration) {
        panic!("on purpose");
    }
}

async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let by = Instant::now() + MAX_WAIT;
    while !condition() {
        assert!(Instant::now() < by, "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}

fn client(node: &LocalNode) -> Verdict {
    Verdict::new(verdict_client::Options::new([node.address.clone()])).unwrap().with_deadline(MAX_WAIT)
}

async fn pay(client: Verdict, payload: String) {
    let mut saga = client.saga("");
    saga.step(SagaStep::raw("pay", payload.into())).unwrap();
    assert!(matches!(saga.run().await.unwrap(), verdict_client::SagaOutcome::Committed(_)));
}

/// One worker, as a node has on two processors.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn heartbeats_and_the_log_go_on_while_a_handler_computes() {
    let (faulty, addresses) = (Faulty::default(), BTreeMap::from_iter((1..).zip(free_addresses(3))));
    let configure = |options: &mut Options, environment: &mut Environment| {
        // Without heartbeats, an election begins within two of the three seconds below.
        options.log.election_max = Duration::from_secs(1);
        faulty.install(options, environment);
    };
    let mut nodes = Vec::new();
    for number in 1..=3 {
        nodes.push(LocalNode::start_at(number, addresses.clone(), configure).await);
    }
    let client = client(&nodes[0]);
    client.limits().await.unwrap();
    let slow = tokio::spawn(pay(client.clone(), "x".repeat(20_000)));
    wait_for("the handler computes", || faulty.0.is_computing.load(Relaxed)).await;
    let term = nodes[0].node.status().term;
    for _ in 0..3 {
        sleep(Duration::from_secs(1)).await;
        pay(client.clone(), String::new()).await;
    }
    assert!(faulty.0.is_computing.swap(false, Relaxed), "the others have waited for it");
    assert!(nodes.iter().all(|it| it.node.status().term == term));
    slow.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_a_handler_and_a_call_go_on_after_a_panic_and_it_shows() {
    // A counted panic makes all nodes of the process unready, so this test needs a process of its own.
    const IS_ALONE: &str = "VERDICT_TEST_ALONE";
    if env::var_os(IS_ALONE).is_none() {
        let mut alone = Command::new(env::current_exe().unwrap());
        let output = alone.arg("go_on_after_a_panic_and_it_shows").env(IS_ALONE, "1").output().unwrap();
        assert!(stdout(&output).contains("ok. 1 passed"), "{}", stdout(&output));
        return;
    }
    panics::start_counting();
    let faulty = Faulty::default();
    let node = LocalNode::start(|options, environment| {
        faulty.install(options, environment);
        options.resources.insert(name("bank"), ParticipantAddress::Database(DatabaseOptions::default()));
        environment.databases.insert(name("bank"), Arc::new(faulty.clone()));
    });
    let node = node.await;
    let not_ready = || node.node.services().not_serving();
    wait_for("it is not ready", || not_ready().is_some_and(|why| why.contains("panicked"))).await;
    wait_for("the agent runs again", || faulty.0.probes.load(Relaxed) > 2).await;
    pay(client(&node), "panic".to_owned()).await;
    assert!(panics::count() >= 4 && faulty.0.actions.load(Relaxed) == 2);
    wait_for("it is ready again", || not_ready().is_none()).await;
    let report = stdout(&verdict(["doctor", "--node", &node.address]).output().unwrap());
    assert!(report.contains("node 1: a task panicked") && !report.contains("secret"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_coordinator_panics_stops() {
    let node = LocalNode::start(|_, _| {}).await;
    client(&node).limits().await.unwrap();
    node.node.services().observe_appends(Arc::new(Faulty::default()));
    drop(client(&node).with_deadline(Duration::from_secs(2)).transaction().rollback("").await);
    wait_for("it has stopped", || node.node.status().stopped.is_some()).await;
    node.node.stop().await;
}
