//! The faults of the demo. Each begins when a share of the bookings is done, and ends on a condition.
//!
//! ```text
//!   15 %  kill -9 the leader           until another node leads and a booking was committed
//!   35 %  restart that node            until it has caught up with the leader and a booking was committed
//!   55 %  SIGSTOP the leader, 3 s      until it was resumed and follows the new leader
//!   75 %  kill -9 a participant, 1 s   until it was restarted and a booking was committed
//! ```
//!
//! With `--databases` the last database server is killed instead of a participant.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use serde::Serialize;
use thiserror::Error;
use tokio::{
    net::TcpStream,
    time::{sleep, sleep_until, timeout},
};
use verdict_client::wire::millis;
use verdict_support::format::format_duration;

use super::{
    cluster_probe::ClusterProbe,
    load::Pace,
    processes::{ProcessError, Processes, Role},
    progress::Progress,
    services::Kind,
    stats::Stats,
};

/// When each fault begins, in percent of the bookings, and the end.
const STAGES: [usize; 5] = [15, 35, 55, 75, 100];

const LEADER_PAUSE: Duration = Duration::from_secs(3);
const PARTICIPANT_DOWNTIME: Duration = Duration::from_secs(1);

/// How long to wait for each condition, far longer than a healthy cluster needs.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Error)]
pub enum FaultError {
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("timed out after {waited:?} while waiting until {condition}; the logs are in {}", dir.display())]
    Timeout { condition: String, waited: Duration, dir: PathBuf },
}

/// A fault that was injected, for the report.
#[derive(Debug, Serialize)]
pub(super) struct Fault {
    pub(super) what: String,
    /// Bookings that were done when it began.
    pub(super) at_booking: usize,
    pub(super) at_ms: u64,
    /// None if the fault did not affect the leader.
    pub(super) new_leader: Option<u64>,
    pub(super) new_leader_after_ms: Option<u64>,
    /// The time until the next commit. None if all remaining bookings of the stage were aborted.
    pub(super) committed_after_ms: Option<u64>,
    /// The longest time without a commit while a booking was in progress.
    pub(super) longest_gap_ms: u64,
    #[serde(skip)]
    at: Instant,
}

#[derive(Debug)]
pub(super) struct FaultInjector<'a> {
    pub(super) dir: PathBuf,
    /// The number of bookings.
    pub(super) total: usize,
    pub(super) processes: &'a mut Processes,
    pub(super) probe: &'a ClusterProbe,
    pub(super) stats: &'a Stats,
    pub(super) pace: &'a Pace,
    pub(super) progress: &'a Progress,
}

