//! `kill -9` of an application at each step of its commit on PostgreSQL and MariaDB. In half of the runs the leader dies too.
//! Each time both databases must come to the same outcome, and have nothing prepared within five seconds after a majority of
//! the nodes is up.
//!
//! ```text
//!   application ──▶ proxy ──▶ PostgreSQL ◀── agent ─┐
//!        │  └─────▶ proxy ──▶ MariaDB    ◀── agent ─┼── three nodes
//!        └──────────────────────────────────────────┘
//! ```
//!
//! The proxies detect the step and hold back later messages. After the application's death these are lost in half of the runs,
//! and arrive late in the others. `VERDICT_TEST_RUNS=500` makes 500 runs instead of 10.

mod application;

use std::{
    env,
    fmt::Write as _,
    process::{Child, Command, Stdio},
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};
use verdict_testkit::{
    database_proxy::{CommitMessage, DatabaseProxy},
    mariadb::MariaDb,
    postgres::PostgresServer,
};

use crate::support::{Cluster, MAX_WAIT, database_tables, repetitions};

/// From the moment when the application is dead and a majority is up.
const BOUND: Duration = Duration::from_secs(5);
/// Each step once with the leader's death and once without.
const RUNS: usize = 10;
const APPLICATION: &str = "VERDICT_TEST_APPLICATION";
/// Nothing may be prepared for this long before a run ends: messages that were held back may arrive late.
const QUIET: Duration = Duration::from_millis(400);
const BALANCE: i32 = 1_000_000;

/// When the application dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// It has sent the prepares, and no database has received one.
    BeforePrepare,
    /// One database has prepared, the other has not received the request.
    OnePrepared,
    /// Both databases have prepared, and the application has not received their replies.
    BothPrepared,
    /// It has received the replies, and is about to call Verdict's commit or waits for the reply.
    CommitSent,
    /// It has the outcome, and no database does.
    Answered,
}

const STEPS: [Step; 5] = [Step::BeforePrepare, Step::OnePrepared, Step::BothPrepared, Step::CommitSent, Step::Answered];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn both_databases_reach_the_same_outcome_within_five_seconds_after_the_application_died() {
    // `Test::start_application` runs this test again, as the application.
    if let Ok(arguments) = env::var(APPLICATION) {
        application::transfer(&arguments.split(' ').map(str::to_owned).collect::<Vec<_>>()).await;
        return;
    }
    let count = repetitions(RUNS);
    let mut test = Test::start().await;
    let mut durations: Vec<(Step, bool, Duration)> = Vec::new();
    let mut committed = 0;
    for run in 0..count {
        let (step, with_leader, deliver_late) = (STEPS[run % 5], run / 5 % 2 == 1, run / 10 % 2 == 1);
        let first = run / 20 % 2;
        let before = test.transfers().await;
        let duration = test.run(step, first, with_leader, deliver_late).await;
        let added = test.transfers().await - before;
        match step {
            Step::BeforePrepare | Step::OnePrepared | Step::BothPrepared => assert_eq!(added, 0, "run {run}: {step:?}"),
            Step::CommitSent => assert!(added == 0 || added == 1, "run {run}: {added} transfers"),
            Step::Answered => assert_eq!(added, 1, "run {run}: {step:?}"),
        }
        committed += added;
        durations.push((step, with_leader, duration));
    }
    println!("{}", distribution(&durations));
    println!("{committed} of {count} transfers were committed, the others rolled back; both databases agree on each");
    assert!(durations.iter().all(|(_, _, duration)| *duration <= BOUND), "longer than {BOUND:?}");
}

fn distribution(runs: &[(Step, bool, Duration)]) -> String {
    let mut text = String::from("time until both databases had the same outcome\n");
    for with_leader in [false, true] {
        for step in STEPS {
            let mut durations: Vec<Duration> =
                runs.iter().filter(|run| (run.0, run.1) == (step, with_leader)).map(|run| run.2).collect();
            durations.sort_unstable();
            let Some(max) = durations.last() else { continue };
            let killed = if with_leader { "application and leader" } else { "application" };
            let (median, count) = (durations[durations.len() / 2], durations.len());
            writeln!(text, "  {killed:<22} at {step:<13?}: {count:>3} runs, median {median:>9.1?}, max {max:>9.1?}")
                .unwrap();
        }
    }
    text
}

struct Test {
    cluster: Cluster,
    postgres: PostgresServer,
    mariadb: MariaDb,
    proxies: [DatabaseProxy; 2],
}

