//! Branches on a MariaDB server whose application has died or hangs, or that were ended by hand.

#![cfg(feature = "mysql")]

use std::{sync::Arc, time::Duration};

use mysql_async::{Opts, OptsBuilder, Pool, prelude::Queryable};
use tokio::time::{Instant, sleep, timeout};
use verdict_client::{BranchId, ClusterId, LogTime, Settlement, Verdict, Xid, with_causes};
use verdict_participant::{
    ResourceManager,
    mysql::Database,
    xa::{Agent, BranchName, Severity, XaDatabase, XaOutcome},
};
use verdict_proto::v1::{self, branch_instruction::Instruction};
use verdict_testkit::mariadb::MariaDb;

use crate::common::{
    cluster::{Answer, CLUSTER, Call, Node, options},
    mariadb_bank::*,
};

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn prepared_branches_survive_a_server_crash_and_are_settled() {
    for (outcome, balances) in [(v1::Outcome::Committed, [95, 100]), (v1::Outcome::Aborted, [100, 100])] {
        let gate = Gate::new(outcome);
        let (mut server, verdict, bank) = start_bank(&gate.node).await;
        let agent = start_agent(&verdict, &bank);
        // The commit waits while the server recovers, which takes MySQL several seconds.
        let (transaction, session) = paid(&verdict.with_deadline(Duration::from_secs(60)), &bank).await;
        let committing = commit(transaction);
        gate.commit_votes().await;
        server.kill();
        server.restart().await;
        assert_eq!(server.prepared().await, 1);
        gate.open();
        _ = committing.await.unwrap().unwrap();
        server.wait_for_prepared(0).await;
        assert_eq!(server.balances().await, balances);
        drop(session);
        agent.stop().await;
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn the_agent_settles_branches_of_a_dead_application() {
    for (outcome, balances) in [(v1::Outcome::Committed, [95, 100]), (v1::Outcome::Aborted, [100, 100])] {
        let gate = Gate::new(outcome);
        let (server, verdict, bank) = start_bank(&gate.node).await;
        let (transaction, session) = paid(&verdict, &bank).await;
        let committing = commit(transaction);
        gate.commit_votes().await;
        committing.abort();
        drop(committing.await.unwrap_err());
        drop(session);
        server.wait_for_prepared(1).await;
        let agent = start_agent(&verdict, &bank);
        gate.open();
        server.wait_for_prepared(0).await;
        assert_eq!(server.balances().await, balances);
        agent.stop().await;
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn the_agent_kills_a_hung_session_that_holds_a_prepared_branch() {
    let server = MariaDb::start().await;
    let gate = Gate::new(v1::Outcome::Committed);
    let (verdict, hung) = (verdict(&gate.node), Node::start(|_| Answer::Hangs));
    let bank = open(&verdict, &server).await;
    // The application waits for a node that never answers.
    let patient = verdict_client::Options {
        deadline: Duration::from_secs(60),
        attempt_timeout: Duration::from_secs(60),
        ..options(&[hung.address])
    };
    let (transaction, session) = paid(&Verdict::new(patient).unwrap(), &bank).await;
    let committing = commit(transaction);
    server.wait_for_prepared(1).await;
    let since = Instant::now();
    let agent = start_agent(&verdict, &bank);
    gate.open();
    server.wait_for_prepared(0).await;
    assert!(since.elapsed() > Duration::from_secs(1), "the agent must give the session time");
    assert_eq!(server.balances().await, [95, 100]);
    committing.abort();
    drop(session);
    agent.stop().await;
}

/// MariaDB replies OK to XA COMMIT while the session that prepared the branch disconnects, and then commits nothing.
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_branch_whose_session_disconnects_at_that_moment_is_committed() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let hung = Node::start(|_| Answer::Hangs);
    let patient = verdict_client::Options { attempt_timeout: Duration::from_secs(60), ..options(&[hung.address]) };
    let patient = Verdict::new(patient).unwrap();
    let (agent, mut root) = (bank.agent(), server.root("").await);
    drop(verdict);
    for round in 1..=10 {
        let (transaction, session) = paid(&patient, &bank).await;
        let branch = BranchId { xid: transaction.xid(), number: 1 };
        let id = session.connection().await.unwrap().id();
        let committing = commit(transaction);
        server.wait_for_prepared(1).await;
        root.query_drop(format!("KILL {id}")).await.unwrap();
        let by = Instant::now() + Duration::from_secs(20);
        while agent.commit(settle(branch, "7")).await.is_err() {
            assert!(Instant::now() < by, "the branch is not committed");
        }
        assert_eq!(server.balances().await, [100 - 5 * round, 100]);
        committing.abort();
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn an_unknown_branch_is_done_on_rollback_and_settled_by_evidence_on_commit() {
    let node = node(COMMITTED);
    let (_server, verdict, bank) = start_bank(&node).await;
    let agent = bank.agent();

    let (transaction, session) = paid(&verdict, &bank).await;
    let branch = BranchId { xid: transaction.xid(), number: 1 };
    _ = transaction.commit().await.unwrap();
    let committed = agent.commit(settle(branch, "7")).await.unwrap();
    assert_eq!(committed.settlement, Settlement::Done, "its row exists");
    let opposite = agent.rollback(settle(branch, "7")).await.unwrap();
    assert_eq!(opposite.settlement, Settlement::HeuristicCommit);
    drop((transaction, session));

    let now = LogTime::from_millis(verdict.transaction().xid().created_at().as_millis());
    let unknown = BranchId { xid: Xid::new(now, 0, 1), number: 1 };
    assert_eq!(agent.rollback(settle(unknown, "7")).await.unwrap().settlement, Settlement::Done);
    let lost = agent.commit(settle(unknown, "7")).await.unwrap();
    assert_eq!(lost.settlement, Settlement::HeuristicRollback, "it would have left a row: {:?}", lost.reason);

    let of_last_week = LogTime::from_millis(now.as_millis() - 7 * 86_400_000);
    let old = BranchId { xid: Xid::new(of_last_week, 0, 1), number: 1 };
    let swept = agent.commit(settle(old, "7")).await.unwrap();
    assert_eq!(swept.settlement, Settlement::HeuristicHazard, "its row may have been swept: {:?}", swept.reason);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_branch_that_an_operator_rolled_back_is_reported() {
    let gate = Gate::new(v1::Outcome::Committed);
    let (server, verdict, bank) = start_bank(&gate.node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    let id = session.connection().await.unwrap().id();
    let committing = commit(transaction);
    gate.commit_votes().await;
    let mut root = server.root("").await;
    root.query_drop(format!("KILL {id}")).await.unwrap();
    let names: Vec<(u64, usize, usize, String)> = root.query("XA RECOVER FORMAT='SQL'").await.unwrap();
    // While the session disconnects, MariaDB replies OK and rolls nothing back.
    server.wait_for_disconnect(id).await;
    root.query_drop(format!("XA ROLLBACK {}", names[0].3)).await.unwrap();
    gate.open();
    let error = committing.await.unwrap().unwrap_err();
    assert!(error.is_heuristic() && error.to_string().contains("is COMMITTED"), "{error}");
    assert_eq!(reported_settlements(&gate.node).await, [(1, v1::Settlement::HeuristicRollback)]);
    assert_eq!(server.balances().await, [100, 100]);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_failed_scan_loses_no_branches() {
    let gate = Gate::new(v1::Outcome::Committed);
    let (mut server, verdict, bank) = start_bank(&gate.node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    let branch = BranchId { xid: transaction.xid(), number: 1 };
    let committing = commit(transaction);
    gate.commit_votes().await;
    committing.abort();
    drop(session);
    let agent = bank.agent();
    assert_eq!(agent.recover(10).await.unwrap(), [branch]);
    server.kill();
    agent.recover(10).await.unwrap_err();
    agent.commit(settle(branch, "7")).await.unwrap_err();
    server.restart().await;
    assert_eq!(agent.recover(10).await.unwrap(), [branch]);
    assert_eq!(agent.commit(settle(branch, "7")).await.unwrap().settlement, Settlement::Done);
    assert_eq!(agent.commit(settle(branch, "7")).await.unwrap().settlement, Settlement::Done, "again");
    assert_eq!(agent.recover(10).await.unwrap(), []);
    assert_eq!(server.balances().await, [95, 100]);
}

/// The numbers of sessions begin anew when the server restarts.
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_session_with_the_number_of_a_lost_one_does_not_delay_the_agent_and_is_not_killed() {
    let gate = Gate::new(v1::Outcome::Committed);
    let (mut server, verdict, bank) = start_bank(&gate.node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    let (branch, lost) = (BranchId { xid: transaction.xid(), number: 1 }, session.connection().await.unwrap().id());
    let committing = commit(transaction);
    gate.commit_votes().await;
    committing.abort();
    drop(session);
    server.kill();
    // The server knows the time of its start in whole seconds only.
    sleep(Duration::from_secs(1)).await;
    server.restart().await;
    let mut other = server.root("bank").await;
    while other.id() < lost {
        other = server.root("bank").await;
    }
    assert_eq!(other.id(), lost);
    assert_eq!(bank.agent().commit(settle(branch, "7")).await.unwrap().settlement, Settlement::Done);
    assert_eq!(other.query_first("SELECT 1").await.unwrap(), Some(1));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn the_agent_does_not_touch_foreign_branches() {
    let node = Node::answering(|_, call| match call {
        Call::Inquire(_) => order(Instruction::Rollback),
        _ => COMMITTED,
    });
    let (server, verdict, bank) = start_bank(&node).await;
    let mine = "07070707070707070707070707070707";
    let (xid, format) = ("018BCFE568007000800000000000002A", 1_448_232_020);
    let bank_1 = "0000000162616E6B";
    let others = [
        "'somebody'".to_owned(),
        format!("X'{mine}018BCFE568007000800000000000002B',X'{bank_1}',1"),
        format!("X'08080808080808080808080808080808{xid}',X'{bank_1}',{format}"),
        format!("X'{mine}{xid}',X'000000016F7264657273',{format}"),
        format!("X'{mine}{xid}FF',X'{bank_1}',{format}"),
        format!("X'{mine}00112233445566778899AABBCCDDEEFF',X'{bank_1}',{format}"),
    ];
    let own = format!("X'{mine}{xid}',X'{bank_1}',{format}");
    for name in others.iter().chain([&own]) {
        let mut session = server.root("bank").await;
        session
            .query_drop(format!("XA START {name}; INSERT INTO accounts VALUES (50 + RAND() * 100000, 1)"))
            .await
            .unwrap();
        session.query_drop(format!("XA END {name}; XA PREPARE {name}")).await.unwrap();
        session.disconnect().await.unwrap();
    }
    let agent = start_agent(&verdict, &bank);
    server.wait_for_prepared(others.len()).await;
    let asked = node.calls().into_iter().filter(|call| matches!(call, Call::Inquire(_))).count();
    assert_eq!(asked, 1, "only about its own branch");
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn old_evidence_is_deleted_without_waiting_for_prepared_branches() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    _ = transaction.commit().await.unwrap();
    drop(session);
    let mut root = server.root("bank").await;
    let row = |cluster: u8, birth: LogTime, bqual: &str, hours: u32| {
        let gtrid = [[cluster; 16], *Xid::new(birth, 0, 3).as_bytes()].concat();
        let gtrid: String = hex::encode(gtrid);
        format!("INSERT INTO verdict_branches VALUES (X'{gtrid}', '{bqual}', 1, NOW(3) - INTERVAL {hours} HOUR)")
    };
    let now = transaction.xid().created_at();
    let old = LogTime::from_millis(now.as_millis() - 7 * 3_600_000);
    let kept = [row(8, old, "another cluster", 7), row(7, now, "young", 7), row(7, old, "prepared of late", 5)];
    for insert in kept.into_iter().chain([row(7, old, "old", 7), row(7, LogTime::from_millis(5), "very old", 7)]) {
        root.query_drop(insert).await.unwrap();
    }
    let mut holder = server.root("bank").await;
    holder.query_drop("XA START 'a'").await.unwrap();
    holder.query_drop(row(7, old, "still prepared", 7)).await.unwrap();
    holder.query_drop("XA END 'a'; XA PREPARE 'a'").await.unwrap();

    let database = Database::new("bank".try_into().unwrap(), pool_of(&server, "root"));
    assert_eq!(database.sweep_evidence(ClusterId(CLUSTER)).await.unwrap(), 2);
    assert_eq!(database.sweep_evidence(ClusterId(CLUSTER)).await.unwrap(), 0);
    let left: Option<usize> = root.query_first("SELECT COUNT(*) FROM verdict_branches").await.unwrap();
    assert_eq!(left, Some(4), "three of these, and the row of the transaction");
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn an_agent_without_the_privilege_to_kill_sessions_names_it() {
    let gate = Gate::new(v1::Outcome::Committed);
    let (server, verdict, bank) = start_bank(&gate.node).await;
    let mut root = server.root("").await;
    root.query_drop("CREATE USER agent; GRANT SELECT, DELETE ON bank.verdict_branches TO agent").await.unwrap();
    let (transaction, session) = paid(&verdict, &bank).await;
    let branch = BranchId { xid: transaction.xid(), number: 1 };
    let committing = commit(transaction);
    server.wait_for_prepared(1).await;
    let agent = |user: &str| {
        let database = Database::at("bank".try_into().unwrap(), &server.url(user, "bank"), 2).unwrap();
        Agent::new(Arc::new(database), Some(ClusterId(CLUSTER)))
    };
    let powerless = agent("agent");
    assert_eq!(powerless.recover(10).await.unwrap(), [branch]);
    let until_it_may = async {
        loop {
            let error = with_causes(&powerless.commit(settle(branch, "7")).await.unwrap_err());
            if error.contains("CONNECTION ADMIN") {
                return error;
            }
            assert!(error.contains("only by the session"), "{error}");
        }
    };
    let error = timeout(Duration::from_secs(10), until_it_may).await.unwrap();
    assert!(error.contains("1095"), "{error}");
    root.query_drop("GRANT CONNECTION ADMIN ON *.* TO agent").await.unwrap();
    let settled = agent("agent").commit(settle(branch, "7")).await;
    assert_eq!(settled.unwrap().settlement, Settlement::Done);
    committing.abort();
    drop(session);
}

/// On 25 October 2026 at 01:00 UTC clocks are set back, so the hour from 02:00 to 03:00 local time repeats.
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn the_end_of_daylight_saving_time_does_not_change_the_age_of_evidence() {
    const PUT_BACK: u64 = 1_792_890_000;
    const HALF_AN_HOUR: u64 = 1_800;
    let server = MariaDb::start().await;
    for now in [PUT_BACK - HALF_AN_HOUR, PUT_BACK + HALF_AN_HOUR] {
        let options = Opts::from_url(&server.url("root", "bank")).unwrap();
        let at = OptsBuilder::from_opts(options).setup(vec![format!("SET timestamp = {now}")]);
        let database = Database::new("bank".try_into().unwrap(), Pool::new(at));
        database.probe().await.unwrap();
        // Rows are deleted after six hours.
        for (half_hours, ended) in [(11, XaOutcome::Aborted), (13, XaOutcome::Unknown)] {
            let birth = LogTime::from_millis((now - half_hours * HALF_AN_HOUR) * 1000);
            let branch = BranchId { xid: Xid::new(birth, 0, 7), number: 1 };
            let name = BranchName { cluster: ClusterId(CLUSTER), branch };
            assert_eq!(database.xa_outcome(name, b"").await.unwrap(), ended, "{half_hours} half hours before {now}");
        }
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_recreated_database_has_another_identity() {
    let mut server = MariaDb::start().await;
    let database = Database::new("bank".try_into().unwrap(), pool_of(&server, "root"));
    let agent = Agent::new(Arc::new(database.clone()), Some(ClusterId(CLUSTER)));
    agent.recover(10).await.unwrap();
    let identity = database.probe().await.unwrap();
    server.kill();
    server.restart().await;
    assert_eq!(database.probe().await.unwrap(), identity, "a restart changes nothing");
    agent.recover(10).await.unwrap();
    assert!(agent.allows_presumed_abort());

    // As restored from a dump. Creation times have a resolution of one second.
    let mut root = server.root("bank").await;
    root.query_drop("DROP TABLE verdict_branches; DO SLEEP(1.1)").await.unwrap();
    agent.recover(10).await.unwrap();
    assert!(!agent.allows_presumed_abort());
    assert_ne!(database.probe().await.unwrap(), identity);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn an_empty_database_stays_empty_until_it_is_migrated() {
    for is_agent_first in [true, false] {
        let (server, gate) = (MariaDb::start().await, Gate::new(v1::Outcome::Committed));
        let (mut root, verdict) = (server.root("bank").await, verdict(&gate.node));
        root.query_drop("CREATE DATABASE later; RENAME TABLE accounts TO later.accounts").await.unwrap();
        let bank = open(&verdict, &server).await;
        let agent = bank.agent();
        agent.recover(10).await.unwrap();
        agent.database().record_incarnation(ClusterId(CLUSTER), 2).await.unwrap();
        assert!(agent.database().check().await.unwrap().iter().all(|it| it.severity != Severity::Error));
        assert_eq!(root.query::<String, _>("SHOW TABLES").await.unwrap(), [""; 0]);

        root.query_drop("RENAME TABLE later.accounts TO accounts").await.unwrap();
        if is_agent_first {
            agent.recover(10).await.unwrap();
            root.query_drop("SELECT 1 FROM verdict_branches").await.unwrap();
        }
        gate.open();
        _ = paid(&verdict, &bank).await.0.commit().await.unwrap();
        assert_eq!(server.balances().await, [95, 100]);
        agent.recover(10).await.unwrap();
        assert!(agent.allows_presumed_abort());
        root.query_drop("DROP TABLE accounts, verdict_branches").await.unwrap();
        agent.recover(10).await.unwrap();
        assert!(!agent.allows_presumed_abort());
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn the_check_reports_unsafe_settings() {
    let server = MariaDb::start_with(&["innodb-flush-log-at-trx-commit=2", "log-bin", "sync-binlog=0"]).await;
    let mut root = server.root("bank").await;
    root.query_drop("CREATE USER reader; GRANT SELECT ON bank.accounts TO reader").await.unwrap();
    let check = async |user| {
        let database = Database::new("bank".try_into().unwrap(), pool_of(&server, user));
        let findings = database.check().await.unwrap();
        let of = |severity| {
            let graded = findings.iter().filter(|finding| finding.severity == severity);
            graded.map(|finding| format!("{} {}", finding.setting, finding.value)).collect::<Vec<_>>()
        };
        [of(Severity::Fine), of(Severity::Warning), of(Severity::Error)]
    };
    let [fine, warnings, errors] = check("root").await;
    assert_eq!(errors, ["innodb_flush_log_at_trx_commit 2", "sync_binlog 0"]);
    assert_eq!(warnings, ["innodb_lock_wait_timeout 50"]);
    let version: String = root.query_first("SELECT VERSION()").await.unwrap().unwrap();
    assert_eq!(fine[0], format!("version {version}"));
    let isolation = if version.starts_with("10.") { "tx_isolation" } else { "transaction_isolation" };
    for line in [&format!("{isolation} REPEATABLE-READ"), "XA RECOVER can be used", "verdict_branches can be used"] {
        assert!(fine.contains(&line.to_owned()), "{line}: {fine:?}");
    }
    root.query_drop("DROP TABLE verdict_branches").await.unwrap();
    let [_, _, errors] = check("reader").await;
    assert_eq!(errors[2], "verdict_branches refused");
}
