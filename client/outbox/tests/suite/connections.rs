//! URLs and logins of brokers. The tests of the `verdict` binary cover TLS.
#![cfg(all(feature = "nats", feature = "redis", feature = "rabbitmq"))]

use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use verdict_outbox::{
    Endpoint, Error, Event,
    nats::Nats,
    rabbitmq::RabbitMq,
    redis::{Redis, redis},
    relay::{self, Connect, Relay, memory::MemoryOutbox},
};
use verdict_testkit::{
    broker_server::{Broker, BrokerServer},
    ports::free_port,
};

use crate::common::eventually;

/// Connects to nothing.
fn validate(url: &str) -> Result<Option<String>, Error> {
    match &url[..4] {
        "amqp" => RabbitMq::new(url, "shop").validate(),
        "redi" => Redis::at(Endpoint::new(url), "shop").validate(),
        _ => Nats::new(url, "shop").validate(),
    }
}

#[test]
fn unsupported_parts_are_refused_by_name() {
    for (url, name) in [
        ("ws://localhost", "\"ws\""),
        ("nats://localhost/shop", "path"),
        ("rediss://localhost/#insecure", "fragment"),
        ("redis://localhost,redis://localhost?ssl=true", "\"ssl\""),
        ("amqp://localhost?cacertfile=ca.pem", "amqps://"),
        ("amqps://localhost?cacertfile=missing.pem", "missing.pem"),
        ("amqps://localhost?depth=2", "\"depth\""),
    ] {
        let error = validate(url).unwrap_err().to_string();
        assert!(error.contains(name), "{url}: {error}");
    }
    assert_eq!(validate("redis://:a,b@[::1], redis://b.invalid").unwrap().as_deref(), Some("b.invalid"));
    assert_eq!(validate("redis+unix:///missing?db=1").unwrap(), None);
}

#[cfg(feature = "kafka")]
#[test]
#[ignore = "needs librdkafka"]
fn unsupported_properties_of_kafka_are_refused_by_name() {
    use verdict_outbox::kafka::Kafka;

    for (properties, name) in [
        ("sasl.password=quince", "security.protocol"),
        ("transactional.id=quince", "transactional.id"),
        ("security.protocol=sasl_ssl\nsasl.jaas.config=quince", "sasl.jaas.config"),
        ("\nsasl.password: quince=", "line 2"),
    ] {
        let error = Kafka::new("localhost:1", "shop").properties(properties.into()).validate().unwrap_err().to_string();
        assert!(error.contains(name) && !error.contains("quince"), "{error}");
    }
}

#[cfg(feature = "kafka")]
#[test]
#[ignore = "needs librdkafka"]
fn a_login_of_kafka_needs_tls_for_another_machine() {
    let validate = |endpoint: Endpoint, protocol: &str| {
        let login = format!("security.protocol={protocol}\nsasl.mechanism=PLAIN\nsasl.username=a\nsasl.password=b");
        verdict_outbox::kafka::Kafka::at(endpoint, "shop").properties(login.into()).validate()
    };
    let remote = || Endpoint::new("localhost:1,b.invalid:1");
    assert!(validate(remote(), "SASL_PLAINTEXT").unwrap_err().to_string().contains("SASL_SSL"));
    validate(remote(), "SASL_SSL").unwrap();
    validate(remote().insecure(), "SASL_PLAINTEXT").unwrap();
    validate(Endpoint::new("localhost:1"), "SASL_PLAINTEXT").unwrap();
}

#[test]
fn no_error_shows_a_password_however_it_is_written() {
    let mut random = StdRng::seed_from_u64(1);
    let parts = ["quince", "quince", "1", "@", ":", "/", "?", "#", ",", "%", "%ff", "=", "&", " ", "é", "["];
    for scheme in ["nats", "redis", "amqp"].repeat(3000) {
        let password: String = (0..5).map(|_| *parts.choose(&mut random).unwrap()).collect();
        let url = format!("{scheme}://relay:{password}@localhost");
        let shown = format!("{:?} {:?}", validate(&url).err(), Endpoint::new(&*url));
        assert!(!shown.contains("quince"), "{url}: {shown}");
    }
}

