//! Bounds for what one commit costs, in figures that do not depend on the machine. `costs` counts its appends and its
//! calls to participants, and the simulation's table of scenarios its messages between nodes.
//!
//! Each bound is a little above today's figure, which the test prints. Lower it with an improvement.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    runtime::Builder,
};
use verdict_client::{Options, Outcome, Verdict, Voted};
use verdict_engine::ParticipantAddress;
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable as _},
    postgres::{self, Postgres},
};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

use crate::support::{Cluster, LocalNode, commit, database_tables, name};

const COMMITS: u64 = 200;

/// Each figure is a name, the total of all commits, and the bound for one.
fn check(figures: &[(&str, u64, f64)]) {
    let each: Vec<_> =
        figures.iter().map(|(what, total, bound)| (what, *total as f64 / COMMITS as f64, bound)).collect();
    println!("{each:?}");
    assert!(each.iter().all(|(_, figure, bound)| *figure > 0.0 && figure <= bound), "what, figure, bound: {each:?}");
}

/// Counts what clients send to a server.
struct Proxy {
    port: u16,
    bytes: Arc<AtomicU64>,
    /// Reads that follow a reply of the server.
    round_trips: Arc<AtomicU64>,
}

impl Proxy {
    async fn start(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy =
            Self { port: listener.local_addr().unwrap().port(), bytes: Arc::default(), round_trips: Arc::default() };
        let counters = [Arc::clone(&proxy.bytes), Arc::clone(&proxy.round_trips)];
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Self::relay(client, server, counters.clone()));
            }
        });
        proxy
    }

    async fn relay(
        mut client: TcpStream,
        server: u16,
        [bytes, round_trips]: [Arc<AtomicU64>; 2],
    ) -> std::io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", server)).await?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let (mut request, mut reply, mut is_answered) = (vec![0; 1 << 16], vec![0; 1 << 16], true);
        loop {
            tokio::select! {
                biased;
                read = client.read(&mut request) => {
                    let read @ 1.. = read? else { return Ok(()) };
                    bytes.fetch_add(read as u64, SeqCst);
                    round_trips.fetch_add(std::mem::take(&mut is_answered).into(), SeqCst);
                    server.write_all(&request[..read]).await?;
                }
                read = server.read(&mut reply) => {
                    let read @ 1.. = read? else { return Ok(()) };
                    is_answered = true;
                    client.write_all(&reply[..read]).await?;
                }
            }
        }
    }
}

async fn commit_with_votes(verdict: &Verdict) {
    let mut transaction = verdict.transaction();
    for resource in ["seats", "wallet"] {
        let branch = transaction.add(name(resource), "count".into()).unwrap();
        transaction.set_vote(branch.number, Voted::READ_ONLY).unwrap();
    }
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
}

