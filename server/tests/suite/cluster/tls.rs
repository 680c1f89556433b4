//! A cluster with TLS, from an empty folder.

use std::{fs, time::Duration};

use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tonic::Code;
use verdict_client::{
    CallError, Connector, Outcome, RefusalCode, Server, endpoint,
    tls::{Identity, Tls},
};
use verdict_participant::StreamStatus;
use verdict_proto::peer::v1::{Message, peer_client::PeerClient};

use crate::support::{MAX_WAIT, NodeProcess, Shop, free_addresses, name, stderr, stdout, verdict};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn from_an_empty_folder_to_a_commit_with_certificates() {
    let shop = Shop::open().await;
    let plain = verdict(["cluster", "status", "--timeout", "1s", "--node", &shop.nodes[0]]).output().unwrap();
    assert!(stderr(&plain).contains("may use TLS"), "{}", stderr(&plain));
    let _participants = shop.attach(&["seats", "wallet"]).await;
    let client = shop.connect(shop.create("client", "checkout"));
    let mut booking = client.transaction();
    booking.add(name("seats"), "".into()).unwrap();
    booking.add(name("wallet"), "".into()).unwrap();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);

    // Whichever node gets the call, a reader changes nothing, and sees everything.
    shop.create("reader", "anna");
    for node in &shop.nodes {
        let refused = shop.run("anna", &["tx", "retry", "--node", node, &booking.xid().to_string()]);
        assert!(stderr(&refused).contains("reader anna may not call Operator/Retry"), "{}", stderr(&refused));
        let shown = shop.run("anna", &["tx", "show", "--node", node, &booking.xid().to_string()]);
        assert!(stdout(&shown).to_lowercase().contains("committed"), "{}", stderr(&shown));
    }
    let without = verdict(["cluster", "status", "--node", &shop.nodes[0]]).output().unwrap();
    assert!(!without.status.success());

    // A participant can't attach for another one, and gets none of its payloads.
    let spy = shop.participant("seats", "spy");
    let by = Instant::now() + MAX_WAIT;
    loop {
        match spy.stream_status() {
            Some(StreamStatus::Detached { why }) if why.contains("participant spy may not act for resource seats") => {
                break;
            }
            status => assert!(Instant::now() < by, "{status:?}"),
        }
        sleep(Duration::from_millis(20)).await;
    }

    // With the certificate of node 2, nobody can send messages as node 3.
    let tls = shop.load(&shop.path("node-2/node"));
    let address = endpoint(&shop.nodes[0], Duration::from_secs(2)).unwrap();
    let send = async |tls: &Tls| {
        let channel = Connector::from(tls.clone()).connect(&address, Server::Node(1));
        let message = Message { cluster: "shop".into(), from: 3, to: 1, ..Message::default() };
        PeerClient::new(channel).call(message).await.unwrap_err()
    };
    assert!(send(&tls).await.message().contains("the certificate is that of node 2"));
    assert_eq!(send(&shop.create("client", "mallory")).await.code(), Code::PermissionDenied);
}

/// Connections that never finish their handshake are in nobody's way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn a_thousand_silent_connections_do_not_delay_a_client() {
    let shop = Shop::open().await;
    let tls = shop.create("client", "checkout");
    // Each time with a new connection.
    let call = async || {
        let began = Instant::now();
        shop.connect(tls.clone()).cluster_status().await.unwrap();
        began.elapsed()
    };
    let before = call().await.max(call().await);
    let mut silent = Vec::new();
    for connection in 0..1000 {
        silent.push(TcpStream::connect(&shop.nodes[connection % 3]).await.unwrap());
    }
    let beside = call().await;
    assert!(beside < before * 5 + Duration::from_millis(100), "{before:?} before, {beside:?} beside them");
}

