//! Resources of the kind `xa`, which applications serve and the leader sweeps, and what callers expect of the cluster.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tonic::{Code, Request, Status, transport::Channel};
use verdict_client::{
    BranchId, Conclusion, Connector, HistoryQuery, Outcome, Reason, ReasonCode, Server, Settlement, State, Verdict,
    endpoint, wire::ToWire as _,
};
use verdict_participant::{
    NotAnswered, OnePhase, ParticipantOptions, Participants, Prepare, ResourceManager, Settle, Settled, StreamStatus,
    Voted,
};
use verdict_proto::v1::{
    ClusterStatusRequest, ReportDoubtRequest, operator_client::OperatorClient, xa_branches_client::XaBranchesClient,
};

use crate::support::{Cluster, MAX_WAIT, Shop, http, name, stderr, stdout};

/// Each prepared branch, with its outcome once it has one. It keeps no tombstones, and never inquires.
#[derive(Debug, Default)]
struct Broker(Mutex<BTreeMap<BranchId, Option<Outcome>>>);

impl Broker {
    fn settle(&self, branch: BranchId, outcome: Outcome) -> Settled {
        match self.0.lock().get_mut(&branch).filter(|known| known.is_none()) {
            Some(known) => *known = Some(outcome),
            None => return Settled { reason: Some(Reason::new(ReasonCode::Presumed, "not listed")), ..Settled::DONE },
        }
        Settled::DONE
    }

    fn attach(self: &Arc<Self>, verdict: &Verdict, resource: &str) -> Participants {
        let mut options = ParticipantOptions::default();
        options.inquiry.inquire_after = Duration::from_secs(3_600);
        let mut instance = Participants::start([(name(resource), Arc::clone(self) as _)], verdict.clone(), options);
        instance.attach();
        instance
    }
}

#[tonic::async_trait]
impl ResourceManager for Broker {
    async fn prepare(&self, _: Prepare) -> Result<Voted, NotAnswered> {
        Ok(Voted::PREPARED)
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        Ok(self.settle(request.branch, Outcome::Committed))
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        Ok(self.settle(request.branch, Outcome::Aborted))
    }

    async fn commit_one_phase(&self, _: OnePhase) -> Result<Conclusion, NotAnswered> {
        Ok(Conclusion::Fenced(None))
    }

