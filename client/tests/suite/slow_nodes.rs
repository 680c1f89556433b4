//! The client gets through to overloaded nodes, and does not keep them overloaded. The nodes are fake.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    time::{Instant, sleep_until},
};
use tonic::{
    Request, Response, Status,
    transport::server::{Server, TcpIncoming},
};
use verdict_client::{Options, Verdict};
use verdict_proto::v1::{
    self, HoldRequest, HoldResponse,
    holds_server::{Holds, HoldsServer},
};

use crate::common::cluster::{Answer, Node, options};

async fn relay_with_delay(client: TcpStream, node: SocketAddr, delay: Duration) {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_node, mut to_node) = TcpStream::connect(node).await.unwrap().into_split();
    let (sender, mut delayed) = unbounded_channel();
    tokio::spawn(async move { copy(&mut from_client, &mut to_node).await });
    tokio::spawn(async move {
        let mut part = [0; 4096];
        while let Ok(length @ 1..) = from_node.read(&mut part).await {
            drop(sender.send((Instant::now() + delay, part[..length].to_vec())));
        }
    });
    while let Some((due, part)) = delayed.recv().await {
        sleep_until(due).await;
        drop(to_client.write_all(&part).await);
    }
}

#[tokio::test]
#[ignore = "takes long"]
async fn a_call_gets_through_although_all_probes_fail_full_tier() {
    let node = Node::start(|_| Answer::State(v1::State::Active));
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = Options { deadline: Duration::from_secs(40), ..options(&[proxy.local_addr().unwrap()]) };
    let address = node.address;
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            tokio::spawn(relay_with_delay(client, address, Duration::from_millis(2_500)));
        }
    });
    let verdict = Verdict::new(options).unwrap();
    verdict.get(verdict_client::Xid::new(Default::default(), 0, 1)).await.unwrap();
}

struct Pausing(u32, UnboundedSender<()>);

#[tonic::async_trait]
impl Holds for Pausing {
    async fn hold(&self, _: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        self.1.send(()).ok();
        Ok(Response::new(HoldResponse { pause_ms: self.0 }))
    }
}

fn start_pausing(pause_ms: u32) -> (SocketAddr, UnboundedReceiver<()>) {
    let incoming = TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let (address, (sender, holds)) = (incoming.local_addr().unwrap(), unbounded_channel());
    let service = HoldsServer::new(Pausing(pause_ms, sender));
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
    (address, holds)
}

#[tokio::test]
async fn holds_pause_only_for_the_node_that_asks() {
    let [(overloaded, mut few), (idle, many)] = [4_000, 0].map(start_pausing);
    let transaction = Verdict::new(options(&[overloaded, idle])).unwrap().transaction();
    let _held = transaction.xid();
    for count in 1..20 {
        few.recv().await.unwrap();
        if many.len() > count + 5 {
            return;
        }
    }
    panic!("both nodes got about as many holds");
}
