//! Connection strings, secrets and TLS for the databases and brokers that Verdict connects to.

mod secret;
pub mod tls;

pub use secret::{Secret, SecretError};
