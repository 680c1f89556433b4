//! Books the lines of the file, many at a time. A commit without an answer is repeated until there is one.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    task::JoinSet,
    time::sleep,
};
use verdict_client::{CallError, Outcome, Reason, RefusalCode, ResourceName, Transaction, Verdict, Xid};

use super::{
    bookings::Line,
    databases::DbClient,
    services::{Kind, Order},
    stats::Stats,
};

/// How often a line is tried, each time as a new transaction, if it is aborted for a temporary reason.
const MAX_ATTEMPTS: u32 = 20;

/// During a fault, the bookings up to the next fault are spread over this time. It is longer than any fault, so that
/// there are always bookings that the fault can affect.
const PACED_DURATION: Duration = Duration::from_secs(6);

/// How long a booking waits after an error of a database.
const DATABASE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// What a booking calls.
#[derive(Clone, Debug)]
pub(super) struct Clients {
    pub(super) verdict: Verdict,
    /// The databases in which the bookings do the work themselves. Participants do it for the other kinds.
    pub(super) databases: Vec<DbClient>,
}

/// The result of a line of the file.
#[derive(Clone, Debug)]
pub(super) struct BookingResult {
    pub(super) line: Line,
    /// The last transaction.
    pub(super) xid: Xid,
    pub(super) attempts: u32,
    pub(super) outcome: BookingOutcome,
}

#[derive(Clone, Debug)]
pub(super) enum BookingOutcome {
    Committed,
    Aborted(Option<Reason>),
    /// An error that should not occur, such as a call that the cluster refuses. The audit fails.
    Failed(String),
}

/// Paces the bookings. They run at full speed without a fault, and at an even, slow pace during one, so that the file
/// does not end before the fault does.
#[derive(Debug, Default)]
pub(super) struct Pace {
    fault: Mutex<Option<PacedFault>>,
    ended: Notify,
}

#[derive(Clone, Copy, Debug)]
struct PacedFault {
    /// The booking at which the next fault is due. It and all later ones wait for the end of this fault.
    until: usize,
    interval: Duration,
}

impl Pace {
    /// Spreads the bookings from `from` to `until` over [`PACED_DURATION`].
    pub(super) fn slow_down(&self, from: usize, until: usize) {
        let lines = u32::try_from(until.saturating_sub(from)).unwrap_or(u32::MAX).max(1);
        self.set(Some(PacedFault { until, interval: PACED_DURATION / lines }));
    }

    pub(super) fn full_speed(&self) {
        self.set(None);
        self.ended.notify_waiters();
    }

    /// Waits until booking number `index` may start.
    async fn wait(&self, index: usize) {
        let mut has_waited = false;
        loop {
            let ended = self.ended.notified();
            match self.get() {
                None => return,
                Some(fault) if index >= fault.until => ended.await,
                Some(_) if has_waited => return,
                Some(fault) => {
                    tokio::select! {
                        () = sleep(fault.interval) => has_waited = true,
                        () = ended => return,
                    }
                }
            }
        }
    }

    fn get(&self) -> Option<PacedFault> {
        *self.fault.lock()
    }

    fn set(&self, fault: Option<PacedFault>) {
        *self.fault.lock() = fault;
    }
}

/// Books all lines, at most `in_flight` at a time. Returns the results in the order of the file.
pub(super) async fn book_all(
    clients: &Clients,
    lines: Vec<Line>,
    in_flight: usize,
    stats: &Arc<Stats>,
    pace: &Pace,
) -> Vec<BookingResult> {
    let permits = Arc::new(Semaphore::new(in_flight));
    let mut bookings = JoinSet::new();
    for (index, line) in lines.into_iter().enumerate() {
        pace.wait(index).await;
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        let clients = clients.clone();
        let stats = Arc::clone(stats);
        bookings.spawn(async move {
            let result = book(&clients, line, &stats).await;
            drop(permit);
            result
        });
    }
    let mut results = bookings.join_all().await;
    results.sort_by_key(|result| result.line.number);
    results
}

async fn book(clients: &Clients, line: Line, stats: &Stats) -> BookingResult {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let (xid, outcome) = attempt(clients, &line, stats, attempts < MAX_ATTEMPTS).await;
        match outcome {
            BookingOutcome::Aborted(Some(reason)) if reason.retryable && attempts < MAX_ATTEMPTS => {
                sleep(Duration::from_millis(20) * attempts).await;
            }
            outcome => return BookingResult { line, xid, attempts, outcome },
        }
    }
}

/// Runs one transaction, and repeats its commit or rollback until its outcome is known.
async fn attempt(clients: &Clients, line: &Line, stats: &Stats, may_retry: bool) -> (Xid, BookingOutcome) {
    let mut booking = clients.verdict.transaction();
    let xid = booking.xid();
    stats.record_start();
    let added = add_branches(clients, &mut booking, &line.order).await;
    let first_call = Instant::now();
    let outcome = loop {
        let decision = match &added {
            Ok(()) => booking.commit().await,
            Err(error) => booking.rollback(error.text()).await,
        };
        match (decision.map(|decision| (decision.outcome, decision.reason)), &added) {
            (Ok((Outcome::Committed, _)), _) => break BookingOutcome::Committed,
            (Ok((Outcome::Aborted, reason)), Ok(())) => break BookingOutcome::Aborted(reason),
            (Ok((Outcome::Aborted, _)), Err(BranchError::Refused(reason))) => {
                break BookingOutcome::Aborted(Some(reason.clone()));
            }
            (Ok((Outcome::Aborted, _)), Err(BranchError::Unexpected(text))) => {
                break BookingOutcome::Failed(text.clone());
            }
            // The transaction may have committed: repeat the call.
            (Err(CallError::Unknown { .. }), _) => stats.record_unanswered(),
            (Err(CallError::Refused { code: RefusalCode::Overloaded, .. }), _) => {
                sleep(Duration::from_millis(50)).await;
            }
            (Err(CallError::Refused { code, text }), _) => break BookingOutcome::Failed(format!("{code}: {text}")),
        }
    };
    let latency = first_call.elapsed();
    // Returns the database connections before this booking waits.
    drop(booking);
    if matches!(&added, Err(BranchError::Refused(reason)) if reason.retryable) {
        sleep(DATABASE_RETRY_DELAY).await;
    }
    let will_retry = matches!(&outcome, BookingOutcome::Aborted(Some(reason)) if reason.retryable && may_retry);
    stats.record_decision(matches!(outcome, BookingOutcome::Committed), latency, !will_retry);
    (xid, outcome)
}

/// Why a booking is rolled back instead of committed.
pub(super) enum BranchError {
    Refused(Reason),
    Unexpected(String),
}

impl BranchError {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Refused(reason) => &reason.text,
            Self::Unexpected(text) => text,
        }
    }
}

/// Adds a branch for each kind: does its work in the database, or describes it to the participant.
pub(super) async fn add_branches(
    clients: &Clients,
    booking: &mut Transaction,
    order: &Order,
) -> Result<(), BranchError> {
    let payload = serde_json::to_vec(order);
    let payload = payload.map_err(|error| BranchError::Unexpected(format!("cannot encode the order: {error}")))?;
    for kind in Kind::ALL {
        if let Some(database) = clients.databases.iter().find(|database| database.inventory.kind() == kind) {
            database.book(booking, order).await.map_err(BranchError::Refused)?;
            continue;
        }
        let resource = ResourceName::try_from(kind.name()).expect("each kind's name is a valid resource name");
        let added = booking.add(resource, payload.clone().into());
        added.map_err(|error| BranchError::Unexpected(error.to_string()))?;
    }
    Ok(())
}
