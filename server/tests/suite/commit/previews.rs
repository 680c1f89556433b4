//! An operator's decision holds only for the state that its preview has shown.

use std::time::Duration;

use serde_json::Value;
use verdict_client::{OperatorNote, Outcome, RefusalCode, Resolution, State};

use crate::support::{Cluster, name, stderr};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ledger_refuses_a_decision_after_a_change_and_accepts_a_repeat() {
    let cluster = Cluster::start().await;
    let follower = cluster.all_but(cluster.leader().await)[0];
    let client = cluster.client();
    let xid = client.begin(Duration::from_secs(600)).await.unwrap().xid();
    let id = xid.to_string();
    let resolve = |flags: &[&str]| {
        let command = ["tx", "resolve", id.as_str(), "--outcome", "aborted", "--by", "ada", "--reason", "stuck"];
        cluster.run(follower, &[command.as_slice(), flags].concat())
    };
    let preview = || {
        let view: Value = serde_json::from_slice(&resolve(&["--dry-run", "-o", "json"]).stdout).unwrap();
        view["state"].as_str().unwrap().to_owned()
    };
    // This call compares nothing before it is sent.
    let send = async |who: &str, state: &str| {
        let note = OperatorNote { who: who.to_owned(), why: "stuck".to_owned() };
        let (abort, seen) = (Resolution::Decide(Outcome::Aborted), u64::from_str_radix(state, 16).unwrap());
        cluster.client_of(follower).resolve_unchanged(xid, abort, note, false, seen).await
    };

    let old = preview();
    client.resume(xid).enlist(name("seats"), "work".into()).await.unwrap();
    assert_eq!(send("ada", &old).await.unwrap_err().code(), Some(RefusalCode::Outdated));
    assert!(stderr(&resolve(&["--state", old.as_str()])).contains("has changed since the preview"));
    assert_eq!(client.get(xid).await.unwrap().state, State::Active);

    let new = preview();
    let decided = resolve(&["--state", new.as_str()]);
    assert!(decided.status.success(), "{}", stderr(&decided));
    assert_eq!(send("ada", &new).await.unwrap().decision.unwrap().outcome, Outcome::Aborted);
    assert_eq!(send("bob", &new).await.unwrap_err().code(), Some(RefusalCode::Outdated));
}
