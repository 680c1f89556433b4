//! A service that enlists a branch with a payload, behind the layers. `tests/services` covers services with their own SQL.

use axum::{Extension, Router, body::Body, extract::Request, http::StatusCode, routing::post};
use tower::{BoxError, Layer as _, ServiceExt as _};
use verdict_client::{
    State,
    context::TransactionContext,
    services::{CallLayer, JoinLayer},
};

use crate::support::{Cluster, name};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_with_a_payload_commits_only_if_its_call_succeeds() {
    let cluster = Cluster::start_single("").await;
    let (caller, service) = (cluster.client(), cluster.client());
    for (status, commits) in [(StatusCode::SERVICE_UNAVAILABLE, 0), (StatusCode::OK, 1)] {
        let verdict = service.clone();
        let reserve = async move |Extension(context): Extension<TransactionContext>| {
            context.enlist(&verdict, name("seats"), "work".into()).await.unwrap();
            status
        };
        let seats = CallLayer::new().layer(Router::new().route("/", post(reserve)).layer(JoinLayer::new(&service)));
        let (send_xid, mut xid) = tokio::sync::oneshot::channel();
        let result = caller.atomic(async move |transaction| {
            let response = seats.oneshot(Request::post("/").body(Body::empty())?).await?;
            assert_eq!(response.status(), status);
            send_xid.send(transaction.xid()).unwrap();
            Ok::<_, BoxError>(())
        });
        assert_eq!(result.await.is_ok(), status.is_success());
        cluster.wait_for_state(xid.try_recv().unwrap(), State::Ended).await;
        assert_eq!(cluster.control("seats").commit.calls(), commits);
    }
}
