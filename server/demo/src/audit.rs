//! Reads the three databases, and compares them with each other and with the outcomes that the bookings got.

mod readers;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde::Serialize;
use thiserror::Error;
use verdict_client::ClusterStatus;
use verdict_support::format::format_number;
use verdict_testkit::database_server::ServerError;

use super::{
    databases::Server,
    load::{BookingOutcome, BookingResult},
    services::{Kind, format_money},
};

/// A failed check lists at most this many errors.
const MAX_ERRORS: usize = 5;

#[derive(Debug, Error)]
pub enum AuditError {
    #[error("cannot read the database {}", path.display())]
    File { path: PathBuf, source: rusqlite::Error },
    #[error("cannot read a database")]
    Server(#[from] ServerError),
    #[error("the database {database} has an invalid row: {row}")]
    Row { database: &'static str, row: String },
}

#[derive(Debug, Serialize)]
pub(super) struct Audit {
    pub(super) holds: bool,
    pub(super) checks: Vec<Check>,
    pub(super) seats_sold: u64,
    pub(super) tickets_issued: u64,
    pub(super) wallets_debited: u64,
    pub(super) cents_debited: u64,
    /// Branches in doubt in the databases, and transactions open or in doubt in the cluster.
    pub(super) in_doubt: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Check {
    pub(super) name: &'static str,
    pub(super) holds: bool,
    /// A summary, or the first errors if the check failed.
    pub(super) detail: String,
}

/// What a database has recorded for an order: seats sold, money paid or a ticket issued.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Record {
    xid: String,
    customer: String,
    trip: String,
    seats: u64,
    cents: u64,
}

/// The contents of a database.
#[derive(Debug, Default)]
struct Contents {
    /// The records of committed transactions, by order id.
    records: BTreeMap<String, Vec<Record>>,
    /// Records of transactions that are neither committed nor rolled back.
    held: u64,
    /// Prepared branches without an outcome.
    in_doubt: u64,
    /// Trips or customers whose records do not add up to what was taken.
    mismatches: Vec<String>,
}

impl Contents {
    /// The record of an order; none if it has no record or several.
    fn single_record(&self, order: &str) -> Option<&Record> {
        self.records.get(order).filter(|records| records.len() == 1).and_then(|records| records.first())
    }

    fn count(&self) -> u64 {
        self.records.values().map(|records| records.len() as u64).sum()
    }

    fn sum(&self, value: fn(&Record) -> u64) -> u64 {
        self.records.values().flatten().map(value).sum()
    }
}

/// Runs the audit while the database servers still run. `cluster` is the leader's status after all transactions have
/// ended.
pub(super) async fn audit(
    sqlite_files: &[(Kind, PathBuf)],
    servers: &[Server],
    results: &[BookingResult],
    lines: usize,
    cluster: &ClusterStatus,
) -> Result<Audit, AuditError> {
    let mut databases = BTreeMap::new();
    for (kind, path) in sqlite_files {
        let contents = readers::read_sqlite(*kind, path);
        let contents = contents.map_err(|source| AuditError::File { path: path.clone(), source })?;
        databases.insert(kind.name(), contents);
    }
    for server in servers {
        databases.insert(server.inventory.kind().name(), readers::read_server(server).await?);
    }
    Ok(run_checks(&databases["seats"], &databases["wallet"], &databases["tickets"], results, lines, cluster))
}

fn run_checks(
    seats: &Contents,
    wallet: &Contents,
    tickets: &Contents,
    results: &[BookingResult],
    lines: usize,
    cluster: &ClusterStatus,
) -> Audit {
    let in_doubt = [seats, wallet, tickets].iter().map(|contents| contents.in_doubt + contents.held).sum::<u64>()
        + cluster.in_doubt
        + cluster.open_transactions;
    let (seats_sold, cents_debited) = (seats.sum(|record| record.seats), wallet.sum(|record| record.cents));
    let mut checks = Vec::new();

    let summary = format!(
        "{} sales of {} seats = {} tickets for {} seats at {} = {} debits of {}",
        format_number(seats.count()),
        format_number(seats_sold),
        format_number(tickets.count()),
        format_number(tickets.sum(|record| record.seats)),
        format_money(tickets.sum(|record| record.cents)),
        format_number(wallet.count()),
        format_money(cents_debited),
    );
    let errors = compare_databases(seats, wallet, tickets);
    checks.push(check("seats sold = tickets issued = wallets debited", errors, summary));

    let errors = seats.mismatches.iter().chain(&wallet.mismatches).cloned().collect();
    checks.push(check("every trip and every balance adds up", errors, "none oversold, none below zero".to_owned()));

    let booked = results.iter().filter(|result| matches!(result.outcome, BookingOutcome::Committed)).count();
    let others = format_number((lines - booked.min(lines)) as u64);
    let lines_text = format_number(lines as u64);
    let booked = format_number(booked as u64);
    let summary = format!("{lines_text} lines, {booked} booked, {others} not, each with its reason");
    checks.push(check("every line of the file is accounted for", compare_results(tickets, results, lines), summary));

    let errors = if in_doubt == 0 {
        Vec::new()
    } else {
        let databases = [("seats", seats), ("wallet", wallet), ("tickets", tickets)];
        let errors = databases.iter().map(|(name, contents)| {
            format!("{name}: {} branches in doubt, {} rows held", contents.in_doubt, contents.held)
        });
        let open = format!("cluster: {} open, {} in doubt", cluster.open_transactions, cluster.in_doubt);
        errors.chain([open]).collect()
    };
    let summary = "0 in doubt in the cluster and in the three databases".to_owned();
    checks.push(check("nothing is in doubt", errors, summary));

    Audit {
        holds: checks.iter().all(|check| check.holds),
        checks,
        seats_sold,
        tickets_issued: tickets.count(),
        wallets_debited: wallet.count(),
        cents_debited,
        in_doubt,
    }
}

fn check(name: &'static str, errors: Vec<String>, summary: String) -> Check {
    if errors.is_empty() {
        return Check { name, holds: true, detail: summary };
    }
    let mut detail = errors.iter().take(MAX_ERRORS).map(String::as_str).collect::<Vec<_>>().join("; ");
    if errors.len() > MAX_ERRORS {
        detail.push_str(&format!("; and {} more", errors.len() - MAX_ERRORS));
    }
    Check { name, holds: false, detail }
}

/// Returns an error for each order whose records differ between the databases.
fn compare_databases(seats: &Contents, wallet: &Contents, tickets: &Contents) -> Vec<String> {
    let orders: BTreeSet<&String> =
        [seats, wallet, tickets].iter().flat_map(|contents| contents.records.keys()).collect();
    let mut errors = Vec::new();
    for order in orders {
        let records = (seats.single_record(order), wallet.single_record(order), tickets.single_record(order));
        let agree = match records {
            (Some(sale), Some(debit), Some(ticket)) => {
                let Record { xid, customer, trip, seats, cents } = ticket;
                (&sale.xid, &sale.trip, sale.seats) == (xid, trip, *seats)
                    && (&debit.xid, &debit.customer, debit.cents) == (xid, customer, *cents)
            }
            _ => false,
        };
        if !agree {
            let count = |contents: &Contents| contents.records.get(order).map_or(0, Vec::len);
            let (sales, debits, issued) = (count(seats), count(wallet), count(tickets));
            errors.push(format!(
                "order {order}: {sales} sales, {debits} debits and {issued} tickets, or their details differ"
            ));
        }
    }
    errors
}

/// Returns an error for each line whose result differs from the tickets, and for each ticket without a line.
fn compare_results(tickets: &Contents, results: &[BookingResult], lines: usize) -> Vec<String> {
    let mut errors = Vec::new();
    if results.len() != lines {
        errors.push(format!("{} results for {lines} lines", results.len()));
    }
    let mut booked = BTreeMap::new();
    for BookingResult { line, xid, outcome, .. } in results {
        let number = line.number;
        let order = &line.order;
        let xid = xid.to_string();
        let records = tickets.records.get(&order.order_id);
        let ticket = records.and_then(|records| records.iter().find(|record| record.xid == xid));
        match (outcome, ticket) {
            (BookingOutcome::Committed, Some(ticket)) => {
                let expected = Record {
                    xid,
                    customer: order.customer.clone(),
                    trip: order.trip.clone(),
                    seats: order.seats.into(),
                    cents: order.price_cents.into(),
                };
                if *ticket != expected {
                    errors.push(format!("line {number}: the ticket of order {} has other details", order.order_id));
                }
                if let Some(other) = booked.insert(&order.order_id, number) {
                    errors.push(format!("order {} was booked twice, by lines {other} and {number}", order.order_id));
                }
            }
            (BookingOutcome::Committed, None) => {
                errors.push(format!("line {number}: committed, but order {} has no ticket from it", order.order_id));
            }
            (BookingOutcome::Aborted(Some(_)), None) => {}
            (BookingOutcome::Aborted(None), None) => errors.push(format!("line {number}: aborted without a reason")),
            (BookingOutcome::Aborted(_), Some(_)) => errors.push(format!("line {number}: aborted, but has a ticket")),
            (BookingOutcome::Failed(error), _) => errors.push(format!("line {number}: {error}")),
        }
    }
    let unexpected = tickets.records.keys().filter(|order| !booked.contains_key(order));
    errors.extend(unexpected.map(|order| format!("order {order} has a ticket, but no line was reported as committed")));
    errors
}

#[cfg(test)]
mod tests;
