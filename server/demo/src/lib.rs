//! `verdict demo`: books bus tickets on three nodes and three participants, injects faults, and audits the databases.
//!
//! ```text
//!   bookings.csv ─▶ load ──commit──▶ 3 × verdict serve ──prepare, commit──▶ 3 × verdict participant ─▶ SQLite files
//!                    │                    ▲                                   ▲                           │
//!                    ▼                    └────────── faults ─────────────────┘                           ▼
//!                  stats ─▶ progress, report ◀────────────────────────────────────────────────────────── audit
//! ```
//!
//! With `--databases`, PostgreSQL or MariaDB servers replace one or two participants. The load then works in database
//! sessions of its own, prepares them and settles them. The nodes settle what the load leaves prepared.

mod application;
mod audit;
mod bookings;
mod cluster_probe;
mod console_port;
mod databases;
mod dev;
mod faults;
mod folder;
mod keyboard;
mod leftovers;
mod load;
mod logins;
mod node_config;
mod processes;
mod progress;
mod report;
pub mod services;
mod stats;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use futures_util::future::LocalBoxFuture;
use thiserror::Error;
use tokio::time::{sleep, timeout};
use verdict_admin::connect::ClientError;
use verdict_client::{ClusterStatus, Options, OptionsError, Verdict};
use verdict_support::{
    format::{format_duration, format_number},
    output::{Format, OutputError, print},
    shutdown::StopSignals,
};
use verdict_testkit::database_server::{Product, ServerError};

use self::services::Kind;
pub use self::{application::Application, bookings::BookingsError, dev::Dev, folder::FolderError};
use self::{
    application::ApplicationFaults,
    audit::AuditError,
    bookings::Line,
    cluster_probe::ClusterProbe,
    databases::{Inventory, OpenError},
    faults::{FaultError, FaultInjector},
    folder::Folder,
    load::{Clients, Pace},
    processes::{ProcessError, Processes},
    progress::Progress,
    report::Report,
    stats::Stats,
};

/// How long the cluster may take to elect its first leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the cluster may take to settle all transactions after the last booking.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The demo fails if no booking gets an outcome for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The database system of the participants, as the report names it.
const SQLITE: &str = "SQLite";

/// With database servers, each booking holds a connection to each of them.
const MAX_IN_FLIGHT_WITH_SERVERS: u16 = 400;

#[derive(Debug, Args)]
pub struct Demo {
    /// CSV file with the columns order_id, customer, trip, seats and price_cents. Each trip has 50 seats, each customer
    /// has 250.00. Default: about 2,000 built-in bookings.
    #[arg(long, value_name = "FILE")]
    bookings: Option<PathBuf>,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    /// Keep the logs, the databases and the outcome of each line (outcomes.csv) in this folder, which must be new or
    /// empty.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Seed for ports, transaction IDs and delays. Default: random.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of concurrent bookings.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    in_flight: u16,
    /// Keep the seats in the first of these databases, and the wallet in the second. The demo starts a server for each
    /// and stops it at the end; the programs must be installed. Participants with SQLite files keep the rest.
    #[arg(long, value_parser = dbms_parser(), value_name = "NAME,NAME", value_delimiter = ',')]
    databases: Vec<Product>,
}

