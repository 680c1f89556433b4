//! Logging to standard error.

use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;

#[derive(Debug, Args)]
pub(crate) struct Logging {
    /// Log format. The variable VERDICT_LOG sets the log level, such as `info` or `verdict_server=debug,warn`.
    #[arg(long, value_enum, default_value_t = LogFormat::Text, env = "VERDICT_LOG_FORMAT")]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl Logging {
    pub(crate) fn start(&self) -> Result<(), String> {
        let filter = match std::env::var("VERDICT_LOG") {
            Ok(filter) => EnvFilter::try_new(&filter).map_err(|error| {
                format!(
                    "VERDICT_LOG: {filter:?} is not a valid filter ({error}): write a level such as info, or \
                     target=level pairs separated by commas"
                )
            })?,
            // openraft logs every message that it could not send, and logs messages that arrive while it stops as
            // errors. The node itself logs why it stops. A relay logs what it could not publish.
            Err(_) => EnvFilter::new("info,openraft=off,async_nats=error"),
        };
        let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
        match self.log_format {
            LogFormat::Text => builder.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())).init(),
            LogFormat::Json => builder.json().init(),
        }
        Ok(())
    }
}
