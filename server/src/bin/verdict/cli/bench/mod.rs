//! `verdict bench`: measures how many transactions a cluster commits, and how fast.

mod load;
mod report;
mod work;

use std::{process::ExitCode, time::Duration};

use clap::{Args, value_parser};
use verdict_client::Transaction;
use verdict_server::settings::parse_duration;

use self::{
    load::{Length, Load},
    report::Recorder,
    work::{Work, Workload},
};
use super::client::ClientArgs;
use crate::{
    admin::connect::ClientError,
    support::{
        output::{Format, print},
        shutdown::{INTERRUPTED, StopSignals},
    },
};

/// Measure how many transactions a cluster commits, and how fast.
///
/// The participants run in this process and do no work, so the figures show the cluster's own cost. The command needs an
/// admin: it adds resources named bench-…, and removes them at the end. Its transactions are real: they take capacity
/// from others, and fill the history. Exits with 1 if a transaction failed.
#[derive(Debug, Args)]
pub(crate) struct Bench {
    /// The kind of transaction.
    #[arg(long, value_enum, default_value_t = Work::Streams)]
    work: Work,
    /// Closed load: this many clients, each of which begins a transaction when its last one has an outcome.
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Open load: begin this many transactions a second, whether or not earlier ones have an outcome.
    #[arg(long, value_name = "COUNT", conflicts_with = "clients", value_parser = value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Branches of a transaction, or steps of a saga. Default: 2, for sagas 3.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=64))]
    branches: Option<u32>,
    /// Size of each branch's payload.
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    payload: usize,
    /// How long to run before the measurement begins.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "2s")]
    warm_up: Duration,
    /// How long to measure.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    duration: Duration,
    /// Measure this many transactions, however long they take.
    #[arg(long, value_name = "COUNT", conflicts_with = "duration", value_parser = value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// For --work endpoints: where the participants listen, without TLS. The nodes must reach this address.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
    listen: String,
    #[command(flatten)]
    client: ClientArgs,
}

impl Bench {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        if self.payload > Transaction::MAX_PAYLOAD {
            return Err(ClientError::Settings(format!("--payload: at most {} bytes", Transaction::MAX_PAYLOAD)));
        }
        if self.duration.is_zero() {
            return Err(ClientError::Settings("--duration: must be above 0".to_owned()));
        }
        let (verdict, mut signals) = (self.client.connect()?, StopSignals::listen()?);
        let branches = self.branches.unwrap_or(if self.work == Work::Sagas { 3 } else { 2 });
        let (workload, services) = Workload::start(&verdict, self.work, branches, self.payload, &self.listen).await?;
        let load = self.rate.map_or(Load::Closed { clients: self.clients }, |rate| Load::Open { rate });
        let length = self.count.map_or(Length::Time(self.duration), Length::Count);
        let measuring = async {
            services.wait_until_reached(&workload).await?;
            let term = verdict.cluster_status().await?.term;
            let recorder = Recorder::new(self.warm_up, self.client.output != Format::Json);
            let mut report = load.run(&workload, length, recorder).await.into_report(self.work, branches, load);
            report.elections = verdict.cluster_status().await.ok().map(|status| status.term.saturating_sub(term));
            Ok::<_, ClientError>(report)
        };
        let report = tokio::select! {
            report = measuring => Some(report),
            _ = signals.received() => None,
        };
        // The figures are of use even if the resources cannot be removed.
        let code = report.map_or(Ok(INTERRUPTED), |report| {
            let report = report?;
            print(self.client.output, &report, report::text)?;
            Ok::<_, ClientError>(u8::from(report.failed > 0))
        });
        let stopped = services.stop(&verdict).await;
        code.and_then(|code| stopped.map(|()| ExitCode::from(code)))
    }
}
