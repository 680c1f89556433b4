//! Moves money from an account in PostgreSQL to one in MariaDB: all of it, or nothing.
//!
//! ```text
//!   transfer ── UPDATE, PREPARE TRANSACTION ──▶ PostgreSQL (accounts)
//!       ├────── UPDATE, XA PREPARE ───────────▶ MariaDB (ledger)
//!       └────── Commit, with both votes ──────▶ Verdict
//! ```

mod transfer;

use std::{error::Error, process::ExitCode};

use clap::Parser;
use verdict_client::{Options, Outcome, Verdict, with_causes};
use verdict_participant::{
    mysql::{self, Mysql},
    postgres::{self, Postgres},
};

use self::transfer::{Transfer, transfer};

/// Move money from an account in PostgreSQL to one in MariaDB
#[derive(Debug, Parser)]
struct Arguments {
    /// Addresses of the cluster's nodes, host:port
    #[arg(long, value_delimiter = ',', required = true)]
    nodes: Vec<String>,
    /// PostgreSQL database, as host=… user=… dbname=…
    #[arg(long, env = "ACCOUNTS_DSN", hide_env_values = true)]
    accounts: String,
    /// MariaDB database, as mysql://user:password@host:port/database
    #[arg(long, env = "LEDGER_URL", hide_env_values = true)]
    ledger: String,
    /// Account in PostgreSQL to take the money from
    #[arg(long)]
    from: i32,
    /// Account in MariaDB to add the money to
    #[arg(long)]
    to: i32,
    /// Amount to move
    amount: i64,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(code) => code,
        Err(error) => {
            eprintln!("transfer: {}", with_causes(&*error));
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments) -> Result<ExitCode, Box<dyn Error>> {
    let Arguments { nodes, accounts, ledger, from, to, amount } = arguments;
    let verdict = Verdict::new(Options::new(nodes))?;
    let accounts = Postgres::open(&verdict, "accounts".try_into()?, postgres::pool(&accounts, 4)?).await?;
    let ledger = Mysql::open(&verdict, "ledger".try_into()?, mysql::pool(&ledger, 4)?).await?;

    let decision = transfer(&verdict, &accounts, &ledger, Transfer { from, to, amount }).await?;
    match decision.outcome {
        Outcome::Committed => {
            println!("moved {amount} from {from} to {to}");
            Ok(ExitCode::SUCCESS)
        }
        Outcome::Aborted => {
            println!("nothing was moved: {}", decision.reason.map_or_else(String::new, |reason| reason.text));
            Ok(ExitCode::from(2))
        }
    }
}
