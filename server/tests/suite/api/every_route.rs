//! Checks that walk the OpenAPI document, so that a new route cannot be left out. `every_method` uses them for tenants.

use serde_json::{Value, json};
use verdict_client::Xid;

use crate::support::{Cluster, HttpReply, http};

/// Such as `GET /v1/sagas/{xid}`.
fn routes(cluster: &Cluster) -> Vec<String> {
    let (document, mut routes) = (http(&cluster.http[&1], "GET /openapi.json", &[], "").ok(), Vec::new());
    for (path, methods) in document["paths"].as_object().unwrap() {
        routes.extend(methods.as_object().unwrap().keys().map(|method| format!("{} {path}", method.to_uppercase())));
    }
    routes
}

/// The query and the body of a valid request. None for a route that begins new work, or never ends.
fn case(route: &str, key: &str) -> Option<(String, Value)> {
    let (query, body) = (|text: &str| Some((text.to_owned(), Value::Null)), |json| Some((String::new(), json)));
    match route {
        "POST /v1/transactions" | "POST /v1/sagas" | "GET /v1/watch" => None,
        "GET /v1/transactions"
        | "GET /v1/transactions/{xid}"
        | "GET /v1/transactions/{xid}/steps"
        | "GET /v1/sagas/{xid}"
        | "GET /v1/history"
        | "GET /v1/cluster"
        | "GET /v1/limits"
        | "GET /v1/resources"
        | "GET /v1/audit" => query(""),
        "GET /v1/sagas" => query(&format!("?key={key}")),
        "GET /v1/backlog" => query("?resource=approval"),
        "GET /v1/transactions/{xid}/preview" => query("?outcome=ABORTED"),
        "POST /v1/transactions/{xid}/commit"
        | "POST /v1/transactions/{xid}/rollback"
        | "POST /v1/transactions/{xid}/retry"
        | "POST /v1/sagas/{xid}/cancel" => body(json!({})),
        "POST /v1/transactions/{xid}/branches" => body(json!({"number": 7, "resource": "seats"})),
        "POST /v1/transactions/{xid}/resolve" => body(json!({"outcome": "ABORTED", "reason": "a guess"})),
        "POST /v1/transactions/{xid}/forget" => body(json!({"reason": "a guess"})),
        "POST /v1/transactions/{xid}/inquire" => body(json!({"branch": 1})),
        "POST /v1/sagas/{xid}/signal" => body(json!({"approve": false})),
        "POST /v1/backlog" => body(json!({"resource": "pay", "last": 9_999, "ended": "DONE", "reason": "a guess"})),
        _ => panic!("{route} needs a case"),
    }
}

/// Each route with its reply.
pub(crate) fn ask_about(
    cluster: &Cluster,
    token: &str,
    xid: Xid,
    key: &str,
) -> impl Iterator<Item = (String, HttpReply)> {
    routes(cluster).into_iter().filter_map(move |route| {
        let (query, body) = case(&route, key)?;
        let request = route.replace("{xid}", &xid.to_string()) + &query;
        let headers = [("Authorization", &*format!("Bearer {token}"))];
        Some((route, http(&cluster.http[&1], &request, &headers, &body.to_string())))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_route_checks_the_size_then_the_token_and_then_its_lists() {
    let cluster = Cluster::start_single("").await;
    let [token] = cluster.create_tenants(["shop"]);
    let (large, long) = (" ".repeat((2 << 20) + 1), json!({"branches": vec![0; 30_000]}).to_string());
    for route in routes(&cluster) {
        let request = route.replace("{xid}", &cluster.client().new_xid().to_string()) + "?misspelled=1";
        let send =
            |token, body| http(&cluster.http[&1], &request, &[("Authorization", &format!("Bearer {token}"))], body);
        assert_eq!(send("wrong", &large).status, 413, "{route}");
        let refused = send("wrong", &long);
        assert!(refused.status == 403 && refused.body.contains("token"), "{route}: {refused:?}");
        assert!(route.starts_with("GET") || send(&token, &long).body.contains("at most 20000"), "{route}");
    }
}
