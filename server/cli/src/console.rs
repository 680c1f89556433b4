//! `verdict console`: serves the console on this machine, for one person.

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use verdict_admin::connect::ClientError;
use verdict_engine::address::{is_loopback, parse_address};
use verdict_relay::console::ConfiguredOutbox;
use verdict_support::{listener, shutdown::StopSignals};
use verdict_web::{ConsoleSecret, Site};

use super::client::ClientArgs;

/// Show the console of a cluster in your browser.
///
/// It runs on this machine and calls the cluster with your own certificate or token. The address that it prints has a
/// secret, which keeps other users out. It ends with Ctrl-C.
#[derive(Debug, Args)]
pub(crate) struct Console {
    /// Address for the browser, on this machine.
    #[arg(long, default_value = "127.0.0.1:7480", value_name = "HOST:PORT")]
    listen: String,
    /// Show the outbox with this configuration too, the same file as for `verdict relay`. Repeat the flag for others.
    #[arg(long = "outbox", value_name = "FILE")]
    outboxes: Vec<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

impl Console {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        // The port has no TLS, so its secret must not cross a network.
        if !parse_address(&self.listen).is_ok_and(is_loopback) {
            let problem =
                format!("--listen: {} is not an address of this machine, such as 127.0.0.1:7480", self.listen);
            return Err(ClientError::Settings(problem));
        }
        let mut stop = StopSignals::listen()?;
        let mut site = Site::new("localhost", self.client.target()?, None)?;
        site.outboxes = self.outboxes.into_iter().map(|config| Box::new(ConfiguredOutbox { config }) as _).collect();
        let listening = listener::bind(&self.listen).await.map_err(|error| ClientError::Settings(error.to_string()))?;
        let secret = ConsoleSecret::new(listening.1.port())?;
        println!("http://{}{}\nPress Ctrl-C to end it.", listening.1, secret.entrance());
        site.secret = Some(secret);
        tokio::select! {
            _ = stop.received() => {}
            () = verdict_web::serve(listening.0, None, site, None) => {}
        }
        Ok(ExitCode::SUCCESS)
    }
}
