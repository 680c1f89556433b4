//! What operators of a relay see and do.

use serde_json::Value;
use verdict_outbox::{Event, mysql::mysql_async::prelude::Queryable as _};
use verdict_testkit::{
    broker_server::{Broker, BrokerServer},
    database_server::{DatabaseServer, Product},
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

use crate::support::{Shop, commit, relay::RelayProcess, stderr, stdout, verdict};

const UNREADABLE: &str =
    "INSERT INTO verdict_outbox (id, topic, key, payload, at) VALUES ('order-17', 'a', 'k', '', 0)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn metrics_follow_an_unreadable_row_until_it_is_discarded_with_a_reason_full_tier() {
    let nats = BrokerServer::start(Broker::Nats).await;
    let mut relay = RelayProcess::prepare("nats", &nats.url(), "");
    relay.database.execute_batch(UNREADABLE).unwrap();
    ["k", "other"].iter().for_each(|key| relay.add(&Event::new("a", *key, "")));
    relay.start(&["relay"]).await;
    let numbers = || ["parked", "events", "published_total", "batch_seconds_count"].map(|name| relay.of_lane(name));
    relay.wait_for("one key is parked", || numbers() == [2.0, 0.0, 1.0, 1.0].map(Some)).await;
    assert_eq!((relay.metric("outbox_ready"), relay.of_lane("takeovers_total")), (Some(1.0), Some(0.0)));
    assert!(stdout(&verdict(["doctor", "--relay", &relay.address]).output().unwrap()).contains("parked events: 2"));

    let parked: Value = serde_json::from_str(&stdout(&relay.run(&["outbox", "parked", "-o", "json"]))).unwrap();
    relay.run(&["outbox", "discard", parked[0]["id"].as_str().unwrap(), "--reason", "a test's order"]);
    assert_eq!(relay.count("verdict_discarded WHERE id = 'order-17' AND reason = 'a test''s order'"), 1);
    relay.wait_for("its key goes on", || relay.of_lane("published_total") == Some(2.0)).await;

    relay.start(&["relay"]).await;
    relay.wait_for("it takes over", || relay.of_lane("takeovers_total") == Some(1.0)).await;
    relay.database.execute_batch("CREATE TABLE old AS SELECT source FROM verdict_relay").unwrap();
    assert!(relay.run(&["outbox", "init", "--new-source"]).status.success());
    assert_eq!(relay.count("verdict_relay JOIN old USING (source)"), 0);
    relay.wait_for("it drops the old source", || relay.of_lane("fenced_total") == Some(1.0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn a_lane_can_stop_at_a_refused_event() {
    let nats = BrokerServer::start(Broker::Nats).await;
    let mut relay = RelayProcess::prepare("nats", &nats.url(), "on_refused = 'stop'");
    relay.add(&Event::new("a", "before", ""));
    relay.database.execute_batch(UNREADABLE).unwrap();
    relay.add(&Event::new("a", "after", ""));
    relay.start(&["relay"]).await;
    relay.wait_for("it names the row", || relay.warnings().contains("stopped at the event with seq 2")).await;
    assert_eq!((relay.count("verdict_outbox"), relay.count("verdict_parked"), relay.is_ready()), (2, 0, false));
    assert!(relay.of_lane("oldest_seconds") > Some(30.0));
    crate::relay::status::wait_for_status(&relay, "stopped at the event with seq 2").await;
    let doctor = || stdout(&verdict(["doctor", "--relay", &relay.address]).output().unwrap());
    relay.wait_for("the doctor names the lane", || doctor().contains("lane 0 cannot publish")).await;
    relay.database.execute_batch("DELETE FROM verdict_outbox WHERE seq = 2").unwrap();
    relay.wait_for("it goes on", || relay.of_lane("published_total") == Some(2.0) && relay.is_ready()).await;
    assert_eq!((doctor().trim(), relay.metric("panics_total")), ("no problems found", Some(0.0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_of_an_inbox_are_counted_beside_a_writer() {
    let mut exporter = RelayProcess::prepare("nats", "", "");
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10003) \
                INSERT INTO verdict_inbox SELECT iif(i > 3, 'many', 'few'), i, 0, 1 FROM n; BEGIN IMMEDIATE";
    exporter.database.execute_batch(fill).unwrap();
    exporter.start(&["inbox", "metrics"]).await;
    exporter.wait_for("it has counted", || exporter.metric(r#"inbox_rows{consumer="few"}"#) == Some(3.0)).await;
    assert_eq!(exporter.metric(r#"inbox_rows{consumer="many"}"#), Some(10_000.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_messages_of_an_inbox_are_exported() {
    let mut exporter = RelayProcess::prepare("nats", "", "");
    let park = r#"INSERT INTO verdict_inbox_parked VALUES ('a "b"', '1', 'k', 1, 1, 'a', '', '{}', 'closed', 0, 0)"#;
    exporter.database.execute_batch(park).unwrap();
    exporter.start(&["inbox", "metrics"]).await;
    exporter.wait_for("it has read the table", || exporter.is_ready()).await;
    assert_eq!(exporter.metric(r#"inbox_parked{consumer="a \"b\""}"#), Some(1.0));
    assert!(exporter.metric(r#"inbox_parked_oldest_seconds{consumer="a \"b\""}"#) > Some(600.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn a_relay_reads_the_login_of_its_database_again() {
    let (nats, postgres) = (BrokerServer::start(Broker::Nats).await, PostgresServer::start(&[]).await);
    postgres.database("shop").await;
    let mut relay = RelayProcess::prepare("nats", &nats.url(), "");
    let config = std::fs::read_to_string(relay.path("relay.toml")).unwrap();
    relay.write("relay.toml", &config.replace("'sqlite'\npath = 'shop.db'", "'postgres'\ndsn_file = 'dsn'"));
    relay.write("dsn", &postgres.dsn("app", "shop"));
    relay.run(&["outbox", "init"]);
    relay.start(&["relay"]).await;
    relay.wait_for("it is ready", || relay.is_ready()).await;
    let admin = postgres.superuser("shop").await;
    admin.batch_execute("ALTER ROLE app NOLOGIN").await.unwrap();
    admin.batch_execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'").await.unwrap();
    relay.wait_for("it is locked out", || !relay.is_ready()).await;
    admin.batch_execute("INSERT INTO verdict_outbox (topic, key, payload) VALUES ('a', 'k', '')").await.unwrap();
    let role: String = admin.query_one("SELECT current_user::text", &[]).await.unwrap().get(0);
    relay.write("dsn", &postgres.dsn(&role, "shop"));
    relay.wait_for("it publishes", || relay.of_lane("published_total") == Some(1.0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL, MySQL and NATS"]
async fn the_commands_and_the_relay_work_with_databases_that_accept_only_tls() {
    let (nats, postgres) = (BrokerServer::start(Broker::Nats).await, PostgresServer::start_with_tls(&[]).await);
    postgres.database("shop").await;
    let mysql = MariaDb::start_as(Product::Mysql, &[], DatabaseServer::require_tls).await;
    for (kind, dsn, host) in
        [("postgres", postgres.dsn("app", "shop"), "host="), ("mysql", mysql.url("root", "bank"), "@")]
    {
        let mut relay = RelayProcess::prepare("nats", &nats.url(), "");
        let config = std::fs::read_to_string(relay.path("relay.toml")).unwrap();
        relay
            .write("relay.toml", &config.replace("'sqlite'\npath = 'shop.db'", &format!("'{kind}'\ndsn_file = 'dsn'")));
        relay.write("dsn", &dsn.replace(&format!("{host}127.0.0.1"), &format!("{host}localhost")));
        let refused = stderr(&relay.run(&["outbox", "init"]));
        assert!(refused.contains("not valid for name"), "{kind}: {refused}");

        relay.write("dsn", &format!("\u{feff}{dsn}\n"));
        let init = relay.run(&["outbox", "init"]);
        assert!(init.status.success(), "{kind}: {}", stderr(&init));
        let insert = |key| format!("INSERT INTO verdict_outbox (topic, {key}, payload) VALUES ('a', 'k', '')");
        if kind == "postgres" {
            postgres.client("shop").await.batch_execute(&insert("key")).await.unwrap();
        } else {
            mysql.root("bank").await.query_drop(insert("`key`")).await.unwrap();
        }
        let has_events = |relay: &RelayProcess, count: u32| {
            let status: Value = serde_json::from_str(&stdout(&relay.run(&["outbox", "status", "-o", "json"]))).unwrap();
            status[0]["events"] == count
        };
        assert!(has_events(&relay, 1), "{kind}");
        relay.start(&["relay"]).await;
        relay.wait_for(kind, || relay.of_lane("published_total") == Some(1.0) && has_events(&relay, 0)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ"]
async fn an_event_for_rabbitmq_is_named_while_it_waits_and_redriven_after_its_limit_is_raised_full_tier() {
    let rabbitmq = BrokerServer::start(Broker::RabbitMq).await;
    let mut relay = RelayProcess::prepare("rabbitmq", &rabbitmq.url(), "max_message_bytes = 10");
    let unroutable = Event::new("a", "trip 7", "");
    relay.add(&Event::new("a", "large", vec![0; 11]));
    relay.add(&unroutable);
    relay.start(&["relay"]).await;
    let words = ["cannot publish, will retry", &unroutable.id.to_string(), "trip 7"];
    let is_named = |line: &str| words.iter().all(|word| line.contains(word));
    relay.wait_for("the warning names the event", || relay.warnings().lines().any(is_named)).await;
    assert_eq!(relay.count("verdict_parked WHERE key = 'large'"), 1);

    let config = std::fs::read_to_string(relay.path("relay.toml")).unwrap();
    relay.write("relay.toml", &config.replace("= 10", "= 11\ndrop_unroutable = true"));
    relay.start(&["relay"]).await;
    assert!(relay.run(&["outbox", "redrive", "--key", "large"]).status.success());
    relay.wait_for("both are published", || relay.of_lane("published_total") == Some(2.0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn events_wait_for_a_cluster_with_tls() {
    let (nats, shop) = (BrokerServer::start(Broker::Nats).await, Shop::open().await);
    let _seats = shop.attach(&["seats"]).await;
    let client = shop.connect(shop.create("client", "booking"));
    let decision = commit(client.transaction(), &["seats"], "A3").await;
    let event = Event { xid: Some(decision.xid), ..Event::new("a", "k", "") };
    let start = async |keys: &str| {
        let table = format!("[wait_for_end]\nnodes = {:?}\nca = {:?}\n{keys}", shop.nodes, shop.path("ca.pem"));
        let mut relay = RelayProcess::prepare("nats", &nats.url(), &table);
        relay.write("token", "wrong");
        relay.add(&event);
        // Java commits a transaction with one writing branch without the cluster.
        relay.add(&Event { xid: Some(client.new_xid()), ..Event::new("a", "k", "") });
        relay.start(&["relay"]).await;
        relay
    };
    shop.create("reader", "relay");
    let relay = start(&format!("cert = {:?}\nkey = {:?}", shop.path("relay.pem"), shop.path("relay.key"))).await;
    relay.wait_for("the certificate is used", || relay.of_lane("published_total") == Some(2.0)).await;

    let relay = start("token_file = 'token'\nserver_name = 'nodes.shop'").await;
    relay.wait_for("it logs the failure", || relay.warnings().contains("cannot ask the cluster")).await;
    let token = stdout(&shop.as_admin(&["token", "create", "events", "--role", "reader"]));
    relay.write("token", &token);
    relay.wait_for("the new token is used", || relay.of_lane("published_total") == Some(2.0)).await;
    assert!(!relay.log().contains(token.trim()));
}

#[test]
fn settings_that_would_be_ignored_are_refused() {
    for (kind, url, keys, problem) in [
        ("nats", "nats://127.0.0.1:1?tls=true", "", "\"tls\" is not supported"),
        ("nats", "127.0.0.1:1", "ca = 'missing.pem'", "missing.pem"),
        ("nats", "127.0.0.1:1", "max_message_bytes = 1", "only RabbitMQ"),
        ("nats", "127.0.0.1:1", "content_type = 'text/plain'", "only RabbitMQ"),
        ("rabbitmq", "amqp://127.0.0.1:1", "content_type = ''", "1 to 255 bytes"),
        ("nats", "127.0.0.1:1", "partitioner = 'java'", "only Kafka"),
        ("nats", "127.0.0.1:1", "credentials_file = 'broker.url'", "credentials file"),
        ("nats", "127.0.0.1:1", "[wait_for_end]\nnodes = ['127.0.0.1:1']\nca = 'ca.pem'", "TLS needs"),
        ("redis", "redis://127.0.0.1:1", "ca = 'ca.pem'", "rediss://"),
    ] {
        let output = RelayProcess::prepare(kind, url, keys).run(&["relay"]);
        assert!(output.status.code() == Some(2) && stderr(&output).contains(problem), "{}", stderr(&output));
    }
}

#[test]
fn a_remote_broker_without_tls_is_a_warning() {
    let relay = RelayProcess::prepare("nats", "nats://broker.invalid", "");
    // Without lanes it ends before it connects.
    relay.database.execute_batch("DELETE FROM verdict_relay").unwrap();
    let errors = stderr(&relay.run(&["relay"]));
    assert!(errors.contains("insecure = true") && errors.contains("has no outbox"), "{errors}");
    let config = std::fs::read_to_string(relay.path("relay.toml")).unwrap();
    relay.write("relay.toml", &format!("insecure = true\n{config}"));
    assert!(!stderr(&relay.run(&["relay"])).contains("insecure"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn a_relay_that_may_not_see_the_events_is_not_ready_and_names_the_cause() {
    let (nats, server) = tokio::join!(BrokerServer::start(Broker::Nats), PostgresServer::start(&[]));
    server.database("bank").await;
    let mut relay = RelayProcess::prepare("nats", &nats.url(), "");
    let config = std::fs::read_to_string(relay.path("relay.toml")).unwrap();
    relay.write("relay.toml", &config.replace("'sqlite'\npath = 'shop.db'", "'postgres'\ndsn_file = 'dsn'"));
    relay.write("dsn", &server.dsn(APP, "bank"));
    assert!(relay.run(&["outbox", "init"]).status.success());
    let admin = server.superuser("bank").await;
    let hide = "INSERT INTO verdict_outbox (topic, key, payload) VALUES ('a', 'k', ''); \
                ALTER TABLE verdict_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    admin.batch_execute(hide).await.unwrap();

    relay.start(&["relay"]).await;
    relay.wait_for("it names the cause", || relay.warnings().contains("row-level security")).await;
    assert_eq!((relay.is_ready(), relay.of_lane("oldest_seconds")), (false, None));
    let status = relay.run(&["outbox", "status"]);
    assert!(!status.status.success() && stderr(&status).contains("CREATE POLICY"), "{}", stderr(&status));
    admin.batch_execute("CREATE POLICY relay ON verdict_outbox TO app USING (true)").await.unwrap();
    relay.wait_for("it publishes", || relay.of_lane("published_total") == Some(1.0) && relay.is_ready()).await;
}
