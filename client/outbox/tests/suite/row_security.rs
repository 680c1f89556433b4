//! PostgreSQL's row-level security on the tables of an outbox.
#![cfg(feature = "postgres")]

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use verdict_outbox::{
    Event, Operator as _,
    relay::{Activity, Connect as _, Observer, Relay, Settings, memory::MemoryBroker},
};

use crate::common::{Entities as _, eventually, postgres::PostgresEntities};

const WAIT: Duration = Duration::from_secs(30);

/// The relay's role owns the tables, so the policies have to be forced.
fn secure(table: &str) -> String {
    format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
}

#[derive(Debug, Default)]
struct Readiness(AtomicBool);

impl Observer for Readiness {
    fn observe(&self, _: u16, activity: Activity) {
        if let Activity::Ready(is_ready) = activity {
            self.0.store(is_ready, Relaxed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_relay_is_not_ready_while_rows_may_be_hidden() {
    let shop = PostgresEntities::start(1).await;
    let (mut client, admin) = (shop.client().await, shop.server.superuser("shop").await);
    let (broker, readiness) = (MemoryBroker::default(), Arc::new(Readiness::default()));
    let mut settings = Settings::new("test");
    settings.observer = Some(readiness.clone());
    let relay = Relay::start_with(settings, [0], shop.relay(), broker.clone());
    eventually("it is ready", WAIT, async || readiness.0.load(Relaxed)).await;

    admin.batch_execute(&secure("verdict_outbox")).await.unwrap();
    for _ in 0..3 {
        crate::common::postgres::commit_event(&shop.outbox, &admin, &Event::new("a", "k", "")).await;
    }
    eventually("it is not ready", WAIT, async || !readiness.0.load(Relaxed)).await;
    let status = format!("{:?}", client.lanes().await.unwrap_err());
    assert!(status.contains("row-level security may hide rows of verdict_outbox"), "{status}");

    admin.batch_execute("CREATE POLICY relay ON verdict_outbox TO app USING (true)").await.unwrap();
    eventually("the hidden events are published", WAIT, async || broker.messages().len() == 3).await;
    eventually("it is ready again", WAIT, async || readiness.0.load(Relaxed)).await;
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn only_policies_that_show_all_rows_are_accepted() {
    let shop = PostgresEntities::start(1).await;
    let admin = shop.server.superuser("shop").await;
    for table in ["verdict_outbox", "verdict_parked", "verdict_relay"] {
        admin.batch_execute(&secure(table)).await.unwrap();
        for (policies, is_accepted) in [
            (&[][..], false),
            (&["USING (true)"], true),
            (&["TO app USING (current_user = 'app')"], true),
            (&["USING (lane = 1)", "TO app USING (true)"], true),
            (&["USING (true)", "AS RESTRICTIVE TO pg_monitor USING (false)"], true),
            (&["USING (lane = 0)"], false),
            (&["USING (current_user = 'other')"], false),
            (&["TO pg_monitor USING (true)"], false),
            (&["FOR SELECT USING (true)"], false),
            (&["USING (true)", "AS RESTRICTIVE USING (lane = 0)"], false),
        ] {
            for (number, policy) in policies.iter().enumerate() {
                admin.batch_execute(&format!("CREATE POLICY p{number} ON {table} {policy}")).await.unwrap();
            }
            match shop.relay().connect(0).await {
                Ok(_) => assert!(is_accepted, "{table}: {policies:?}"),
                Err(error) => assert!(!is_accepted && error.to_string().contains(table), "{policies:?}: {error}"),
            }
            let drop = format!("DROP POLICY IF EXISTS p0 ON {table}; DROP POLICY IF EXISTS p1 ON {table}");
            admin.batch_execute(&drop).await.unwrap();
        }
        admin.batch_execute(&format!("ALTER TABLE {table} DISABLE ROW LEVEL SECURITY")).await.unwrap();
    }
}