impl Test {
    async fn start() -> Self {
        let postgres = PostgresServer::start(&["max_prepared_transactions=20"]).await;
        postgres.database("shop").await;
        let set_balance = format!("UPDATE account SET balance = {BALANCE} WHERE id = 1");
        postgres.client("shop").await.batch_execute(&set_balance).await.unwrap();
        let mariadb = MariaDb::start().await;
        let databases =
            [("accounts", "postgres", postgres.dsn_file("shop")), ("ledger", "mariadb", mariadb.url_file())];
        // An agent may act half a second after it saw a branch. No client takes longer to commit.
        let tables = database_tables(&databases, "sweep = \"200ms\"\nsettle_after = \"500ms\"\n");
        let timeouts = "[timeouts]\nvote = \"1s\"\nmax_vote = \"1s\"\ngrace = \"1500ms\"\nsettle_grace = \"300ms\"\n";
        let cluster = Cluster::start_with_config(&format!("{tables}{timeouts}")).await;
        let proxies = [DatabaseProxy::start(postgres.port).await, DatabaseProxy::start(mariadb.port).await];
        Self { cluster, postgres, mariadb, proxies }
    }

    fn start_application(&self) -> Child {
        let mut application = Command::new(env::current_exe().unwrap());
        let [accounts, ledger] = &self.proxies;
        let nodes = self.cluster.nodes.values().map(String::as_str).collect::<Vec<_>>().join(" ");
        application.args(["--include-ignored", "databases::killed_application::both_databases_reach_the_same_outcome"]);
        application.env(APPLICATION, format!("{} {} {nodes}", accounts.port, ledger.port));
        application.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
    }

    /// Returns the time from the application's death until nothing was prepared any more.
    async fn run(&mut self, step: Step, first: usize, with_leader: bool, deliver_late: bool) -> Duration {
        let leader = self.cluster.leader().await;
        for (number, proxy) in self.proxies.iter_mut().enumerate() {
            proxy.hold(match step {
                Step::BeforePrepare => &[CommitMessage::Prepare],
                Step::OnePrepared if number != first => &[CommitMessage::Prepare],
                Step::OnePrepared | Step::BothPrepared => &[CommitMessage::Prepared],
                Step::CommitSent | Step::Answered => &[CommitMessage::Settle],
            });
        }
        let mut application = self.start_application();
        if timeout(MAX_WAIT, self.wait_for_step(step, first)).await.is_err() {
            drop(application.kill());
            panic!("the application does not reach {step:?}; see {}", self.cluster.logs());
        }
        application.kill().unwrap();
        application.wait().unwrap();
        if with_leader {
            self.cluster.kill(leader);
        }
        let died = Instant::now();
        self.proxies.iter_mut().for_each(|proxy| proxy.release(deliver_late));
        let settled = self.wait_until_settled().await;
        if with_leader {
            self.cluster.start_node(leader);
            self.cluster.leader().await;
        }
        settled.saturating_duration_since(died)
    }

    async fn wait_for_step(&mut self, step: Step, first: usize) {
        let [accounts, ledger] = &mut self.proxies;
        match step {
            Step::BeforePrepare => {
                tokio::join!(accounts.wait_for(CommitMessage::Prepare), ledger.wait_for(CommitMessage::Prepare));
            }
            Step::OnePrepared => {
                let (first, second) = if first == 0 { (accounts, ledger) } else { (ledger, accounts) };
                tokio::join!(first.wait_for(CommitMessage::Prepared), second.wait_for(CommitMessage::Prepare));
            }
            Step::BothPrepared => {
                tokio::join!(accounts.wait_for(CommitMessage::Prepared), ledger.wait_for(CommitMessage::Prepared));
            }
            Step::CommitSent => {
                tokio::join!(accounts.wait_for(CommitMessage::Prepared), ledger.wait_for(CommitMessage::Prepared));
                // The call of commit takes longer than this: it needs an append on three disks.
                sleep(Duration::from_micros(700)).await;
            }
            Step::Answered => {
                tokio::select! {
                    () = accounts.wait_for(CommitMessage::Settle) => {}
                    () = ledger.wait_for(CommitMessage::Settle) => {}
                }
            }
        }
    }

    /// Returns the moment since which nothing has been prepared, once it is [`QUIET`] ago.
    async fn wait_until_settled(&self) -> Instant {
        let mut since: Option<Instant> = None;
        let by = Instant::now() + 4 * BOUND;
        loop {
            let prepared = self.postgres.prepared().await.len() + self.mariadb.prepared().await;
            if prepared > 0 {
                since = None;
            }
            let now = Instant::now();
            let settled = *since.get_or_insert(now);
            if prepared == 0 && settled + QUIET <= now {
                return settled;
            }
            assert!(now < by, "{prepared} branches are still prepared; see {}", self.cluster.logs());
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// How many transfers have taken effect, according to both databases.
    async fn transfers(&self) -> i32 {
        let debited: i32 = BALANCE - self.postgres.balances("shop").await[0].parse::<i32>().unwrap();
        let credited = self.mariadb.balances().await[0] - 100;
        assert_eq!(debited, credited, "the databases disagree");
        debited
    }
}
