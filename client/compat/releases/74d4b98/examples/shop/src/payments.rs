//! The payment service: a gRPC service with accounts in its own SQLite database.

use std::{error::Error, path::Path, sync::Arc};

use rusqlite::Connection;
use tonic::{
    Request, Response, Status,
    transport::server::{Server, TcpIncoming},
};
use verdict_client::{
    BranchId, CallError, Reason, Verdict,
    context::{self, TransactionContext},
};
use verdict_participant::{
    ParticipantOptions, Participants, Reservation,
    sqlite::{BranchTable, Handler, TableOptions},
};
use verdict_proto::v1::participant_server::ParticipantServer;

use generated::payments_server::{Payments, PaymentsServer};
pub(crate) use generated::{ChargeRequest, ChargeResponse, payments_client::PaymentsClient};

#[allow(clippy::all, clippy::allow_attributes_without_reason, unreachable_pub, reason = "generated code")]
mod generated {
    tonic::include_proto!("payments");
}

/// The name of this participant in the cluster's configuration.
pub(crate) const RESOURCE: &str = "payments";

/// Starts the payment service. Verdict calls the participant at the same address.
pub(crate) fn start(data: &Path, verdict: Verdict, incoming: TcpIncoming) -> Result<(), Box<dyn Error>> {
    let path = data.join("payments.db");
    Connection::open(&path)?.execute_batch(
        "CREATE TABLE IF NOT EXISTS accounts (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL CHECK (cents >= 0));
         CREATE TABLE IF NOT EXISTS charges (branch TEXT PRIMARY KEY, customer TEXT NOT NULL, cents INTEGER NOT NULL,
             confirmed INTEGER NOT NULL DEFAULT 0);
         INSERT OR IGNORE INTO accounts VALUES ('alice', 10000), ('bob', 5000), ('carol', 500);",
    )?;
    let table = BranchTable::open(path, Accounts, TableOptions::default())?;
    let resource = RESOURCE.try_into()?;
    let participants =
        Participants::start([(resource, Arc::new(table) as _)], verdict.clone(), ParticipantOptions::default());
    let router = Server::builder()
        .add_service(PaymentsServer::with_interceptor(Service { verdict }, context::accept))
        .add_service(ParticipantServer::new(participants.handlers()));
    drop(tokio::spawn(async move {
        if let Err(error) = router.serve_with_incoming(incoming).await {
            eprintln!("payment service stopped: {error}");
        }
        participants.stop().await;
    }));
    Ok(())
}

struct Service {
    verdict: Verdict,
}

#[tonic::async_trait]
impl Payments for Service {
    /// Enlists this service in the caller's transaction. The money is reserved when Verdict calls [`Accounts`].
    async fn charge(&self, request: Request<ChargeRequest>) -> Result<Response<ChargeResponse>, Status> {
        let context = request.extensions().get::<TransactionContext>().copied();
        let context =
            context.ok_or_else(|| Status::invalid_argument("no transaction: the header verdict-xid is missing"))?;
        let ChargeRequest { customer, cents } = request.into_inner();
        let resource = RESOURCE.try_into().map_err(|_| Status::internal("invalid resource name"))?;
        match context.enlist(&self.verdict, resource, format!("{customer} {cents}").into()).await {
            Ok(_) => Ok(Response::new(ChargeResponse {})),
            Err(error @ CallError::Unknown { .. }) => Err(Status::unavailable(error.to_string())),
            Err(refused) => Err(Status::failed_precondition(refused.to_string())),
        }
    }
}

/// Moves the money when Verdict prepares, commits or rolls back a branch.
struct Accounts;

/// Reads the payload of a branch: customer and cents.
fn parse(payload: &[u8]) -> Option<(&str, u32)> {
    let (customer, cents) = std::str::from_utf8(payload).ok()?.split_once(' ')?;
    Some((customer, cents.parse().ok()?))
}

impl Handler for Accounts {
    fn reserve(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<Reservation> {
        let refused = |text: String, code: &str| Ok(Reservation::Refused(Reason::refused(text, code, false)));
        let Some((customer, cents)) = parse(payload) else {
            return refused("the charge is malformed".to_owned(), "BAD_CHARGE");
        };
        let withdraw = "UPDATE accounts SET cents = cents - ?2 WHERE customer = ?1 AND cents >= ?2";
        if database.execute(withdraw, (customer, cents))? == 0 {
            return refused(format!("{customer} does not have enough money"), "NO_MONEY");
        }
        let charge = "INSERT INTO charges (branch, customer, cents) VALUES (?1, ?2, ?3)";
        database.execute(charge, (branch.to_string(), customer, cents))?;
        Ok(Reservation::Reserved)
    }

    fn confirm(&mut self, database: &Connection, branch: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        database.execute("UPDATE charges SET confirmed = 1 WHERE branch = ?1", [branch.to_string()]).map(drop)
    }

    fn cancel(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<()> {
        if let Some((customer, cents)) = parse(payload) {
            database.execute("UPDATE accounts SET cents = cents + ?2 WHERE customer = ?1", (customer, cents))?;
        }
        database.execute("DELETE FROM charges WHERE branch = ?1", [branch.to_string()]).map(drop)
    }
}
