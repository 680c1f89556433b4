//! Transactions on a PostgreSQL server, with a node whose answers the test controls.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use verdict_client::{BranchId, ClusterId, LogTime, ResourceName, Transaction, Verdict, Xid};
use verdict_participant::{
    Settle, Stamp,
    postgres::{Database, Postgres, deadpool_postgres::Pool, pool},
    xa::Agent,
};
use verdict_proto::v1;
use verdict_testkit::postgres::{APP, PostgresServer, texts};

use super::cluster::{Answer, CLUSTER, Call, Node, options};

pub(crate) const PREPARES: &[&str] = &["max_prepared_transactions=20"];
pub(crate) const OWN: ClusterId = ClusterId(CLUSTER);

/// A database with two accounts, and a cluster that commits unless a branch has voted REFUSED.
pub(crate) struct Bank {
    pub(crate) server: PostgresServer,
    pub(crate) node: Node,
    pub(crate) verdict: Verdict,
    pub(crate) pool: Pool,
    pub(crate) accounts: Postgres,
    /// While set, Commit gets no answer.
    pub(crate) hangs_on_commit: Arc<AtomicBool>,
    /// While set, no call gets an answer.
    pub(crate) hangs_always: Arc<AtomicBool>,
}

pub(crate) fn accounts() -> ResourceName {
    "accounts".try_into().unwrap()
}

pub(crate) fn outcome_by_votes(call: &Call) -> Answer {
    let refused = |votes: &[(u32, v1::Vote)]| votes.iter().any(|(_, vote)| *vote == v1::Vote::Refused);
    match call {
        Call::Commit(votes) if refused(votes) => Answer::Outcome(v1::Outcome::Aborted),
        Call::Rollback => Answer::Outcome(v1::Outcome::Aborted),
        _ => Answer::Outcome(v1::Outcome::Committed),
    }
}

impl Bank {
    pub(crate) async fn open(settings: &[&str]) -> Self {
        let server = PostgresServer::start(settings).await;
        server.database("bank").await;
        Self::at(server).await
    }

    pub(crate) async fn at(server: PostgresServer) -> Self {
        let (hangs_on_commit, hangs_always) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (now, is_away) = (Arc::clone(&hangs_on_commit), Arc::clone(&hangs_always));
        let node = Node::answering(move |_, call| match call {
            _ if is_away.load(Ordering::SeqCst) => Answer::Hangs,
            Call::Commit(_) if now.load(Ordering::SeqCst) => Answer::Hangs,
            call => outcome_by_votes(call),
        });
        let verdict = Verdict::new(options(&[node.address])).unwrap().with_deadline(Duration::from_secs(20));
        let pool = pool(&server.dsn(APP, "bank"), 4).unwrap();
        let accounts = Postgres::open(&verdict, accounts(), pool.clone()).await.unwrap();
        Self { server, node, verdict, pool, accounts, hangs_on_commit, hangs_always }
    }

    /// Begins a transaction with one branch, which runs `work` and ignores its errors.
    pub(crate) async fn transaction_with(&self, work: &str) -> Transaction {
        let mut transaction = self.verdict.transaction();
        let session = self.accounts.enlist(&mut transaction).await.unwrap();
        drop(session.connection().await.unwrap().batch_execute(work).await);
        transaction
    }

    pub(crate) async fn payment(&self) -> Transaction {
        self.transaction_with("UPDATE account SET balance = balance - 5 WHERE id = 1").await
    }

    /// Why the only branch of the last commit refused: code, text, and whether it is retryable.
    pub(crate) fn refused(&self) -> (String, String, bool) {
        let [branch] = &self.node.committed_branches()[..] else {
            panic!("one branch: {:?}", self.node.committed_branches())
        };
        assert_eq!(branch.vote(), v1::Vote::Refused);
        let reason = branch.reason.clone().unwrap();
        (reason.source_code, reason.text, reason.retryable)
    }

    pub(crate) async fn wait_for_prepared(&self, count: usize) {
        let by = Instant::now() + Duration::from_secs(20);
        while self.server.prepared().await.len() != count {
            assert!(Instant::now() < by, "prepared: {:?}", self.server.prepared().await);
        }
    }

    /// Checks that all pooled connections work, and that none is in a transaction block.
    pub(crate) async fn assert_pool_is_clean(&self) {
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(self.pool.get().await.unwrap());
        }
        for client in &clients {
            let open = "SELECT state FROM pg_stat_activity WHERE usename = 'app' AND state LIKE 'idle in%'";
            assert_eq!(texts(client, open).await, []);
        }
    }
}

pub(crate) fn stamp() -> Stamp {
    Stamp { cluster: OWN, incarnation: 1, term: 1, horizon: LogTime::from_millis(1) }
}

pub(crate) fn settle(branch: BranchId, payload: &str) -> Settle {
    Settle { stamp: stamp(), branch, resource: accounts(), payload: payload.to_owned().into() }
}

pub(crate) fn gid(cluster: u8, branch: BranchId) -> String {
    let cluster: String = hex::encode([cluster; 16]);
    format!("verdict:{cluster}:{branch}")
}

pub(crate) fn agent_database(server: &PostgresServer) -> Database {
    Database::at(accounts(), &server.dsn(APP, "bank"), 4).unwrap()
}

pub(crate) fn agent(server: &PostgresServer) -> Agent<Database> {
    Agent::new(Arc::new(agent_database(server)), Some(OWN))
}

pub(crate) fn a_branch(n: u64) -> BranchId {
    BranchId { xid: Xid::new(LogTime::from_millis(1_700_000_000_000), 0, n), number: 1 }
}

/// Prepares a transaction and disconnects, as an application that dies.
pub(crate) async fn leave_prepared(server: &PostgresServer, gid: &str) {
    leave_prepared_after(server, "UPDATE account SET balance = balance - 5 WHERE id = 1", gid).await;
}

pub(crate) async fn leave_prepared_after(server: &PostgresServer, work: &str, gid: &str) {
    let client = server.client("bank").await;
    let work = format!("BEGIN; {work}; PREPARE TRANSACTION '{gid}'");
    client.batch_execute(&work).await.unwrap();
}
