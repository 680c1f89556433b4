//! `verdict relay`: publishes the events of an outbox.

use std::{path::PathBuf, process::ExitCode, sync::Arc};

use clap::Args;
use tracing::info;
use verdict_client::Verdict;
use verdict_outbox::{
    OpenError, Operator, mysql,
    nats::Nats,
    postgres,
    rabbitmq::RabbitMq,
    redis::Redis,
    relay::{self, Connect, RelayOptions, Store},
    sqlite,
};

use crate::{
    admin::outbox::{
        OutboxError,
        config::{self, Broker, BrokerKind, Database, RelayConfig, invalid, load},
    },
    support::shutdown::StopSignals,
    telemetry::logging::Logging,
};

/// Publish the events of an outbox to a message broker, in their order.
///
/// Several relays can run for one outbox: if the one that works stops, another goes on. `verdict outbox init` creates the
/// tables.
#[derive(Debug, Args)]
pub(crate) struct Relay {
    /// Configuration file that names the database and the broker.
    #[arg(long, value_name = "FILE", env = "VERDICT_RELAY_CONFIG", default_value = "relay.toml")]
    config: PathBuf,
    /// Name of this relay in `verdict outbox status`.
    #[arg(long, env = "HOSTNAME", default_value = "relay")]
    name: String,
    #[command(flatten)]
    logging: Logging,
}

impl Relay {
    pub(crate) async fn run(self) -> Result<ExitCode, OutboxError> {
        self.logging.start().map_err(OutboxError::Logging)?;
        let mut signals = StopSignals::listen().map_err(OutboxError::Signals)?;
        let RelayConfig { database, broker, cluster } = load(&self.config)?;
        let broker = broker.ok_or_else(|| invalid(&self.config, "the table [broker] is missing"))?;
        let relay = match database {
            Database::Postgres(config) => {
                let lanes = lanes(config::connect_to_postgres(&config).await?).await?;
                self.start(lanes, postgres::Database::new(*config), broker, cluster)?
            }
            Database::Mysql(options) => {
                let lanes = lanes(config::connect_to_mysql(options.clone()).await?).await?;
                self.start(lanes, mysql::Database::new(options), broker, cluster)?
            }
            Database::Sqlite(path) => {
                let lanes = lanes(config::open_sqlite(&path)?).await?;
                self.start(lanes, sqlite::Database::new(path), broker, cluster)?
            }
        };
        let signal = signals.received().await;
        info!(signal, "stopping");
        let stats = relay.stats();
        relay.stop().await;
        info!(published = stats.published, repeated = stats.repeated, "stopped");
        Ok(ExitCode::SUCCESS)
    }

    fn start(
        &self,
        lanes: Vec<u16>,
        database: impl Connect<Connection: Store>,
        broker: Broker,
        cluster: Option<Verdict>,
    ) -> Result<relay::Relay, OutboxError> {
        let mut options = RelayOptions::from(&self.name);
        if let Some(cluster) = cluster {
            options.after_end = Some(Arc::new(cluster));
        }
        let Broker { kind, url, name, drop_unroutable } = broker;
        info!(lanes = lanes.len(), "started");
        Ok(match kind {
            BrokerKind::Nats => relay::Relay::start(options, lanes, database, Nats::new(url, name)),
            BrokerKind::RabbitMq => {
                let rabbitmq = RabbitMq::new(url, name);
                let rabbitmq = if drop_unroutable { rabbitmq.drop_unroutable() } else { rabbitmq };
                relay::Relay::start(options, lanes, database, rabbitmq)
            }
            BrokerKind::Redis => {
                let redis = Redis::new(&url, name);
                let redis = redis.map_err(|_| invalid(&self.config, "broker.url_file: is no URL of Redis"))?;
                relay::Relay::start(options, lanes, database, redis)
            }
            #[cfg(feature = "kafka")]
            BrokerKind::Kafka => {
                relay::Relay::start(options, lanes, database, verdict_outbox::kafka::Kafka::new(url, name))
            }
            #[cfg(not(feature = "kafka"))]
            BrokerKind::Kafka => {
                let problem = "broker.kind: this program was built without Kafka: build it with `--features kafka`";
                return Err(invalid(&self.config, problem).into());
            }
        })
    }
}

async fn lanes(mut outbox: impl Operator) -> Result<Vec<u16>, OutboxError> {
    let lanes = outbox.lanes().await?;
    if lanes.is_empty() {
        return Err(OpenError::Missing.into());
    }
    Ok(lanes.into_iter().map(|lane| lane.lane).collect())
}
