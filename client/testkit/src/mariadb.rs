//! [`MariaDb`], a server which a test can kill and restart.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use mysql_async::{Conn, Row, prelude::Queryable};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use verdict_connect::mysql::Connector;

use crate::database_server::{DatabaseServer, NEWEST_SERVERS, Product};

const STARTS_WITHIN: Duration = Duration::from_secs(30);

/// For a fast start, without loss of durability.
const SMALL: [&str; 1] = ["innodb-buffer-pool-size=16M"];

/// A MariaDB or MySQL server. It stops when this is dropped.
#[derive(Debug)]
pub struct MariaDb {
    pub port: u16,
    server: DatabaseServer,
    folder: TempDir,
    /// `None` while the server is down.
    process: Option<Child>,
}

impl MariaDb {
    /// Starts a server with a database `bank`, in which two accounts hold 100 each.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a server with additional settings, as on the command line but without their dashes.
    pub async fn start_with(settings: &[&str]) -> Self {
        let dbms = if std::env::var_os(NEWEST_SERVERS).is_some() { Product::Mysql } else { Product::Mariadb };
        Self::start_as(dbms, settings, |_| {}).await
    }

    /// Starts MariaDB or MySQL. `configure` may be [`DatabaseServer::require_tls`].
    pub async fn start_as(dbms: Product, settings: &[&str], configure: impl FnOnce(&mut DatabaseServer)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let settings = SMALL.iter().chain(settings).map(ToString::to_string).collect();
        let mut server = DatabaseServer::for_test(dbms, folder.path().join("server"), settings);
        configure(&mut server);
        server.init_from_template().await;
        let mut server = Self { port: server.port, server, folder, process: None };
        server.restart().await;
        let mut root = server.root("").await;
        root.query_drop(
            "CREATE DATABASE bank; CREATE TABLE bank.accounts (id INT PRIMARY KEY, balance INT NOT NULL) ENGINE=InnoDB; \
             INSERT INTO bank.accounts VALUES (1, 100), (2, 100)",
        )
        .await
        .unwrap();
        root.disconnect().await.unwrap();
        server
    }

    /// Kills the server without a clean shutdown.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Restarts the server with additional settings.
    pub async fn restart_with(&mut self, settings: &[&str]) {
        self.server.settings.extend(settings.iter().map(ToString::to_string));
        self.restart().await;
    }

    pub async fn restart_at_another_port(&mut self) {
        self.port = crate::ports::free_port();
        self.server.port = self.port;
        self.restart().await;
    }

    /// Restarts the server on the same port and data, and waits until it accepts connections.
    pub async fn restart(&mut self) {
        self.kill();
        let log = self.folder.path().join("server.log");
        let spec = self.server.process_spec();
        let mut command = Command::new(spec.program);
        // A time zone with daylight saving time.
        command.args(spec.arguments).current_dir("/").env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log).unwrap());
        self.process = Some(command.spawn().unwrap());
        let by = Instant::now() + STARTS_WITHIN;
        while let Err(error) = self.server.ping().await {
            let log = || fs::read_to_string(&log).unwrap_or_default();
            assert!(Instant::now() < by, "MariaDB does not start: {error}\n{}", log());
            sleep(Duration::from_millis(20)).await;
        }
    }

    #[must_use]
    pub fn url(&self, user: &str, database: &str) -> String {
        self.server.url_of(user, database)
    }

    /// Writes a file with the URL of `bank`, for a configuration.
    #[must_use]
    pub fn url_file(&self) -> PathBuf {
        let file = self.folder.path().join("url");
        fs::write(&file, self.url("root", "bank")).unwrap();
        file
    }

    /// The path of a file in the server's folder, such as `ca.pem`.
    #[must_use]
    pub fn file(&self, name: &str) -> String {
        self.server.file(name).display().to_string()
    }

    /// Connects as root.
    pub async fn root(&self, database: &str) -> Conn {
        Connector::new(self.url("root", database)).unwrap().connect().await.unwrap()
    }

    /// The committed balances of the accounts.
    pub async fn balances(&self) -> [i32; 2] {
        let mut root = self.root("bank").await;
        let balances: Vec<i32> = root.query("SELECT balance FROM accounts ORDER BY id").await.unwrap();
        balances.try_into().unwrap()
    }

    /// The number of prepared branches.
    pub async fn prepared(&self) -> usize {
        self.root("").await.query::<Row, _>("XA RECOVER").await.unwrap().len()
    }

    /// Waits until a session has ended on the server. A killed session closes its socket earlier than it ends its
    /// branch.
    pub async fn wait_for_disconnect(&self, connection: u32) {
        let look = format!("SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = {connection}");
        let mut root = self.root("").await;
        let by = Instant::now() + Duration::from_secs(20);
        while root.query_first::<u8, _>(&look).await.unwrap().is_some() {
            assert!(Instant::now() < by, "connection {connection} is still there");
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until this number of branches is prepared.
    pub async fn wait_for_prepared(&self, branches: usize) {
        let by = Instant::now() + Duration::from_secs(20);
        while self.prepared().await != branches {
            assert!(Instant::now() < by, "{} branches are prepared", self.prepared().await);
            sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for MariaDb {
    fn drop(&mut self) {
        self.kill();
        crate::logs::print_after_failure(&self.folder.path().join("server.log"));
    }
}
