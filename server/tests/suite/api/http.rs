//! The HTTP port: JSON API, console, probes and metrics. Tests in a real browser are in `tests/console`.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{task::JoinSet, time::Instant};
use verdict_client::{Branch, Outcome, State, Voted, Xid};

use crate::support::{Cluster, HttpReply, MAX_WAIT, Shop, free_addresses, http, name, stderr, stdout, verdict};

const FORM: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

fn get(cluster: &Cluster, node: u64, path: &str) -> HttpReply {
    http(&cluster.http[&node], &format!("GET {path}"), &[], "")
}

fn post(cluster: &Cluster, node: u64, path: &str, body: &Value) -> HttpReply {
    http(&cluster.http[&node], &format!("POST {path}"), &[], &body.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_begun_committed_and_explained_at_any_node() {
    let cluster = Cluster::start().await;
    let work = |resource: &str, payload: &str| json!({"resource": resource, "payload": payload});
    let order = json!({"branches": [work("seats", "work"), work("wallet", "work")], "commit": true});
    let key = [("Idempotency-Key", "order 4711")];
    let replies =
        [1, 2, 3].map(|node| http(&cluster.http[&node], "POST /v1/transactions", &key, &order.to_string()).ok());
    assert!(
        replies.iter().all(|reply| reply["outcome"] == "COMMITTED" && reply["xid"] == replies[0]["xid"]),
        "{replies:?}"
    );

    // Step by step.
    let begun = post(&cluster, 2, "/v1/transactions", &json!({"timeout": "30s"})).ok();
    let path = format!("/v1/transactions/{}", begun["xid"].as_str().unwrap());
    let without_number = post(&cluster, 2, &format!("{path}/branches"), &work("seats", "work"));
    assert!(without_number.status == 400 && without_number.json()["detail"].as_str().unwrap().contains("number"));
    let without_number = post(&cluster, 2, &format!("{path}/commit"), &json!({"branches": [work("seats", "work")]}));
    assert!(without_number.status == 400 && without_number.body.contains("number"), "{without_number:?}");
    let branch = json!({"number": 1, "resource": "seats", "payload": "no"});
    for node in [1, 3] {
        let added = post(&cluster, node, &format!("{path}/branches"), &branch).ok();
        assert_eq!(added["branches"].as_array().unwrap().len(), 1, "a repeated request adds nothing");
    }
    let decision = post(&cluster, 1, &format!("{path}/commit"), &json!({"vote_timeout": "5s"})).ok();
    assert_eq!((&decision["outcome"], &decision["reason"]["source_code"]), (&json!("ABORTED"), &json!("E42")));
    let late = post(&cluster, 1, &format!("{path}/branches"), &json!({"number": 2, "resource": "seats"}));
    assert_eq!((late.status, late.json()["code"].clone()), (409, json!("CLOSED")), "{late:?}");
    assert!(late.head.contains("application/problem+json"), "{}", late.head);

    cluster.wait_for_state(Xid::parse(begun["xid"].as_str().unwrap()).unwrap(), State::Ended).await;
    let steps = get(&cluster, 1, &format!("{path}/steps")).ok();
    let steps: Vec<&str> =
        steps["events"].as_array().unwrap().iter().filter_map(|step| step["step"].as_str()).collect();
    assert_eq!((steps.first(), steps.last()), (Some(&"BEGUN"), Some(&"ENDED")), "{steps:?}");
    let unknown_event = http(&cluster.http[&1], "GET /v1/watch", &[("Last-Event-ID", "12a")], "");
    assert!(unknown_event.status == 400 && unknown_event.body.contains("Last-Event-ID"), "{unknown_event:?}");
    let not_allowed = http(&cluster.http[&1], "DELETE /v1/transactions", &[], "");
    assert_eq!((not_allowed.status, not_allowed.json()["code"].clone()), (405, json!("METHOD_NOT_ALLOWED")));
    for (request, body) in [("GET /v1/transactions/%ff", ""), ("POST /v1/transactions", "[]"), ("GET /v1", "")] {
        let refused = http(&cluster.http[&1], request, &[], body);
        assert!(refused.status >= 400 && refused.head.contains("application/problem+json"), "{request}: {refused:?}");
    }
    let wrong = post(&cluster, 1, "/v1/transactions", &json!({"brunches": []}));
    assert!(wrong.status == 400 && wrong.body.contains("brunches"), "{wrong:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_request_leaves_its_key_to_the_corrected_one() {
    let cluster = Cluster::start().await;
    let begin = |node: u64, resources: [&str; 2]| {
        let branches = resources.map(|resource| json!({"resource": resource, "payload": "work"}));
        let body = json!({"branches": branches}).to_string();
        http(&cluster.http[&node], "POST /v1/transactions", &[("Idempotency-Key", "order 4712")], &body)
    };
    assert_eq!(begin(1, ["seats", "nothing"]).status, 400, "the request fails after its first branch");
    let begun = begin(2, ["seats", "wallet"]).ok();
    assert_eq!(begun["branches"].as_array().unwrap().len(), 2, "{begun}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_request_whose_body_does_not_arrive_ends_full_tier() {
    let cluster = Cluster::start_single("").await;
    let mut connection = TcpStream::connect(&cluster.http[&1]).unwrap();
    connection.set_read_timeout(Some(MAX_WAIT)).unwrap();
    connection.write_all(b"POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n").unwrap();
    let mut reply = String::new();
    connection.read_to_string(&mut reply).unwrap();
    assert!(reply.starts_with("HTTP/1.1 408"), "{reply}");
}

/// What a client is told when nobody answers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_node_without_a_majority_lives_and_is_not_ready_full_tier() {
    let mut cluster = Cluster::start().await;
    assert_eq!([get(&cluster, 1, "/livez").body, get(&cluster, 1, "/readyz").body], ["ok", "ready"]);
    let begun = post(&cluster, 1, "/v1/transactions", &json!({})).ok();
    cluster.kill(2);
    cluster.kill(3);
    cluster.wait_for("node 1 is not ready", |cluster| get(cluster, 1, "/readyz").status == 503).await;
    assert_eq!(get(&cluster, 1, "/livez").status, 200);
    let xid = begun["xid"].as_str().unwrap();
    let unknown = post(&cluster, 1, &format!("/v1/transactions/{xid}/commit"), &json!({}));
    assert_eq!(unknown.status, 503, "{unknown:?}");
    let problem = unknown.json();
    assert_eq!((&problem["outcome"], &problem["ask"]), (&json!("unknown"), &json!(format!("/v1/transactions/{xid}"))));
    let overview = get(&cluster, 1, "/");
    assert!(overview.body.contains("majority"), "the console explains it: {overview:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_pages_of_other_sites_cause_are_refused() {
    let cluster = Cluster::start_single("").await;
    let address = &cluster.http[&1];
    assert_eq!(http(address, "GET /v1/cluster", &[("Host", "evil.example")], "").status, 421);
    for (origin, status) in [("http://evil.example", 403), ("null", 403), (&format!("http://{address}"), 200)] {
        let reply = http(address, "POST /v1/transactions", &[("Origin", origin)], "{}");
        assert_eq!(reply.status, status, "{origin}: {reply:?}");
    }
}

/// The exported metrics are those of the catalog, and callers cannot add series.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_are_those_of_the_catalog_whatever_callers_send() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let verdict_to_leader = cluster.client_of(leader);
    let commit = async |resource: String| {
        let mut booking = verdict_to_leader.transaction();
        booking.add(resource.try_into().unwrap(), "work".into()).unwrap();
        booking.commit().await
    };
    _ = commit("seats".to_owned()).await.unwrap();
    commit("nowhere".to_owned()).await.unwrap_err();
    let series = || -> BTreeSet<String> {
        let text = get(&cluster, leader, "/metrics").body;
        text.lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.rsplit_once(' ').unwrap().0.to_owned())
            .collect()
    };
    cluster
        .wait_for("the end is counted", |_| series().contains("verdict_transactions_total{outcome=\"COMMITTED\"}"))
        .await;
    let before = series();
    for number in 0..100 {
        commit(format!("random-{number}")).await.unwrap_err();
        get(&cluster, leader, &format!("/random-{number}"));
    }
    assert_eq!(series(), before);

    let text = get(&cluster, leader, "/metrics").body;
    let exported: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    let list = stdout(&verdict(["metrics", "list"]).output().unwrap());
    let listed = list.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let listed: BTreeSet<&str> = listed.map(|name| name.trim_end_matches("_total")).collect();
    // This cluster has no database and no xa resource. `database_health` and `xa_resources` test those metrics.
    let is_due = |name: &&str| !name.starts_with("verdict_database_") && *name != "verdict_branches_presumed_done";
    assert_eq!(exported, listed.into_iter().filter(is_due).collect());
}

/// What many open tabs cost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_tabs_cost_the_cluster_about_one_call_a_second() {
    let cluster = Cluster::start().await;
    let began = Instant::now();
    let mut tabs = JoinSet::new();
    for _ in 0..100 {
        let address = cluster.http[&1].clone();
        tabs.spawn_blocking(move || {
            (0..3).for_each(|_| assert_eq!(http(&address, "GET /", &[], "").status, 200));
        });
    }
    tabs.join_all().await;
    let calls = |node| {
        let text = get(&cluster, node, "/metrics").body;
        let line =
            text.lines().find_map(|line| line.strip_prefix("verdict_calls_total{method=\"Operator/ListResources\"} "));
        line.map_or(0, |count| count.parse::<u64>().unwrap())
    };
    let most = began.elapsed().as_secs() + 2;
    let calls: u64 = [1, 2, 3].map(calls).iter().sum();
    assert!((1..=most).contains(&calls), "{calls} calls for 300 pages, at most {most} expected");
}

/// A decision that can break atomicity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_decision_needs_the_preview_a_reason_and_a_piece_of_the_id() {
    let cluster = Cluster::start().await;
    cluster.control("wallet").commit_one_phase.close();
    let mut booking = cluster.client().transaction();
    booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    booking.set_last_resource(wallet.number);
    let xid = booking.xid();
    let commit = tokio::spawn(async move { booking.commit().await });
    cluster.wait_for_state(xid, State::Delegated).await;

    let page = format!("/transactions/{xid}/resolve?outcome=ABORTED");
    let preview = get(&cluster, 1, &page).body;
    let state = preview.split("name=\"state\" value=\"").nth(1).unwrap().split('"').next().unwrap();
    let typed = &xid.to_string()[32..];
    let decide = |state: &str, reason: &str, typed: &str| {
        let form = format!("state={state}&reason={reason}&typed={typed}");
        http(&cluster.http[&1], &format!("POST {page}"), &[FORM], &form)
    };
    assert_eq!(decide(state, "lost", "zz").status, 400, "a wrong piece of the id");
    assert_eq!(decide(state, "", typed).status, 400, "no reason");
    assert_eq!(decide("0123456789abcdef", "lost", typed).status, 409, "another state than in the preview");
    assert_eq!(cluster.client().get(xid).await.unwrap().state, State::Delegated);
    assert_eq!(decide(state, "lost", typed).status, 303);
    assert_eq!(decide(state, "lost", typed).status, 409, "a second click");
    assert_eq!(commit.await.unwrap().unwrap().outcome, Outcome::Aborted);
    cluster.control("wallet").commit_one_phase.open();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_transactions_that_wait_for_a_lost_database_need_one_decision() {
    const COUNT: usize = 1_000;
    let cluster = Cluster::start_without("wallet", "").await;
    let mut commits = JoinSet::new();
    let client = cluster.client().with_deadline(3 * crate::support::MAX_WAIT);
    for _ in 0..COUNT {
        let mut booking = client.transaction();
        booking.set_vote_timeout(std::time::Duration::from_secs(60));
        booking.add(name("seats"), "count".into()).unwrap();
        // The application has prepared it itself.
        let vote = Some(Voted::PREPARED);
        booking.add_branch(Branch { number: 2, resource: name("wallet"), payload: "".into(), vote }).unwrap();
        commits.spawn(async move { assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed) });
        // All at once would overload a busy machine, and the client would refuse some.
        if commits.len() == 100 {
            commits.join_next().await.unwrap().unwrap();
        }
    }
    commits.join_all().await;

    let backlog = || get(&cluster, 1, "/v1/backlog?resource=wallet").ok();
    cluster
        .wait_for("all transactions wait for the wallet alone", |_| {
            backlog()["decided"]["COMMITTED"] == COUNT
                && get(&cluster, 1, "/v1/backlog?resource=seats").ok()["decided"] == json!({})
        })
        .await;
    assert!(get(&cluster, 1, "/in-doubt/wallet").body.contains("1,000 COMMITTED"));
    let decision = json!({
        "resource": "wallet", "last": backlog()["last"], "ended": "ROLLED_BACK", "force": true,
        "reason": "the disk burnt", "by": "ada",
    });
    let settled = post(&cluster, 2, "/v1/backlog", &decision).ok();
    assert_eq!((&settled["settled"], &settled["failed"]), (&json!(COUNT), &json!({})));
    assert_eq!(backlog()["decided"], json!({}));
    let kept = get(&cluster, 3, "/v1/transactions?heuristic=true&limit=1000").ok();
    let kept = kept["transactions"].as_array().unwrap();
    let is_recorded =
        |one: &&Value| one["operator_notes"][0]["why"] == "the disk burnt" && one["operator_notes"][0]["who"] == "ada";
    assert_eq!(kept.iter().filter(is_recorded).count(), COUNT);
}

