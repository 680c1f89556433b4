//! `verdict-client` with the modules `resource`, `participant` and `conformance` of release 0.1.0.
//!
//! ```no_run
//! // In Cargo.toml: verdict-client = { package = "verdict-compat", path = "…" }
//! # use verdict_compat as verdict_client;
//! use verdict_client::{Verdict, participant::Participants};
//! ```
//!
//! They are now in `verdict-participant`, which depends on `verdict-client`, so only a third crate can export both.
//! See `docs/upgrading-rust.md`.

mod deprecated;

pub use deprecated::*;
pub use verdict_client::*;
