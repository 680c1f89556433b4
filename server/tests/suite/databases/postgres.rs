//! Branches in PostgreSQL: applications that die, databases that are down, and what the cluster settles for them.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use crate::support::{Cluster, database_tables, name, repetitions};
use futures_util::future::join_all;
use tokio::{
    sync::{Barrier, Mutex},
    time::Instant,
};
use verdict_client::{BranchId, LocalBranch, Options, Outcome, State, Verdict, with_causes};
use verdict_participant::{
    NotAnswered, Settled, Voted,
    postgres::{Postgres, PostgresError, pool},
    xa::ClusterError,
};
use verdict_testkit::postgres::{APP, PostgresServer, texts};

const PREPARES: &[&str] = &["max_prepared_transactions=20"];

/// How long a branch may stay prepared after its application died.
const BOUND: Duration = Duration::from_secs(5);

const PAY: &str = "UPDATE account SET balance = balance - 5 WHERE id = 1";

/// Starts a cluster in which each resource is a database of the same name. Branches without a decision are presumed aborted
/// after 2.5 seconds. `keys` are further lines for each database.
async fn start_cluster(databases: &[(&str, &PostgresServer)], keys: &str) -> Cluster {
    let databases: Vec<_> = databases.iter().map(|(name, server)| (*name, "postgres", server.dsn_file(name))).collect();
    let tables = database_tables(&databases, &format!("sweep = \"200ms\"\nsettle_after = \"400ms\"\n{keys}"));
    let timeouts = "[timeouts]\nvote = \"2s\"\nmax_vote = \"2s\"\ngrace = \"2500ms\"\nsettle_grace = \"300ms\"\n";
    Cluster::start_with_config(&format!("{tables}{timeouts}")).await
}

async fn open(verdict: &Verdict, server: &PostgresServer, database: &str) -> Postgres {
    Postgres::open(verdict, name(database), pool(&server.dsn(APP, database), 4).unwrap()).await.unwrap()
}

/// Pays with one branch in the bank, and returns how long that took.
async fn pay(verdict: &Verdict, bank: &Postgres, statement: &str) -> Duration {
    let began = Instant::now();
    let mut payment = verdict.transaction();
    bank.enlist(&mut payment).await.unwrap().connection().await.unwrap().batch_execute(statement).await.unwrap();
    assert_eq!(payment.commit().await.unwrap().outcome, Outcome::Committed);
    began.elapsed()
}

async fn check_nothing_stays_prepared(servers: &[&PostgresServer], by: Instant, cluster: &Cluster) {
    for server in servers {
        loop {
            let prepared = server.prepared().await;
            if prepared.is_empty() {
                break;
            }
            assert!(Instant::now() < by, "still prepared: {prepared:?}; see {}", cluster.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// A branch without data. Its vote waits for a future, so that a test can act between two votes.
pub(crate) struct DelayedVote<F>(pub(crate) Mutex<Option<F>>);

impl<F> std::fmt::Debug for DelayedVote<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DelayedVote")
    }
}

#[tonic::async_trait]
impl<F: Future<Output = ()> + Send + 'static> LocalBranch for DelayedVote<F> {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        self.0.lock().await.take().expect("one call").await;
        Ok(Voted::READ_ONLY)
    }

    async fn settle(&self, _: BranchId, _: Outcome) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }
}

const NODES: &str = "VERDICT_TEST_NODES_OF_APPLICATION";
const DSNS: &str = "VERDICT_TEST_DSNS";

/// Inserts rows into both databases until it is killed, and prints the outcome of each transaction.
async fn application(nodes: &str, dsns: &str) {
    let verdict = Verdict::new(Options::new(nodes.split(','))).unwrap();
    let mut databases = Vec::new();
    for (database, dsn) in ["bank", "shop"].into_iter().zip(dsns.split(';')) {
        databases.push(Postgres::open(&verdict, name(database), pool(dsn, 2).unwrap()).await.unwrap());
    }
    println!("\nstarted");
    loop {
        let mut transfer = verdict.transaction();
        let moved = format!("INSERT INTO moved VALUES ('{}')", transfer.xid());
        for database in &databases {
            let session = database.enlist(&mut transfer).await.unwrap();
            session.connection().await.unwrap().batch_execute(&moved).await.unwrap();
        }
        let committed = transfer.commit().await.unwrap().outcome == Outcome::Committed;
        println!("{} {}", if committed { "committed" } else { "aborted" }, transfer.xid());
        std::io::stdout().flush().unwrap();
    }
}

/// Killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn the_branches_of_a_killed_application_are_settled_within_five_seconds() {
    if let (Ok(nodes), Ok(dsns)) = (env::var(NODES), env::var(DSNS)) {
        return application(&nodes, &dsns).await;
    }
    let server = PostgresServer::start(PREPARES).await;
    for database in ["bank", "shop"] {
        server.database(database).await;
        server.client(database).await.batch_execute("CREATE TABLE moved (xid text PRIMARY KEY)").await.unwrap();
    }
    let mut cluster = start_cluster(&[("bank", &server), ("shop", &server)], "").await;
    let nodes = cluster.nodes.values().cloned().collect::<Vec<_>>().join(",");
    let (mut in_doubt, mut committed) = (0, BTreeSet::new());
    let rounds = u64::try_from(repetitions(4)).unwrap();
    for round in 0..rounds {
        let child = Command::new(env::current_exe().unwrap())
            .args([
                "--include-ignored",
                "--exact",
                "databases::postgres::the_branches_of_a_killed_application_are_settled_within_five_seconds",
            ])
            .arg("--nocapture")
            .env(NODES, &nodes)
            .env(DSNS, format!("{};{}", server.dsn(APP, "bank"), server.dsn(APP, "shop")))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut child = Process(child);
        let mut lines = BufReader::new(child.0.stdout.take().unwrap()).lines().map_while(Result::ok);
        tokio::task::block_in_place(|| lines.by_ref().find(|line| line == "started").expect("it starts"));
        tokio::time::sleep(Duration::from_millis(100 + 37 * round)).await;
        drop(child);
        let died = Instant::now();
        let killed_leader = round % 2 == 1;
        if killed_leader {
            let leader = cluster.leader().await;
            cluster.kill(leader);
            cluster.leader().await;
            cluster.start_node(leader);
        }
        committed.extend(lines.filter_map(|line| line.strip_prefix("committed ").map(str::to_owned)));
        in_doubt += server.prepared().await.len();
        let up = if killed_leader { Instant::now() } else { died };
        check_nothing_stays_prepared(&[&server], up + BOUND, &cluster).await;
        let mut moved = Vec::new();
        for database in ["bank", "shop"] {
            let xids = texts(&server.client(database).await, "SELECT xid FROM moved").await;
            moved.push(xids.into_iter().flatten().collect::<BTreeSet<String>>());
        }
        assert_eq!(moved[0], moved[1], "round {round}: the databases disagree");
        assert!(moved[0].is_superset(&committed), "round {round}: a committed transfer is missing");
        println!("round {round}: settled {:?} after the kill", died.elapsed());
    }
    println!("{in_doubt} branches were in doubt at {rounds} kills, {} transfers committed", committed.len());
    assert!(!committed.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_prepared_branch_without_a_commit_is_presumed_aborted_and_another_clusters_is_left_alone() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let cluster = start_cluster(&[("bank", &server)], "").await;
    let verdict = cluster.client();
    let client = server.client("bank").await;
    let prepare = |gid: &str, id: u32| {
        format!("BEGIN; UPDATE account SET balance = balance - 5 WHERE id = {id}; PREPARE TRANSACTION '{gid}'")
    };
    let foreign = format!("verdict:{}:{}:1", "0".repeat(32), verdict.new_xid());
    let own = cluster.postgres_gid(verdict.new_xid()).await;
    client.batch_execute(&prepare(&own, 1)).await.unwrap();
    client.batch_execute(&prepare(&foreign, 2)).await.unwrap();
    let by = Instant::now() + BOUND;
    while server.prepared().await.contains(&own) {
        assert!(Instant::now() < by, "{:?}; see {}", server.prepared().await, cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(server.prepared().await, std::slice::from_ref(&foreign));
    assert_eq!(server.balances("bank").await[0], "100");
    client.batch_execute(&format!("ROLLBACK PREPARED '{foreign}'")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_database_that_is_down_delays_no_other_and_its_branches_are_settled_when_it_is_back() {
    let bank_server = PostgresServer::start(PREPARES).await;
    let shop_server = PostgresServer::start_unrelated(PREPARES).await;
    bank_server.database("bank").await;
    shop_server.database("shop").await;
    let mut cluster = start_cluster(&[("bank", &bank_server), ("shop", &shop_server)], "").await;
    let verdict = cluster.client().with_deadline(Duration::from_secs(2));
    let bank = open(&verdict, &bank_server, "bank").await;
    let shop = open(&verdict, &shop_server, "shop").await;

    let mut transfer = verdict.transaction();
    for database in [&bank, &shop] {
        database.enlist(&mut transfer).await.unwrap().connection().await.unwrap().batch_execute(PAY).await.unwrap();
    }
    // The shop's server is killed after it has voted and before the last vote.
    let shop_server = Arc::new(Mutex::new(shop_server));
    let killed = Arc::clone(&shop_server);
    let kill = async move {
        let mut server = killed.lock().await;
        while server.prepared().await.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        server.kill();
    };
    let last = transfer.add(name("seats"), "".into()).unwrap();
    transfer.drive_locally(last.number, Arc::new(DelayedVote(Mutex::new(Some(kill))))).unwrap();
    assert_eq!(transfer.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(bank_server.balances("bank").await[0], "95");

    for n in 1..=10 {
        let took = pay(&verdict, &bank, PAY).await;
        assert!(took < Duration::from_secs(1), "payment {n} took {took:?}");
    }
    assert_eq!(verdict.get(transfer.xid()).await.unwrap().state, State::Decided, "the shop's branch is open");

    // Nor does it delay nodes that start.
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;
    pay(&verdict, &bank, PAY).await;
    assert_eq!(verdict.get(transfer.xid()).await.unwrap().state, State::Decided, "the shop's branch is open");

    let mut shop_server = shop_server.lock().await;
    shop_server.start_again().await;
    check_nothing_stays_prepared(&[&shop_server, &bank_server], Instant::now() + BOUND, &cluster).await;
    assert_eq!(shop_server.balances("shop").await[0], "95");
    assert_eq!(bank_server.balances("bank").await[0], "40");
    cluster.wait_for_state(transfer.xid(), State::Ended).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_in_a_database_with_another_identity_is_not_presumed_aborted_until_an_operator_confirms_it_full_tier()
{
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let mut cluster = start_cluster(&[("bank", &server)], "identity = \"4711/1\"\n").await;
    let verdict = cluster.client();
    let gid = cluster.postgres_gid(cluster.expired_xid()).await;
    let client = server.client("bank").await;
    client.batch_execute(&format!("BEGIN; {PAY}; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    tokio::time::sleep(Duration::from_millis(4_000)).await;
    assert_eq!(server.prepared().await, [gid], "it may have been committed in the other database");
    assert!(cluster.logs().contains("until an operator sets the new identity"), "{}", cluster.logs());

    // Branches with a recorded outcome are settled.
    let bank = open(&verdict, &server, "bank").await;
    pay(&verdict, &bank, "UPDATE account SET balance = balance - 5 WHERE id = 2").await;
    assert_eq!(server.balances("bank").await, ["100", "95"]);

    // The operator writes the identity of this database into the configuration.
    let identity = "SELECT system_identifier || '/1' FROM pg_control_system()";
    let identity = texts(&client, identity).await[0].clone().unwrap();
    for node in cluster.nodes.clone().into_keys() {
        let path = cluster.config(node);
        let config = fs::read_to_string(&path).unwrap();
        fs::write(&path, config.replace("4711/1", &identity)).unwrap();
        cluster.kill(node);
        cluster.start_node(node);
        cluster.leader().await;
    }
    check_nothing_stays_prepared(&[&server], Instant::now() + 2 * BOUND, &cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_database_that_is_not_configured_is_refused_and_a_server_without_room_to_prepare_aborts() {
    let server = PostgresServer::start(&["max_prepared_transactions=1"]).await;
    server.database("bank").await;
    let cluster = start_cluster(&[("bank", &server)], "").await;
    let verdict = cluster.client();
    let pool = pool(&server.dsn(APP, "bank"), 1).unwrap();
    let error = Postgres::open(&verdict, name("shop"), pool).await.unwrap_err();
    assert!(matches!(error, PostgresError::Cluster { source: ClusterError::NotConfigured(_), .. }), "{error}");
    assert!(with_causes(&error).contains("shop"), "{}", with_causes(&error));

    // The server can prepare one branch and gets two. The reason of the abort names the setting.
    let bank = open(&verdict, &server, "bank").await;
    let mut transfer = verdict.transaction();
    for id in [1, 2] {
        let statement = format!("UPDATE account SET balance = balance - 5 WHERE id = {id}");
        bank.enlist(&mut transfer).await.unwrap().connection().await.unwrap().batch_execute(&statement).await.unwrap();
    }
    let decision = transfer.commit().await.unwrap();
    let reason = decision.reason.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    assert_eq!((reason.source_code.as_str(), reason.retryable), ("53200", true));
    assert!(reason.text.contains("max_prepared_transactions"), "{}", reason.text);
    assert_eq!(server.prepared().await, [""; 0]);
    assert_eq!(server.balances("bank").await, ["100", "100"]);
}

/// The server can prepare three branches, one of which another program holds. Twelve payments commit at the same moment, and
/// retry until they succeed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn transactions_that_exceed_max_prepared_transactions_abort_and_succeed_when_retried() {
    const PAYMENTS: u32 = 12;
    let server = PostgresServer::start(&["max_prepared_transactions=3"]).await;
    server.database("bank").await;
    let cluster = start_cluster(&[("bank", &server)], "").await;
    let verdict = cluster.client();
    let connections = usize::try_from(PAYMENTS).unwrap();
    let bank = pool(&server.dsn(APP, "bank"), connections).unwrap();
    let bank = Postgres::open(&verdict, name("bank"), bank).await.unwrap();
    let stray = "BEGIN; INSERT INTO account VALUES (99, 1); PREPARE TRANSACTION 'somebody-else'";
    server.client("bank").await.batch_execute(stray).await.unwrap();
    let all_at_once = Arc::new(Barrier::new(connections));
    let payments = (10..10 + PAYMENTS).map(|id| {
        let (verdict, bank, all_at_once) = (verdict.clone(), bank.clone(), Arc::clone(&all_at_once));
        tokio::spawn(async move {
            let mut refused = 0;
            loop {
                let mut payment = verdict.transaction();
                let session = bank.enlist(&mut payment).await.unwrap();
                let pay = format!("INSERT INTO account VALUES ({id}, 1)");
                session.connection().await.unwrap().batch_execute(&pay).await.unwrap();
                if refused == 0 {
                    all_at_once.wait().await;
                }
                let decision = payment.commit().await.unwrap();
                let Some(reason) = decision.reason.filter(|_| decision.outcome == Outcome::Aborted) else {
                    return refused;
                };
                assert_eq!((reason.source_code.as_str(), reason.retryable), ("53200", true), "{}", reason.text);
                assert!(reason.text.contains("max_prepared_transactions"), "{}", reason.text);
                refused += 1;
            }
        })
    });
    let refused: Vec<u32> = join_all(payments).await.into_iter().map(Result::unwrap).collect();
    assert!(refused.iter().any(|times| *times > 0), "the limit was not reached: {refused:?}");
    assert_eq!(server.prepared().await, ["somebody-else"]);
    assert_eq!(server.balances("bank").await.len(), 2 + connections);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_without_evidence_that_the_sweep_has_committed_is_no_hazard() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let tables = database_tables(&[("bank", "postgres", server.dsn_file("bank"))], "");
    // So that the sweep always comes before the coordinator's own call.
    let cluster = Cluster::start_single(&format!("{tables}[timeouts]\nsettle_grace = '8s'\n")).await;
    let mut payment = cluster.client().transaction();
    let prepare = format!("BEGIN; {PAY}; PREPARE TRANSACTION '{}'", cluster.postgres_gid(payment.xid()).await);
    server.client("bank").await.batch_execute(&prepare).await.unwrap();
    let vote = Some(Voted::PREPARED);
    payment.add_branch(verdict_client::Branch { number: 1, resource: name("bank"), payload: "".into(), vote }).unwrap();
    assert_eq!(payment.commit().await.unwrap().outcome, Outcome::Committed);
    // With a hazard it would stay open.
    cluster.wait_for_state(payment.xid(), State::Ended).await;
}