/// Publishes two topics in one batch. Returns the number of repeated events.
async fn publish(broker: impl Connect<Connection: relay::Broker>) -> u64 {
    let outbox = MemoryOutbox::default();
    ["a", "b"].into_iter().for_each(|topic| outbox.add(Event::new(topic, "k", "")));
    let relay = Relay::start("test", [0], outbox, broker);
    eventually("both are published", Duration::from_secs(60), async || relay.stats().published == 2).await;
    relay.stats().repeated
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, nats: Value) -> String {
    let claims = json!({"iat": 1, "iss": issuer.public_key(), "sub": subject.public_key(), "nats": nats});
    let parts = [json!({"typ": "JWT", "alg": "ed25519-nkey"}), claims];
    let signed = parts.map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&issuer.sign(signed.as_bytes()).unwrap()))
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn nats_accepts_a_token_a_seed_and_a_credentials_file() {
    let server = BrokerServer::start_configured(Broker::Nats, "authorization {token: quince}").await;
    publish(Nats::new(server.url().replace("//", "//quince@"), "shop")).await;

    let (operator, user) = (KeyPair::new_operator(), KeyPair::new_user());
    let users = format!("authorization {{users: [{{nkey: {}}}]}}", user.public_key());
    let server = BrokerServer::start_configured(Broker::Nats, &users).await;
    publish(Nats::new(server.url(), "shop").credentials(user.seed().unwrap().into())).await;

    let (system, account) = (KeyPair::new_account(), KeyPair::new_account());
    let entry = |account: &KeyPair, disk: i32| {
        let limits = json!({"subs": -1, "data": -1, "payload": -1, "conn": -1, "disk_storage": disk, "streams": disk});
        let claims = json!({"type": "account", "version": 2, "limits": limits});
        format!("{}: {:?}", account.public_key(), jwt(&operator, account, claims))
    };
    let config = format!(
        "operator: {:?}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload {{{}, {}}}",
        jwt(&operator, &operator, json!({"type": "operator", "version": 2})),
        system.public_key(),
        entry(&system, 0),
        entry(&account, -1)
    );
    let server = BrokerServer::start_configured(Broker::Nats, &config).await;
    let block = |name: &str, text: String| format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n");
    let claims = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    let file = block("NATS USER JWT", jwt(&account, &user, claims)) + &block("USER NKEY SEED", user.seed().unwrap());
    assert!(Nats::new(server.url(), "shop").client().await.is_err());
    publish(Nats::new(server.url(), "shop").credentials(file.trim().into())).await;
}

fn run(server: &BrokerServer, command: &str) {
    let mut client = redis::Client::open(server.url()).unwrap();
    redis::Cmd::new().arg(command.split(' ').collect::<Vec<_>>()).exec(&mut client).unwrap();
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn a_login_of_redis_means_what_it_does_in_redis_cli() {
    let server = BrokerServer::start(Broker::Redis).await;
    let user = async |login: &str| {
        let redis = Redis::new(&server.url().replace("//", &format!("//{login}@")), "shop").unwrap();
        let mut client = redis.client().await.ok()?;
        Some(redis::cmd("ACL").arg("WHOAMI").query_async::<String>(&mut client).await.unwrap())
    };
    assert_eq!(user("unneeded").await.as_deref(), Some("default"));
    run(&server, "ACL SETUSER app on nopass +@all");
    run(&server, "CONFIG SET requirepass quince:");
    for (login, expected) in
        [("quince%3A", Some("default")), (":quince%3A", Some("default")), ("app:", Some("app")), ("app", None)]
    {
        assert_eq!(user(login).await.as_deref(), expected, "{login}");
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn redis_may_be_slow_and_listed_behind_its_replica() {
    let primary = BrokerServer::start(Broker::Redis).await;
    let replica =
        BrokerServer::start_configured(Broker::Redis, &format!("replicaof 127.0.0.1 {}", primary.port())).await;
    run(&primary, "CLIENT PAUSE 1500 WRITE");
    assert_eq!(publish(Redis::new(&format!("{},{}", replica.url(), primary.url()), "shop").unwrap()).await, 0);
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn redis_cluster_needs_a_hash_tag_and_redirects() {
    let start = async |bus: u16| {
        BrokerServer::start_configured(Broker::Redis, &format!("cluster-enabled yes\ncluster-port {bus}")).await
    };
    let bus = free_port();
    let (owner, other) = (start(bus).await, start(free_port()).await);
    run(&owner, "CLUSTER ADDSLOTSRANGE 0 16383");
    run(&other, &format!("CLUSTER MEET 127.0.0.1 {} {bus}", owner.port()));
    let error = Redis::new(&owner.url(), "shop").unwrap().connect(0).await.unwrap_err().to_string();
    assert!(error.contains("use the name \"{shop}\""), "{error}");
    publish(Redis::new(&other.url(), "{shop}").unwrap()).await;
}
