//! `verdict bench`: measures how many transactions a cluster commits, and how fast.

mod keys;
mod load;
mod report;
mod work;

use std::{process::ExitCode, time::Duration};

use clap::{Args, value_parser};
use tokio::signal::unix::{SignalKind, signal};
use verdict_admin::{connect::ClientError, settings::read_table};
use verdict_client::{Transaction, Verdict};
use verdict_engine::settings::parse_duration;
use verdict_support::{
    output::{Format, print},
    shutdown::{INTERRUPTED, StopSignals},
};

use self::{
    keys::Keys,
    load::{Length, Load, Run},
    report::Recorder,
    work::{Shape, Work, Workload},
};
use super::client::ClientArgs;

/// Measure how many transactions a cluster commits, and how fast.
///
/// The participants run in this process and do no work, so the figures show the cluster's own cost. The command needs an
/// admin: it adds resources named bench-…, and removes them at the end. Its transactions are real: they take capacity
/// from others, and fill the history. Exits with 1 if a transaction or a repeat failed.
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
    /// Branches of a transaction, or steps of a saga, up to 64. Default: 2, for sagas 3.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=64))]
    branches: Option<u32>,
    /// Size of each branch's payload, up to 4096.
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    payload: usize,
    /// Give each transaction a random idempotency key. The keys count towards limits.keys until they expire.
    #[arg(long)]
    keys: bool,
    /// After this share of the commits, also repeat an earlier key, and check that it gets its first outcome.
    #[arg(long, value_name = "PERCENT", requires = "keys", value_parser = value_parser!(u32).range(0..=100))]
    repeats: Option<u32>,
    /// How long to run before the measurement begins.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "2s")]
    warm_up: Duration,
    /// How long to measure. Afterwards it waits for the transactions that have begun.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    duration: Duration,
    /// Measure this many transactions, however long they take.
    #[arg(long, value_name = "COUNT", conflicts_with = "duration", value_parser = value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// For --work endpoints: where the participants listen, without TLS. The nodes must reach this address.
    /// Default: a free port of 127.0.0.1.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Measure nothing: end the transactions that killed benchmarks have left, and remove their resources. No other
    /// benchmark may be running.
    #[arg(long, conflicts_with_all = ["work", "clients", "rate", "branches", "payload", "keys", "repeats", "duration", "count", "listen"])]
    clean: bool,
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
        if self.listen.is_some() && self.work != Work::Endpoints {
            return Err(ClientError::Settings("--listen: only for --work endpoints".to_owned()));
        }
        let verdict = self.client.connect()?;
        if self.clean {
            let removed = work::clean(&verdict).await?;
            let view = serde_json::json!({ "removed": removed });
            print(self.client.output, &view, |_| format!("resources removed: {removed}"))?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut signals = StopSignals::listen()?;
        let mut hangup = signal(SignalKind::hangup())?;
        let branches = self.branches.unwrap_or(if self.work == Work::Sagas { 3 } else { 2 });
        let shape = Shape { work: self.work, branches, payload: self.payload, keys: self.keys };
        let retention = if self.keys { Some(key_retention(&verdict).await?) } else { None };
        let keys = retention.map(|retention| Keys::new(verdict.new_xid(), self.repeats.unwrap_or(0), retention));
        let listen = self.listen.as_deref().unwrap_or("127.0.0.1:0");
        let (workload, services) = Workload::start(&verdict, shape, listen).await?;
        let load = self.rate.map_or(Load::Closed { clients: self.clients }, |rate| Load::Open { rate });
        let length = self.count.map_or(Length::Time(self.duration), Length::Count);
        let mut begun = None;
        let measuring = async {
            services.wait_until_reached(&workload).await?;
            let term = verdict.cluster_status().await?.term;
            let duration = self.count.is_none().then_some(self.duration);
            let recorder = Recorder::new(self.warm_up, duration, self.client.output != Format::Json);
            load.run(&begun.insert((Run::new(workload.clone(), keys, length, recorder), term)).0).await;
            Ok::<_, ClientError>(true)
        };
        let is_complete = tokio::select! {
            result = measuring => result,
            _ = signals.received() => Ok(false),
            _ = hangup.recv() => Ok(false),
        };
        // The figures are of use even if the resources cannot be removed.
        let code = async {
            let is_complete = is_complete?;
            let Some((run, term)) = begun else { return Ok(INTERRUPTED) };
            let mut report = run.recorded().into_report(shape, load);
            let status = verdict.cluster_status().await.ok().filter(|status| status.leader.is_some());
            report.elections = status.map(|status| status.term.saturating_sub(term));
            print(self.client.output, &report, report::text)?;
            Ok::<_, ClientError>(if is_complete { u8::from(report.failed > 0) } else { INTERRUPTED })
        };
        let code = code.await;
        let stopped = services.stop(&verdict).await;
        code.and_then(|code| stopped.map(|()| ExitCode::from(code)))
    }
}

async fn key_retention(verdict: &Verdict) -> Result<Duration, ClientError> {
    let retention = read_table(&verdict.settings().await?.toml, "retention")?;
    parse_duration(retention.get("keys").and_then(toml::Value::as_str).unwrap_or_default())
        .map_err(|error| ClientError::Settings(format!("retention.keys: {error}")))
}
