//! Requests beyond a limit cost little, and their callers learn why they were refused.

use std::{fs, path::Path, time::Duration};

use tonic::{Code, transport::Channel};
use verdict_client::{Outcome, State, wire::ToWire as _};
use verdict_proto::v1::{self, transactions_client::TransactionsClient};

use crate::support::{Cluster, Shop, commit, http};

const MARK: &str = "a refused payload";

fn is_logged(data: &Path, text: &str) -> bool {
    let mut files = fs::read_dir(data).unwrap().filter_map(|file| fs::read(file.unwrap().path()).ok());
    files.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_long_list_reaches_neither_the_memory_nor_the_log_and_a_long_name_is_shortened() {
    let cluster = Cluster::start_single("").await;
    let (verdict, leader) = (cluster.client(), cluster.leader().await);
    let channel = Channel::from_shared(format!("http://{}", cluster.nodes[&leader])).unwrap().connect().await.unwrap();
    let mut client = TransactionsClient::new(channel);
    let branch = |number| v1::Branch { number, resource: "seats".into(), payload: MARK.into(), ..Default::default() };
    let xid = verdict.new_xid();
    let request = |branches| v1::CommitRequest { xid: xid.to_wire(), branches, ..Default::default() };

    let before = cluster.peak_memory();
    let refused = client.commit(request(vec![v1::Branch::default(); 1_000_000])).await.unwrap_err();
    assert!(refused.message().contains("1000000 entries"), "{refused}");
    assert!(cluster.peak_memory() < before + 30, "from {before} to {} MiB", cluster.peak_memory());

    let refused =
        client.commit(request(vec![v1::Branch { resource: "é".repeat(20_000), ..branch(1) }])).await.unwrap_err();
    assert!(refused.code() == Code::InvalidArgument && refused.message().len() < 300, "{refused}");

    let list: Vec<_> = (1..=257).map(branch).collect();
    let enlisted = client.enlist(v1::EnlistRequest { xid: xid.to_wire(), branches: list.clone() }).await;
    assert_eq!(verdict.get(xid).await.unwrap().state, State::Unknown);
    for refused in [enlisted, client.commit(request(list.clone())).await] {
        assert!(refused.unwrap_err().message().contains("limited to 256"));
    }
    assert_eq!(client.commit(request(list)).await.unwrap().get_ref().outcome(), v1::Outcome::Aborted);
    assert!(
        is_logged(&cluster.data_folder(leader), "limited to 256") && !is_logged(&cluster.data_folder(leader), MARK)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn over_http_a_long_list_costs_little_and_an_error_quotes_little() {
    let cluster = Cluster::start_single("").await;
    let leader = cluster.leader().await;
    let post = |body: String| {
        let reply =
            http(&cluster.http[&leader], "POST /v1/transactions", &[("Content-Type", "application/json")], &body);
        assert!(reply.status >= 400 && reply.body.len() < 2_500, "{reply:?}");
        reply.body
    };
    let before = cluster.peak_memory();
    assert!(post(format!(r#"{{"branches": [{}0]}}"#, r#"{"":0},"#.repeat(250_000))).contains("split the list"));
    assert!(cluster.peak_memory() < before + 30, "from {before} to {} MiB", cluster.peak_memory());
    assert!(post(format!(r#"{{"commit": "{}"}}"#, "é".repeat(100_000))).contains("commit"));

    let branches = vec![serde_json::json!({"resource": "seats", "payload": MARK}); 257];
    let refused = post(serde_json::json!({"branches": branches}).to_string());
    assert!(refused.contains("limited to 256") && refused.contains("INVALID"), "{refused}");
    assert!(cluster.client().list(Default::default()).await.unwrap().transactions.is_empty());
    assert!(!is_logged(&cluster.data_folder(leader), MARK));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_learns_of_its_quota_on_a_repeat_too_and_other_tenants_do_not() {
    let shop = Shop::open().await;
    let [till, teller] = ["till", "teller"].map(|name| shop.connect(shop.create("client", name)));
    let tenants = "[tenants.shop]\nclients = [\"till\"]\nopen = 1\n[tenants.bank]\nclients = [\"teller\"]\n";
    fs::write(shop.path("cluster.toml"), tenants).unwrap();
    assert!(shop.as_admin(&["apply", "--yes", "-f", shop.path("cluster.toml").to_str().unwrap()]).status.success());
    let _open = till.begin(Duration::from_secs(60)).await.unwrap();

    // The client repeats the refused call by itself.
    let decision = commit(till.transaction(), &["seats"], MARK).await;
    assert!((1..=3).any(|node| is_logged(&shop.path(&format!("node-{node}/data")), "of tenant shop")));
    assert!(!(1..=3).any(|node| is_logged(&shop.path(&format!("node-{node}/data")), MARK)));
    assert_eq!(decision.outcome, Outcome::Aborted);
    assert!(decision.reason.unwrap().text.contains("of tenant shop are limited to 1"));
    assert!(!format!("{:?}", teller.get(decision.xid).await.unwrap()).contains("shop"));

    let unused = till.transaction();
    for _ in 0..2 {
        assert_eq!(unused.rollback("a secret").await.unwrap().outcome, Outcome::Aborted);
    }
    assert!(!format!("{:?}", teller.get(unused.xid()).await.unwrap()).contains("secret"));
}
