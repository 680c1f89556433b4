//! The ways to connect to MariaDB and MySQL: TLS, logins, several hosts.
#![cfg(feature = "mysql")]

use std::{collections::BTreeSet, fs, net::TcpListener, time::Duration};

use mysql_async::prelude::Queryable as _;
use verdict_client::{BranchId, ClusterId, LogTime, Outcome, Xid, with_causes};
use verdict_participant::{
    mysql::{Connector, Database, SCHEMA, Secret, pool, pool_with},
    xa::{BranchName, Finished, XaDatabase as _, failovers::Succession},
};
use verdict_testkit::{
    database_server::{DatabaseServer, Product, new_certificates},
    mariadb::MariaDb,
};

/// The version of TLS, or the error.
async fn connect(url: String) -> String {
    match Connector::new(url).unwrap().connect().await {
        Ok(mut session) => {
            session.query_first::<(String, String), _>("SHOW STATUS LIKE 'Ssl_version'").await.unwrap().unwrap().1
        }
        Err(error) => with_causes(&error),
    }
}

#[tokio::test]
#[ignore = "needs MariaDB and MySQL"]
async fn each_tls_mode_checks_what_it_does_in_the_mysql_client() {
    for dbms in [Product::Mariadb, Product::Mysql] {
        let server = MariaDb::start_as(dbms, &[], DatabaseServer::require_tls).await;
        let (port, ca, other) = (server.port, server.file("ca.pem"), server.file("other.pem"));
        fs::write(&other, &new_certificates().unwrap()[0].1).unwrap();
        for (host, mode, ca, expected) in [
            ("127.0.0.1", "DISABLED", "", "Server error"),
            ("127.0.0.1", "", "", "TLSv1"),
            ("localhost", "REQUIRED", "", "TLSv1"),
            ("127.0.0.1", "", &other, "invalid peer certificate"),
            ("localhost", "VERIFY_CA", &ca, "TLSv1"),
            ("localhost", "VERIFY_CA", &other, "invalid peer certificate"),
            ("127.0.0.1", "VERIFY_IDENTITY", &ca, "TLSv1"),
            ("localhost", "VERIFY_IDENTITY", &ca, "not valid for name"),
            ("127.0.0.1", "VERIFY_IDENTITY", "", "invalid peer certificate"),
        ] {
            let result = connect(format!("mysql://root@{host}:{port}/bank?ssl-mode={mode}&ssl-ca={ca}")).await;
            assert!(result.contains(expected), "{dbms} {host} {mode} {ca}: {result}");
        }

        let mut root = server.root("bank").await;
        root.query_drop(SCHEMA).await.unwrap();
        root.query_drop("CREATE USER app@localhost IDENTIFIED BY 'hunter1' REQUIRE X509").await.unwrap();
        root.query_drop("GRANT SELECT ON bank.* TO app@localhost").await.unwrap();
        assert!(connect(server.url("app:hunter1", "bank")).await.contains("Access denied"));
        let [file, certificate, key] = ["url", "client.pem", "client.key"].map(|name| server.file(name));
        let write =
            |login| fs::write(&file, format!("{}&ssl-cert={certificate}&ssl-key={key}", server.url(login, "bank")));
        write("app:hunter1").unwrap();
        let pool = pool_with(Connector::new(Secret::File(file.clone().into())).unwrap(), 2).unwrap();
        let _in_use = pool.get_conn().await.unwrap();
        root.query_drop("ALTER USER app@localhost IDENTIFIED BY 'hunter2'").await.unwrap();
        let shown = format!("{:?} {pool:?}", pool.get_conn().await.unwrap_err());
        assert!(shown.contains("Access denied") && !shown.contains("hunter"), "{shown}");
        write("app:hunter2").unwrap();
        let database = Database::with_pool("bank".try_into().unwrap(), pool);
        let lacks_delete = async || database.check().await.unwrap().iter().any(|it| it.setting == "DELETE");
        assert!(lacks_delete().await);
        root.query_drop("GRANT DELETE ON bank.verdict_branches TO app@localhost").await.unwrap();
        assert!(!lacks_delete().await);
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_pool_reuses_connections_and_finds_the_server_that_takes_writes() {
    let first = MariaDb::start_as(Product::Mariadb, &["log-bin", "skip-ssl"], |_| {}).await;
    let second = MariaDb::start_as(Product::Mariadb, &["server-id=2"], |_| {}).await;
    let (pool, mut sessions) = (pool(&first.url("root", "bank"), 1).unwrap(), BTreeSet::new());
    for _ in 0..3 {
        let session = pool.get_conn().await.unwrap();
        assert!(!session.opts().prefer_socket());
        sessions.insert(session.id());
        drop(session);
        // A connection is handed on directly if another caller waits.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(sessions.len(), 1);
    assert!(connect(first.url("root", "bank") + "?ssl-mode=REQUIRED").await.contains("SSL"));

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = format!("{},127.0.0.1:{},127.0.0.1:{}", silent.local_addr().unwrap(), first.port, second.port);
    let database = Database::at("bank".try_into().unwrap(), &format!("mariadb://root@{hosts}/bank"), 2).unwrap();
    let before = database.probe().await.unwrap();

    let warns = async || database.check().await.unwrap().iter().any(|it| it.setting == "replication");
    assert!(!warns().await);
    let follow =
        format!("CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {}, MASTER_USER = 'root'", first.port);
    second.root("").await.query_drop(follow + ", MASTER_SSL = 0; START SLAVE IO_THREAD").await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), async { while !warns().await {} }).await.unwrap();

    first.root("").await.query_drop("SET GLOBAL read_only = ON").await.unwrap();
    // Fails unless the pool has noticed it first.
    drop(database.probe().await);
    assert_ne!(database.probe().await.unwrap().system, before.system);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_busy_pool_follows_a_switchover() {
    let (first, second) = tokio::join!(MariaDb::start(), MariaDb::start());
    let url = format!("mysql://root@127.0.0.1:{},127.0.0.1:{}/bank", first.port, second.port);
    let pool = pool_with(Connector::new(url).unwrap(), 2).unwrap();
    let port = async || pool.get_conn().await.unwrap().query_first("SELECT @@port").await.unwrap();
    for (old, new) in [(&first, &second), (&second, &first)] {
        assert_eq!(port().await, Some(old.port));
        new.root("").await.query_drop("SET GLOBAL read_only = OFF").await.unwrap();
        old.root("").await.query_drop("SET GLOBAL read_only = ON").await.unwrap();
        let follows = async { while port().await != Some(new.port) {} };
        tokio::time::timeout(Duration::from_secs(30), follows).await.expect("the pool leaves the read-only server");
    }
}

#[tokio::test]
#[ignore = "needs MySQL"]
async fn on_mysql_a_hung_session_is_killed_only_if_it_holds_its_branch() {
    let server = MariaDb::start_as(Product::Mysql, &[], |_| {}).await;
    // The certificate that MySQL generates for itself names no host.
    let url = format!("{}?ssl-ca={}", server.url("root", "bank"), server.file("data/ca.pem"));
    let database = Database::at("bank".try_into().unwrap(), &url, 2).unwrap();
    database.probe().await.unwrap();
    for (number, detaches) in [(1, true), (2, false)] {
        server.root("").await.query_drop(format!("SET GLOBAL xa_detach_on_prepare = {detaches}")).await.unwrap();
        let xid = Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9);
        let name = BranchName { cluster: ClusterId([0; 16]), branch: BranchId { xid, number } };
        let key = format!("X'{:032}{}', X'{number:08x}{}'", 0, hex::encode(xid.as_bytes()), hex::encode("bank"));
        let (xa, mut hung) = (format!("{key}, 1448232020"), server.root("bank").await);
        let row = format!("INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ({key}, CONNECTION_ID())");
        hung.query_drop(format!("XA START {xa}; {row}; XA END {xa}; XA PREPARE {xa}")).await.unwrap();
        let finish = async {
            loop {
                match database.finish(name, Outcome::Committed, &[]).await {
                    Ok(Finished::Done) => break,
                    Ok(finished) => assert_eq!(finished, Finished::HeldBySession),
                    // The server may list XA PREPARE as running for a moment after its reply.
                    Err(error) => assert!(error.to_string().contains("a session is preparing or ending it"), "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), finish).await.unwrap();
        assert_eq!((server.prepared().await, hung.ping().await.is_ok()), (0, detaches));
    }
}

#[tokio::test]
#[ignore = "needs MySQL"]
async fn no_branch_is_ended_on_a_read_only_mysql() {
    let server = MariaDb::start_as(Product::Mysql, &[], |_| {}).await;
    let url = format!("{}?ssl-ca={}", server.url("root", "bank"), server.file("data/ca.pem"));
    let database = Database::at("bank".try_into().unwrap(), &url, 2).unwrap();
    database.probe().await.unwrap();
    let xid = Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9);
    let name = BranchName { cluster: ClusterId([0; 16]), branch: BranchId { xid, number: 1 } };
    let key = format!("X'{:032}{}', X'00000001{}'", 0, hex::encode(xid.as_bytes()), hex::encode("bank"));
    let (xa, mut root) = (format!("{key}, 1448232020"), server.root("bank").await);
    let row = format!("INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ({key}, 0)");
    root.query_drop(format!("XA START {xa}; {row}; XA END {xa}; XA PREPARE {xa}")).await.unwrap();
    // The vote of a branch that has left its session.
    let detached = b"0@server";

    root.query_drop("SET GLOBAL read_only = 1").await.unwrap();
    for evidence in [&detached[..], &[]] {
        for outcome in [Outcome::Committed, Outcome::Aborted] {
            let error = database.finish(name, outcome, evidence).await.unwrap_err();
            assert!(error.to_string().contains("the server is read_only"), "{error}");
        }
    }
    assert_eq!(server.prepared().await, 1);

    root.query_drop("SET GLOBAL read_only = 0").await.unwrap();
    let listings = "SHOW GLOBAL STATUS LIKE 'Com_xa_recover'";
    let before: Option<(String, u64)> = root.query_first(listings).await.unwrap();
    assert_eq!(database.finish(name, Outcome::Committed, detached).await.unwrap(), Finished::Done);
    assert_eq!(root.query_first(listings).await.unwrap(), before, "one packet has ended it");
    assert_eq!(server.prepared().await, 0);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_commit_after_the_load_of_a_dump_does_not_make_it_look_new() {
    let (server, cluster) = (MariaDb::start().await, ClusterId([0; 16]));
    let time = |seconds: u64| LogTime::from_millis(1_700_000_000_000 + seconds * 1_000);
    let mut root = server.root("bank").await;
    let mut sight_with_rows = async |seconds: [u64; 2]| {
        let database = Database::at("bank".try_into().unwrap(), &server.url("root", "bank"), 2).unwrap();
        database.probe().await.unwrap();
        root.query_drop("DELETE FROM verdict_branches").await.unwrap();
        for xid in seconds.map(|it| Xid::new(time(it), 7, 9)) {
            let gtrid = format!("X'{:032}{}'", 0, hex::encode(xid.as_bytes()));
            let row = format!("INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ({gtrid}, 'b', 0)");
            root.query_drop(row).await.unwrap();
        }
        database.list_prepared(cluster, 1).await.unwrap();
        (database.failovers().unwrap().last_mark().unwrap(), database)
    };
    let (former, _) = sight_with_rows([1, 5]).await;
    let (present, database) = sight_with_rows([1, 9]).await;
    let former = [former.clone(), former];
    let succession =
        Succession { cluster, former, former_since: time(0), former_until: time(6), present, has_lost: false };
    let copy = database.failovers().unwrap().continuity(&succession).await.unwrap().copy;
    assert_eq!(copy.map(|it| it.made_at), Some(time(1)));
}
