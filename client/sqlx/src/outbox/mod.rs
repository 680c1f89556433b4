//! The outbox's writer and the inbox, in a `sqlx::Transaction` or in a branch. `verdict outbox init` creates their tables.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn consume(pool: sqlx::PgPool, inbox: verdict_outbox::Inbox, message: verdict_outbox::Message)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! use verdict_outbox::Event;
//! use verdict_sqlx::outbox::{InboxConnection, PgOutbox};
//!
//! let outbox = PgOutbox::open(&pool).await?;
//! let mut tx = pool.begin().await?;
//! if inbox.once(InboxConnection(&mut *tx), &message).await? {
//!     outbox.add(&mut tx, &Event::json("trip.booked", "trip 7", &"seat A3")?).await?;
//! }
//! tx.commit().await?;
//! # Ok(())
//! # }
//! ```

#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;

use std::pin::Pin;

use sqlx::{AssertSqlSafe, Database, Encode, Type, query::Query};
use verdict_outbox::{Message, NotApplied, inbox::Value};

#[cfg(feature = "mysql")]
pub use self::mysql::MySqlOutbox;
#[cfg(feature = "postgres")]
pub use self::postgres::PgOutbox;

/// A connection in a transaction, for the methods of [`verdict_outbox::Inbox`]. A handler runs its statements on
/// `&mut *connection.0`.
#[derive(Debug)]
pub struct InboxConnection<'a, C>(pub &'a mut C);

/// Makes a closure a handler of [`Inbox::apply`](verdict_outbox::Inbox::apply) that `tokio::spawn` accepts:
/// `handler(move |connection, message| Box::pin(async move { … }))`. An `async fn` needs no help, but the compiler cannot prove
/// that the call is `Send` with an async closure. The future borrows only the connection: clone what else it needs.
pub fn handler<C, F>(closure: F) -> F
where
    F: 'static
        + for<'a> FnMut(
            &'a mut InboxConnection<'_, C>,
            &Message,
        ) -> Pin<Box<dyn Future<Output = Result<(), NotApplied<sqlx::Error>>> + Send + 'a>>,
{
    closure
}

fn bind<DB: Database>(sql: String, values: Vec<Value>) -> Query<'static, DB, DB::Arguments>
where
    Option<i64>: Encode<'static, DB> + Type<DB>,
    String: Encode<'static, DB> + Type<DB>,
    Vec<u8>: Encode<'static, DB> + Type<DB>,
{
    values.into_iter().fold(sqlx::query(AssertSqlSafe(sql)), |query, value| match value {
        // Only numbers are optional.
        Value::Null => query.bind(None::<i64>),
        Value::Integer(value) => query.bind(Some(value)),
        Value::Text(value) => query.bind(value),
        Value::Bytes(value) => query.bind(value),
    })
}
