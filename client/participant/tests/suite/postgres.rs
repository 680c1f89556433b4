//! Sessions and the agent on a PostgreSQL server, with a cluster whose answers the test controls.

#![cfg(feature = "postgres")]

use std::{
    process::Command,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::{join, join_all};
use tokio::time::timeout;
use verdict_client::{BranchId, Outcome, Settlement, with_causes};
use verdict_participant::{
    NotAnswered, ResourceManager,
    postgres::{Database, PostgresError},
    xa::{Agent, Severity, XaDatabase as _},
};
use verdict_proto::v1;
use verdict_testkit::postgres::{APP, PostgresServer, texts};

use crate::common::postgres_bank::*;

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn branches_are_prepared_and_settled_and_their_votes_carry_evidence() {
    let bank = Bank::open(PREPARES).await;
    let mut transfer = bank.verdict.transaction();
    let first = bank.accounts.enlist(&mut transfer).await.unwrap();
    let second = bank.accounts.enlist(&mut transfer).await.unwrap();
    let (take, give) = ("balance = balance - $1 WHERE id = 1", "balance = balance + $1 WHERE id = 2");
    for (session, change) in [(&first, take), (&second, give)] {
        let update = format!("UPDATE account SET {change}");
        session.connection().await.unwrap().execute(&update, &[&30]).await.unwrap();
    }
    assert_eq!(bank.server.prepared().await, [""; 0]);
    assert_eq!(transfer.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(bank.server.balances("bank").await, ["70", "130"]);
    assert_eq!(bank.server.prepared().await, [""; 0]);
    for branch in bank.node.committed_branches() {
        assert_eq!(branch.vote(), v1::Vote::Prepared);
        let evidence = String::from_utf8(branch.payload.to_vec()).unwrap();
        assert!(evidence.contains("/1+"), "expected timeline 1: {evidence}");
    }
    assert!(matches!(first.connection().await, Err(PostgresError::SessionEnded { .. })));
    drop((first, second, transfer));
    bank.assert_pool_is_clean().await;
    assert!(bank.pool.status().size <= 4);

    let given_up = bank.payment().await;
    assert_eq!(given_up.rollback("changed its mind").await.unwrap().outcome, Outcome::Aborted);
    drop(bank.payment().await);
    assert_eq!(bank.server.balances("bank").await, ["70", "130"]);
    drop(given_up);
    bank.assert_pool_is_clean().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_session_that_only_read_votes_read_only_full_tier() {
    let bank = Bank::open(PREPARES).await;
    let reading = bank.transaction_with("SELECT * FROM account").await;
    assert_eq!(reading.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(bank.node.committed_branches()[0].vote(), v1::Vote::ReadOnly);
    // A row lock needs a second phase.
    let locking = bank.transaction_with("SELECT * FROM account FOR UPDATE").await;
    _ = locking.commit().await.unwrap();
    assert_eq!(bank.node.committed_branches()[0].vote(), v1::Vote::Prepared);
    drop((reading, locking));
    bank.assert_pool_is_clean().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_branch_is_settled_after_its_backend_was_terminated() {
    let bank = Bank::open(PREPARES).await;
    // The pool's idle connections are terminated as well, and must not be used for the retry.
    let mut idle = Vec::new();
    for _ in 0..4 {
        idle.push(bank.pool.get().await.unwrap());
    }
    drop(idle);
    let transaction = bank.payment().await;
    bank.hangs_on_commit.store(true, Ordering::SeqCst);
    let interrupt = async {
        bank.wait_for_prepared(1).await;
        assert!(bank.server.terminate_backends().await >= 4);
        bank.hangs_on_commit.store(false, Ordering::SeqCst);
    };
    let (decision, ()) = join(transaction.commit(), interrupt).await;
    assert_eq!(decision.unwrap().outcome, Outcome::Committed);
    assert_eq!(bank.server.balances("bank").await, ["95", "100"], "settled when commit returns");
    assert_eq!(bank.server.prepared().await, [""; 0]);
    drop(transaction);
    bank.assert_pool_is_clean().await;
}

/// A connection that was just used is not checked before its next use.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn hung_and_dead_pooled_connections_are_skipped() {
    let bank = Bank::open(PREPARES).await;
    let pid: i32 = bank.pool.get().await.unwrap().query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    assert_eq!(bank.pool.status().size, 1, "there is no other yet");
    let signal =
        |name: &str| Command::new("sh").args(["-c", &format!("kill {name} {pid}")]).status().unwrap().success();
    assert!(signal("-STOP"));
    let hung = timeout(Duration::from_secs(20), bank.accounts.enlist(&mut bank.verdict.transaction())).await;
    assert!(signal("-CONT"));
    hung.expect("enlist waits for the hung connection").unwrap();

    bank.server.terminate_backends().await;
    assert_eq!(bank.payment().await.commit().await.unwrap().outcome, Outcome::Committed);
    bank.assert_pool_is_clean().await;
}

/// As if all connections of the pool broke at once.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_branch_is_settled_even_if_the_pool_has_no_other_connection() {
    let bank = Bank::open(PREPARES).await;
    // Take all but one.
    let _taken = [bank.pool.get().await.unwrap(), bank.pool.get().await.unwrap(), bank.pool.get().await.unwrap()];
    let transaction = bank.payment().await;
    bank.hangs_on_commit.store(true, Ordering::SeqCst);
    let interrupt = async {
        bank.wait_for_prepared(1).await;
        bank.server.terminate_backends().await;
        bank.hangs_on_commit.store(false, Ordering::SeqCst);
    };
    let (decision, ()) = join(transaction.commit(), interrupt).await;
    assert_eq!(decision.unwrap().outcome, Outcome::Committed);
    assert_eq!(bank.server.prepared().await, [""; 0], "settled when commit returns");
    assert_eq!(bank.server.balances("bank").await, ["95", "100"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn prepared_branches_survive_a_server_crash_and_are_settled() {
    let mut bank = Bank::open(PREPARES).await;
    let (committed, left) = (bank.payment().await, a_branch(1));
    leave_prepared_after(&bank.server, "UPDATE account SET balance = balance - 7 WHERE id = 2", &gid(7, left)).await;
    bank.hangs_on_commit.store(true, Ordering::SeqCst);
    let hangs_on_commit = Arc::clone(&bank.hangs_on_commit);
    let server = &mut bank.server;
    let crash = async {
        while server.prepared().await.len() < 2 {}
        server.kill();
        hangs_on_commit.store(false, Ordering::SeqCst);
        server.start_again().await;
    };
    let (decision, ()) = join(committed.commit(), crash).await;
    assert_eq!(decision.unwrap().outcome, Outcome::Committed);
    bank.wait_for_prepared(1).await;
    assert_eq!(bank.server.balances("bank").await, ["95", "100"], "the client has retried and settled it");
    // The application of the other branch is dead, so the agent finds it.
    let agent = agent(&bank.server);
    assert_eq!(agent.recover(9).await.unwrap(), [left]);
    assert_eq!(agent.commit(settle(left, "")).await.unwrap().settlement, Settlement::Done);
    assert_eq!(bank.server.balances("bank").await, ["95", "93"]);
    bank.server.kill();
    assert!(matches!(agent.recover(9).await, Err(NotAnswered::Unavailable { .. })));
    bank.server.start_again().await;
    assert_eq!(agent.recover(9).await.unwrap(), []);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_branch_that_is_not_prepared_is_settled_by_its_transaction_number() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let agent = agent(&server);
    let by_hand = server.client("bank").await;
    let here = agent.database().probe().await.unwrap();
    let brought = async |branch: BranchId, verb: &str| {
        let work = "BEGIN; UPDATE account SET balance = balance - 1; SELECT pg_current_xact_id()";
        let xid8 = texts(&by_hand, work).await[0].clone().unwrap();
        let gid = gid(7, branch);
        by_hand.batch_execute(&format!("PREPARE TRANSACTION '{gid}'")).await.unwrap();
        by_hand.batch_execute(&format!("{verb} PREPARED '{gid}'")).await.unwrap();
        format!("{xid8}@{here}")
    };
    let committed = brought(a_branch(1), "COMMIT").await;
    assert_eq!(agent.commit(settle(a_branch(1), &committed)).await.unwrap().settlement, Settlement::Done);
    let told = agent.rollback(settle(a_branch(1), &committed)).await.unwrap();
    assert_eq!(told.settlement, Settlement::HeuristicCommit);
    let aborted = brought(a_branch(2), "ROLLBACK").await;
    let told = agent.commit(settle(a_branch(2), &aborted)).await.unwrap();
    assert_eq!(told.settlement, Settlement::HeuristicRollback);
    assert_eq!(agent.rollback(settle(a_branch(2), &aborted)).await.unwrap().settlement, Settlement::Done);
    // Evidence of a running transaction, another timeline, a future number, and malformed evidence.
    let open = server.client("bank").await;
    let xid8 = texts(&open, "BEGIN; SELECT pg_current_xact_id()").await[0].clone().unwrap();
    assert!(agent.commit(settle(a_branch(3), &format!("{xid8}@{here}"))).await.is_err());
    let (elsewhere, future) = (committed.replace("/1", "/2"), format!("9000000000@{here}"));
    for evidence in ["", "4.50", &future, &elsewhere] {
        let told = agent.commit(settle(a_branch(4), evidence)).await.unwrap();
        assert_eq!(told.settlement, Settlement::HeuristicHazard, "{evidence}");
        assert_eq!(agent.rollback(settle(a_branch(4), evidence)).await.unwrap().settlement, Settlement::Done);
    }
    // A branch that was listed, and then ended by hand.
    leave_prepared(&server, &gid(7, a_branch(5))).await;
    assert_eq!(agent.recover(9).await.unwrap(), [a_branch(5)]);
    by_hand.batch_execute(&format!("ROLLBACK PREPARED '{}'", gid(7, a_branch(5)))).await.unwrap();
    let told = agent.commit(settle(a_branch(5), "")).await.unwrap();
    assert_eq!(told.settlement, Settlement::HeuristicRollback);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_number_that_is_used_again_after_a_crash_is_no_commit_by_hand() {
    // Only a commit flushes the log.
    let mut server = PostgresServer::start(&[PREPARES, &["wal_writer_delay=10s", "autovacuum=off"]].concat()).await;
    server.database("bank").await;
    let here = agent(&server).database().probe().await.unwrap();
    let write = async |client| {
        let work = "BEGIN; UPDATE account SET balance = balance - 1; \
                    SELECT concat(pg_current_xact_id(), ' ', pg_current_wal_insert_lsn() - '0/0', '-', \
                    (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8)";
        let found = texts(client, work).await[0].clone().unwrap();
        let (number, stage) = found.split_once(' ').unwrap();
        (number.to_owned(), format!("{number}@{here}+{stage}"))
    };
    let before = server.client("bank").await;
    let (_, committed) = write(&before).await;
    before.batch_execute("COMMIT").await.unwrap();
    let (number, cut_off) = write(&before).await;
    server.kill();
    server.start_again().await;
    let after = server.client("bank").await;
    let (next, later) = write(&after).await;
    after.batch_execute("COMMIT").await.unwrap();
    assert_eq!(next, number);

    let agent = agent(&server);
    let stray = Settlement::HeuristicCommit;
    for (branch, evidence, expected) in [(1, cut_off, Settlement::Done), (2, committed, stray), (3, later, stray)] {
        let told = agent.rollback(settle(a_branch(branch), &evidence)).await.unwrap();
        assert_eq!(told.settlement, expected, "{evidence}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_agent_sees_only_branches_of_its_cluster_and_database() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    server.database("shop").await;
    let own = a_branch(1);
    let looks_alike = gid(7, own).replace(":1", ":01");
    let foreign = [gid(8, own), looks_alike, "verdict:".to_owned(), "backup".to_owned()];
    for (n, gid) in foreign.iter().enumerate() {
        leave_prepared_after(&server, &format!("INSERT INTO account VALUES ({}, 1)", 20 + n), gid).await;
    }
    leave_prepared(&server, &gid(7, own)).await;
    let elsewhere = gid(7, a_branch(2));
    let shop = server.client("shop").await;
    shop.batch_execute(&format!("BEGIN; UPDATE account SET balance = 1; PREPARE TRANSACTION '{elsewhere}'"))
        .await
        .unwrap();

    let agent = agent(&server);
    assert_eq!(agent.recover(9).await.unwrap(), [own]);
    // The scan may fail because its connection was terminated; a later one is complete.
    server.terminate_backends().await;
    for _ in 0..3 {
        if let Ok(found) = agent.recover(9).await {
            assert_eq!(found, [own]);
        }
    }
    assert_eq!(agent.recover(9).await.unwrap(), [own]);
    let told = agent.commit(settle(a_branch(2), "")).await.unwrap_err();
    assert!(with_causes(&told).contains("the database that it was prepared in"), "{told}");
    assert_eq!(agent.rollback(settle(own, "")).await.unwrap().settlement, Settlement::Done);
    let mut left: Vec<_> = foreign.into_iter().chain([elsewhere]).collect();
    let mut held = server.prepared().await;
    left.sort();
    held.sort();
    assert_eq!(held, left);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn an_agent_without_the_privilege_to_end_a_branch_names_the_remedy() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    server.superuser("postgres").await.batch_execute("CREATE ROLE stranger LOGIN").await.unwrap();
    leave_prepared(&server, &gid(7, a_branch(1))).await;
    let database = Database::at(accounts(), &server.dsn("stranger", "bank"), 1).unwrap();
    let agent = Agent::new(Arc::new(database), Some(OWN));
    assert_eq!(agent.recover(9).await.unwrap(), [a_branch(1)], "the agent sees the branch");
    let told = agent.commit(settle(a_branch(1), "")).await.unwrap_err();
    let told = with_causes(&told);
    assert!(told.contains("only the role that prepared it, or a superuser, may end it"), "{told}");
    assert_eq!(server.prepared().await.len(), 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn concurrent_and_late_outcomes_get_the_same_answer() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let agent = agent(&server);
    let branch = a_branch(1);
    let gid = gid(7, branch);
    leave_prepared(&server, &gid).await;
    assert_eq!(agent.recover(9).await.unwrap(), [branch]);
    let twins = (0..8).map(|_| agent.commit(settle(branch, "")));
    for told in join_all(twins).await {
        // A call that runs at the same time as another may fail and be repeated.
        assert!(told.is_err() || told.is_ok_and(|told| told.settlement == Settlement::Done));
    }
    assert_eq!(agent.commit(settle(branch, "")).await.unwrap().settlement, Settlement::Done);
    assert_eq!(server.balances("bank").await, ["95", "100"]);
    // A rollback that arrives first leaves no tombstone. If the branch is prepared later, the next sweep finds it.
    let late = a_branch(2);
    assert_eq!(agent.rollback(settle(late, "")).await.unwrap().settlement, Settlement::Done);
    leave_prepared(&server, &self::gid(7, late)).await;
    assert_eq!(agent.recover(9).await.unwrap(), [late]);
}

/// As after the promotion of a standby, or a restore.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn on_a_new_timeline_old_transaction_numbers_prove_nothing() {
    let mut server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let agent = agent(&server);
    let (first, second) = (a_branch(1), a_branch(2));
    leave_prepared(&server, &gid(7, first)).await;
    leave_prepared_after(&server, "UPDATE account SET balance = 7 WHERE id = 2", &gid(7, second)).await;
    assert_eq!(agent.recover(9).await.unwrap(), [first, second]);
    assert!(agent.allows_presumed_abort());
    let ended = format!("COMMIT PREPARED '{}'", gid(7, second));
    server.client("bank").await.batch_execute(&ended).await.unwrap();

    server.kill();
    server.recover_to_a_new_timeline();
    server.start_again().await;
    assert_eq!(agent.recover(9).await.unwrap(), [first]);
    assert!(!agent.allows_presumed_abort());
    // It was committed, but the number is of the old timeline.
    assert_eq!(agent.commit(settle(second, "")).await.unwrap().settlement, Settlement::HeuristicHazard);
    assert_eq!(agent.commit(settle(first, "")).await.unwrap().settlement, Settlement::Done);

    // An application prepares and settles as usual, but dies before it reports this.
    let bank = Bank::at(server).await;
    let transaction = bank.payment().await;
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    let evidence = String::from_utf8(bank.node.committed_branches()[0].payload.to_vec()).unwrap();
    let healthy = BranchId { xid: transaction.xid(), number: 1 };
    assert_eq!(agent.commit(settle(healthy, &evidence)).await.unwrap().settlement, Settlement::Done);
    // The same number and timeline on another system.
    let (number, _) = evidence.split_once('@').unwrap();
    let other = agent.commit(settle(healthy, &format!("{number}@7/2"))).await.unwrap();
    assert_eq!(other.settlement, Settlement::HeuristicHazard);
    let server = bank.server;

    let found = agent.database().probe().await.unwrap();
    assert_eq!(found.timeline, "2");
    let agreed = Agent::new(Arc::new(agent_database(&server)), Some(OWN)).with_expected_identity(found.to_string());
    agreed.recover(9).await.unwrap();
    assert!(agreed.allows_presumed_abort());
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_check_reports_unsafe_settings() {
    let server = PostgresServer::start(&["max_prepared_transactions=3", "synchronous_commit=off"]).await;
    server.database("bank").await;
    server.superuser("postgres").await.batch_execute("CREATE ROLE other LOGIN IN ROLE app").await.unwrap();
    leave_prepared(&server, &gid(7, a_branch(1))).await;
    let graded = async |role: &str, severity: Severity| {
        let database = Database::at(accounts(), &server.dsn(role, "bank"), 1).unwrap();
        let mut found = database.check().await.unwrap();
        found.retain(|finding| finding.severity == severity);
        assert!(found.iter().all(|finding| severity == Severity::Fine || !finding.advice.is_empty()));
        found.into_iter().map(|finding| finding.setting).collect::<Vec<_>>()
    };
    assert_eq!(graded(APP, Severity::Error).await, ["synchronous_commit"]);
    assert_eq!(graded("other", Severity::Error).await, ["synchronous_commit"]);
    assert_eq!(graded(APP, Severity::Warning).await, ["max_prepared_transactions", "lock_timeout"]);
    assert_eq!(graded("other", Severity::Warning).await, ["max_prepared_transactions", "role", "lock_timeout"]);
    server.superuser("postgres").await.batch_execute("ALTER ROLE app SET lock_timeout = '5s'").await.unwrap();
    assert_eq!(graded(APP, Severity::Warning).await, ["max_prepared_transactions"]);
    let right = "REVOKE EXECUTE ON FUNCTION pg_control_system() FROM public";
    server.superuser("bank").await.batch_execute(right).await.unwrap();
    assert_eq!(graded(APP, Severity::Error).await, ["identity", "synchronous_commit"]);
    let blind = agent(&server);
    let told = with_causes(&blind.recover(9).await.unwrap_err());
    assert!(told.contains("permission denied for function pg_control_system"), "{told}");
}
