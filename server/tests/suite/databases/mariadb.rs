//! Transfers between two MariaDB servers while sessions, servers, nodes and applications are killed.

use std::{
    collections::BTreeSet,
    error::Error,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::support::{Cluster, database_tables, name};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};
use verdict_client::{Outcome, Verdict, Xid};
use verdict_participant::mysql::{Mysql, mysql_async::prelude::Queryable, pool};
use verdict_testkit::mariadb::MariaDb;

/// How long the test injects faults.
const FAULTS: Duration = Duration::from_secs(12);
const APPLICATIONS: u64 = 4;
/// How long branches may stay prepared after the last fault.
const SETTLED_WITHIN: Duration = Duration::from_secs(20);

/// The outcomes that the applications got.
#[derive(Debug, Default)]
struct Outcomes {
    committed: BTreeSet<Xid>,
    aborted: BTreeSet<Xid>,
    /// The application died, or its call failed.
    unknown: usize,
}

/// Moves 1 from the bank to the shop, and inserts the xid into both databases.
async fn transfer(
    verdict: &Verdict,
    banks: &[Mysql; 2],
    account: u32,
) -> Result<(Xid, Outcome), Box<dyn Error + Send + Sync>> {
    let mut transaction = verdict.transaction();
    let xid = transaction.xid();
    for (bank, amount) in banks.iter().zip([-1, 1]) {
        let session = bank.enlist(&mut transaction).await?;
        let mut connection = session.connection().await?;
        let pay = "UPDATE purses SET balance = balance + ? WHERE id = ?";
        connection.exec_drop(pay, (amount, account)).await?;
        connection.exec_drop("INSERT INTO notes VALUES (?)", (xid.as_bytes().to_vec(),)).await?;
    }
    Ok((xid, transaction.commit().await?.outcome))
}

async fn application(
    (verdict, banks): (Verdict, Arc<[Mysql; 2]>),
    seed: u64,
    (stop, outcomes): (Arc<AtomicBool>, Arc<Mutex<Outcomes>>),
) {
    let mut random = StdRng::seed_from_u64(seed);
    while !stop.load(Ordering::SeqCst) {
        let account = random.random_range(0..16);
        // One in eight transfers is abandoned midway, as if the application had died.
        let lifetime_ms = if random.random_ratio(1, 8) { random.random_range(0..40) } else { 20_000 };
        let transfer = timeout(Duration::from_millis(lifetime_ms), transfer(&verdict, &banks, account)).await;
        {
            let mut outcomes = outcomes.lock().unwrap();
            match transfer {
                Ok(Ok((xid, Outcome::Committed))) => drop(outcomes.committed.insert(xid)),
                Ok(Ok((xid, Outcome::Aborted))) => drop(outcomes.aborted.insert(xid)),
                Ok(Err(_)) | Err(_) => outcomes.unknown += 1,
            }
        }
        sleep(Duration::from_millis(random.random_range(0..20))).await;
    }
}

async fn kill_a_session(server: &MariaDb, random: &mut StdRng) {
    let mut root = server.root("").await;
    let others = format!("SELECT ID FROM information_schema.PROCESSLIST WHERE DB = 'bank' AND ID <> {}", root.id());
    let sessions: Vec<u32> = root.query(others).await.unwrap();
    if !sessions.is_empty() {
        let session = sessions[random.random_range(0..sessions.len())];
        drop(root.query_drop(format!("KILL {session}")).await);
    }
}

async fn notes(server: &MariaDb) -> BTreeSet<Xid> {
    let notes: Vec<Vec<u8>> = server.root("bank").await.query("SELECT xid FROM notes").await.unwrap();
    notes.iter().map(|note| Xid::from_slice(note).unwrap()).collect()
}

async fn sum(server: &MariaDb) -> i64 {
    server.root("bank").await.query_first("SELECT CAST(SUM(balance) AS SIGNED) FROM purses").await.unwrap().unwrap()
}

