//! Transactions that wait for each other's rows, with the default settings of nodes and databases.

mod applications;
mod bank;

use std::{
    fs,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    sync::Barrier,
    time::{Instant, timeout},
};
use verdict_client::{AtomicError, Outcome, Reason, ReasonCode, Retries, Verdict};
use verdict_participant::mysql::mysql_async::prelude::Queryable as _;
use verdict_testkit::{
    database_server::Product,
    mariadb::MariaDb,
    postgres::{APP, PostgresServer, texts},
};

use self::bank::{Bank, Session};
use crate::support::{Cluster, MAX_WAIT, STEADY_LEADER, database_tables, http, name, stdout};

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    timeout(MAX_WAIT, work).await.expect("a statement still waits")
}

fn reason_of(result: Result<(), AtomicError>) -> Reason {
    match result {
        Err(AtomicError::Aborted { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

/// Each transaction locks its own database, and then the next one.
async fn a_cycle_has_one_victim(verdict: &Verdict, banks: &[(&str, &Bank)], ignores_errors: bool) {
    let (barrier, began) = (&Barrier::new(banks.len()), Instant::now());
    let transfers = (0..banks.len()).map(|at| async move {
        let transaction = verdict.transaction();
        let xid = transaction.xid();
        let transfer = transaction.run(async |tx| {
            banks[at].1.add(tx, -1).await?;
            barrier.wait().await;
            let credited = banks[(at + 1) % banks.len()].1.add(tx, 1).await;
            if ignores_errors { Ok(()) } else { credited }
        });
        (xid, transfer.await)
    });
    let mut results = in_time(join_all(transfers)).await;
    results.sort_by_key(|(xid, _)| *xid);
    let reason = reason_of(results.pop().unwrap().1);
    println!("{:?}: {}", began.elapsed(), reason.text);
    assert!(reason.retryable && reason.source_code == "DEADLOCK", "{reason:?}");
    assert!(banks.iter().all(|(name, _)| reason.text.contains(&format!("in {name} "))), "{reason:?}");
    assert!(
        results.iter().all(|(xid, result)| result.is_ok() && reason.text.contains(&xid.to_string())),
        "{results:?}"
    );
}

async fn a_wait_for_the_own_branch_fails(verdict: &Verdict, bank: &Bank) {
    let attempts = AtomicU32::new(0);
    let twice = verdict.retrying(async |tx| {
        attempts.fetch_add(1, Relaxed);
        bank.add(tx, -1).await?;
        bank.add(tx, 1).await
    });
    assert!(reason_of(in_time(twice).await).text.contains("for its own other branch"));
    assert_eq!(attempts.into_inner(), 1);
}

async fn a_timeout_frees_the_locks_of_an_idle_application(verdict: &Verdict, bank: &Bank) {
    let (mut idle, began) = (verdict.begin(Duration::from_secs(1)).await.unwrap(), Instant::now());
    bank.add(&mut idle, 7).await.unwrap();
    in_time(verdict.atomic(async |tx| bank.add(tx, 0).await)).await.unwrap();
    println!("{:?}: free after a timeout of 1 s", began.elapsed());
    assert_eq!(idle.commit().await.unwrap().reason.unwrap().code, ReasonCode::Timeout);
}

async fn a_long_wait_is_shown_and_lasts_until_a_cancel(cluster: &Cluster, verdict: &Verdict, bank: &Bank, code: &str) {
    let (mut holder, waiter) = (verdict.transaction(), verdict.transaction());
    let xids = [holder.xid(), waiter.xid()].map(|xid| xid.to_string());
    bank.add(&mut holder, 7).await.unwrap();
    let own_bank = bank.clone();
    let waiting = tokio::spawn(waiter.run(async move |tx| own_bank.add(tx, 0).await));

    let attempts = AtomicU32::new(0);
    let impatient = verdict.retrying_with(Retries::default().attempts(2), async |tx| {
        attempts.fetch_add(1, Relaxed);
        bank.enlist(tx).await?.run("SELECT * FROM account WHERE id = 1 FOR UPDATE NOWAIT").await
    });
    let reason = reason_of(impatient.await);
    assert!(reason.retryable && reason.source_code.starts_with(code) && attempts.into_inner() == 2, "{reason:?}");
    let limited = verdict.begin(Duration::from_secs(1)).await.unwrap().run(async |tx| bank.add(tx, 7).await);
    assert_eq!(reason_of(in_time(limited).await).code, ReasonCode::Timeout);

    let has_both = |text: String| text.lines().any(|line| xids.iter().all(|xid| line.contains(xid)));
    cluster.wait_for("the command shows the wait", |it| has_both(stdout(&it.run(2, &["tx", "waits"])))).await;
    cluster.wait_for("the console shows it", |it| has_both(http(&it.http[&1], "GET /", &[], "").body)).await;
    let abandoned = verdict.transaction();
    let abandoned_xid = abandoned.xid().to_string();
    let is_listed = |it: &Cluster| stdout(&it.run(2, &["tx", "waits"])).contains(&abandoned_xid);
    tokio::select! {
        result = abandoned.run(async |tx| bank.add(tx, 7).await) => panic!("{result:?}"),
        () = cluster.wait_for("a further statement waits", is_listed) => {}
    }
    cluster.wait_for("the statement of the dropped future has ended", |it| !is_listed(it)).await;
    assert!(!waiting.is_finished());
    assert!(cluster.run(1, &["tx", "cancel", &xids[0]]).status.success());
    in_time(waiting).await.unwrap().unwrap();
    assert_eq!(holder.commit().await.unwrap().outcome, Outcome::Aborted);
}

/// In tasks, as in a web server: the futures must be `Send`.
async fn opposite_transfers_commit(verdict: &Verdict, one: &Bank, other: &Bank) {
    let clients = [(one, other), (other, one), (one, other), (other, one)].map(|(from, to)| {
        let (verdict, from, to) = (verdict.clone(), from.clone(), to.clone());
        tokio::spawn(async move {
            for _ in 0..3 {
                let transfer = verdict.retrying_with(Retries::default().attempts(100), async |tx| {
                    from.add(tx, -1).await?;
                    to.add(tx, 1).await
                });
                transfer.await.unwrap();
            }
        })
    });
    timeout(MAX_WAIT * 3, join_all(clients)).await.unwrap().into_iter().for_each(Result::unwrap);
}

async fn check_all_cases(cluster: &Cluster, verdict: &Verdict, banks: &[(&str, &Bank)], conflict: &str) {
    a_cycle_has_one_victim(verdict, &banks[..2], false).await;
    a_cycle_has_one_victim(verdict, banks, true).await;
    a_wait_for_the_own_branch_fails(verdict, banks[0].1).await;
    a_timeout_frees_the_locks_of_an_idle_application(verdict, banks[0].1).await;
    a_long_wait_is_shown_and_lasts_until_a_cancel(cluster, verdict, banks[0].1, conflict).await;
    opposite_transfers_commit(verdict, banks[0].1, banks[1].1).await;
    let metrics: String = cluster.http.values().map(|node| http(node, "GET /metrics", &[], "").body).collect();
    let counts = metrics.lines().filter_map(|line| line.strip_prefix("verdict_deadlocks_total ")?.parse::<u32>().ok());
    assert!(counts.sum::<u32>() >= 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn in_postgresql_also_behind_pgbouncer() {
    let (server, names) = (PostgresServer::start(&["max_prepared_transactions=60"]).await, ["bank", "shop", "fund"]);
    for name in names {
        server.database(name).await;
    }
    let tables = database_tables(&names.map(|name| (name, "postgres", server.dsn_file(name))), "");
    let cluster = Cluster::start_with_config(&(tables + STEADY_LEADER)).await;
    let (verdict, (_pgbouncer, pooled)) = (cluster.client(), server.start_pgbouncer("bank").await);
    let bank = Bank::open(&verdict, "bank", &pooled).await;
    let shop = Bank::open(&verdict, "shop", &(server.dsn(APP, "shop") + r" application_name=o\'neil")).await;
    let fund = Bank::open(&verdict, "fund", &server.dsn(APP, "fund")).await;
    check_all_cases(&cluster, &verdict, &[("bank", &bank), ("shop", &shop), ("fund", &fund)], "55P03").await;
    let balances = join_all(names.map(|name| server.balances(name))).await;
    assert_eq!(balances.iter().map(|it| it[0].parse::<i32>().unwrap()).sum::<i32>(), 300);

    for (verdict, length) in [(verdict.clone(), 33), (verdict.without_branch_names(), 6)] {
        let read = verdict.atomic(async |tx| {
            let Session::Postgres(session) = shop.enlist(tx).await? else { unreachable!() };
            let connection = session.connection().await?;
            connection.batch_execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").await?;
            Ok(texts(&connection, "SHOW application_name").await.remove(0).unwrap())
        });
        let name = read.await.unwrap();
        assert!(name.starts_with("o'neil") && name.len() == length, "{name}");
    }
}

/// Both databases are on one server, and share its views. The agent gets its privileges from what `doctor` prints.
async fn in_innodb(product: Product, conflict: &str) {
    let (is_mysql, folder) = (product == Product::Mysql, tempfile::tempdir().unwrap());
    let mut server = MariaDb::start_as(product, &[], |_| {}).await;
    let mut root = server.root("").await;
    let set_up = "CREATE DATABASE shop; CREATE TABLE shop.accounts LIKE bank.accounts; INSERT INTO shop.accounts VALUES (1, 100); \
        CREATE USER USERS; GRANT ALL ON bank.* TO USERS; GRANT ALL ON shop.* TO USERS";
    root.query_drop(set_up.replace("USERS", "app@'127.0.0.1', agent@'127.0.0.1'")).await.unwrap();
    if is_mysql {
        root.query_drop("GRANT XA_RECOVER_ADMIN ON *.* TO agent@'127.0.0.1'").await.unwrap();
    }
    let databases = ["bank", "shop"].map(|name| {
        fs::write(folder.path().join(name), server.url("agent", name)).unwrap();
        (name, "mariadb", folder.path().join(name))
    });
    let cluster = Cluster::start_with_config(&(database_tables(&databases, "") + STEADY_LEADER)).await;
    let verdict = cluster.client();
    let bank = Bank::open(&verdict, "bank", &server.url("app", "bank")).await;
    let shop = Bank::open(&verdict, "shop", &server.url("app", "shop")).await;
    verdict.atomic(async |tx| bank.add(tx, 0).await).await.unwrap();

    let doctor = || stdout(&cluster.run(1, &["doctor"]));
    let mut follow_doctor = async |grant: &str| {
        cluster.wait_for(grant, |_| doctor().contains(grant)).await;
        let report = doctor();
        root.query_drop(report[report.find(grant).unwrap()..].split(" (").next().unwrap()).await.unwrap();
    };
    follow_doctor("GRANT PROCESS").await;
    cluster.wait_for("the privileges count", |_| !doctor().contains("GRANT")).await;
    tokio::join!(a_wait_for_the_own_branch_fails(&verdict, &bank), follow_doctor("GRANT CONNECTION"));

    check_all_cases(&cluster, &verdict, &[("bank", &bank), ("shop", &shop)], conflict).await;
    let total = "SELECT one.balance + other.balance FROM bank.accounts one JOIN shop.accounts other USING (id)";
    assert_eq!(root.query_first(total).await.unwrap(), Some(200));
    if is_mysql {
        server.restart_with(&["performance-schema=OFF"]).await;
        cluster.wait_for("doctor names the setting", |_| doctor().contains("performance_schema = ON")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn in_mariadb() {
    in_innodb(Product::Mariadb, "1205").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MySQL"]
async fn in_mysql() {
    in_innodb(Product::Mysql, "3572").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closure_commits_or_rolls_back_and_is_not_repeated_after_its_error_or_an_unknown_outcome() {
    let mut cluster = Cluster::start().await;
    let (verdict, attempts) = (cluster.client(), AtomicU32::new(0));
    let branch = verdict.atomic(async |tx| Ok(tx.add(name("seats"), "1".into())?)).await.unwrap();
    cluster.wait_until_confirmed(&[("seats", branch)]).await;

    let panicking = verdict.transaction();
    let xid = panicking.xid();
    assert!(tokio::spawn(panicking.run::<()>(async |_| panic!("a bug"))).await.unwrap_err().is_panic());
    assert_eq!(verdict.get(xid).await.unwrap().decision.unwrap().outcome, Outcome::Aborted);

    let failed =
        verdict.retrying::<()>(async |_| Err(format!("attempt {}", attempts.fetch_add(1, Relaxed)).into())).await;
    assert!(matches!(&failed, Err(AtomicError::Work(error)) if error.to_string() == "attempt 0"), "{failed:?}");
    assert!(matches!(
        verdict.retrying_with(Retries::default().attempts(0), async |_| Ok(())).await,
        Err(AtomicError::Begin(_))
    ));

    cluster.kill_nodes();
    let impatient = verdict.with_deadline(Duration::from_millis(100));
    let unknown = impatient.retrying(async |tx| {
        attempts.fetch_add(1, Relaxed);
        Ok(tx.add(name("seats"), "2".into())?)
    });
    assert!(matches!(unknown.await, Err(AtomicError::Commit { .. })));
    assert_eq!(attempts.into_inner(), 2);
}
