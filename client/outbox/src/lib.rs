//! Events that are neither lost nor doubled.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn book(client: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use verdict_outbox::{Event, postgres::Outbox};
//!
//! let outbox = Outbox::open(client).await?;
//! let transaction = client.transaction().await?;
//! transaction.execute("UPDATE trips SET free = free - 1 WHERE id = 7", &[]).await?;
//! outbox.add(&transaction, &Event::json("trip.booked", "trip 7", &"seat A3")?).await?;
//! transaction.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A service writes an event into its own database, in the transaction that changes its data. A [relay](relay::Relay)
//! publishes the event to a message broker if that transaction commits. A consumer records in its own transaction which
//! events it has applied, so that repeated ones have no effect.
//!
//! ```text
//!   service ── one transaction: data, event ──▶ outbox ──▶ Relay ──▶ broker ──▶ consumer ── one transaction: inbox, data
//! ```
//!
//! | module | contents |
//! |---|---|
//! | crate root | [`Event`], and [`Message`], an event as it was published |
//! | [`inbox`] | the inbox |
//! | `postgres`, `mysql`, `sqlite` | the outbox in each database, and the inbox there (features of these names) |
//! | `nats`, `rabbitmq`, `redis`, `kafka` | the brokers (features of these names) |
//! | [`relay`] | the relay, and the traits behind which databases and brokers are |

mod durability;
mod endpoint;
mod error;
mod event;
mod headers;
pub mod inbox;
#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "nats")]
pub mod nats;
mod operator;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
#[cfg(feature = "redis")]
pub mod redis;
pub mod relay;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[doc(hidden)]
pub mod statements;

pub use self::{
    endpoint::Endpoint,
    error::OpenError,
    event::{Event, Message, from_micros, micros},
    headers::InvalidMessage,
    inbox::{Applied, Effect, Inbox, NotApplied, Order, Window},
    operator::{LaneStatus, Operator, ParkedStatus},
};

pub use uuid::Uuid;
/// Secrets, TLS settings and connectors to databases.
pub use verdict_connect as connect;

/// What a database or a broker reports.
pub type Error = Box<dyn std::error::Error + Send + Sync>;
