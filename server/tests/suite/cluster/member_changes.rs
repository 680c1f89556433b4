//! `verdict cluster add`, `remove`, `replace` and `move`, with TLS and a DNS name.

use std::{
    fs,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};
use verdict_client::{Outcome, WatchEvent, WatchQuery};

use crate::support::{MAX_WAIT, Shop, commit, free_addresses, stderr, stdout, verdict};

fn new_address() -> String {
    free_addresses(1)[0].replace("127.0.0.1", "localhost")
}

async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let by = Instant::now() + MAX_WAIT;
    while !condition() {
        assert!(Instant::now() < by, "not within {MAX_WAIT:?}: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Starts the next node, or a killed one again, at a new address, which it returns.
fn start_node(shop: &mut Shop, node: usize) -> String {
    let address = configure_node(shop, node);
    shop.start_node(node, &[]);
    address
}

fn configure_node(shop: &mut Shop, node: usize) -> String {
    fs::create_dir_all(shop.path(&format!("node-{node}"))).unwrap();
    let made = verdict(["certs", "create", "node", &node.to_string(), "--folder"]).arg(shop.path("")).output().unwrap();
    assert!(made.status.success(), "{}", stderr(&made));
    let (address, config) = (new_address(), shop.path(&format!("node-{node}/node.toml")));
    let tls = "[tls]\nca = '../ca.pem'\ncert = 'node.pem'\nkey = 'node.key'";
    let text = format!(
        "cluster = 'shop'\nnode = {node}\ndata = 'data'\njoin = {:?}\n{tls}\n[nodes]\n{node} = '{address}'\n",
        shop.nodes
    );
    fs::write(&config, text).unwrap();
    shop.nodes.push(address.clone());
    address
}

async fn wait_for_log(shop: &Shop, node: usize, text: &str) {
    wait_for(text, || fs::read_to_string(shop.path(&format!("node-{node}.log"))).unwrap().contains(text)).await;
}

fn kill_node(shop: &mut Shop, node: usize) {
    shop.processes[node - 1].kill().unwrap();
    shop.processes[node - 1].wait().unwrap();
}

fn write_join(shop: &Shop, node: usize) {
    let config = shop.path(&format!("node-{node}/node.toml"));
    fs::write(&config, format!("join = {:?}\n{}", shop.nodes, fs::read_to_string(&config).unwrap())).unwrap();
}

async fn set_join(shop: &Shop, node: usize) {
    wait_for_log(shop, node, "started serving").await;
    write_join(shop, node);
    kill_process(Pid::from_child(&shop.processes[node - 1]), Signal::HUP).unwrap();
    wait_for_log(shop, node, "read new addresses").await;
}

/// Runs `verdict cluster`, and returns its output or its error.
fn run(shop: &Shop, line: &str) -> Result<String, String> {
    run_command(shop, &format!("cluster {line}"))
}

fn run_command(shop: &Shop, line: &str) -> Result<String, String> {
    let output = shop.as_admin(&format!("{line} --timeout 20s").split(' ').collect::<Vec<_>>());
    if output.status.success() { Ok(stdout(&output)) } else { Err(stderr(&output)) }
}

/// The client and the participant are configured with the founder only, which is removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_cluster_grows_and_shrinks_under_load_without_a_failed_call_full_tier() {
    let mut shop = Shop::open_at(vec![new_address()]).await;
    let _participants = shop.attach(&["seats"]).await;
    let client = shop.connect(shop.create("client", "checkout"));
    let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let load = tokio::spawn({
        let (client, stop, count) = (client.clone(), Arc::clone(&stop), Arc::clone(&count));
        async move {
            let mut decisions = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                decisions.push(commit(client.transaction(), &["seats"], "work").await);
                count.fetch_add(1, Ordering::Relaxed);
            }
            decisions
        }
    });
    let more_commits = async || {
        let enough = count.load(Ordering::Relaxed) + 20;
        wait_for("more commits", || count.load(Ordering::Relaxed) >= enough).await;
    };

    let add = format!("add 2 {} 3 {} --wait 1m", start_node(&mut shop, 2), start_node(&mut shop, 3));
    assert!(run(&shop, &add).unwrap_err().contains("node 1 would form a second cluster"));
    set_join(&shop, 1).await;
    assert!(run(&shop, &add).unwrap().contains("2 of these 3 nodes"));
    more_commits().await;
    let add = format!("add 4 {} 5 {} --wait 1m", start_node(&mut shop, 4), start_node(&mut shop, 5));
    assert!(run(&shop, &add).unwrap().contains("3 of these 5 nodes"));
    more_commits().await;
    for _ in 0..2 {
        assert!(run(&shop, "remove 1 2 --wait 1m").unwrap().contains("2 of these 3 nodes"));
    }
    for removed in &mut shop.processes[..2] {
        wait_for("a removed node exits", || removed.try_wait().unwrap().is_some_and(|exit| exit.success())).await;
    }
    let leader = client.cluster_status().await.unwrap().leader.unwrap_or(3);
    kill_node(&mut shop, usize::try_from(leader).unwrap());
    more_commits().await;

    stop.store(true, Ordering::Relaxed);
    for decision in load.await.unwrap() {
        assert_eq!(decision.outcome, Outcome::Committed);
        assert_eq!(client.get(decision.xid).await.unwrap().decision, Some(decision));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_is_replaced_and_another_one_moves() {
    let mut shop = Shop::open_at(vec![new_address(), new_address(), new_address()]).await;
    for node in 1..=3 {
        set_join(&shop, node).await;
    }
    kill_node(&mut shop, 3);
    let new = start_node(&mut shop, 4);
    let replaced = shop.as_admin(&["cluster", "replace", "3", "4", &new, "--wait", "1m", "--timeout", "20s"]);
    assert!(replaced.status.success() && stderr(&replaced).starts_with("waiting: "), "{replaced:?}");
    let unused = new_address();
    for (line, problem) in [
        (format!("add 3 {unused}"), "is retired"),
        (format!("add 4 {unused}"), "is a member at"),
        (format!("add 5 {}", shop.nodes[0]), "would both have the address"),
        (format!("add 5 {unused} --wait 1s"), "node 5 does not reply"),
        (format!("move 2 {unused} --wait 1s"), "node 2 does not reply"),
        (format!("replace 4 4 {unused}"), "named twice"),
        ("add 5".to_owned(), "is not a number and an address"),
        ("add 5 localhost".to_owned(), "not a valid address"),
        ("remove 9".to_owned(), "has no node 9"),
        ("remove 1 2 4".to_owned(), "at least one member"),
    ] {
        let error = run(&shop, &line).unwrap_err();
        assert!(error.contains(problem), "{line}: {error}");
    }
    let error = shop.connect(shop.load(&shop.path("node-3/node"))).cluster_status().await.unwrap_err();
    assert!(error.to_string().contains("it was removed"), "{error}");

    kill_node(&mut shop, 2);
    let moved = start_node(&mut shop, 2);
    run(&shop, &format!("move 2 {moved} --wait 1m")).unwrap();
    kill_node(&mut shop, 1);
    let client = shop.connect(shop.create("client", "checkout")).with_deadline(MAX_WAIT);
    _ = client.transaction().rollback("nodes 2 and 4 are a majority").await.unwrap();
    let nodes = client.cluster_status().await.unwrap().nodes;
    assert_eq!(nodes.iter().map(|node| node.node).collect::<Vec<_>>(), [1, 2, 4]);
    assert_eq!(nodes[1].address, moved);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copied_folder_of_a_single_node_waits_until_it_is_trusted() {
    let mut shop = Shop::open_at(vec![new_address()]).await;
    let client = shop.connect(shop.create("client", "checkout")).with_deadline(MAX_WAIT);
    let _participants = shop.attach(&["seats"]).await;
    let decision = commit(client.transaction(), &["seats"], "work").await;
    shop.kill();
    fs::rename(shop.path("node-1"), shop.path("old")).unwrap();
    assert!(Command::new("cp").arg("-a").args([shop.path("old"), shop.path("node-1")]).status().unwrap().success());
    shop.start_node(1, &[]);
    wait_for_log(&shop, 1, "--trust-folder").await;
    client.with_deadline(Duration::from_secs(1)).get(decision.xid).await.unwrap_err();
    shop.kill();

    shop.start_node(1, &["--trust-folder"]);
    assert_eq!(client.get(decision.xid).await.unwrap().decision, Some(decision));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_grows_before_it_resumes_and_refuses_an_old_node() {
    let mut shop = Shop::open().await;
    let (tls, _participants) = (shop.create("client", "checkout"), shop.attach(&["seats"]).await);
    let client = shop.connect(tls.clone()).with_deadline(MAX_WAIT);
    let known = commit(client.transaction(), &["seats"], "work").await;
    let file = shop.path("backup").display().to_string();
    run_command(&shop, &format!("backup {file}")).unwrap();
    let lost = commit(client.transaction(), &["seats"], "work").await.xid;
    let address = configure_node(&mut shop, 4);
    let restore = ["restore", &file, "--config", &shop.path("node-4/node.toml").display().to_string()];
    let refused = shop.as_admin(&restore);
    assert!(stderr(&refused).contains("still runs"), "{refused:?}");
    (1..=3).for_each(|node| kill_node(&mut shop, node));
    let restored = shop.as_admin(&restore);
    assert!(restored.status.success(), "{restored:?}");
    shop.nodes = vec![address];
    shop.start_node(4, &[]);

    let add = format!("add 5 {} 6 {} --wait 1m", start_node(&mut shop, 5), start_node(&mut shop, 6));
    assert!(run(&shop, &add).unwrap().contains("2 of these 3 nodes"));
    let client = shop.connect(tls).with_deadline(MAX_WAIT);
    let paused = client.with_deadline(Duration::from_secs(2)).get(known.xid).await.unwrap_err();
    assert!(paused.to_string().contains("FROZEN"), "{paused}");
    write_join(&shop, 1);
    shop.start_node(1, &[]);
    wait_for_log(&shop, 1, "the data folder of node 1 belongs to another cluster").await;
    assert!(run(&shop, &format!("add 1 {}", new_address())).unwrap_err().contains("is retired"));

    kill_node(&mut shop, 4);
    run_command(&shop, "restore resume").unwrap();
    assert_eq!(client.get(known.xid).await.unwrap().decision, Some(known));
    assert_eq!(client.get(lost).await.unwrap().decision, None);
    run_command(&shop, &format!("tx thaw {lost} --outcome committed --force --write-off seats,wallet")).unwrap();
    shop.kill();
    (4..=6).for_each(|node| shop.start_node(node, &[]));
    assert_eq!(client.get(lost).await.unwrap().decision.unwrap().outcome, Outcome::Committed);
}

/// Neither makes another call, and their streams began before the cluster grew.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_participant_and_a_watch_outlive_the_only_node_that_they_knew() {
    let mut shop = Shop::open_at(vec![new_address()]).await;
    let _participants = shop.attach(&["seats"]).await;
    let mut watch = shop.connect(shop.create("reader", "screen")).with_deadline(MAX_WAIT).watch(WatchQuery::default());
    watch.next().await.unwrap();
    let watching =
        tokio::spawn(async move { while !matches!(watch.next().await.unwrap(), WatchEvent::Transition(_)) {} });
    set_join(&shop, 1).await;
    let add = format!("add 2 {} 3 {} --wait 1m", start_node(&mut shop, 2), start_node(&mut shop, 3));
    run(&shop, &add).unwrap();
    // They ask for the members every five seconds, a watch at its next event.
    sleep(Duration::from_secs(7)).await;
    kill_node(&mut shop, 1);
    let client = shop.connect(shop.create("client", "checkout")).with_deadline(MAX_WAIT);
    assert_eq!(commit(client.transaction(), &["seats"], "work").await.outcome, Outcome::Committed);
    tokio::time::timeout(MAX_WAIT, watching).await.unwrap().unwrap();
}
