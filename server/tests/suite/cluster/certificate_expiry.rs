//! Certificates that expire while their nodes run.

use std::{fs, time::Duration};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::support::{MAX_WAIT, Shop, free_addresses, http, stderr, stdout, verdict};

fn renew(shop: &Shop, node: usize, valid: &str) {
    let mut create = verdict(["certs", "create", "node", &node.to_string(), "--valid", valid, "--folder"]);
    let created = create.arg(shop.path("")).output().unwrap();
    assert!(created.status.success(), "{}", stderr(&created));
    kill_process(Pid::from_child(&shop.processes[node - 1]), Signal::HUP).unwrap();
}

async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let by = Instant::now() + MAX_WAIT;
    while !condition() {
        assert!(Instant::now() < by, "not within {MAX_WAIT:?}: {what}");
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn doctor_warns_before_the_expiry_and_nodes_are_unready_until_the_renewal_full_tier() {
    let mut shop = Shop::open().await;
    shop.kill();
    let ports = free_addresses(3);
    for (node, port) in (1..).zip(&ports) {
        let config = shop.path(&format!("node-{node}/node.toml"));
        fs::write(&config, format!("http = {port:?}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    }
    shop.start().await;
    let doctor = || stdout(&shop.as_admin(&["doctor"]));
    wait_for("all is well", || doctor().contains("no problems found")).await;
    renew(&shop, 2, "10d");
    wait_for("doctor warns", || doctor().contains("the certificate of node 2 expires in")).await;

    for (valid, status) in [("6s", 503), ("90d", 200)] {
        (1..=3).for_each(|node| renew(&shop, node, valid));
        let has_status = || ports.iter().all(|port| http(port, "GET /readyz", &[], "").status == status);
        wait_for(&format!("all probes reply {status}"), has_status).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_resigns_before_its_certificate_expires() {
    let shop = Shop::open().await;
    let leader = || {
        let status: Value = serde_json::from_slice(&shop.as_admin(&["cluster", "status", "-o", "json"]).stdout).ok()?;
        usize::try_from(status["leader"].as_u64()?).ok()
    };
    let mut first = None;
    wait_for("a node leads", || {
        first = leader();
        first.is_some()
    })
    .await;
    renew(&shop, first.unwrap(), "50s");
    wait_for("another node leads", || leader().is_some_and(|node| Some(node) != first)).await;
}
