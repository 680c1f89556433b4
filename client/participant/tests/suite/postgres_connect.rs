//! The ways to connect to PostgreSQL: TLS, logins, several hosts.
#![cfg(feature = "postgres")]

use std::{fs, net::TcpListener, process::Command, time::Duration};

use verdict_client::with_causes;
use verdict_participant::postgres::{Connector, Secret, pool, pool_with};
use verdict_testkit::{
    database_server::{new_certificates, write_private_file},
    postgres::{PostgresServer, texts},
};

/// `encrypted`, `plain` or the error.
async fn connect(server: &PostgresServer, host: &str, parameters: &str) -> String {
    let dsn = format!("host={host} hostaddr=127.0.0.1 port={} user=app dbname=postgres {parameters}", server.port);
    let query = "SELECT CASE WHEN ssl THEN 'encrypted' ELSE 'plain' END FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    match pool(&dsn, 1).unwrap().get().await {
        Ok(client) => texts(&client, query).await.remove(0).unwrap(),
        Err(error) => with_causes(&error),
    }
}

async fn require_login(server: &mut PostgresServer, rule: &str) {
    fs::write(server.file("hba.conf"), format!("hostssl all postgres all trust\n{rule}\n")).unwrap();
    server.kill();
    server.start_again().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and OpenSSL"]
async fn each_tls_mode_checks_what_it_does_in_psql() {
    let mut server = PostgresServer::start_with_tls(&[]).await;
    let (ca, other) = (server.file("ca.pem"), server.file("other.pem"));
    fs::write(&other, &new_certificates().unwrap()[0].1).unwrap();
    for (host, mode, ca, expected) in [
        ("127.0.0.1", "disable", "", "no encryption"),
        ("127.0.0.1", "allow", "", "encrypted"),
        ("127.0.0.1", "", "", "encrypted"),
        ("localhost", "require", "", "encrypted"),
        ("127.0.0.1", "require", &other, "invalid peer certificate"),
        ("127.0.0.1", "prefer", &other, "invalid peer certificate"),
        ("localhost", "verify-ca", &ca, "encrypted"),
        ("localhost", "verify-ca", &other, "invalid peer certificate"),
        ("127.0.0.1", "verify-full", &ca, "encrypted"),
        ("localhost", "verify-full", &ca, "not valid for name"),
        ("127.0.0.1", "", "system", "invalid peer certificate"),
    ] {
        let result = connect(&server, host, &format!("sslmode='{mode}' sslrootcert='{ca}'")).await;
        assert!(result.contains(expected), "{host} {mode} {ca}: {result}");
    }

    require_login(&mut server, "hostssl all app all cert").await;
    assert!(connect(&server, "localhost", "").await.contains("requires a valid client certificate"));
    let own = format!("sslcert={} sslkey={}", server.file("client.pem"), server.file("client.key"));
    assert_eq!(connect(&server, "localhost", &own).await, "encrypted");

    // A self-signed certificate with OpenSSL's defaults: marked as a CA, and with only a common name.
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-new", "-x509", "-nodes", "-subj", "/CN=127.0.0.1", "-out", &ca, "-keyout"]);
    assert!(openssl.arg(server.file("server.key")).output().unwrap().status.success());
    fs::copy(&ca, server.file("server.pem")).unwrap();
    require_login(&mut server, "hostssl all app all trust").await;
    let verify = |ca| format!("sslmode=verify-full sslrootcert={ca}");
    assert_eq!(connect(&server, "127.0.0.1", &verify(&ca)).await, "encrypted");
    assert!(connect(&server, "localhost", &verify(&ca)).await.contains("not valid for name"));
    assert!(connect(&server, "127.0.0.1", &verify(&other)).await.contains("invalid peer certificate"));

    fs::write(&other, format!("\u{feff}{}", fs::read_to_string(&ca).unwrap())).unwrap();
    assert_eq!(connect(&server, "127.0.0.1", &verify(&other)).await, "encrypted");

    require_login(&mut server, "hostnossl all app all trust").await;
    assert_eq!(connect(&server, "localhost", "").await, "plain");
    assert!(connect(&server, "localhost", "sslmode=require").await.contains("pg_hba.conf"));

    // Without extensions, OpenSSL before 3.2 makes version 1.
    let sign = r#"openssl req -new -subj /CN=127.0.0.1 -key "$0" | openssl x509 -req -signkey "$0" -text -out "$1""#;
    let signed = Command::new("sh").args(["-c", sign, &server.file("server.key"), &server.file("server.pem")]).output();
    assert!(signed.unwrap().status.success());
    fs::write(server.file("hba.conf"), "hostssl all app all trust\n").unwrap();
    server.superuser("postgres").await.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    while connect(&server, "localhost", "sslmode=disable").await == "plain" {}
    assert_eq!(connect(&server, "localhost", "sslmode=require").await, "encrypted");
    let is_version1 = fs::read_to_string(server.file("server.pem")).unwrap().contains("Version: 1");
    assert_eq!(connect(&server, "127.0.0.1", &verify(&ca)).await.contains("sign it again"), is_version1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn require_auth_refuses_other_logins() {
    let mut server = PostgresServer::start_with_tls(&[]).await;
    server.superuser("postgres").await.batch_execute("ALTER ROLE app PASSWORD 'quince'").await.unwrap();
    for (method, accepting, refusing) in [
        ("scram-sha-256", &["scram-sha-256", "!password"][..], &["none"][..]),
        ("password", &["!gss"], &["scram-sha-256", "!password", "none"]),
        ("trust", &["none"], &["scram-sha-256", "!none"]),
    ] {
        require_login(&mut server, &format!("hostssl all app all {method}")).await;
        for list in accepting.iter().chain(refusing) {
            let result = connect(&server, "localhost", &format!("password=quince require_auth={list}")).await;
            assert_eq!(result == "encrypted", accepting.contains(list), "{method}, {list}: {result}");
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_pool_follows_a_changed_password() {
    let mut server = PostgresServer::start_with_tls(&[]).await;
    require_login(&mut server, "hostssl all app all scram-sha-256").await;
    let (file, passfile, dsn) = (server.file("dsn"), server.file("pgpass"), server.dsn("app", "postgres"));
    let marked = server.file("pgpass-with-mark");
    let write = |password: &str| {
        fs::write(&file, format!("\u{feff}{dsn} channel_binding=require password={password}\n")).unwrap();
        let lines = format!("*:1:*:app:wrong\n127.0.0.1:*:postgres:app:{}\n", password.replace(':', r"\:"));
        write_private_file(marked.as_ref(), &format!("\u{feff}{}", lines.lines().last().unwrap())).unwrap();
        write_private_file(passfile.as_ref(), &lines).unwrap();
    };
    write("hunter:1");
    let with_passfile = |path| format!("{dsn} passfile={path}").into();
    let secrets = [Secret::File(file.clone().into()), with_passfile(&passfile), with_passfile(&marked)];
    let pools = secrets.map(|secret| pool_with(Connector::new(secret).unwrap(), 1).unwrap());
    server.superuser("postgres").await.batch_execute("ALTER ROLE app PASSWORD 'hunter:2'").await.unwrap();
    for pool in &pools {
        let shown = format!("{:?} {pool:?}", pool.get().await.unwrap_err());
        assert!(shown.contains("password authentication failed") && !shown.contains("hunter"), "{shown}");
    }
    write("hunter:2");
    for pool in &pools {
        drop(pool.get().await.unwrap());
    }

    let guarded = Connector::new(Secret::File(file.clone().into())).unwrap().refusing_unprotected_hosts();
    fs::write(&file, format!("host=0.0.0.0 port={} sslmode=prefer", server.port)).unwrap();
    assert!(guarded.connect().await.unwrap_err().to_string().contains("must require TLS"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_host_that_hangs_does_not_hide_the_next() {
    let (server, silent) = (PostgresServer::start(&[]).await, TcpListener::bind("127.0.0.1:0").unwrap());
    let url = format!("postgresql://app@{},127.0.0.1:{}/postgres", silent.local_addr().unwrap(), server.port);
    drop(pool(&format!("{url}?target_session_attrs=primary"), 1).unwrap().get().await.unwrap());
    let error = with_causes(&pool(&format!("{url}?target_session_attrs=standby"), 1).unwrap().get().await.unwrap_err());
    assert!(error.contains("no answer within") && error.contains("is no standby"), "{error}");
    assert!(connect(&server, "localhost", "sslmode=require").await.contains("does not support TLS"));

    // The caller gives up before the host's time limit, and retries.
    let patient = Connector::new(format!("{url}?connect_timeout=0")).unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(2), patient.connect()).await.is_err());
    tokio::time::timeout(Duration::from_secs(60), patient.connect()).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_busy_pool_leaves_a_postgres_that_became_read_only() {
    let (first, second) = tokio::join!(PostgresServer::start(&[]), PostgresServer::start(&[]));
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", first.port, second.port);
    let pool = pool(&format!("postgres://app@{hosts}/postgres?target_session_attrs=read-write"), 1).unwrap();
    let port = async || texts(&pool.get().await.unwrap(), "SHOW port").await.remove(0).unwrap();
    assert_eq!(port().await, first.port.to_string());
    let admin = first.superuser("postgres").await;
    admin.batch_execute("ALTER SYSTEM SET default_transaction_read_only = on").await.unwrap();
    admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let follows = async { while port().await != second.port.to_string() {} };
    tokio::time::timeout(Duration::from_secs(30), follows).await.expect("the pool leaves the read-only server");
}

#[test]
fn the_error_of_a_pool_leads_to_the_name_of_a_refused_parameter() {
    let dsn = "host=127.0.0.1 user=app dbname=bank sslcrl=revoked.pem";
    assert!(pool(dsn, 1).unwrap_err().to_string().contains("Connector::new returns its name"));
    assert!(Connector::new(dsn).unwrap_err().to_string().contains("sslcrl"));
}
