//! [`PostgresServer`], which a test can kill and restart.

use std::{
    fs::File,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::{
    database_server::{DatabaseServer, Product, connect_to_postgres},
    ports::free_port,
};

/// The role of applications and agents. It owns its tables and has no other privileges.
pub const APP: &str = "app";

/// A PostgreSQL server. It stops when this is dropped.
#[derive(Debug)]
pub struct PostgresServer {
    pub port: u16,
    server: DatabaseServer,
    folder: TempDir,
    /// `None` while the server is down.
    process: Option<Child>,
}

impl PostgresServer {
    /// Starts a server with additional settings, for example `max_prepared_transactions=20`.
    /// All these servers are copies of one, and have the same system identifier.
    pub async fn start(settings: &[&str]) -> Self {
        let server = Self::new(settings);
        server.server.init_from_template().await;
        server.start_first().await
    }

    /// As [`Self::start`], with a system identifier that no other server has.
    pub async fn start_unrelated(settings: &[&str]) -> Self {
        let server = Self::new(settings);
        server.server.init().await.unwrap();
        server.start_first().await
    }

    /// As [`Self::start`], for a server that accepts only TLS.
    pub async fn start_with_tls(settings: &[&str]) -> Self {
        let mut server = Self::new(settings);
        server.server.require_tls();
        server.server.init_from_template().await;
        server.start_first().await
    }

    /// Starts an asynchronous standby with the same settings, and waits until it streams.
    pub async fn start_standby(&self) -> Self {
        let mut standby = Self::new(&self.server.settings.iter().map(String::as_str).collect::<Vec<_>>());
        standby.server.init_as_standby_of(&self.server.url()).await.unwrap();
        standby.process = Some(standby.spawn());
        standby.wait_for_row("SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'").await;
        standby
    }

    /// Makes commits wait for the standby.
    pub async fn replicate_synchronously(&self) {
        self.server.query("ALTER SYSTEM SET synchronous_standby_names = '*'").await.unwrap();
        self.server.query("SELECT pg_reload_conf()").await.unwrap();
        self.wait_for_row("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'").await;
    }

    pub async fn promote(&self) {
        assert_eq!(self.server.query("SELECT pg_promote()").await.unwrap(), [["t"]]);
    }

    /// Waits until a query of the superuser returns a row.
    pub async fn wait_for_row(&self, query: &str) {
        let by = Instant::now() + Duration::from_secs(60);
        while !self.server.query(query).await.is_ok_and(|rows| !rows.is_empty()) {
            assert!(Instant::now() < by, "{query}: {}", std::fs::read_to_string(self.log()).unwrap_or_default());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Starts PgBouncer in transaction mode. Returns its process, which ends when it is dropped, and the application's
    /// connection string.
    pub async fn start_pgbouncer(&self, database: &str) -> (tokio::process::Child, String) {
        let (port, own) = (free_port(), self.port);
        let config = format!(
            "[databases]\n{database} = host=127.0.0.1 port={own} user={APP}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n"
        );
        self.server.write_file("pgbouncer.ini", &config).unwrap();
        let (program, arguments) =
            self.server.command("/usr/sbin/pgbouncer", vec!["-q".into(), self.file("pgbouncer.ini")]);
        let process = tokio::process::Command::new(program).args(arguments).kill_on_drop(true).spawn().unwrap();
        let dsn = format!("host=127.0.0.1 port={port} user={APP} dbname={database}");
        let by = Instant::now() + Duration::from_secs(30);
        while let Err(error) = connect_to_postgres(&dsn).await {
            assert!(Instant::now() < by, "PgBouncer does not start: {error:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        (process, dsn)
    }

    /// The path of a file in the server's folder, such as `ca.pem`.
    #[must_use]
    pub fn file(&self, name: &str) -> String {
        self.server.file(name).display().to_string()
    }

    fn new(settings: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let settings = ["max_connections=60"].iter().chain(settings).map(ToString::to_string).collect();
        let server = DatabaseServer::for_test(Product::Postgres, folder.path().join("server"), settings);
        Self { port: server.port, server, folder, process: None }
    }

    async fn start_first(mut self) -> Self {
        self.start_again().await;
        let superuser = self.superuser("postgres").await;
        superuser.batch_execute(&format!("CREATE ROLE {APP} LOGIN")).await.unwrap();
        self
    }

    /// Kills the server and its backends, as `kill -9` does.
    pub fn kill(&mut self) {
        let mut process = self.process.take().expect("it runs");
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Starts the server on its existing data, and waits until it answers.
    pub async fn start_again(&mut self) {
        let by = Instant::now() + Duration::from_secs(30);
        // The data folder may be locked for a moment after a kill.
        while Instant::now() < by {
            let process = self.process.insert(self.spawn());
            while process.try_wait().unwrap().is_none() {
                if let Ok(client) = connect_to_postgres(&self.server.url()).await
                    && texts(&client, "SELECT pg_is_in_recovery()").await == [Some("f".to_owned())]
                {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        panic!("PostgreSQL does not start: {}", std::fs::read_to_string(self.log()).unwrap_or_default());
    }

    /// Makes the next start recover from an empty archive, which begins a new timeline.
    pub fn recover_to_a_new_timeline(&mut self) {
        self.server.settings.push("restore_command=/bin/false".to_owned());
        self.server.write_file("data/recovery.signal", "").unwrap();
    }

    fn spawn(&self) -> Child {
        let log = File::options().create(true).append(true).open(self.log()).unwrap();
        let spec = self.server.process_spec();
        let mut command = Command::new(spec.program);
        command.args(spec.arguments).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command.spawn().unwrap()
    }

    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.folder.path().join("server.log")
    }

    #[must_use]
    pub fn dsn(&self, role: &str, database: &str) -> String {
        self.server.url_of(role, database)
    }

    /// Writes a file with the application's connection string for this database.
    #[must_use]
    pub fn dsn_file(&self, database: &str) -> PathBuf {
        let path = self.folder.path().join(format!("{database}.dsn"));
        std::fs::write(&path, self.dsn(APP, database)).unwrap();
        path
    }

    /// Creates a database with two accounts of 100 each.
    pub async fn database(&self, name: &str) {
        self.superuser("postgres").await.batch_execute(&format!("CREATE DATABASE {name} OWNER {APP}")).await.unwrap();
        let tables = "CREATE TABLE account (id int PRIMARY KEY, balance int NOT NULL CHECK (balance >= 0));
                      INSERT INTO account VALUES (1, 100), (2, 100);";
        self.client(name).await.batch_execute(tables).await.unwrap();
    }

    pub async fn client(&self, database: &str) -> Client {
        connect_to_postgres(&self.dsn(APP, database)).await.unwrap()
    }

    pub async fn superuser(&self, database: &str) -> Client {
        connect_to_postgres(&self.dsn("postgres", database)).await.unwrap()
    }

    /// The names of all prepared transactions on the server.
    pub async fn prepared(&self) -> Vec<String> {
        let rows =
            texts(&self.superuser("postgres").await, "SELECT gid FROM pg_prepared_xacts ORDER BY prepared").await;
        rows.into_iter().flatten().collect()
    }

    pub async fn balances(&self, database: &str) -> Vec<String> {
        let rows = texts(&self.client(database).await, "SELECT balance FROM account ORDER BY id").await;
        rows.into_iter().flatten().collect()
    }

    /// Terminates all backends of applications and agents.
    pub async fn terminate_backends(&self) -> usize {
        let terminate = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{APP}'");
        texts(&self.superuser("postgres").await, &terminate).await.len()
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        crate::logs::print_after_failure(&self.log());
        if let Some(mut process) = self.process.take() {
            // After SIGKILL its shared memory would stay. A test may have frozen it.
            for signal in [Signal::QUIT, Signal::CONT] {
                if matches!(process.try_wait(), Ok(None)) {
                    let _ = kill_process(Pid::from_child(&process), signal);
                }
            }
            drop(process.wait());
        }
    }
}

/// The first column of each row.
pub async fn texts(client: &Client, query: &str) -> Vec<Option<String>> {
    let row = |message| match message {
        SimpleQueryMessage::Row(row) => Some(row.get(0).map(str::to_owned)),
        _ => None,
    };
    client.simple_query(query).await.unwrap().into_iter().filter_map(row).collect()
}
