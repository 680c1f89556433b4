//! A shop that calls a payment service over gRPC and a stock service over HTTP, within one transaction.
//!
//! ```text
//!   shop ── Charge, verdict-xid ──────▶ payments ── Enlist ─▶ ┐
//!    │  ─── POST /take, verdict-xid ──▶ stock ───── Enlist ─▶ │ Verdict: three nodes
//!    └───── Commit ─────────────────────────────────────────▶ ┘ ─▶ prepare, commit at both
//! ```

mod payments;
mod shop;
mod stock;

use std::{
    collections::BTreeSet,
    error::Error,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use http::{HeaderMap, HeaderValue};
use rusqlite::Connection;
use tokio::net::TcpListener;
use tonic::transport::{Endpoint, server::TcpIncoming};
use verdict_client::{Decision, ListQuery, Options, Outcome, Verdict, Xid};

use verdict_example_cluster::ParticipantAddress;

use self::shop::{Order, Refused, Shop};

/// Sell some products, each order in one transaction over two services
#[derive(Debug, Parser)]
struct Cli {
    /// Addresses of a running cluster's nodes; without them, three nodes start in this process
    ///
    /// The cluster's [resources] must name "payments" and "stock", with the addresses of --payments and --stock.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    nodes: Vec<String>,
    /// Address of the payment service and its participant
    #[arg(long, default_value = "127.0.0.1:0")]
    payments: SocketAddr,
    /// Address of the stock service's participant
    #[arg(long, default_value = "127.0.0.1:0")]
    stock: SocketAddr,
    /// Directory for the databases; without it, a temporary one
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
}

/// Each order, and how often its calls are sent.
const ORDERS: [(Order, u32); 5] = [
    (Order { customer: "alice", product: "tea", count: 2, cents: 1_000 }, 1),
    (Order { customer: "bob", product: "cup", count: 1, cents: 800 }, 3),
    (Order { customer: "carol", product: "tea", count: 1, cents: 9_900 }, 1),
    (Order { customer: "alice", product: "cup", count: 100, cents: 100 }, 1),
    (Order { customer: "carol", product: "tea", count: 1, cents: 500 }, 1),
];

#[tokio::main]
async fn main() -> ExitCode {
    match run(Cli::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("shop: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> Result<bool, Box<dyn Error>> {
    let temporary = tempfile::tempdir()?;
    let data = cli.data.unwrap_or_else(|| temporary.path().to_owned());
    std::fs::create_dir_all(&data)?;

    let (payments, participant) = (listen(cli.payments)?, listen(cli.stock)?);
    let stock = TcpListener::bind("127.0.0.1:0").await?;
    let (payments_address, stock_address) = (payments.local_addr()?, stock.local_addr()?);
    let nodes = if cli.nodes.is_empty() {
        let endpoint = |address: SocketAddr| ParticipantAddress::Endpoint(format!("http://{address}"));
        let resources =
            [(payments::RESOURCE, endpoint(payments_address)), (stock::RESOURCE, endpoint(participant.local_addr()?))];
        verdict_example_cluster::start(&data, &resources).await?
    } else {
        cli.nodes
    };
    let verdict = Verdict::new(Options { deadline: Duration::from_secs(30), ..Options::new(nodes) })?;
    payments::start(&data, verdict.clone(), payments)?;
    stock::start(&data, verdict.clone(), stock, participant)?;

    let channel = Endpoint::from_shared(format!("http://{payments_address}"))?.connect_lazy();
    let shop = Shop::new(verdict.clone(), channel, stock_address.to_string());
    let mut committed = BTreeSet::new();
    for (order, times) in ORDERS {
        let (transaction, decision) = shop.sell(order, times).await?;
        println!("{}", describe(order, times, &decision));
        if decision.outcome == Outcome::Committed {
            committed.insert(transaction.xid().to_string());
        }
        call_late(&verdict, &shop, transaction.xid(), order).await?;
    }
    call_without_context(&shop).await?;

    while !verdict.list(ListQuery::default()).await?.transactions.is_empty() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    audit(&data, &committed)
}

fn listen(address: SocketAddr) -> std::io::Result<TcpIncoming> {
    Ok(TcpIncoming::bind(address)?.with_nodelay(Some(true)))
}

fn describe(order: Order, times: u32, decision: &Decision) -> String {
    let Order { customer, product, count, cents } = order;
    let repeated = if times > 1 { format!(", each call sent {times} times") } else { String::new() };
    let reason = decision.reason.as_ref().map_or_else(String::new, |reason| format!(": {}", reason.text));
    let price = format!("{}.{:02}", cents / 100, cents % 100);
    format!("{customer} buys {count} {product} for {price}{repeated}: {}{reason}", decision.outcome)
}

/// Calls both services in a transaction that is decided: they must refuse, whatever its outcome is.
async fn call_late(verdict: &Verdict, shop: &Shop, xid: Xid, order: Order) -> Result<(), Box<dyn Error>> {
    let mut transaction = verdict.resume(xid);
    // The order has used the first two contexts.
    let (_, _, context) = (transaction.call_context()?, transaction.call_context()?, transaction.call_context()?);
    match (shop.charge(context, order).await, shop.take(context, order).await) {
        (Err(Refused(payments)), Err(Refused(stock))) => println!("  late calls are refused: {payments}; {stock}"),
        accepted => return Err(format!("a late call was accepted: {accepted:?}").into()),
    }
    Ok(())
}

/// Calls the stock service without a transaction, and with a malformed one: it must refuse.
async fn call_without_context(shop: &Shop) -> Result<(), Box<dyn Error>> {
    let mut malformed = HeaderMap::new();
    malformed.insert("verdict-xid", HeaderValue::from_static("nonsense"));
    malformed.insert("verdict-branch", HeaderValue::from_static("1"));
    for (headers, case) in [(HeaderMap::new(), "without a transaction"), (malformed, "with a malformed xid")] {
        let (status, reason) = shop.post_take(headers, ORDERS[0].0).await.map_err(|error| error.to_string())?;
        println!("{case}: {status}: {reason}");
    }
    Ok(())
}

/// Compares the databases of both services: each payment must have its products, and nothing may remain reserved.
fn audit(data: &Path, committed: &BTreeSet<String>) -> Result<bool, Box<dyn Error>> {
    let (paid, unconfirmed_charges) = read_branches(&data.join("payments.db"), "charges")?;
    let (taken, unconfirmed_sales) = read_branches(&data.join("stock.db"), "sales")?;
    let reserved = unconfirmed_charges + unconfirmed_sales;
    let is_correct = paid == taken && committed.is_subset(&paid) && reserved == 0;
    let result = if is_correct { "every payment has its products" } else { "THE DATABASES DIFFER" };
    println!("{} paid, {} taken, {reserved} reserved: {result}", paid.len(), taken.len());
    Ok(is_correct)
}

/// The transactions in a table, and how many of its rows are not confirmed.
fn read_branches(database: &Path, table: &str) -> Result<(BTreeSet<String>, usize), Box<dyn Error>> {
    let database = Connection::open(database)?;
    let mut query = database.prepare(&format!("SELECT branch, confirmed FROM {table}"))?;
    let rows: Vec<(String, bool)> =
        query.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect::<Result<_, _>>()?;
    let unconfirmed = rows.iter().filter(|(_, confirmed)| !confirmed).count();
    let xids = rows.iter().filter_map(|(branch, _)| branch.split_once(':')).map(|(xid, _)| xid.to_owned());
    Ok((xids.collect(), unconfirmed))
}
