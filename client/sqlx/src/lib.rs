//! Branches of Verdict transactions on an application's own sqlx pools.
//!
//! ```no_run
//! # #[cfg(all(feature = "postgres", feature = "mysql"))]
//! # async fn pay(verdict: verdict_client::Verdict, pg_pool: sqlx::PgPool, mysql_pool: sqlx::MySqlPool)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! use verdict_sqlx::{MySqlResource, PgResource};
//!
//! let bank = PgResource::open(&verdict, "bank".try_into()?, pg_pool).await?;
//! let shop = MySqlResource::open(&verdict, "shop".try_into()?, mysql_pool).await?;
//!
//! verdict.retrying(async |tx| {
//!     let (from, to) = (bank.enlist(tx).await?, shop.enlist(tx).await?);
//!     sqlx::query!("UPDATE account SET balance = balance + $1 WHERE id = $2", -30, 1)
//!         .execute(&mut *from.connection().await?).await?;
//!     sqlx::query("UPDATE account SET balance = balance + 30 WHERE id = 1")
//!         .execute(&mut *to.connection().await?).await?;
//!     Ok(())
//! }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | feature | contents |
//! |---|---|
//! | `postgres` | `PgResource` |
//! | `mysql` | `MySqlResource`, for MariaDB and MySQL |
//! | `outbox` | the module `outbox`, for the databases of the other features |
#![cfg(any(feature = "mysql", feature = "postgres"))]

mod error;
mod lease;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "outbox")]
pub mod outbox;
#[cfg(feature = "postgres")]
mod postgres;

#[cfg(feature = "mysql")]
pub use self::mysql::{MySqlResource, MySqlSession};
#[cfg(feature = "postgres")]
pub use self::postgres::{PgResource, PgSession};
pub use self::{error::Error, lease::XaConnection};
