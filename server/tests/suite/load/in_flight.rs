//! Large requests in flight share a budget of bytes, and leave room for small ones and for other tenants.

use std::{convert::Infallible, io::Write as _, net::TcpStream, time::Duration};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures_util::{
    StreamExt as _,
    stream::{self, FuturesUnordered},
};
use prost::Message as _;
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Code, Request, Status, body::Body, transport::Channel};
use tower::ServiceExt as _;
use verdict_client::{Outcome, SagaStep, Verdict, wire};
use verdict_proto::v1::{
    self, CallFrame, MultiplexedCall, error_detail, multiplexed_call::Method, multiplexer_client::MultiplexerClient,
};

use crate::support::{Cluster, MAX_WAIT, STEADY_LEADER, commit, http};

const NO_ROOM: &str = "no room for more large requests";
/// Sixteen of them are the share of one holder, to the byte.
const LONGEST: u32 = 4 << 20;

async fn start() -> Cluster {
    Cluster::start_with_config(&format!("approval = 'signal'\n{STEADY_LEADER}")).await
}

async fn connect(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

/// Calls that never end. Their room is free again when this is dropped.
struct Unfinished(FuturesUnordered<JoinHandle<Status>>);

impl Unfinished {
    /// Begins `count` calls with these bytes, of which the last one must be refused.
    async fn fill(address: &str, headers: &[(&'static str, &str)], start: Vec<u8>, count: usize) -> Self {
        let channel = connect(address).await;
        let start = Bytes::from(start);
        let begin = |_| {
            let body = stream::iter([Ok::<_, Infallible>(start.clone())]).chain(stream::pending());
            let mut request = ::http::Request::post("/verdict.v1.Transactions/Commit");
            for (name, value) in [("content-type", "application/grpc")].iter().chain(headers) {
                request = request.header(*name, *value);
            }
            let call = channel.clone().oneshot(request.body(Body::new(axum::body::Body::from_stream(body))).unwrap());
            tokio::spawn(async { Status::from_header_map(call.await.unwrap().headers()).unwrap() })
        };
        let mut calls = Self((0..count).map(begin).collect());
        let refused = timeout(MAX_WAIT, calls.0.next()).await.expect("no call was refused").unwrap().unwrap();
        assert_overloaded(&refused);
        calls
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

#[track_caller]
fn assert_overloaded(status: &Status) {
    assert!(status.code() == Code::ResourceExhausted && status.message().contains(NO_ROOM), "{status}");
    assert_eq!(wire::detail(status).unwrap().code(), error_detail::Code::Overloaded);
}

fn prefix(flag: u8, length: u32) -> Vec<u8> {
    [&[flag][..], &length.to_be_bytes()].concat()
}

async fn submit_large(client: &Verdict) -> Result<(), String> {
    let mut saga = client.saga("");
    saga.step(SagaStep::raw("approval", vec![b'x'; 60_000].into())).unwrap();
    saga.start().await.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_that_uses_up_its_share_stops_only_its_own_large_requests() {
    let cluster = start().await;
    let [shop, bank] = cluster.create_tenants(["shop", "bank"]);
    let leader = cluster.leader().await;
    let bearer = format!("Bearer {shop}");
    let full = Unfinished::fill(&cluster.nodes[&leader], &[("authorization", &bearer)], prefix(0, LONGEST), 17).await;

    // At the leader, and through a follower whose own budget is free.
    for node in [leader, cluster.all_but(leader)[0]] {
        let client = cluster.client_of(node).with_token(&shop).unwrap().with_deadline(Duration::from_secs(1));
        let refused = submit_large(&client).await.unwrap_err();
        assert!(refused.contains(NO_ROOM), "{refused}");
    }
    let call = MultiplexedCall { id: 1, method: Method::Commit.into(), request: vec![0; 60_000].into() };
    let frames = stream::iter([CallFrame { calls: vec![call], cancelled: Vec::new() }]).chain(stream::pending());
    let mut request = Request::new(frames);
    request.metadata_mut().insert("authorization", bearer.parse().unwrap());
    let mut multiplexer = MultiplexerClient::new(connect(&cluster.nodes[&leader]).await);
    let mut replies = multiplexer.exchange(request).await.unwrap().into_inner();
    let ended = loop {
        match replies.message().await {
            Ok(frame) => assert!(frame.unwrap().replies.is_empty()),
            Err(status) => break status,
        }
    };
    assert!(ended.code() == Code::Unavailable && ended.message().contains(NO_ROOM), "{ended}");

    let shop = cluster.client_with(&shop);
    assert_eq!(commit(shop.transaction(), &["seats", "wallet"], "A3").await.outcome, Outcome::Committed);
    submit_large(&cluster.client_with(&bank)).await.unwrap();
    drop(full);
    submit_large(&shop).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_requests_and_http_bodies_use_the_same_budget() {
    let cluster = start().await;
    let leader = cluster.leader().await;
    let port = &cluster.http[&leader];
    let branch = v1::Branch { payload: vec![0; 4_000_000].into(), ..Default::default() };
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&v1::CommitRequest { branches: vec![branch], ..Default::default() }.encode_to_vec()).unwrap();
    let message = gzip.finish().unwrap();
    let message = [prefix(1, message.len().try_into().unwrap()), message].concat();
    let _compressed = Unfinished::fill(&cluster.nodes[&leader], &[("grpc-encoding", "gzip")], message, 9).await;

    // Without the compressed requests there would be room for sixteen such bodies.
    let begin_body = |_| {
        let mut socket = TcpStream::connect(port).unwrap();
        write!(socket, "POST /v1/sagas HTTP/1.1\r\nHost: {port}\r\nContent-Length: 2000000\r\n\r\n{{").unwrap();
        socket
    };
    let mut unfinished: Vec<_> = (0..8).map(begin_body).collect();
    let post = || http(port, "POST /v1/sagas", &[], &format!("[{}", " ".repeat(1_999_999)));
    let mut refused = post();
    // The whole body may overtake an unfinished one, and take its room for a moment.
    while refused.status != 429 && unfinished.len() < 15 {
        unfinished.push(begin_body(0));
        refused = post();
    }
    assert!(refused.status == 429 && refused.json()["code"] == "OVERLOADED", "{refused:?}");
    http(port, "POST /v1/transactions", &[], "{}").ok();
    drop(unfinished);
    cluster.wait_for("a body is read", |_| post().status == 400).await;
}
