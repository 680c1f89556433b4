//! Traces, with a collector that speaks OpenTelemetry's protocol.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use axum::{Json, Router, extract::Path, http::HeaderMap, routing::post};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    trace::v1::Span,
};
use serde_json::json;
use tokio::net::TcpListener;
use tonic::{
    Request, Response, Status,
    transport::{Certificate, Identity, Server, ServerTlsConfig},
};
use verdict_client::{Outcome, State};

use crate::{
    sagas::web_steps,
    support::{Answer, Cluster, WebService, free_addresses, name},
};

/// The spans that it has received, each with the node that sent it.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for sender in request.into_inner().resource_spans {
            let attributes = sender.resource.unwrap().attributes;
            let node = attributes.into_iter().find(|attribute| attribute.key == "service.instance.id").unwrap();
            let spans = sender.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0.lock().unwrap().extend(spans.map(|span| (format!("{:?}", node.value), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// The names of the spans in this trace.
    fn names(&self, trace: &[u8]) -> BTreeSet<String> {
        let spans = self.0.lock().unwrap();
        spans.iter().filter(|(_, span)| span.trace_id == trace).map(|(_, span)| span.name.clone()).collect()
    }
}

/// Serves a participant over HTTP, and returns its address and the trace contexts that it receives.
async fn participant() -> (String, Arc<Mutex<BTreeSet<String>>>) {
    let contexts = Arc::<Mutex<BTreeSet<String>>>::default();
    let received = Arc::clone(&contexts);
    let answer = async move |Path(_): Path<String>, headers: HeaderMap| {
        let context = headers.get("traceparent").map(|header| header.to_str().unwrap().to_owned());
        received.lock().unwrap().extend(context);
        Json(json!({"vote": "PREPARED", "settlement": "DONE", "prepared": []}))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http+json://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/{call}", post(answer))).await.unwrap() });
    (address, contexts)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the feature `traces`"]
async fn a_transaction_is_one_trace_also_after_a_change_of_the_leader() {
    let (collector, address) = (Collector::default(), free_addresses(1).remove(0));
    let service = TraceServiceServer::new(collector.clone());
    tokio::spawn(Server::builder().add_service(service).serve(address.parse().unwrap()));
    let mut cluster = Cluster::start().await;
    cluster.kill_nodes();
    cluster.environment =
        [("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{address}")), ("OTEL_BSP_SCHEDULE_DELAY", "50".to_owned())]
            .into();
    cluster.start_nodes();
    let (rooms, contexts) = participant().await;
    let leader = cluster.leader().await;
    assert!(cluster.run(leader, &["resource", "add", "rooms", &rooms]).status.success());

    cluster.control("wallet").fail_commits(true);
    let mut booking = cluster.client().transaction();
    for resource in ["rooms", "wallet"] {
        booking.add(name(resource), "count".into()).unwrap();
    }
    let xid = booking.xid();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    let trace = xid.as_bytes();
    let has = |names: &[&str]| {
        let found = collector.names(trace);
        names.iter().all(|name| found.contains(*name))
    };
    cluster.wait_for("the calls are traced", |_| has(&["prepare rooms", "prepare wallet", "commit rooms"])).await;
    assert!(!has(&["transaction"]));
    cluster.kill(leader);
    cluster.control("wallet").fail_commits(false);
    cluster.wait_for_state(xid, State::Ended).await;
    cluster.wait_for("the next leader adds to the trace", |_| has(&["commit wallet", "transaction"])).await;

    let spans = collector.0.lock().unwrap();
    let of_trace = || spans.iter().filter(|(_, span)| span.trace_id == trace);
    assert_eq!(of_trace().map(|(node, _)| node).collect::<BTreeSet<_>>().len(), 2);
    let (_, root) = of_trace().find(|(_, span)| span.name == "transaction").unwrap();
    assert!(of_trace().all(|(_, span)| span.span_id == root.span_id || span.parent_span_id == root.span_id));
    let expected = format!("00-{}-{}-01", hex::encode(trace), hex::encode(&root.span_id));
    assert_eq!(*contexts.lock().unwrap(), BTreeSet::from([expected]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the feature `traces`"]
async fn traces_reach_a_collector_that_requires_tls_and_a_client_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    for (name, text) in verdict_testkit::database_server::new_certificates().unwrap() {
        std::fs::write(path(&name), text).unwrap();
    }
    let [ca, certificate, key] = ["ca.pem", "server.pem", "server.key"].map(|name| std::fs::read(path(name)).unwrap());
    let tls =
        ServerTlsConfig::new().identity(Identity::from_pem(certificate, key)).client_ca_root(Certificate::from_pem(ca));
    let (collector, address) = (Collector::default(), free_addresses(1).remove(0));
    let service = TraceServiceServer::new(collector.clone());
    tokio::spawn(Server::builder().tls_config(tls).unwrap().add_service(service).serve(address.parse().unwrap()));
    let mut cluster = Cluster::start().await;
    // The collector's own CA, and the system's CAs.
    for trust in ["OTEL_EXPORTER_OTLP_CERTIFICATE", "SSL_CERT_FILE"] {
        cluster.kill_nodes();
        cluster.environment = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", format!("https://{address}")),
            (trust, path("ca.pem")),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", path("client.pem")),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY", path("client.key")),
            ("OTEL_BSP_SCHEDULE_DELAY", "50".to_owned()),
        ]
        .into();
        cluster.start_nodes();
        cluster.leader().await;
        let mut booking = cluster.client().transaction();
        booking.add(name("wallet"), "count".into()).unwrap();
        _ = booking.commit().await.unwrap();
        cluster.wait_for(trust, |_| !collector.names(booking.xid().as_bytes()).is_empty()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the feature `traces`"]
async fn a_web_step_and_its_undo_join_the_trace() {
    let service = WebService::start().await;
    service.answer("mail", Answer::With(422, ""));
    let mut cluster = Cluster::start_with_config(&(service.table("pay") + &service.table("mail"))).await;
    cluster.kill_nodes();
    cluster.environment = [("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{}", free_addresses(1)[0]))].into();
    cluster.start_nodes();
    cluster.leader().await;
    let saga = web_steps::xid(&web_steps::run(&cluster, &json!([{"resource": "pay"}, {"resource": "mail"}])));
    cluster.wait_for_state(saga, State::Ended).await;
    assert!(service.lines().contains(&"POST /undo-pay".to_owned()));
    for request in service.seen() {
        assert!(request.headers["traceparent"].to_str().unwrap().contains(&hex::encode(saga.as_bytes())));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the feature `traces`"]
async fn an_empty_endpoint_or_a_disabled_sdk_traces_nothing() {
    let service = WebService::start().await;
    let mut cluster = Cluster::start_with_config(&service.table("pay")).await;
    for (endpoint, disabled) in [(String::new(), "false"), (format!("http://{}", free_addresses(1)[0]), "TRUE")] {
        cluster.kill_nodes();
        cluster.environment =
            [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint), ("OTEL_SDK_DISABLED", disabled.to_owned())].into();
        cluster.start_nodes();
        cluster.leader().await;
        cluster
            .wait_for_state(web_steps::xid(&web_steps::run(&cluster, &json!([{"resource": "pay"}]))), State::Ended)
            .await;
        assert!(!service.seen().last().unwrap().headers.contains_key("traceparent"));
    }
}
