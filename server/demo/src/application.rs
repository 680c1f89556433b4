//! A second application, which fails in the middle of its commit before the other bookings begin.

use std::{
    error::Error,
    fs,
    future::pending,
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::future::LocalBoxFuture;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::{sleep, timeout},
};
use verdict_client::{
    BranchId, LocalBranch, NotAnswered, Options, Outcome, Settled, State, Verdict, Voted, Xid, wire::millis,
};
use verdict_support::{format::format_duration, shutdown::exit_with_parent};
use verdict_testkit::database_server::Product;

use super::{
    DemoError,
    bookings::Line,
    databases::{DbClient, Inventory},
    dbms_parser,
    load::{BookingOutcome, BookingResult, Clients, add_branches},
    processes::{Processes, Role},
    progress::Progress,
    services::{Kind, Order},
    stats::Stats,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(60);

type AnyError = Box<dyn Error + Send + Sync>;

/// Prints its xid and commits one order. With databases it prepares them, and never gets further.
#[derive(Debug, Args)]
pub struct Application {
    order: String,
    /// The folder with the connection strings.
    dir: PathBuf,
    nodes: Vec<String>,
    #[arg(long, value_parser = dbms_parser())]
    database: Vec<Product>,
}

impl Application {
    pub fn run(self) -> LocalBoxFuture<'static, Result<ExitCode, DemoError>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, DemoError> {
        exit_with_parent();
        self.book().await.map(|()| ExitCode::SUCCESS).map_err(DemoError::Application)
    }

    async fn book(self) -> Result<(), AnyError> {
        let mut clients = Clients { verdict: Verdict::new(Options::new(self.nodes))?, databases: Vec::new() };
        for (inventory, product) in Inventory::ALL.into_iter().zip(self.database) {
            let dsn = fs::read_to_string(self.dir.join(format!("{}.dsn", inventory.kind().name())))?;
            clients.databases.push(DbClient::connect(product.dbms(), inventory, &clients.verdict, &dsn, 2).await?);
        }
        let mut booking = clients.verdict.transaction();
        let order = serde_json::from_str(&self.order)?;
        add_branches(&clients, &mut booking, &order).await.map_err(|error| error.text().to_owned())?;
        if !clients.databases.is_empty() {
            booking.drive_locally(booking.next_number() - 1, Arc::new(EndlessPrepare))?;
        }
        println!("{}", booking.xid());
        _ = booking.commit().await?;
        Ok(())
    }
}

#[derive(Debug)]
struct EndlessPrepare;

#[tonic::async_trait]
impl LocalBranch for EndlessPrepare {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        pending().await
    }

    async fn settle(&self, _: BranchId, _: Outcome) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }
}

/// For the report.
#[derive(Debug, Serialize)]
pub(super) struct ApplicationFault {
    pub(super) what: &'static str,
    /// The time until the cluster had ended all its branches.
    pub(super) settled_after_ms: u64,
}

#[derive(Debug)]
pub(super) struct ApplicationFaults<'a> {
    pub(super) dir: &'a Path,
    pub(super) processes: &'a mut Processes,
    pub(super) verdict: &'a Verdict,
    pub(super) stats: &'a Stats,
    pub(super) progress: &'a Progress,
}

impl ApplicationFaults<'_> {
    /// Also returns the line's result, if the application has booked it.
    pub(super) async fn run(
        mut self,
        line: &Line,
    ) -> Result<(Vec<ApplicationFault>, Option<BookingResult>), DemoError> {
        let faults = async {
            if self.processes.servers().is_empty() {
                let (fault, result) = self.kill_while_voting(line).await?;
                return Ok((vec![fault], Some(result)));
            }
            let order = Order { seats: 1, price_cents: 1, ..line.order.clone() };
            let killed =
                self.signal_after_prepare(&order, Signal::KILL, "kill -9 an application after PREPARE").await?;
            let frozen = self.signal_after_prepare(&order, Signal::STOP, "freeze an application after PREPARE").await?;
            Ok((vec![killed, frozen], None))
        };
        timeout(TIMEOUT, faults).await.unwrap_or_else(|late| Err(late.into())).map_err(DemoError::Application)
    }

    async fn kill_while_voting(&mut self, line: &Line) -> Result<(ApplicationFault, BookingResult), AnyError> {
        let what = "kill -9 an application whose commit waits for a frozen participant";
        let tickets = Role::Participant(Kind::Tickets);
        self.processes.pause(tickets)?;
        self.stats.record_start();
        let (mut child, xid) = self.start(&line.order).await?;
        let began = Instant::now();
        while self.verdict.get(xid).await?.state == State::Unknown {
            sleep(POLL_INTERVAL).await;
        }
        self.progress.print_event(self.stats, what);
        child.kill().await?;
        let killed_at = Instant::now();
        self.processes.resume(tickets)?;
        let decision = loop {
            let status = self.verdict.get(xid).await?;
            match status.decision {
                Some(decision) if status.state == State::Ended => break decision,
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        let is_booked = decision.outcome == Outcome::Committed;
        self.stats.record_decision(is_booked, began.elapsed(), true);
        let outcome = if is_booked { BookingOutcome::Committed } else { BookingOutcome::Aborted(decision.reason) };
        Ok((self.settled(what, killed_at), BookingResult { line: line.clone(), xid, attempts: 1, outcome }))
    }

    async fn signal_after_prepare(
        &self,
        order: &Order,
        signal: Signal,
        what: &'static str,
    ) -> Result<ApplicationFault, AnyError> {
        let (mut child, _) = self.start(order).await?;
        self.wait_until_prepared(1).await?;
        self.progress.print_event(self.stats, what);
        kill_process(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).ok_or("it has ended")?, signal)?;
        let failed_at = Instant::now();
        self.wait_until_prepared(0).await?;
        let fault = self.settled(what, failed_at);
        child.kill().await?;
        Ok(fault)
    }

    async fn wait_until_prepared(&self, count: u64) -> Result<(), AnyError> {
        for server in self.processes.servers() {
            while server.count_prepared().await? != count {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn start(&self, order: &Order) -> Result<(Child, Xid), AnyError> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["participant", "book", &serde_json::to_string(order)?])
            .arg(std::path::absolute(self.dir)?)
            .args(self.processes.nodes())
            .args(self.processes.servers().iter().flat_map(|server| ["--database", server.product.name()]))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(child.stdout.take().expect("its output is piped")).lines();
        let xid = Xid::parse(&lines.next_line().await?.ok_or("it has ended before its commit")?)?;
        Ok((child, xid))
    }

    fn settled(&self, what: &'static str, since: Instant) -> ApplicationFault {
        let after = since.elapsed();
        self.progress.print_event(self.stats, &format!("its branches are settled after {}", format_duration(after)));
        ApplicationFault { what, settled_after_ms: millis(after) }
    }
}