/// A certificate with another name, or one that does not fit its key, does not replace the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_replaced_while_a_program_runs() {
    let shop = Shop::open().await;
    let tls = shop.create("client", "checkout");
    let client = shop.connect(tls.clone());
    client.cluster_status().await.unwrap();

    shop.create("client", "other");
    fs::copy(shop.path("other.pem"), shop.path("checkout.pem")).unwrap();
    assert!(tls.reload().is_err(), "the key does not fit");
    fs::copy(shop.path("other.key"), shop.path("checkout.key")).unwrap();
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("belongs to spiffe://shop/client/other"), "{error}");

    fs::remove_file(shop.path("checkout.pem")).unwrap();
    shop.create("client", "checkout");
    assert!(tls.reload().unwrap());
    assert!(!tls.reload().unwrap());
    client.cluster_status().await.unwrap();
    assert!(matches!(client.settings().await.unwrap_err(), CallError::Refused { code: RefusalCode::Forbidden, .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_one_node_goes_on_serving() {
    let folder = tempfile::tempdir().unwrap();
    let (out, address) = (folder.path().join("solo"), free_addresses(1).remove(0));
    assert!(verdict(["init", "--cluster", "solo", "--nodes", &address, "--out"]).arg(&out).status().unwrap().success());
    let _node = NodeProcess::start(&out.join("node-1/node.toml"));
    let files = [("VERDICT_CA", "ca.pem"), ("VERDICT_CERT", "admin.pem"), ("VERDICT_KEY", "admin.key")];
    let status = || {
        let files = files.map(|(variable, file)| (variable, out.join(file)));
        verdict(["cluster", "status", "--node", &address]).envs(files).output().unwrap()
    };
    let by = Instant::now() + MAX_WAIT;
    while !status().status.success() && Instant::now() < by {
        sleep(Duration::from_millis(50)).await;
    }
    // Longer than a leader may be without contact.
    sleep(Duration::from_secs(3)).await;
    let later = status();
    assert!(later.status.success(), "{}{}", stdout(&later), stderr(&later));
}

#[test]
fn a_node_does_not_start_with_the_certificate_of_another_one() {
    let folder = tempfile::tempdir().unwrap();
    let init = |cluster: &str, nodes: &str| {
        let out = folder.path().join("shop");
        verdict(["init", "--cluster", cluster, "--nodes", nodes, "--out"]).arg(out).output().unwrap()
    };
    assert!(stderr(&init("my shop", "127.0.0.1,127.0.0.2,127.0.0.3")).contains("letters, digits and hyphens"));
    assert!(stderr(&init("shop", "127.0.0.1,127.0.0.2")).contains("odd number"));
    assert!(init("shop", "127.0.0.1,127.0.0.2,127.0.0.3").status.success());
    assert!(stderr(&init("shop", "127.0.0.1")).contains("exists"));
    let create = |name: &str| {
        verdict(["certs", "create", "client", name, "--folder"]).arg(folder.path().join("shop")).output().unwrap()
    };
    for name in ["ca", "admin"] {
        assert!(stderr(&create(name)).contains("belongs to somebody else"));
    }
    assert!(stderr(&create("../x")).contains("a name has letters"));

    let node = folder.path().join("shop/node-1");
    fs::copy(folder.path().join("shop/node-2/node.pem"), node.join("node.pem")).unwrap();
    fs::copy(folder.path().join("shop/node-2/node.key"), node.join("node.key")).unwrap();
    let started = verdict(["serve", "--config"]).arg(node.join("node.toml")).output().unwrap();
    assert_eq!(started.status.code(), Some(2));
    assert!(stderr(&started).contains("belongs to spiffe://shop/node/2, but this is spiffe://shop/node/1"));
}

/// A certificate is read before anything is known about its owner.
#[test]
fn a_damaged_certificate_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("shop");
    assert!(
        verdict(["init", "--cluster", "shop", "--nodes", "127.0.0.1", "--out"]).arg(&out).status().unwrap().success()
    );
    let intact = CertificateDer::from_pem_file(out.join("admin.pem")).unwrap().to_vec();
    let read = |bytes: Vec<u8>| Identity::of(&CertificateDer::from(bytes));
    assert_eq!(read(intact.clone()).unwrap().to_string(), "spiffe://shop/admin/admin");
    for at in 0..intact.len() {
        assert!(read(intact[..at].to_vec()).is_err(), "cut at {at}");
        for value in 0..=u8::MAX {
            let mut damaged = intact.clone();
            damaged[at] = value;
            // Whatever it is read as, it must not panic. Its signature is checked elsewhere.
            drop(read(damaged));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_participants_port_accepts_only_nodes() {
    let shop = Shop::open_at(free_addresses(1)).await;
    let seats = shop.create("participant", "seats");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address =
        tonic::transport::Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    for (role, owner) in [("client", "checkout"), ("participant", "wallet"), ("node", "7")] {
        let caller = verdict_client::Connector::from(shop.create(role, owner));
        let channel = caller.connect(&address, verdict_client::Server::Participant("seats"));
        let mut client = verdict_proto::v1::participant_client::ParticipantClient::new(channel);
        let call = tokio::spawn(async move { client.recover(verdict_proto::v1::RecoverRequest::default()).await });
        let refusal = seats.accept(listener.accept().await.unwrap().0).await.err().map(|error| error.to_string());
        call.abort();
        assert_eq!(
            refusal.as_ref().map(|text| text.contains("only nodes")),
            (role != "node").then_some(true),
            "{refusal:?}"
        );
    }
}