impl FaultInjector<'_> {
    pub(super) async fn run(self) -> Result<Vec<Fault>, FaultError> {
        let mut faults = Vec::new();

        self.wait_for_stage(0).await;
        let killed = self.wait_for_leader(None).await?;
        faults.push(self.begin_fault(format!("kill -9 the leader, node {killed}")));
        self.processes.kill(Role::Node(killed)).await?;
        let killed_at = Instant::now();
        let second = self.wait_for_leader(Some(killed)).await?;
        self.record_new_leader(&mut faults, second, killed_at);
        self.wait_for_commit(&mut faults, killed_at, 0).await?;
        self.pace.full_speed();

        self.wait_for_stage(1).await;
        faults.push(self.begin_fault(format!("start node {killed} again")));
        let started_at = Instant::now();
        self.processes.start(Role::Node(killed))?;
        let leader = self.wait_for_leader(None).await?;
        let status = self.probe.wait_for_status(leader, |_| true);
        let goal = self.with_timeout("the leader reports the length of its log", status).await?.applied_index;
        let caught_up =
            self.probe.wait_for_status(killed, |status| status.leader.is_some() && status.applied_index >= goal);
        self.with_timeout("the restarted node catches up", caught_up).await?;
        self.print_event(&format!("node {killed} has caught up after {}", format_duration(started_at.elapsed())));
        self.wait_for_commit(&mut faults, started_at, 1).await?;
        self.pace.full_speed();

        self.wait_for_stage(2).await;
        let paused = self.wait_for_leader(None).await?;
        let pause = format_duration(LEADER_PAUSE);
        faults.push(self.begin_fault(format!("pause the leader, node {paused}, for {pause}")));
        self.processes.pause(Role::Node(paused))?;
        let paused_at = Instant::now();
        let third = self.wait_for_leader(Some(paused)).await?;
        self.record_new_leader(&mut faults, third, paused_at);
        self.wait_for_commit(&mut faults, paused_at, 2).await?;
        sleep_until((paused_at + LEADER_PAUSE).into()).await;
        self.processes.resume(Role::Node(paused))?;
        let follows = self.probe.wait_for_status(paused, |status| status.leader.is_some_and(|leader| leader != paused));
        self.with_timeout("the resumed node follows the new leader", follows).await?;
        self.print_event(&format!("node {paused} was resumed and follows the new leader"));
        self.pace.full_speed();

        self.wait_for_stage(3).await;
        let last = self.processes.servers().last().map(|server| (server.inventory.kind(), server.product.to_string()));
        let (kind, name) = last.unwrap_or_else(|| (Kind::Wallet, "the participant wallet".to_owned()));
        faults.push(self.begin_fault(format!("kill -9 {name}, for {}", format_duration(PARTICIPANT_DOWNTIME))));
        let (role, address) = self.processes.resource(kind);
        let address = address.to_owned();
        self.processes.kill(role).await?;
        let killed_at = Instant::now();
        sleep(PARTICIPANT_DOWNTIME).await;
        let deadline = killed_at + PARTICIPANT_DOWNTIME + CONDITION_TIMEOUT;
        loop {
            self.processes.start_unless_running(role)?;
            if TcpStream::connect(&address).await.is_ok() {
                break;
            }
            if Instant::now() > deadline {
                return Err(self.timeout_error(&format!("{name} accepts connections again")));
            }
            sleep(Duration::from_millis(10)).await;
        }
        self.print_event(&format!("{name} was started again"));
        self.wait_for_commit(&mut faults, killed_at, 3).await?;
        self.pace.full_speed();
        Ok(faults)
    }

    /// Waits until enough bookings are done, then slows down the following ones until [`Pace::full_speed`].
    async fn wait_for_stage(&self, stage: usize) {
        let begin = self.stage_begin(stage);
        self.stats.wait_until(|counts| counts.done >= begin).await;
        self.pace.slow_down(begin, self.stage_begin(stage + 1));
    }

    /// The number of bookings that are done when the stage begins.
    fn stage_begin(&self, stage: usize) -> usize {
        self.total * STAGES[stage] / 100
    }

    fn begin_fault(&self, what: String) -> Fault {
        self.print_event(&what);
        Fault {
            what,
            at_booking: self.stats.counts().done,
            at_ms: millis(self.stats.start().elapsed()),
            new_leader: None,
            new_leader_after_ms: None,
            committed_after_ms: None,
            longest_gap_ms: 0,
            at: Instant::now(),
        }
    }

    fn record_new_leader(&self, faults: &mut [Fault], leader: u64, since: Instant) {
        self.print_event(&format!("node {leader} leads after {}", format_duration(since.elapsed())));
        if let Some(fault) = faults.last_mut() {
            fault.new_leader = Some(leader);
            fault.new_leader_after_ms = Some(millis(since.elapsed()));
        }
    }

    /// Waits until another booking is committed, or until all bookings of the stage are done.
    async fn wait_for_commit(&self, faults: &mut [Fault], since: Instant, stage: usize) -> Result<(), FaultError> {
        let committed = self.stats.counts().committed;
        let stage_end = self.stage_begin(stage + 1);
        let progress = self.stats.wait_until(|counts| counts.committed > committed || counts.done >= stage_end);
        self.with_timeout("a booking is committed", progress).await?;
        if let Some(fault) = faults.last_mut().filter(|_| self.stats.counts().committed > committed) {
            fault.committed_after_ms = Some(millis(since.elapsed()));
        }
        Ok(())
    }

    async fn wait_for_leader(&self, except: Option<u64>) -> Result<u64, FaultError> {
        self.with_timeout("a node becomes leader", self.probe.wait_for_leader(except)).await
    }

    async fn with_timeout<T>(&self, condition: &str, future: impl Future<Output = T>) -> Result<T, FaultError> {
        timeout(CONDITION_TIMEOUT, future).await.map_err(|_| self.timeout_error(condition))
    }

    fn timeout_error(&self, condition: &str) -> FaultError {
        FaultError::Timeout { condition: condition.to_owned(), waited: CONDITION_TIMEOUT, dir: self.dir.clone() }
    }

    fn print_event(&self, event: &str) {
        self.progress.print_event(self.stats, event);
    }
}

/// Sets `longest_gap_ms` of each fault: the longest stall from its begin to the next fault, or to now.
pub(super) fn measure_gaps(faults: &mut [Fault], stats: &Stats) {
    let mut end = Instant::now();
    for fault in faults.iter_mut().rev() {
        fault.longest_gap_ms = millis(stats.longest_stall(fault.at, end));
        end = fault.at;
    }
}