async fn start_server() -> MariaDb {
    let server = MariaDb::start_with(&["innodb-lock-wait-timeout=3"]).await;
    let tables = "CREATE TABLE notes (xid BINARY(16) PRIMARY KEY) ENGINE=InnoDB; \
                  CREATE TABLE purses (id INT PRIMARY KEY, balance INT NOT NULL) ENGINE=InnoDB; \
                  INSERT INTO purses SELECT seq, 1000 FROM seq_0_to_15";
    server.root("bank").await.query_drop(tables).await.unwrap();
    server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn both_databases_agree_on_every_transfer_although_sessions_servers_nodes_and_applications_die() {
    let seed = std::env::var("SEED").ok().map_or_else(rand::random, |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut servers = [start_server().await, start_server().await];
    let databases = [("bank", "mariadb", servers[0].url_file()), ("shop", "mariadb", servers[1].url_file())];
    let tables = database_tables(&databases, "sweep = \"200ms\"\nsettle_after = \"400ms\"\n");
    // A branch without a decision is presumed aborted after 2.5 seconds.
    let timeouts = "[timeouts]\nvote = \"2s\"\nmax_vote = \"2s\"\ngrace = \"2500ms\"\nsettle_grace = \"300ms\"\n";
    let mut cluster = Cluster::start_with_config(&format!("{tables}{timeouts}")).await;
    let verdict = cluster.client();
    let open = async |resource, server: &MariaDb| {
        Mysql::open(&verdict, name(resource), pool(&server.url("root", "bank"), 16).unwrap()).await.unwrap()
    };
    let banks = Arc::new([open("bank", &servers[0]).await, open("shop", &servers[1]).await]);

    let (stop, outcomes) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Outcomes>>::default());
    let applications: Vec<_> = (0..APPLICATIONS)
        .map(|n| {
            let shared = (stop.clone(), outcomes.clone());
            tokio::spawn(application((verdict.clone(), banks.clone()), seed.wrapping_add(n), shared))
        })
        .collect();
    let until = Instant::now() + FAULTS;
    while Instant::now() < until {
        sleep(Duration::from_millis(random.random_range(10..200))).await;
        let server = &mut servers[random.random_range(0..2)];
        match random.random_range(0..20) {
            0 => {
                server.kill();
                sleep(Duration::from_millis(random.random_range(0..500))).await;
                server.restart().await;
            }
            1 => {
                let leader = cluster.leader().await;
                cluster.kill(leader);
                sleep(Duration::from_millis(random.random_range(0..1000))).await;
                cluster.start_node(leader);
            }
            _ => kill_a_session(server, &mut random).await,
        }
    }
    cluster.leader().await;
    stop.store(true, Ordering::SeqCst);
    for application in applications {
        application.await.unwrap();
    }
    let healed = Instant::now();
    while servers[0].prepared().await + servers[1].prepared().await > 0 {
        assert!(healed.elapsed() < SETTLED_WITHIN, "still prepared");
        sleep(Duration::from_millis(50)).await;
    }
    let settled = healed.elapsed();

    let outcomes = std::mem::take(&mut *outcomes.lock().unwrap());
    let (left, right) = (notes(&servers[0]).await, notes(&servers[1]).await);
    println!(
        "{} committed, {} aborted, {} unknown to their applications; {} in the databases; all settled after {settled:?}",
        outcomes.committed.len(),
        outcomes.aborted.len(),
        outcomes.unknown,
        left.len()
    );
    assert_eq!(left, right, "the databases disagree");
    assert_eq!(outcomes.committed.difference(&left).count(), 0, "a committed transfer is missing");
    assert_eq!(outcomes.aborted.intersection(&left).count(), 0, "an aborted transfer took effect");
    assert!(outcomes.committed.len() > 20, "too few transfers for a test");
    let moved = i64::try_from(left.len()).unwrap();
    assert_eq!([sum(&servers[0]).await, sum(&servers[1]).await], [16_000 - moved, 16_000 + moved]);
}
