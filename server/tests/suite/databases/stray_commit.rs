//! What an application is told after its own SQL has committed a branch in PostgreSQL, or somebody has ended one by hand.

use std::sync::Arc;

use tokio::sync::Notify;
use verdict_client::{BranchId, LocalBranch, NotAnswered, Outcome, Reason, Settled, Settlement, Transaction, Voted};
use verdict_participant::postgres::{Postgres, pool};
use verdict_testkit::postgres::{APP, PostgresServer};

use crate::support::{Cluster, database_tables, name};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn an_abort_says_when_a_statement_may_have_committed() {
    let server = PostgresServer::start(&["max_prepared_transactions=10"]).await;
    server.database("bank").await;
    let tables = database_tables(&[("bank", "postgres", server.dsn_file("bank"))], "");
    let cluster = Cluster::start_single(&tables).await;
    let verdict = cluster.client();
    let bank = Postgres::open(&verdict, name("bank"), pool(&server.dsn(APP, "bank"), 4).unwrap()).await.unwrap();
    let bank = bank.without_commit_guard();
    let pay_then = async |statements: &str| -> Transaction {
        let mut payment = verdict.transaction();
        let session = bank.enlist(&mut payment).await.unwrap();
        let work = format!("UPDATE account SET balance = balance - 1; {statements}");
        drop(session.connection().await.unwrap().batch_execute(&work).await);
        payment
    };
    for (statements, doubt) in [
        ("SELECT 1", None),
        ("COMMIT", Some("may be committed")),
        ("COMMIT; BEGIN; SELECT 1 / 0", Some("may be committed")),
        ("RESET ALL; COMMIT; BEGIN; SELECT 1 / 0", Some("may be committed")),
        (
            "ROLLBACK; BEGIN; RESET ALL; SELECT FROM pg_settings, pg_timezone_abbrevs LIMIT 1",
            Some("ended the transaction"),
        ),
        ("RESET ALL; SELECT 1 / 0", None),
        // In a session that an earlier branch has committed.
        ("SELECT 1 / 0", None),
        ("COMMIT; SELECT pg_terminate_backend(pg_backend_pid())", Some("unless the application ran COMMIT")),
    ] {
        let mut ends = vec![pay_then(statements).await.rollback("changed its mind").await];
        if statements != "SELECT 1" {
            ends.push(pay_then(statements).await.commit().await);
        }
        for end in ends {
            let text = end.unwrap().reason.unwrap().text;
            let is_true = doubt.map_or(!text.contains("the application"), |doubt| text.contains(doubt));
            assert!(is_true, "{statements}: {text}");
        }
    }
    assert_eq!(server.balances("bank").await, ["92", "92"]);
}

/// Votes when it is told to.
#[derive(Debug)]
struct LateVoter(Notify, Voted);

#[tonic::async_trait]
impl LocalBranch for LateVoter {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        self.0.notified().await;
        Ok(self.1.clone())
    }

    async fn settle(&self, _: BranchId, _: Outcome) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_that_was_ended_by_hand_against_the_decision_fails_the_commit() {
    let server = PostgresServer::start(&["max_prepared_transactions=10"]).await;
    server.database("bank").await;
    let tables = database_tables(&[("bank", "postgres", server.dsn_file("bank"))], "");
    let cluster = Cluster::start_single(&tables).await;
    let (verdict, pool) = (cluster.client(), pool(&server.dsn(APP, "bank"), 4).unwrap());
    let operator = pool.get().await.unwrap();
    let bank = Postgres::open(&verdict, name("bank"), pool).await.unwrap();
    let refusal = Voted::refused(Reason::refused("no", "", false));
    for (verb, vote, outcome, damage) in [
        ("COMMIT", refusal.clone(), Outcome::Aborted, Some(Settlement::HeuristicCommit)),
        ("ROLLBACK", Voted::PREPARED, Outcome::Committed, Some(Settlement::HeuristicRollback)),
        ("ROLLBACK", refusal, Outcome::Aborted, None),
        ("COMMIT", Voted::PREPARED, Outcome::Committed, None),
    ] {
        let mut payment = verdict.transaction();
        let session = bank.enlist(&mut payment).await.unwrap();
        session.connection().await.unwrap().batch_execute("UPDATE account SET balance = balance - 1").await.unwrap();
        let voter = Arc::new(LateVoter(Notify::new(), vote));
        let other = payment.add(name("seats"), "A3".into()).unwrap();
        payment.drive_locally(other.number, Arc::clone(&voter) as _).unwrap();
        let end_by_hand = async || {
            let Ok(row) = operator.query_one("SELECT gid FROM pg_prepared_xacts", &[]).await else { return false };
            operator.batch_execute(&format!("{verb} PREPARED '{}'", row.get::<_, &str>(0))).await.is_ok()
        };
        let (result, ()) = tokio::join!(payment.commit(), async {
            cluster.wait_until("it is ended by hand", end_by_hand).await;
            voter.0.notify_one();
        });
        assert_eq!(result.is_err(), damage.is_some(), "{result:?}");
        if let Err(error) = result {
            assert!(error.is_heuristic() && error.to_string().contains("outside of Verdict"), "{error}");
            let recorded = async || verdict.get(payment.xid()).await.unwrap().branches[0].settlement == damage;
            cluster.wait_until("the cluster keeps it", recorded).await;
        }
        for repeat in [payment.commit().await, payment.rollback("again").await] {
            // Programs repeat a call for as long as its error has no code.
            let repeat = repeat.map(|it| it.outcome).map_err(|error| error.is_heuristic() && error.code().is_some());
            assert_eq!(repeat, damage.map_or(Ok(outcome), |_| Err(true)));
        }
    }
}
