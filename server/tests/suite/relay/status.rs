//! `verdict outbox status` shows why a lane stands still.

use serde_json::Value;
use verdict_outbox::{
    Event,
    rabbitmq::{
        RabbitMq,
        lapin::options::{BasicGetOptions, QueueDeclareOptions},
    },
};
use verdict_testkit::{
    broker_server::{Broker, BrokerServer},
    mariadb::MariaDb,
    postgres::PostgresServer,
};

use crate::support::{free_addresses, relay::RelayProcess, stdout};

fn lane(relay: &RelayProcess) -> Value {
    serde_json::from_slice::<Value>(&relay.run(&["outbox", "status", "-o", "json"]).stdout).unwrap()[0].take()
}

pub(crate) async fn wait_for_status(relay: &RelayProcess, text: &str) {
    relay.wait_for(text, || stdout(&relay.run(&["outbox", "status"])).contains(text)).await;
}

async fn wait_until_it_works(relay: &RelayProcess) {
    let works = |lane: Value| lane["holder"] == "relay" && lane["events"] == 0 && lane["problem"].is_null();
    relay.wait_for("the lane works", || works(lane(relay))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ"]
async fn a_topic_without_a_queue_is_named_and_its_events_then_arrive_with_content_types() {
    let server = BrokerServer::start(Broker::RabbitMq).await;
    let mut relay = RelayProcess::prepare("rabbitmq", &server.url(), "content_type = 'application/json'");
    let event = || Event::new("booked", "trip 7", "{}");
    let first = event();
    relay.add(&first);
    relay.add(&event().header("Content-Type", "text/plain"));
    relay.add(&event().header("content-type", "x".repeat(256)));
    wait_for_status(&relay, "lane 0 stands still: no relay works on it").await;
    relay.start(&["relay"]).await;
    wait_for_status(&relay, &format!("event {}: no queue receives the topic \"booked\"", first.id)).await;
    assert_eq!(lane(&relay)["holder"], "relay");

    let client = RabbitMq::new(server.url(), "shop").client().await.unwrap();
    let channel = client.create_channel().await.unwrap();
    channel.queue_declare("all".into(), QueueDeclareOptions::durable(), Default::default()).await.unwrap();
    channel.queue_bind("all".into(), "shop".into(), "#".into(), Default::default(), Default::default()).await.unwrap();
    wait_until_it_works(&relay).await;
    for expected in [Some("application/json"), Some("text/plain"), None] {
        let message = channel.basic_get("all".into(), BasicGetOptions { no_ack: true }).await.unwrap().unwrap();
        assert_eq!(message.delivery.properties.content_type().as_ref().map(|it| it.as_str()), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_broker_that_is_down_is_named() {
    let closed = free_addresses(1).remove(0);
    let kafka = cfg!(feature = "kafka").then_some(("kafka", ""));
    for (kind, scheme) in [("nats", "nats://"), ("rabbitmq", "amqp://"), ("redis", "redis://")].into_iter().chain(kafka)
    {
        let mut relay = RelayProcess::prepare(kind, &format!("{scheme}{closed}"), "");
        relay.start(&["relay"]).await;
        wait_for_status(&relay, "cannot connect to the broker: ").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL, MariaDB and NATS"]
async fn each_database_keeps_the_cause_until_the_lane_works() {
    let (nats, postgres) = (BrokerServer::start(Broker::Nats).await, PostgresServer::start(&[]).await);
    postgres.database("shop").await;
    let mariadb = MariaDb::start().await;
    for (kind, dsn) in [("postgres", postgres.dsn("app", "shop")), ("mariadb", mariadb.url("root", "bank"))] {
        let mut relay = RelayProcess::prepare("nats", &format!("nats://anna:quince@{}", free_addresses(1)[0]), "");
        let config = std::fs::read_to_string(relay.path("relay.toml")).unwrap();
        relay
            .write("relay.toml", &config.replace("'sqlite'\npath = 'shop.db'", &format!("'{kind}'\ndsn_file = 'dsn'")));
        relay.write("dsn", &dsn);
        assert!(relay.run(&["outbox", "init"]).status.success());
        relay.start(&["relay"]).await;
        wait_for_status(&relay, "cannot connect to the broker: ").await;
        let lane = lane(&relay);
        assert!(lane["holder"] == "" && !lane["problem"].as_str().unwrap().contains("quince"), "{lane}");
        relay.write("broker.url", &nats.url());
        wait_until_it_works(&relay).await;
    }
}
