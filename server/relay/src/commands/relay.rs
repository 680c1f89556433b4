//! `verdict relay`: publishes the events of an outbox.

use std::{path::PathBuf, process::ExitCode, sync::Arc};

use clap::Args;
use futures_util::future::LocalBoxFuture;
use tracing::{info, warn};
use verdict_client::with_causes;
use verdict_outbox::{
    Error, mysql, postgres,
    relay::{self, Connect, Settings, Store},
    sqlite,
};
use verdict_support::{listener::bind, shutdown::StopSignals};
use verdict_telemetry::logging::Logging;

use super::monitor;
use crate::{
    Lanes, Operation as _, OutboxError,
    broker::Broker,
    config::{Database, RelayConfig, connect_to_postgres, folder, invalid, load},
    metrics::{EventMetrics, Tables},
};

/// Publish the events of an outbox to a message broker, in their order.
///
/// Several relays can run for one outbox: if the one that works stops, another goes on. `verdict outbox init` creates the
/// tables.
#[derive(Debug, Args)]
pub struct Relay {
    /// Configuration file that names the database and the broker.
    #[arg(long, value_name = "FILE", env = "VERDICT_RELAY_CONFIG", default_value = "relay.toml")]
    config: PathBuf,
    /// Name of this relay in `verdict outbox status`.
    #[arg(long, env = "HOSTNAME", default_value = "relay")]
    name: String,
    /// Serve /metrics, /readyz and /livez at this address, over HTTP without a login.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    #[command(flatten)]
    logging: Logging,
}

impl Relay {
    pub fn run(self) -> LocalBoxFuture<'static, Result<ExitCode, OutboxError>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, OutboxError> {
        self.logging.start().map_err(OutboxError::Logging)?;
        let mut signals = StopSignals::listen().map_err(OutboxError::Signals)?;
        let RelayConfig { insecure, database, broker, wait_for_end } = load(&self.config)?;
        let invalid_in =
            |table: &str, error: Error| invalid(&self.config, format!("{table}: {}", with_causes(&*error)));
        let table = broker.ok_or_else(|| invalid(&self.config, "the table [broker] is missing"))?;
        let (unprotected, broker) =
            table.open(folder(&self.config), insecure).map_err(|error| invalid_in("broker", error))?;
        for host in [database.unprotected_host(), unprotected].into_iter().flatten().filter(|_| !insecure) {
            warn!(host, "events and passwords may cross the network unprotected: require TLS, or set insecure = true");
        }
        let mut settings = Settings::new(&self.name);
        settings.on_refused = table.on_refused;
        if let Some(table) = wait_for_end {
            let cluster = table.open(folder(&self.config)).map_err(|error| invalid_in("wait_for_end", error))?;
            settings.options.after_end = Some(Arc::new(cluster));
        }
        let listener = match &self.listen {
            Some(address) => Some(bind(address).await?.0),
            None => None,
        };
        let lanes: Vec<u16> = match &database {
            // `Lanes` fails if events may be hidden. The relay reports that as not ready, and waits for the remedy.
            Database::Postgres(connector) => {
                let outbox = postgres::Outbox::open(&connect_to_postgres(connector).await?).await;
                outbox.map_err(OutboxError::from)?.lanes().collect()
            }
            Database::Mysql(_) | Database::Sqlite(_) => {
                Lanes.run_on(&database).await?.iter().map(|lane| lane.lane).collect()
            }
        };
        let metrics = Arc::new(EventMetrics::new(&lanes));
        settings.observer = Some(metrics.clone());
        info!(lanes = lanes.len(), "started");
        let relay = match database.clone() {
            Database::Postgres(connector) => start(settings, lanes, postgres::Database::from(connector), broker),
            Database::Mysql(connector) => start(settings, lanes, mysql::Database::from(connector), broker),
            Database::Sqlite(path) => start(settings, lanes, sqlite::Database::new(path), broker),
        };
        let read = async || Ok(Tables { lanes: Lanes.run_on(&database).await?, ..Tables::default() });
        let signal = match listener {
            Some(listener) => tokio::select! {
                signal = signals.received() => signal,
                never = monitor::serve(listener, metrics, read) => match never {},
            },
            None => signals.received().await,
        };
        info!(signal, "stopping");
        let stats = relay.stats();
        relay.stop().await;
        info!(published = stats.published, repeated = stats.repeated, "stopped");
        Ok(ExitCode::SUCCESS)
    }
}

fn start(
    settings: Settings,
    lanes: Vec<u16>,
    database: impl Connect<Connection: Store>,
    broker: Broker,
) -> relay::Relay {
    match broker {
        Broker::Nats(broker) => relay::Relay::start_with(settings, lanes, database, broker),
        Broker::RabbitMq(broker) => relay::Relay::start_with(settings, lanes, database, broker),
        Broker::Redis(broker) => relay::Relay::start_with(settings, lanes, database, broker),
        #[cfg(feature = "kafka")]
        Broker::Kafka(broker) => relay::Relay::start_with(settings, lanes, database, broker),
    }
}
