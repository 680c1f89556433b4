//! What gets lost, doubled or invented between a database and its readers, and what an outbox and an inbox do about it.
//!
//! ```text
//!   delivery      a lossy network between a broker and a wallet
//!   dual-write    a service that writes to its database and to a broker
//!   window        how large a window for duplicates is
//!   booking       three services book a seat by events alone
//!   chain         one order, with a lost reply at every link from the client to the bank
//! ```

mod booking;
mod chain;
mod delivery;
mod dual_write;
mod random;
mod service;
mod window;

use std::{error::Error, process::ExitCode};

#[tokio::main]
async fn main() -> ExitCode {
    let name = std::env::args().nth(1).unwrap_or_default();
    match run(&name).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("events: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(name: &str) -> Result<(), Box<dyn Error>> {
    match name {
        "delivery" => delivery::run().await,
        "dual-write" => dual_write::run().await,
        "window" => {
            window::run();
            Ok(())
        }
        "booking" => booking::run().await,
        "chain" => chain::run().await,
        _ => Err("name an example: delivery, dual-write, window, booking or chain".into()),
    }
}
