//! Connection strings, secrets and TLS for the databases and brokers that Verdict connects to.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn open() -> Result<(), Box<dyn std::error::Error>> {
//! let connector = verdict_connect::postgres::Connector::new("host=db1,db2 user=shop sslmode=require".to_owned())?;
//! connector.connect().await?.batch_execute("SELECT 1").await?;
//! # Ok(())
//! # }
//! ```

mod error;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod hosts;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod parameters;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod replaced;
mod secret;
#[cfg(all(test, feature = "mysql", feature = "postgres"))]
mod tests;
pub mod tls;

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub use self::replaced::ReplacedServers;
pub use error::ConnectError;
#[cfg(any(feature = "mysql", feature = "postgres"))]
#[doc(hidden)]
pub use parameters::with_default_password;
pub use secret::{Secret, SecretError};
