//! Data of the business and secrets reach only those who may see them.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use serde_json::json;
use verdict_client::{Outcome, State};

use crate::{
    sagas::web_steps::{run, start, wait_for_error, xid},
    support::{Answer, Cluster, WebService, free_addresses, http, stderr, stdout, verdict},
};

const CARD: &str = "4242x4242";

fn create_token(cluster: &Cluster, name: &str, role: &str) -> String {
    stdout(&cluster.run(1, &["token", "create", name, "--role", role])).trim().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_sees_no_body_of_a_service_on_any_route() {
    let service = WebService::start().await;
    let tables = [service.table("pay"), service.table("stock"), service.table("mail") + "attempts = 1\n"];
    let cluster = Cluster::start_single(&tables.concat()).await;
    service.answer("pay", Answer::With(402, "card 4242x4242 is declined"));
    for failing in ["stock", "mail"] {
        service.answer(failing, Answer::With(500, "cannot parse 4242x4242"));
    }
    let refused = xid(&run(&cluster, &json!([{"resource": "pay"}])));
    let [failing, parked] = ["stock", "mail"].map(|resource| start(&cluster, &[resource]));
    wait_for_error(&cluster, failing, CARD).await;
    wait_for_error(&cluster, parked, "parked").await;

    let [reader, operator] = ["reader", "operator"].map(|role| create_token(&cluster, role, role));
    let leader = cluster.leader().await;
    let get = |token: &str, path: &str| {
        let authorization = format!("Bearer {token}");
        let reply = http(&cluster.http[&leader], &format!("GET {path}"), &[("Authorization", &authorization)], "");
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
        reply.body
    };
    let mut paths = ["/v1/history", "/v1/transactions", "/v1/resources", "/", "/sagas"].map(str::to_owned).to_vec();
    paths.push(format!("/v1/transactions/{refused}/steps"));
    for saga in [refused, failing, parked] {
        paths.extend(["/v1/transactions", "/v1/sagas", "/transactions"].map(|route| format!("{route}/{saga}")));
    }
    for path in &paths {
        cluster
            .wait_for(&format!("an operator sees the card at {path}"), |_| get(&operator, path).contains(CARD))
            .await;
        let seen = get(&reader, path);
        assert!(!seen.contains(CARD), "{path}: {seen}");
    }
    let search = format!("/v1/history?text={CARD}");
    assert_eq!([&operator, &reader].map(|token| get(token, &search).contains(&refused.to_string())), [true, false]);
    let list_parked = |token: &str| stdout(&cluster.run(1, &["parked", "list", "--token", token]));
    assert_eq!([&operator, &reader].map(|token| list_parked(token).contains(CARD)), [true, false]);

    // What monitoring needs stays.
    assert!(get(&reader, &format!("/v1/sagas/{refused}")).contains(r#""402""#));
    assert!(get(&reader, &format!("/v1/sagas/{parked}")).contains(r#""parked""#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_participant_sees_only_the_outcome_of_a_foreign_saga() {
    let service = WebService::start().await;
    let cluster = Cluster::start_single(&["pay", "slow", "mail"].map(|it| service.table(it)).concat()).await;
    service.answer("pay", Answer::With(200, "4242x4242"));
    service.answer("slow", Answer::Later);
    service.answer("mail", Answer::With(400, "4242x4242"));
    let [open, committed, aborted] = [&["pay", "slow"][..], &["pay"], &["mail"]].map(|steps| start(&cluster, steps));
    cluster.wait_for_status(open, "it has a result", |status| !status.results.is_empty()).await;
    for ended in [committed, aborted] {
        cluster.wait_for_state(ended, State::Ended).await;
    }

    let participant = cluster.client_with(&create_token(&cluster, "seats", "participant"));
    for (saga, outcome) in [(open, None), (committed, Some(Outcome::Committed)), (aborted, Some(Outcome::Aborted))] {
        let status = participant.get(saga).await.unwrap();
        assert!(status.results.is_empty() && status.branches.is_empty(), "{status:?}");
        assert!(!format!("{status:?}").contains(CARD), "{status:?}");
        assert_eq!(status.decision.map(|decision| decision.outcome), outcome);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_of_an_admin_serves_only_those_who_have_its_address() {
    let cluster = Cluster::start().await;
    let admin = create_token(&cluster, "anna", "admin");
    let address = free_addresses(1).remove(0);
    let mut command = verdict(["console", "--listen", &address, "--node", &cluster.nodes[&1]]);
    let mut console = command.env("VERDICT_TOKEN", admin).stdout(Stdio::piped()).spawn().unwrap();
    let printed = BufReader::new(console.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let entrance = printed.strip_prefix(&format!("http://{address}")).filter(|path| !path.is_empty()).unwrap_or("/");
    let secret = entrance.rsplit('/').next().unwrap();

    let strangers = ["GET /", "GET /v1/transactions", "POST /v1/transactions", "GET /enter/0", "GET /v1/watch?x"]
        .map(|request| http(&address, request, &[("Verdict-Console-Secret", "0")], "{}").status);
    let entered = http(&address, &format!("GET {entrance}"), &[], "");
    let cookie = entered.head.split("set-cookie: ").nth(1).unwrap_or_default().split(';').next().unwrap();
    let owners = [("Cookie", cookie), ("Verdict-Console-Secret", secret)]
        .map(|header| http(&address, "GET /v1/transactions", &[header], "").status);
    console.kill().unwrap();
    console.wait().unwrap();
    assert_eq!((strangers, entered.status, owners), ([401; 5], 303, [200; 2]));
}

#[test]
fn an_error_in_a_configuration_quotes_no_secret() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("node.toml");
    for (line, hint) in [
        ("headers = { Authorization: \"Bearer hunter2\" }", "line 9"),
        ("headers = { Authorization = Bearer hunter2 }", "line 9"),
        ("headers = { Authorization = \"Bearer hunter2 }", "line 9"),
        ("headers = { \"Authorization: Bearer hunter2\" = \"\" }", "web.pay.headers"),
        ("headers = \"Authorization: Bearer hunter2\"", "web.pay.headers"),
        ("headers = [\"Authorization: Bearer hunter2\"]", "web.pay.headers"),
        ("header_files = { Authorization = \"Bearer hunter2\" }", "web.pay.header_files"),
    ] {
        let head = "cluster = 'a'\nnode = 1\ndata = 'data'\n[nodes]\n1 = '127.0.0.1:1'\n[web.pay]\naction = 'http://localhost/'\nundo = 'none'";
        fs::write(&config, format!("{head}\n{line}\n")).unwrap();
        let error = stderr(&verdict(["bootstrap", "--config", config.to_str().unwrap()]).output().unwrap());
        assert!(error.contains(hint) && !error.contains("hunter2"), "{line}: {error}");
    }
}
