//! What the evidence of a former primary shows on a promoted standby.
#![cfg(feature = "postgres")]

use verdict_client::{BranchId, ClusterId, LogTime, Xid};
use verdict_participant::{
    postgres::Database,
    xa::{BranchName, Severity, XaDatabase as _, XaOutcome},
};
use verdict_testkit::postgres::{PostgresServer, texts};

/// Commits a transaction, and returns its number.
async fn commit(server: &PostgresServer) -> String {
    let update = "UPDATE account SET balance = balance + 1 WHERE id = 1 RETURNING pg_current_xact_id()";
    texts(&server.client("bank").await, update).await.remove(0).unwrap()
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_replicated_commit_is_known_and_a_lost_one_whose_number_was_reused_is_not() {
    for has_times in [false, true] {
        let mut primary = PostgresServer::start(&[&format!("track_commit_timestamp={has_times}")]).await;
        let standby = primary.start_standby().await;
        primary.database("bank").await;
        let dsn = format!("host=127.0.0.1,127.0.0.1 port={},{} user=app dbname=bank", primary.port, standby.port);
        let database = Database::at("bank".try_into().unwrap(), &dsn, 1).unwrap();
        let findings = database.check().await.unwrap();
        let warns = |name| findings.iter().any(|it| it.setting == name && it.severity == Severity::Warning);
        assert!(warns("synchronous_standby_names"));

        let seen = commit(&primary).await;
        let identity = database.probe().await.unwrap();
        let last = commit(&primary).await;
        standby.wait_for_row(&format!("SELECT 1 WHERE pg_xact_status('{last}') = 'committed'")).await;
        standby.promote().await;
        let lost = commit(&primary).await;
        database.probe().await.unwrap();
        primary.kill();
        while commit(&standby).await.parse::<u64>().unwrap() < lost.parse().unwrap() {}
        while !database.probe().await.is_ok_and(|found| found != identity) {}

        let branch = BranchId { xid: Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9), number: 1 };
        let name = BranchName { cluster: ClusterId([0; 16]), branch };
        for (number, is_known) in [(seen, true), (last, has_times), (lost, false)] {
            let outcome = database.xa_outcome(name, format!("{number}@{identity}").as_bytes()).await.unwrap();
            assert_eq!(
                outcome,
                if is_known { XaOutcome::Committed } else { XaOutcome::Unknown },
                "{number} {has_times}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn commits_that_do_not_wait_for_a_standby_are_a_warning() {
    let primary = PostgresServer::start(&[]).await;
    let severity = async |value: &str| {
        let dsn = format!("{} options='-c synchronous_commit={value}'", primary.dsn("app", "postgres"));
        let findings = Database::at("bank".try_into().unwrap(), &dsn, 1).unwrap().check().await.unwrap();
        findings.iter().find(|it| it.setting == "synchronous_commit").unwrap().severity
    };
    assert_eq!(severity("local").await, Severity::Fine);
    let _standby = primary.start_standby().await;
    primary.replicate_synchronously().await;
    assert_eq!([severity("local").await, severity("on").await], [Severity::Warning, Severity::Fine]);
}