#[derive(Debug, Error)]
pub enum DemoError {
    #[error(transparent)]
    Bookings(#[from] BookingsError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot install signal handlers")]
    Signals(#[source] std::io::Error),
    #[error("--databases: {problem}")]
    Databases { problem: String },
    #[error("{0}")]
    Resources(String),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Fault(#[from] FaultError),
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error("{what}; the logs are in {}", dir.display())]
    Stuck { what: String, dir: PathBuf },
    #[error(transparent)]
    Audit(#[from] AuditError),
    #[error("cannot write the outcomes to {}", path.display())]
    Outcomes {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Output(#[from] OutputError),
    #[error("the second application has failed")]
    Application(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("interrupted; all processes of the demo have been ended")]
    Interrupted,
}

impl DemoError {
    /// `verdict --help` lists the exit codes.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Bookings(_)
            | Self::Folder(FolderError::Path { .. })
            | Self::Databases { .. }
            | Self::Resources(_) => 2,
            Self::Interrupted => 130,
            _ => 1,
        }
    }
}

fn dbms_parser() -> impl TypedValueParser<Value = Product> {
    PossibleValuesParser::new(Product::NAMES).try_map(|name| name.parse::<Product>())
}

impl Demo {
    pub fn run(self) -> LocalBoxFuture<'static, Result<ExitCode, DemoError>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, DemoError> {
        let mut stop = StopSignals::listen().map_err(DemoError::Signals)?;
        let lines = bookings::read(self.bookings.as_deref())?;
        self.check_databases()?;
        let folder = Folder::create("--keep", self.keep.as_deref(), |_| false)?;
        let seed = self.seed.unwrap_or_else(rand::random);
        let mut processes =
            Processes::configure(folder.path(), processes::free_ports(seed)?, &self.databases, self.in_flight, &[])?;
        let result = tokio::select! {
            biased;
            _ = stop.received() => Err(DemoError::Interrupted),
            result = self.book_and_audit(&mut processes, lines, folder.path(), seed) => result,
        };
        processes.kill_all().await;
        let report = match result {
            Ok(report) => report,
            Err(DemoError::Interrupted) => return Err(DemoError::Interrupted),
            Err(error) => {
                eprintln!("verdict: the demo's files are kept in {}", folder.keep().display());
                return Err(error);
            }
        };
        let format = if self.json { Format::Json } else { Format::Text };
        print(format, &report, Report::text)?;
        if !report.holds || matches!(folder, Folder::Kept(_)) {
            eprintln!("The demo's logs, databases and outcomes.csv are in {}", folder.keep().display());
        }
        Ok(if report.holds { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn check_databases(&self) -> Result<(), DemoError> {
        let error = |problem| Err(DemoError::Databases { problem });
        if self.databases.len() > Inventory::ALL.len() {
            return error(format!("name at most two databases, not {}", self.databases.len()));
        }
        if !self.databases.is_empty() && self.in_flight > MAX_IN_FLIGHT_WITH_SERVERS {
            let max = MAX_IN_FLIGHT_WITH_SERVERS;
            return error(format!("each booking holds a connection to each server: --in-flight may be {max} at most"));
        }
        Ok(())
    }

    async fn book_and_audit(
        &self,
        processes: &mut Processes,
        mut lines: Vec<Line>,
        dir: &Path,
        seed: u64,
    ) -> Result<Report, DemoError> {
        let stuck = |what: &str| DemoError::Stuck { what: what.to_owned(), dir: dir.to_owned() };
        let total = lines.len();
        let progress = Progress::new(total);
        if !self.databases.is_empty() {
            let names: Vec<String> = self.databases.iter().map(ToString::to_string).collect();
            progress.print(&format!("Setting up {}.", names.join(" and ")));
        }
        processes.init_servers().await?;
        let started = Instant::now();
        processes.start_all()?;
        let probe = ClusterProbe::new(processes.nodes())?;
        let Ok(leader) = timeout(READY_TIMEOUT, probe.wait_for_leader(None)).await else {
            processes.check_running()?;
            return Err(stuck("the nodes have not elected a leader"));
        };
        let databases = set_up_databases(processes, &lines).await?;
        progress.print(&format!(
            "{} are running; node {leader} leads after {}. {} bookings, {} at a time.",
            list_processes(&databases),
            format_duration(started.elapsed()),
            format_number(total as u64),
            self.in_flight
        ));

        let verdict = Verdict::new(Options { seed: Some(seed), ..Options::new(processes.nodes()) })?;
        let mut clients = Clients { verdict, databases: Vec::new() };
        for server in processes.servers() {
            clients.databases.push(server.connect(&clients.verdict).await?);
        }
        let stats = Arc::new(Stats::new());
        let pace = Pace::default();
        let sqlite_files = processes.sqlite_files().to_vec();
        let application =
            ApplicationFaults { dir, processes, verdict: &clients.verdict, stats: &stats, progress: &progress };
        let (application_faults, first) = application.run(&lines[0]).await?;
        lines.drain(..usize::from(first.is_some()));
        let injector = FaultInjector {
            dir: dir.to_owned(),
            total,
            processes,
            probe: &probe,
            stats: &stats,
            pace: &pace,
            progress: &progress,
        };
        let bookings = load::book_all(&clients, lines, self.in_flight.into(), &stats, &pace);
        // `pace` keeps the bookings from ending before the last fault has begun.
        let work = async { tokio::join!(bookings, injector.run()) };
        let (results, faults) = tokio::select! {
            biased;
            done = work => done,
            () = progress.run(&stats, &probe) => unreachable!("the progress bar is redrawn until it is dropped"),
            () = wait_for_stall(&stats) => {
                let what = format!("no booking was decided for {}", format_duration(STALL_TIMEOUT));
                return Err(stuck(&what));
            }
        };
        let results: Vec<_> = first.into_iter().chain(results).collect();
        let duration = stats.start().elapsed();
        let mut faults = faults?;
        faults::measure_gaps(&mut faults, &stats);
        let Ok(cluster) = timeout(DRAIN_TIMEOUT, wait_until_settled(&probe)).await else {
            processes.check_running()?;
            return Err(stuck("the cluster still has open transactions a minute after the last booking"));
        };
        progress.print_event(&stats, "all bookings are decided and settled; stopping the processes");
        processes.stop_cluster().await?;
        progress.finish();

        let outcomes = dir.join("outcomes.csv");
        report::write_outcomes(&outcomes, &results)
            .map_err(|source| DemoError::Outcomes { path: outcomes.clone(), source })?;
        let audit = audit::audit(&sqlite_files, processes.servers(), &results, total, &cluster).await?;
        // Closes the connections to the servers.
        drop(clients);
        processes.stop_servers().await?;
        Ok(Report::new(&results, duration, &stats, (application_faults, faults), audit, databases))
    }
}

/// Waits for the database servers and creates their tables. Returns the database system of each kind, for the report.
async fn set_up_databases(
    processes: &mut Processes,
    lines: &[Line],
) -> Result<BTreeMap<&'static str, String>, DemoError> {
    let mut databases: BTreeMap<_, _> = Kind::ALL.map(|kind| (kind.name(), SQLITE.to_owned())).into();
    for server in processes.servers() {
        server.wait_until_ready().await?;
        server.create_tables(lines).await?;
        databases.insert(server.inventory.kind().name(), format!("{} {}", server.product, server.version().await?));
    }
    processes.check_running()?;
    Ok(databases)
}

/// Such as "Three nodes, PostgreSQL 15.13 and two participants".
fn list_processes(databases: &BTreeMap<&'static str, String>) -> String {
    let servers: Vec<&str> = databases.values().map(String::as_str).filter(|dbms| *dbms != SQLITE).collect();
    let participants = match Kind::ALL.len() - servers.len() {
        1 => "one participant",
        2 => "two participants",
        _ => "three participants",
    };
    match servers[..] {
        [] => format!("Three nodes and {participants}"),
        _ => format!("Three nodes, {} and {participants}", servers.join(", ")),
    }
}

/// Returns when no booking has been decided for [`STALL_TIMEOUT`].
async fn wait_for_stall(stats: &Stats) {
    while stats.since_last_decision() < STALL_TIMEOUT {
        sleep(Duration::from_secs(1)).await;
    }
}

/// Waits until the leader reports no open transactions, and returns its status.
async fn wait_until_settled(probe: &ClusterProbe) -> ClusterStatus {
    loop {
        let leader = probe.wait_for_leader(None).await;
        let status = probe.wait_for_status(leader, |_| true).await;
        if status.leader == Some(leader) && status.open_transactions == 0 {
            return status;
        }
        sleep(Duration::from_millis(20)).await;
    }
}
