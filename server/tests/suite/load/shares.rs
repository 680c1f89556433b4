//! What one client or one service can take of a node's time, files, bytes and branches.

use futures_util::future::join_all;
use serde_json::{Value, json};
use verdict_client::{Outcome, SagaStep, State, Xid, wire::ToWire as _};
use verdict_proto::v1::{self, transactions_client::TransactionsClient};

use crate::support::{Answer, Cluster, WebService, commit, http, stdout};

const DAY_MS: u64 = 86_400_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_references_to_a_long_result_are_replaced() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(
        &[service.table("list"), service.table("pick") + "references = 'payload'\n"].concat(),
    )
    .await;
    let ids: Vec<_> = (0..30_000).map(|place| place % 10).collect();
    service.answer("list", Answer::With(200, json!({"ids": ids}).to_string().leak()));
    let payload: Vec<_> = (0..2_500).map(|place| json!({"$result": format!("1/ids/{place}")})).collect();
    let pick = json!({"resource": "pick", "after": [1], "payload": payload});
    let body = json!({"steps": [{"resource": "list"}, pick, pick, pick], "wait": "20s"}).to_string();
    assert_eq!(http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok()["outcome"], "COMMITTED");
    assert_eq!(serde_json::from_str::<Value>(&service.seen().pop().unwrap().body).unwrap(), json!(ids[..2_500]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_of_a_saga_is_checked_before_its_payloads() {
    let cluster =
        Cluster::start_with_config(&(WebService::start().await.table("pay") + "references = 'payload'\n")).await;
    let steps = vec![json!({"resource": "pay", "payload": {"$result": "malformed"}}); 65];
    let refused = http(&cluster.http[&1], "POST /v1/sagas", &[], &json!({"steps": steps}).to_string());
    assert!(refused.status == 400 && refused.body.contains("64 steps"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_silent_web_service_takes_neither_all_files_nor_those_of_another_full_tier() {
    let service = WebService::start().await;
    let config = format!("{}{}[log]\nsnapshot_every = 20\n", service.table("slow"), service.table("quick"));
    let mut cluster = Cluster::start_with_config(&config).await;
    cluster.restart_with_open_files(256).await;
    service.answer("slow", Answer::Later);
    let client = cluster.client();
    let start = async |resource: &str| {
        let mut saga = client.saga("");
        saga.step(SagaStep::raw(resource, "{}".into())).unwrap();
        saga.start().await.unwrap().xid()
    };
    let mut waiting = Vec::new();
    for _ in 0..30 {
        waiting.extend(join_all((0..10).map(|_| start("slow"))).await);
    }
    cluster.wait_for_state(start("quick").await, State::Ended).await;
    service.answer("slow", Answer::With(200, "{}"));
    for xid in waiting {
        assert_eq!(cluster.wait_for_state(xid, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
    }
    let logs: String = (1..=3).map(|node| cluster.log(node)).collect();
    assert!(logs.contains("queued requests") && !logs.contains("Too many open files"), "{logs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn the_long_sagas_of_one_tenant_leave_bytes_for_all_other_work_full_tier() {
    let mut cluster = Cluster::start_with_config("approval = 'signal'\n[limits]\nopen_bytes = 120000\n").await;
    let [shop, bank] = cluster.create_tenants(["shop", "bank"]);
    let address = cluster.http[&1].clone();
    let is_taken = |token: &str, bytes: usize| {
        let steps = json!([{"resource": "approval", "payload_text": "x".repeat(bytes)}]);
        let body = json!({"steps": steps, "time_limit": "7d", "wait": "0s"}).to_string();
        let reply = http(&address, "POST /v1/sagas", &[("Authorization", &format!("Bearer {token}"))], &body);
        assert!(reply.status == 200 || reply.body.contains("limits.open_bytes"), "{reply:?}");
        reply.status == 200
    };
    assert!(is_taken(&shop, 60_000) && is_taken(&shop, 60_000) && is_taken(&bank, 10_000));
    assert!(stdout(&cluster.run(1, &["doctor"])).contains("the limit open_bytes is nearly reached"));
    cluster.kill_nodes();
    cluster.start_nodes();
    for token in [&shop, &bank] {
        let decision = commit(cluster.client_with(token).transaction(), &["seats"], "A3").await;
        assert_eq!(decision.outcome, Outcome::Committed);
        assert!(!is_taken(token, 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_postdated_xid_escapes_no_limit() {
    let cluster = Cluster::start_with_config("[limits]\nbranches_per_resource = 2\n").await;
    let (verdict, address) = (cluster.client(), format!("http://{}", cluster.nodes[&1]));
    let client = TransactionsClient::connect(address).await.unwrap();
    let branches = || vec![v1::Branch { number: 1, resource: "seats".into(), ..Default::default() }];
    let enlist =
        async |xid: Xid| client.clone().enlist(v1::EnlistRequest { xid: xid.to_wire(), branches: branches() }).await;
    let commit = async |xid: Xid| {
        client
            .clone()
            .commit(v1::CommitRequest { xid: xid.to_wire(), branches: branches(), ..Default::default() })
            .await
    };
    let refused = commit(verdict.new_xid().postdated(1_000 * DAY_MS)).await.unwrap_err();
    assert!(refused.message().contains("retention.longest_lifetime"), "{refused}");

    let [first, second, third] = [(); 3].map(|()| verdict.new_xid().postdated(DAY_MS));
    for xid in [verdict.new_xid(), first, first] {
        enlist(xid).await.unwrap();
    }
    for refused in [enlist(second).await, commit(second).await] {
        assert!(refused.unwrap_err().message().contains("at one resource are limited to 2"));
    }
    assert_eq!(verdict.get(second).await.unwrap().decision.unwrap().outcome, Outcome::Aborted);
    assert_eq!(commit(first).await.unwrap().get_ref().outcome(), v1::Outcome::Committed);
    cluster.wait_for_state(first, State::Ended).await;
    enlist(third).await.unwrap();
}