    async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
        Ok(self.0.lock().iter().filter(|(_, outcome)| outcome.is_none()).map(|(branch, _)| *branch).collect())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn the_leader_lists_and_rolls_back_what_a_dead_instance_has_prepared_full_tier() {
    let mut cluster =
        Cluster::start_with_config("orders = 'xa'\n[timeouts]\nvote = '1s'\nmax_vote = '2s'\ngrace = '4s'\n").await;
    let (verdict, broker) = (cluster.client(), Arc::<Broker>::default());
    let list = |cluster: &Cluster, node| stdout(&cluster.run(node, &["resource", "list"]));
    assert!(list(&cluster, 1).contains("orders"), "{}", list(&cluster, 1));
    let _survivor = broker.attach(&verdict, "orders");
    for is_leader_killed in [false, true] {
        let leader = cluster.leader().await;
        if is_leader_killed {
            cluster.kill(leader);
        }
        let orphan = BranchId { xid: verdict.transaction().xid(), number: 1 };
        broker.0.lock().insert(orphan, None);
        let node = cluster.all_but(leader)[0];
        cluster.wait_for("it is listed", |cluster| list(cluster, node).contains(&orphan.xid.to_string())).await;
        cluster.wait_for("it is rolled back", |_| broker.0.lock()[&orphan] == Some(Outcome::Aborted)).await;
        assert_eq!(verdict.get(orphan.xid).await.unwrap().decision.unwrap().outcome, Outcome::Aborted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tx_cancel_frees_a_listed_branch_and_says_when_the_list_is_cut() {
    let cluster = Cluster::start_single("orders = 'xa'\n").await;
    let (verdict, broker) = (cluster.client(), Arc::<Broker>::default());
    broker.0.lock().extend((0..101).map(|_| (BranchId { xid: verdict.transaction().xid(), number: 1 }, None)));
    let _instance = broker.attach(&verdict, "orders");
    let listed = async || -> Vec<BranchId> {
        let resources = verdict.list_resources().await.unwrap();
        resources.iter().flat_map(|resource| &resource.prepared).map(|prepared| prepared.branch).collect()
    };
    cluster.wait_until("they are listed", async || listed().await.len() == 100).await;
    let listed = listed().await;
    let cut = *broker.0.lock().keys().find(|branch| !listed.contains(branch)).unwrap();
    let cancel = |branch: BranchId| cluster.run(1, &["tx", "cancel", &branch.xid.to_string()]);
    let refused = cancel(cut);
    assert!(refused.status.code() == Some(4) && stderr(&refused).contains("orders lists only"), "{refused:?}");
    assert!(cancel(listed[0]).status.success());
    cluster.wait_for("it is rolled back", |_| broker.0.lock()[&listed[0]] == Some(Outcome::Aborted)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_is_presumed_done_is_counted_and_marked_in_the_history() {
    let cluster = Cluster::start_with_config("orders = 'xa'\n").await;
    let (verdict, broker) = (cluster.client(), Arc::<Broker>::default());
    let _instance = broker.attach(&verdict, "orders");
    for is_listed in [true, false] {
        let mut transaction = verdict.transaction();
        transaction.add(name("seats"), "A3".into()).unwrap();
        let branch = transaction.add(name("orders"), Default::default()).unwrap();
        broker.0.lock().extend(is_listed.then_some((branch, None)));
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
        cluster.wait_for_state(branch.xid, State::Ended).await;
    }
    for node in 1..=3 {
        let history = async || cluster.client_of(node).history(HistoryQuery::default()).await.unwrap().transactions;
        cluster.wait_until("the history has both", async || history().await.len() == 2).await;
        let marks: Vec<_> = history().await.into_iter().map(|ended| ended.reason.map(|it| it.text)).collect();
        assert!(
            marks[0].as_ref().is_some_and(|text| text.ends_with("branch 2 (orders)")) && marks[1].is_none(),
            "{marks:?}"
        );
    }
    assert!(stdout(&cluster.run(1, &["tx", "history"])).contains("presumed done"));
    let metrics = [1, 2, 3].map(|node| http(&cluster.http[&node], "GET /metrics", &[], "").body).concat();
    assert!(metrics.contains("verdict_branches_presumed_done_total{resource=\"orders\"} 1\n"), "{metrics}");
}

/// Commits a transaction whose branches the application has prepared. Returns the first one.
async fn commit_prepared(verdict: &Verdict, resources: &[&str]) -> BranchId {
    let mut transaction = verdict.transaction();
    for (number, resource) in (1..).zip(resources) {
        let (resource, vote) = (name(resource), Some(Voted::PREPARED));
        transaction.add_branch(verdict_client::Branch { number, resource, payload: "broker 1".into(), vote }).unwrap();
    }
    let xid = transaction.xid();
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    BranchId { xid, number: 1 }
}

/// Aborts a transaction with a prepared branch at `orders`, and returns that.
async fn abort_prepared(verdict: &Verdict) -> BranchId {
    let mut transaction = verdict.transaction();
    for vote in [Voted::PREPARED, Voted::refused(Reason::refused("no", "", false))] {
        let branch = transaction.add(name("orders"), "broker 1".into()).unwrap();
        transaction.set_vote(branch.number, vote).unwrap();
    }
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    BranchId { xid: transaction.xid(), number: 1 }
}

fn doubt(branch: BranchId, resource: &str) -> ReportDoubtRequest {
    ReportDoubtRequest { branch: Some(branch.to_wire()), resource: resource.to_owned(), error: "XAER_RMERR".to_owned() }
}

async fn doubts_at(cluster: &Cluster, node: u64) -> XaBranchesClient<Channel> {
    XaBranchesClient::connect(format!("http://{}", cluster.nodes[&node])).await.unwrap()
}

async fn wait_for_settlement(cluster: &Cluster, branch: BranchId) -> Settlement {
    let verdict = cluster.client();
    let settlement = async || verdict.get(branch.xid).await.unwrap().branches.first().expect("it is kept").settlement;
    cluster.wait_until("it is settled", async || settlement().await.is_some()).await;
    settlement().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_doubt_outlives_its_leader_and_turns_only_a_presumption_into_a_hazard() {
    let mut cluster = Cluster::start_with_config("orders = 'xa'\nmail = 'xa'\n").await;
    let (verdict, broker, leader) = (cluster.client(), Arc::<Broker>::default(), cluster.leader().await);
    let client = doubts_at(&cluster, cluster.all_but(leader)[0]).await;
    let report = async |branch: BranchId, resource: &str| client.clone().report_doubt(doubt(branch, resource)).await;
    let mut branches = Vec::new();
    for named in ["orders", "orders", "mail"] {
        let branch = commit_prepared(&verdict, &["orders"]).await;
        report(branch, named).await.unwrap();
        report(branch, named).await.unwrap();
        branches.push(branch);
    }
    let [missing, listed, misnamed] = branches[..] else { unreachable!() };
    assert_eq!(report(missing, "seats").await.unwrap_err().code(), Code::InvalidArgument);
    cluster.kill(leader);
    broker.0.lock().insert(listed, None);
    let _survivor = broker.attach(&verdict, "orders");
    cluster.wait_for_state(listed.xid, State::Ended).await;
    cluster.wait_for_state(misnamed.xid, State::Ended).await;
    assert_eq!(wait_for_settlement(&cluster, missing).await, Settlement::HeuristicHazard);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_doubt_that_arrives_after_the_presumption_is_kept_as_a_hazard() {
    let mut cluster = Cluster::start_with_config("orders = 'xa'\nmail = 'xa'\n").await;
    let (verdict, broker) = (cluster.client(), Arc::<Broker>::default());
    let ended = commit_prepared(&verdict, &["orders"]).await;
    // Nobody serves `mail`, so this one stays open.
    let open = commit_prepared(&verdict, &["orders", "mail"]).await;
    let proven = commit_prepared(&verdict, &["orders"]).await;
    broker.0.lock().insert(proven, None);
    let _instance = broker.attach(&verdict, "orders");
    cluster.wait_for_state(ended.xid, State::Ended).await;
    cluster.wait_for_state(proven.xid, State::Ended).await;
    assert_eq!(wait_for_settlement(&cluster, open).await, Settlement::Done);
    let leader = cluster.leader().await;
    let history = async |node| cluster.client_of(node).history(HistoryQuery::default()).await.unwrap().transactions;
    cluster.wait_until("the history has both", async || history(leader).await.len() == 2).await;
    let unknown = BranchId { xid: verdict.transaction().xid(), number: 1 };
    let mut client = doubts_at(&cluster, leader).await;
    let reports = [(ended, "mail"), (open, "mail"), (proven, "orders"), (unknown, "orders")];
    for (branch, resource) in reports.into_iter().chain([(ended, "orders"), (open, "orders")].repeat(2)) {
        client.report_doubt(doubt(branch, resource)).await.unwrap();
    }

    cluster.kill(leader);
    let node = cluster.all_but(leader)[0];
    let hazard =
        |branch: BranchId| format!("hazard: branch 1 (orders) of {} may have ended against the decision", branch.xid);
    let audit = verdict.audit(100, None).await.unwrap().records;
    assert_eq!(audit.iter().filter(|record| record.action.starts_with("hazard")).count(), 2, "{audit:?}");
    for command in ["audit", "doctor"] {
        let output = stdout(&cluster.run(node, &[command]));
        assert!(output.contains(&hazard(ended)) && output.contains(&hazard(open)), "{output}");
    }
    let has_both = |cluster: &Cluster| {
        http(&cluster.http[&node], "GET /metrics", &[], "").body.contains("\nverdict_late_hazards 2.0\n")
    };
    cluster.wait_for("the gauge counts both", has_both).await;
    let history = cluster.client_of(node).history(HistoryQuery::default()).await.unwrap().transactions;
    let reason = |branch: BranchId| history.iter().find(|it| it.xid == branch.xid).unwrap().reason.clone();
    assert!(reason(ended).unwrap().text.starts_with(&hazard(ended)) && reason(proven).is_none(), "{history:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_doubt_about_a_rollback_is_a_hazard_unless_the_branch_was_settled() {
    let cluster = Cluster::start_with_config("orders = 'xa'\n").await;
    let (verdict, broker) = (cluster.client(), Arc::<Broker>::default());
    let mut client = doubts_at(&cluster, 1).await;
    let mut is_presumed = async |it| !client.report_doubt(doubt(it, "orders")).await.unwrap().get_ref().not_presumed;
    let abort = async || abort_prepared(&verdict).await;
    let (doubted, presumed) = (abort().await, abort().await);
    assert!(!is_presumed(doubted).await);
    let proven = abort().await;
    broker.0.lock().insert(proven, None);
    let _instance = broker.attach(&verdict, "orders");
    assert_eq!(wait_for_settlement(&cluster, doubted).await, Settlement::HeuristicHazard);
    assert!(stdout(&cluster.run(1, &["tx", "show", &doubted.xid.to_string()])).contains("XAER_RMERR"));
    for branch in [presumed, proven] {
        cluster.wait_for_state(branch.xid, State::Ended).await;
        assert_eq!(is_presumed(branch).await, branch == presumed);
        assert_eq!(stdout(&cluster.run(1, &["doctor"])).contains(&branch.xid.to_string()), branch == presumed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_acknowledges_no_doubt_that_the_log_lacks() {
    let cluster = Cluster::start_with_config("orders = 'xa'\n").await;
    let (verdict, broker, leader) = (cluster.client(), Arc::<Broker>::default(), cluster.leader().await);
    let client = doubts_at(&cluster, leader).await;
    let known = commit_prepared(&verdict, &["orders"]).await;
    let aborted = abort_prepared(&verdict).await;
    cluster.pause(leader);
    let others = cluster.client_of(cluster.all_but(leader)[0]);
    let branches = [known, aborted, commit_prepared(&others, &["orders"]).await, abort_prepared(&others).await];
    let reports = branches.map(|branch| {
        let mut client = client.clone();
        tokio::spawn(async move {
            while let Err(status) = client.report_doubt(doubt(branch, "orders")).await {
                assert_eq!(status.code(), Code::Unavailable, "{status}");
            }
        })
    });
    // The reports wait in its socket, so that it reads them while it still takes itself for the leader.
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.resume(leader);
    for report in reports {
        tokio::time::timeout(MAX_WAIT, report).await.unwrap().unwrap();
    }
    let _instance = broker.attach(&verdict, "orders");
    for branch in branches {
        assert_eq!(wait_for_settlement(&cluster, branch).await, Settlement::HeuristicHazard);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sweep_leaves_a_branch_to_the_coordinator_that_waits_for_its_answer() {
    let cluster = Cluster::start_single("orders = 'xa'\n[timeouts]\nsettle_grace = '5s'\n").await;
    let (verdict, broker) = (cluster.client(), Arc::<Broker>::default());
    let _instance = broker.attach(&verdict, "orders");
    let mut transaction = verdict.transaction();
    let vote = Some(Voted::PREPARED);
    let branch = verdict_client::Branch { number: 1, resource: name("orders"), payload: "broker 1".into(), vote };
    let branch = transaction.add_branch(branch).unwrap();
    broker.0.lock().insert(branch, None);
    // Its owner does not settle it.
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.wait_for_state(branch.xid, State::Ended).await;
    assert_eq!(broker.0.lock()[&branch], Some(Outcome::Committed));
    let history = async || verdict.history(HistoryQuery::default()).await.unwrap().transactions;
    cluster.wait_until("the history has it", async || history().await.len() == 1).await;
    assert_eq!(history().await[0].reason, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_expects_another_cluster_or_resource_is_refused_with_the_remedy() {
    let cluster = Cluster::start_with_config("orders = 'xa'\n").await;
    let address = format!("http://{}", cluster.nodes[&cluster.leader().await]);
    let client = OperatorClient::connect(address).await.unwrap();
    let call = async |header: &'static str, value: &str| -> Result<_, Status> {
        let mut request = Request::new(ClusterStatusRequest {});
        request.metadata_mut().insert(header, value.parse().unwrap());
        Ok(client.clone().cluster_status(request).await?.into_inner())
    };
    cluster.client().limits().await.unwrap();
    let id = call("verdict-resources", "orders=xa, seats=endpoint").await.unwrap().cluster;
    call("verdict-cluster", &hex::encode_upper(id)).await.unwrap();
    for (header, value, code, hint) in [
        ("verdict-cluster", "0123456789abcdef0123456789abcdef", Code::InvalidArgument, "belongs to cluster 0123"),
        ("verdict-resources", "orders=xa,order=xa", Code::NotFound, "`verdict resource add order xa`"),
        ("verdict-resources", "orders=database", Code::NotFound, "of the kind xa, not database: check the name"),
        ("verdict-resources", "orders", Code::InvalidArgument, "NAME=KIND"),
    ] {
        let status = call(header, value).await.unwrap_err();
        assert!(status.code() == code && status.message().contains(hint), "{value}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_serves_only_xa_resources_that_list_it_within_its_tenant() {
    let shop = Shop::open().await;
    let apply = |orders: &str| {
        let resources =
            format!("[resources]\norders = '{orders}'\nmail = 'xa:anna'\nother = 'xa:otto'\nseats = 'stream'\n");
        fs::write(shop.path("settings.toml"), resources + "[tenants.south]\nresources = ['mail']\n").unwrap();
        let applied = shop.as_admin(&["apply", "--yes", "-f", shop.path("settings.toml").to_str().unwrap()]);
        assert!(applied.status.success(), "{}", stderr(&applied));
    };
    apply("xa:otto, anna");
    let (anna, broker) = (shop.connect(shop.create("client", "anna")), Arc::<Broker>::default());
    let wait_for = async |instance: &Participants, attached: bool| {
        let changed = async {
            while !match instance.stream_status() {
                Some(StreamStatus::Attached { .. }) => attached,
                status => !attached && format!("{status:?}").contains("may not"),
            } {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(tokio::time::timeout(MAX_WAIT, changed).await.is_ok(), "{:?}", instance.stream_status());
    };
    for resource in ["mail", "other", "seats"] {
        wait_for(&broker.attach(&anna, resource), false).await;
    }
    let instance = broker.attach(&anna, "orders");
    wait_for(&instance, true).await;
    let branch = BranchId { xid: anna.transaction().xid(), number: 1 };
    let address = endpoint(&shop.nodes[0], Duration::from_secs(2)).unwrap();
    let channel = Connector::from(shop.load(&shop.path("anna"))).connect(&address, Server::Node(1));
    let mut doubts = XaBranchesClient::new(channel);
    doubts.report_doubt(doubt(branch, "orders")).await.unwrap();
    for resource in ["mail", "other", "seats"] {
        assert_eq!(doubts.report_doubt(doubt(branch, resource)).await.unwrap_err().code(), Code::PermissionDenied);
    }
    apply("xa:otto");
    wait_for(&instance, false).await;
}