/// Client and node share the thread that is counted. The thread that writes the log is not.
#[test]
#[ignore = "takes long"]
fn allocations_of_a_client_and_a_node() {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let node = runtime.block_on(LocalNode::start(|options, _| {
        options.resources = ["seats", "wallet"].map(|resource| (name(resource), ParticipantAddress::Stream)).into();
    }));
    let verdict = runtime.block_on(async { Verdict::new(Options::new([&*node.address])).unwrap() });
    let commit_all = || (0..COMMITS).for_each(|_| runtime.block_on(commit_with_votes(&verdict)));
    commit_all();
    // Timers allocate too, and a slow round has more of them.
    let counted = (0..5).map(|_| allocation_counter::measure(commit_all)).min_by_key(|it| it.count_total).unwrap();
    check(&[("allocations", counted.count_total, 235.0), ("allocated bytes", counted.bytes_total, 52_000.0)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn bytes_in_the_log_full_tier() {
    let cluster = Cluster::start_attached().await;
    let (verdict, data) = (cluster.client(), cluster.data_folder(cluster.leader().await));
    // A segment is filled with zeros before it is used. Each of the two appends is padded to a sector.
    let written = || {
        let files = fs::read_dir(&data).unwrap().filter_map(|file| fs::read(file.unwrap().path()).ok());
        files.map(|bytes| bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64).sum::<u64>()
    };
    let before = written();
    for _ in 0..COMMITS {
        _ = commit(verdict.transaction(), &["seats", "wallet"], "count").await;
    }
    check(&[("log bytes", written() - before, 1_100.0)]);
}

/// A call by itself has headers and frames of its own.
#[tokio::test]
async fn bytes_and_round_trips_of_a_busy_client() {
    let ports = verdict_testkit::ports::free_ports(1, std::process::id().into()).unwrap();
    let proxy = Proxy::start(ports[0]).await;
    let folder = tempfile::tempdir().unwrap();
    let config = format!(
        "cluster = 'test'\nnode = 1\ndata = 'data'\nlisten = '127.0.0.1:{}'\n[nodes]\n1 = '127.0.0.1:{}'\n\
         [resources]\nseats = 'stream'\nwallet = 'stream'\n",
        ports[0], proxy.port
    );
    fs::write(folder.path().join("node.toml"), config).unwrap();
    let _node = crate::support::NodeProcess::start(&folder.path().join("node.toml"));
    let verdict = Verdict::new(Options::new([format!("127.0.0.1:{}", proxy.port)])).unwrap();
    let commit_all = async || {
        for _ in 0..COMMITS / 50 {
            join_all((0..50).map(|_| commit_with_votes(&verdict))).await;
        }
    };
    commit_all().await;
    let before = [&proxy.bytes, &proxy.round_trips].map(|counter| counter.load(SeqCst));
    commit_all().await;
    check(&[
        ("bytes to the node", proxy.bytes.load(SeqCst) - before[0], 75.0),
        ("round trips to the node", proxy.round_trips.load(SeqCst) - before[1], 0.1),
    ]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn round_trips_to_databases() {
    let (shop, bank) = (PostgresServer::start(&["max_prepared_transactions=10"]).await, MariaDb::start().await);
    shop.database("shop").await;
    let databases = [("accounts", "postgres", shop.dsn_file("shop")), ("ledger", "mariadb", bank.url_file())];
    let cluster = Cluster::start_with_config(&database_tables(&databases, "")).await;
    let (verdict, to_shop, to_bank) = (cluster.client(), Proxy::start(shop.port).await, Proxy::start(bank.port).await);
    let dsn = shop.dsn(APP, "shop").replace(&shop.port.to_string(), &to_shop.port.to_string());
    let accounts = Postgres::open(&verdict, name("accounts"), postgres::pool(&dsn, 1).unwrap()).await.unwrap();
    let url = bank.url("root", "bank").replace(&bank.port.to_string(), &to_bank.port.to_string());
    let ledger = Mysql::open(&verdict, name("ledger"), mysql::pool(&url, 1).unwrap()).await.unwrap();
    let transfer = async || {
        let mut transaction = verdict.transaction();
        let payer = accounts.enlist(&mut transaction).await.unwrap();
        let payee = ledger.enlist(&mut transaction).await.unwrap();
        payer.connection().await.unwrap().batch_execute("UPDATE account SET balance = balance").await.unwrap();
        payee.connection().await.unwrap().query_drop("UPDATE accounts SET balance = balance + 1").await.unwrap();
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    };
    transfer().await;
    let before = [&to_shop, &to_bank].map(|proxy| proxy.round_trips.load(SeqCst));
    let holds = || {
        let metrics = crate::support::http(&cluster.http[&1], "GET /metrics", &[], "").body;
        let line = metrics.lines().find(|line| line.contains("Holds/Hold"));
        line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse::<u128>().unwrap())
    };
    let mut allowed = holds();
    for _ in 0..COMMITS {
        let began = std::time::Instant::now();
        transfer().await;
        allowed += began.elapsed().as_millis() / 400;
    }
    assert!(holds() <= allowed, "only a commit that takes 400 ms sends holds");
    // Begin, the work, evidence, prepare, commit, reset. MariaDB's evidence goes with its prepare.
    check(&[
        ("round trips to PostgreSQL", to_shop.round_trips.load(SeqCst) - before[0], 6.2),
        ("round trips to MariaDB", to_bank.round_trips.load(SeqCst) - before[1], 5.2),
    ]);
}
