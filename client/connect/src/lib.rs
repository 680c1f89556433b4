//! Connection strings, secrets and TLS for the databases and brokers that Verdict connects to.

mod error;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod hosts;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod parameters;
#[cfg(feature = "postgres")]
pub mod postgres;
mod secret;
#[cfg(all(test, feature = "mysql", feature = "postgres"))]
mod tests;
pub mod tls;

pub use error::ConnectError;
pub use secret::{Secret, SecretError};