/// What each changing operation needs, so that only the role can be the reason for a refusal.
fn body_for(path: &str) -> Value {
    match path.rsplit('/').next().unwrap() {
        "transactions" | "commit" | "rollback" | "retry" | "cancel" => json!({}),
        "sagas" => json!({"steps": [{"resource": "seats"}]}),
        "signal" => json!({"approve": true}),
        "branches" => json!({"number": 1, "resource": "seats"}),
        "resolve" => json!({"outcome": "ABORTED", "reason": "test"}),
        "inquire" => json!({"branch": 1}),
        "forget" => json!({"reason": "test"}),
        "backlog" => json!({"resource": "wallet", "last": u64::MAX, "ended": "DONE", "force": true, "reason": "test"}),
        other => panic!("{other}: add a body"),
    }
}

/// The port has no rights of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_each_visitor_has_the_rights_of_its_token() {
    let mut shop = Shop::open().await;
    shop.kill();
    let address = free_addresses(1).remove(0);
    let config = shop.path("node-1/node.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("http = \"{address}\"\n{text}")).unwrap();
    shop.start().await;

    // The other two nodes may serve before this one.
    crate::cli::demo::wait_for("node 1 is ready", || {
        std::net::TcpStream::connect(&address).is_ok() && http(&address, "GET /readyz", &[], "").body == "ready"
    });
    assert_eq!(http(&address, "GET /livez", &[], "").body, "ok");
    for path in ["/v1/cluster", "/v1/transactions", "/metrics", "/v1/watch"] {
        let refused = http(&address, &format!("GET {path}"), &[], "");
        assert_eq!(refused.status, 401, "{path}: {refused:?}");
    }
    let login = http(&address, "GET /", &[], "");
    assert!(login.status == 303 && login.head.contains("/login"), "{login:?}");

    let token = |owner: &str, role: &str| {
        let made = shop.as_admin(&["token", "create", owner, "--role", role]);
        assert!(made.status.success(), "{}", stderr(&made));
        stdout(&made).trim().to_owned()
    };
    let (reader, operator) = (token("anna", "reader"), token("otto", "operator"));
    let as_reader =
        |request: &str, body: &str| http(&address, request, &[("Authorization", &format!("Bearer {reader}"))], body);
    let by = Instant::now() + MAX_WAIT;
    let bearer = format!("Bearer {operator}");
    // The token of the operator is the later one.
    while http(&address, "GET /v1/cluster", &[("Authorization", &bearer)], "").status != 200 {
        assert!(Instant::now() < by, "the node has not applied the settings");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(as_reader("GET /v1/cluster", "").ok()["caller"], "reader/anna");
    assert_eq!(as_reader("GET /metrics", "").status, 200);

    // A transaction to act on.
    let admin = shop.connect(shop.load(&shop.path("admin")));
    let booking = admin.begin(Duration::from_secs(60)).await.unwrap();
    let xid = booking.xid().to_string();
    // A branch to settle: its participant does not run.
    let (mut waiting, vote) = (admin.transaction(), Some(Voted::PREPARED));
    waiting.add_branch(Branch { number: 1, resource: name("wallet"), payload: "".into(), vote }).unwrap();
    assert_eq!(waiting.commit().await.unwrap().outcome, Outcome::Committed);
    let api = as_reader("GET /openapi.json", "").ok();
    let mut refused = 0;
    for (path, operations) in api["paths"].as_object().unwrap() {
        if operations.get("post").is_some() {
            let request = format!("POST {}", path.replace("{xid}", &xid));
            let reply = as_reader(&request, &body_for(path).to_string());
            assert_eq!(reply.status, 403, "{request}: {reply:?}");
            refused += 1;
        }
    }
    assert!(refused >= 8, "{refused}");
    assert_eq!(admin.get(booking.xid()).await.unwrap().state, State::Active);
    assert_eq!(as_reader("GET /v1/backlog?resource=wallet", "").ok()["decided"], json!({"COMMITTED": 1}));
    let body = body_for("/v1/backlog").to_string();
    let settled = http(&address, "POST /v1/backlog", &[("Authorization", &bearer)], &body).ok();
    assert_eq!(settled["settled"], 1, "an operator may send the same request: {settled}");

    // In the browser: a cookie that scripts cannot read.
    let login = |token: &str| http(&address, "POST /login", &[FORM], &format!("token={token}"));
    assert!(login("vdt_anna_0000").body.contains("not valid"));
    let cookie = |token: &str| {
        let reply = login(token);
        assert!(reply.head.contains("HttpOnly; SameSite=Strict"), "{reply:?}");
        reply
            .head
            .lines()
            .find_map(|line| line.strip_prefix("set-cookie: "))
            .unwrap()
            .split(';')
            .next()
            .unwrap()
            .to_owned()
    };
    let forms = |cookie: &str, path: &str| {
        let page = http(&address, &format!("GET {path}"), &[("Cookie", cookie)], "");
        assert_eq!(page.status, 200, "{path}: {page:?}");
        page.body.matches("method=\"post\"").count() - page.body.matches("action=\"/logout\"").count()
    };
    let (reader, operator) = (cookie(&reader), cookie(&operator));
    let transaction = format!("/transactions/{xid}");
    for path in [
        "/",
        "/in-doubt",
        "/live",
        "/transactions",
        "/sagas",
        "/history",
        "/resources",
        "/cluster",
        "/audit",
        "/losses",
        &transaction,
    ] {
        assert_eq!(forms(&reader, path), 0, "{path}: a reader sees no form");
    }
    assert_eq!(forms(&operator, &transaction), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reply_to_a_commit_shows_a_branch_that_has_ended_against_it() {
    let cluster = Cluster::start_single("").await;
    let xid = http(&cluster.http[&1], "POST /v1/transactions", &[], "").ok()["xid"].as_str().unwrap().to_owned();
    assert!(!verdict_client::Xid::parse(&xid).unwrap().is_marked(), "callers of the HTTP API send no holds");
    let body = r#"{"branches": [{"number": 1, "resource": "seats"}, {"number": 2, "resource": "wallet"}]}"#;
    let commit = || http(&cluster.http[&1], &format!("POST /v1/transactions/{xid}/commit"), &[], body).ok();
    cluster.control("seats").forget_branches();
    cluster.control("seats").fail_commits(true);
    assert_eq!(commit()["heuristic"], false);
    cluster.control("seats").fail_commits(false);
    cluster.wait_until("the reply shows the hazard", async || commit()["heuristic"] == true).await;
}
