//! The stock service: an HTTP service with products in its own SQLite database. Its participant has a second address.

use std::{error::Error, path::Path, sync::Arc};

use axum::{Router, extract::State, routing::post};
use http::{HeaderMap, StatusCode};
use rusqlite::Connection;
use tokio::net::TcpListener;
use tonic::transport::server::{Server, TcpIncoming};
use verdict_client::{BranchId, CallError, Reason, Verdict, context::TransactionContext};
use verdict_participant::{
    ParticipantOptions, Participants, Reservation,
    sqlite::{BranchTable, Handler, TableOptions},
};
use verdict_proto::v1::participant_server::ParticipantServer;

/// The name of this participant in the cluster's configuration.
pub(crate) const RESOURCE: &str = "stock";

/// Starts the stock service at `http`, and its participant, which Verdict calls, at `incoming`.
pub(crate) fn start(
    data: &Path,
    verdict: Verdict,
    http: TcpListener,
    incoming: TcpIncoming,
) -> Result<(), Box<dyn Error>> {
    let path = data.join("stock.db");
    Connection::open(&path)?.execute_batch(
        "CREATE TABLE IF NOT EXISTS products (name TEXT PRIMARY KEY, count INTEGER NOT NULL CHECK (count >= 0));
         CREATE TABLE IF NOT EXISTS sales (branch TEXT PRIMARY KEY, product TEXT NOT NULL, count INTEGER NOT NULL,
             confirmed INTEGER NOT NULL DEFAULT 0);
         INSERT OR IGNORE INTO products VALUES ('tea', 20), ('cup', 3);",
    )?;
    let table = BranchTable::open(path, Products, TableOptions::default())?;
    let resource = RESOURCE.try_into()?;
    let participants =
        Participants::start([(resource, Arc::new(table) as _)], verdict.clone(), ParticipantOptions::default());
    let router = Server::builder().add_service(ParticipantServer::new(participants.handlers()));
    drop(tokio::spawn(async move {
        if let Err(error) = router.serve_with_incoming(incoming).await {
            eprintln!("participant of the stock service stopped: {error}");
        }
        participants.stop().await;
    }));
    let service = Router::new().route("/take", post(take)).with_state(verdict);
    drop(tokio::spawn(async move {
        if let Err(error) = axum::serve(http, service).await {
            eprintln!("stock service stopped: {error}");
        }
    }));
    Ok(())
}

/// `POST /take`, with a body such as "tea 2": enlists this service in the caller's transaction. The products are
/// reserved when Verdict calls [`Products`].
async fn take(State(verdict): State<Verdict>, headers: HeaderMap, body: String) -> (StatusCode, String) {
    let context = match TransactionContext::extract(&headers) {
        Ok(Some(context)) => context,
        Ok(None) => return (StatusCode::BAD_REQUEST, "no transaction: the header verdict-xid is missing".to_owned()),
        Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()),
    };
    let Ok(resource) = RESOURCE.try_into() else {
        return (StatusCode::INTERNAL_SERVER_ERROR, "invalid resource name".to_owned());
    };
    match context.enlist(&verdict, resource, body.into()).await {
        Ok(_) => (StatusCode::NO_CONTENT, String::new()),
        Err(error @ CallError::Unknown { .. }) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        Err(refused) => (StatusCode::CONFLICT, refused.to_string()),
    }
}

/// Takes products when Verdict prepares, commits or rolls back a branch.
struct Products;

/// Reads the payload of a branch: product and count.
fn parse(payload: &[u8]) -> Option<(&str, u32)> {
    let (product, count) = std::str::from_utf8(payload).ok()?.split_once(' ')?;
    Some((product, count.parse().ok()?))
}

impl Handler for Products {
    fn reserve(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<Reservation> {
        let refused = |text: String, code: &str| Ok(Reservation::Refused(Reason::refused(text, code, false)));
        let Some((product, count)) = parse(payload) else {
            return refused("the order is malformed".to_owned(), "BAD_ORDER");
        };
        let take = "UPDATE products SET count = count - ?2 WHERE name = ?1 AND count >= ?2";
        if database.execute(take, (product, count))? == 0 {
            return refused(format!("fewer than {count} {product} in stock"), "SOLD_OUT");
        }
        let sale = "INSERT INTO sales (branch, product, count) VALUES (?1, ?2, ?3)";
        database.execute(sale, (branch.to_string(), product, count))?;
        Ok(Reservation::Reserved)
    }

    fn confirm(&mut self, database: &Connection, branch: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        database.execute("UPDATE sales SET confirmed = 1 WHERE branch = ?1", [branch.to_string()]).map(drop)
    }

    fn cancel(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<()> {
        if let Some((product, count)) = parse(payload) {
            database.execute("UPDATE products SET count = count + ?2 WHERE name = ?1", (product, count))?;
        }
        database.execute("DELETE FROM sales WHERE branch = ?1", [branch.to_string()]).map(drop)
    }
}
