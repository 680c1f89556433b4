//! `verdict tx resolve` and `verdict tx forget`, for transactions that cannot settle by themselves.

use std::{process::Output, time::Duration};

use crate::support::{Cluster, name, stderr, stdout, verdict};
use verdict_client::{Outcome, State};
use verdict_participant::rules::Record;

fn tx(cluster: &Cluster, arguments: &[&str]) -> Output {
    let nodes: Vec<&str> = cluster.nodes.values().map(String::as_str).collect();
    verdict(["tx"]).args(arguments).env("VERDICT_NODES", nodes.join(",")).env("USER", "ada").output().unwrap()
}

fn json(output: &Output) -> serde_json::Value {
    assert!(output.status.success(), "{}", stderr(output));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Runs a command that needs `--force`: first without it, which is refused with a message that names it.
fn forced(cluster: &Cluster, arguments: &[&str]) -> serde_json::Value {
    let refused = tx(cluster, arguments);
    assert!(!refused.status.success() && stderr(&refused).contains("--force"), "{}", stderr(&refused));
    json(&tx(cluster, &[arguments, &["--force", "-o", "json"]].concat()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_resolves_a_branch_whose_database_is_lost_and_forgets_the_transaction() {
    let cluster = Cluster::start().await;
    cluster.control("wallet").commit.close();
    let mut booking = cluster.client().transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    booking.add(name("wallet"), "work".into()).unwrap();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    let xid = booking.xid().to_string();
    cluster.wait_until_confirmed(&[("seats", seats)]).await;

    let listed = json(&tx(&cluster, &["list", "--in-doubt", "-o", "json"]));
    assert_eq!(listed["transactions"][0]["xid"], xid.as_str());
    let show_wallet = || json(&tx(&cluster, &["show", &xid, "-o", "json"]))["branches"][1].clone();
    cluster.wait_for("the blocker is shown", |_| !show_wallet()["blocker"].is_null()).await;
    let wallet = show_wallet();
    assert_eq!(wallet["resource"], "wallet");
    assert!(wallet["blocker"]["last_error"].as_str().unwrap().contains("no acknowledgement"), "{wallet}");
    assert!(wallet["blocker"]["failed_attempts"].as_u64().unwrap() >= 1, "{wallet}");
    let list = ["tx", "list", "--in-doubt", "--older-than", "10ms", "--node", &cluster.nodes[&1]];
    let table = |columns| stdout(&verdict(list).envs(columns).output().unwrap());
    let (piped, narrow) = (table(None), table(Some(("COLUMNS", "100"))));
    assert!(piped.lines().count() == 2 && piped.contains("wallet: no"), "{piped}");
    assert!(narrow.lines().count() > 2 && narrow.lines().all(|line| line.trim_end().len() <= 100), "{narrow}");
    let too_late = tx(&cluster, &["resolve", &xid, "--outcome", "aborted", "--reason", "no"]);
    assert!(!too_late.status.success() && stderr(&too_late).contains("already committed"), "{}", stderr(&too_late));

    let lost = ["resolve", &xid, "--branch", "2", "--ended", "rolled-back", "--reason", "the database is lost"];
    let view = forced(&cluster, &lost);
    assert_eq!(view["branches"][1]["settlement"], "HEURISTIC_ROLLBACK", "{view}");
    assert_eq!(
        (&view["operator_notes"][0]["who"], &view["operator_notes"][0]["why"]),
        (&"ada".into(), &"the database is lost".into())
    );
    assert!(stdout(&tx(&cluster, &["show", &xid])).contains("the database is lost"));
    let in_doubt = json(&tx(&cluster, &["list", "--in-doubt", "-o", "json"]));
    assert_eq!(in_doubt["transactions"], serde_json::json!([]));
    let open = stdout(&tx(&cluster, &["list"]));
    assert!(open.contains(&xid) && open.contains("an operator:"), "{open}");

    let without_reason = tx(&cluster, &["forget", &xid, "--reason", " "]);
    assert!(stderr(&without_reason).contains("the reason is empty"), "{}", stderr(&without_reason));
    let forgotten = json(&tx(&cluster, &["forget", &xid, "--reason", "compensated by hand", "-o", "json"]));
    assert_eq!((&forgotten["state"], &forgotten["outcome"]), (&"ENDED".into(), &"COMMITTED".into()));
    cluster.control("wallet").commit.open();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_decides_a_transaction_whose_last_resource_is_lost() {
    let cluster = Cluster::start_single("").await;
    cluster.control("wallet").commit_one_phase.close();
    let mut booking = cluster.client().transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    booking.set_last_resource(wallet.number);
    let xid = booking.xid();
    let commit = tokio::spawn(async move { booking.commit().await });
    cluster.wait_for_state(xid, State::Delegated).await;
    let id = xid.to_string();
    let view = forced(&cluster, &["resolve", &id, "--outcome", "aborted", "--reason", "the wallet is gone"]);
    assert_eq!((&view["outcome"], &view["reason"]["code"]), (&"ABORTED".into(), &"OPERATOR".into()), "{view}");
    assert_eq!(commit.await.unwrap().unwrap().outcome, Outcome::Aborted, "the waiting client gets the outcome");
    cluster.wait_until_cancelled("seats", seats).await;
    // The last resource gets a rollback too. It then refuses the commit that is still held back.
    cluster.wait_for_state(xid, State::Ended).await;
    assert_eq!(cluster.participants["wallet"].record(wallet), Some(Record::RolledBack));
    cluster.control("wallet").commit_one_phase.open();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_can_abort_an_undecided_transaction_and_not_commit_it() {
    let cluster = Cluster::start().await;
    let booking = cluster.client().begin(Duration::from_secs(60)).await.unwrap();
    let xid = booking.xid().to_string();
    let commit = tx(&cluster, &["resolve", &xid, "--outcome", "committed", "--reason", "I want it", "--force"]);
    assert!(!commit.status.success() && stderr(&commit).contains("not every branch"), "{}", stderr(&commit));
    let view = json(&tx(&cluster, &["resolve", &xid, "--outcome", "aborted", "--reason", "left over", "-o", "json"]));
    assert_eq!((&view["state"], &view["outcome"]), (&"ENDED".into(), &"ABORTED".into()), "{view}");
    let unknown = tx(&cluster, &["forget", &cluster.client().new_xid().to_string(), "--reason", "a slip"]);
    assert!(stderr(&unknown).contains("no such transaction"), "{}", stderr(&unknown));
}
