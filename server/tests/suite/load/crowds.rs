//! No crowd of clients keeps the leader from its heartbeats. Most send prepared bytes, to be faster than the node.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink},
    net::{TcpListener, TcpStream},
    time::{Instant, timeout},
};
use tonic::transport::Channel;
use verdict_client::{Options, Verdict};
use verdict_proto::v1::{ClusterStatusRequest, operator_client::OperatorClient};

use crate::support::{Cluster, MAX_WAIT, Shop};

/// In HPACK.
const GET: u8 = 0x82;
const POST: u8 = 0x83;

/// Sends `request` on all connections at once. Each must get `reply_bytes`, and the term must stay.
async fn check_burst(client: &Verdict, address: &str, connections: usize, request: &[u8], reply_bytes: u64) {
    let (term, mut sockets) = (client.cluster_status().await.unwrap().term, Vec::new());
    for _ in 0..connections {
        sockets.push(TcpStream::connect(address).await.unwrap());
    }
    let exchange = async |mut socket: TcpStream| {
        let ((replies, mut requests), mut ignored) = (socket.split(), sink());
        let mut replies = replies.take(reply_bytes);
        let ((), read) = tokio::try_join!(requests.write_all(request), copy(&mut replies, &mut ignored)).unwrap();
        assert_eq!(read, reply_bytes);
    };
    timeout(3 * MAX_WAIT, join_all(sockets.into_iter().map(exchange))).await.unwrap();
    assert_eq!(client.cluster_status().await.unwrap().term, term);
}

/// What an HTTP/2 client sends for so many requests, each with an empty gRPC message.
fn requests(method: u8, path: &str, count: u32) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let mut add_frame = |kind_and_flags: [u8; 2], stream: u32, body: &[u8]| {
        bytes.extend([&(body.len() as u64).to_be_bytes()[5..], &kind_and_flags, &stream.to_be_bytes(), body].concat());
    };
    let (settings, window_update, headers, last_data) = ([4, 0], [8, 0], [1, 4], [0, 1]);
    add_frame(settings, 0, &[]);
    add_frame(window_update, 0, &(1_u32 << 30).to_be_bytes());
    // HPACK: the method, http, the path and the content type. Later calls refer to those of the first.
    let length = u8::try_from(path.len()).unwrap();
    let first = [&[method, 0x86, 0x44, length], path.as_bytes(), b"\x5f\x10application/grpc"].concat();
    let later = [method, 0x86, 0xbf, 0xbe];
    for call in 0..count {
        add_frame(headers, 2 * call + 1, if call == 0 { &first } else { &later });
        add_frame(last_data, 2 * call + 1, &[0; 5]);
    }
    bytes
}

#[tokio::test]
#[ignore = "measures time, so it needs an idle machine"]
async fn thousands_of_calls_on_each_connection_full_tier() {
    let cluster = Cluster::start().await;
    let (leader, calls) = (cluster.leader().await, requests(POST, "/verdict.v1.Operator/ClusterStatus", 4_000));
    check_burst(&cluster.client(), &cluster.nodes[&leader], 16, &calls, 400_000).await;
}

#[tokio::test]
#[ignore = "measures time, so it needs an idle machine"]
async fn hundreds_of_pages_on_each_connection() {
    let cluster = Cluster::start().await;
    let address = &cluster.http[&cluster.leader().await];
    check_burst(&cluster.client(), address, 60, &requests(GET, "/metrics", 200), 1_000_000).await;
}

#[tokio::test]
#[ignore = "measures time, so it needs an idle machine"]
async fn tls_handshakes() {
    let shop = Shop::open().await;
    let (tls, recorder) = (shop.load(&shop.path("admin")), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let options = Options::new([recorder.local_addr().unwrap().to_string()]);
    let recorded = Verdict::new(Options { connector: tls.clone().into(), ..options }).unwrap();
    tokio::spawn(async move { recorded.cluster_status().await });
    let mut hello = Vec::with_capacity(8192);
    recorder.accept().await.unwrap().0.read_buf(&mut hello).await.unwrap();
    let client = shop.connect(tls);
    for node in &shop.nodes {
        check_burst(&client, node, 900, &hello, 300).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn hundreds_of_busy_connections_full_tier() {
    let cluster = Cluster::start().await;
    let leader = Channel::from_shared(format!("http://{}", cluster.nodes[&cluster.leader().await])).unwrap();
    let term = async |mut client: OperatorClient<Channel>| {
        client.cluster_status(ClusterStatusRequest {}).await.unwrap().into_inner().term
    };
    let (mut clients, mut first) = (Vec::new(), 0);
    for _ in 0..900 {
        let client = OperatorClient::new(leader.connect().await.unwrap());
        first = term(client.clone()).await;
        clients.extend(vec![client; 6]);
    }
    let until = Instant::now() + Duration::from_secs(5);
    let call = async |client: OperatorClient<Channel>| {
        while Instant::now() < until {
            assert_eq!(term(client.clone()).await, first);
        }
    };
    join_all(clients.into_iter().map(call)).await;
}
