//! A process of `verdict relay` with an outbox in SQLite.

use std::{
    fs,
    net::TcpStream,
    path::PathBuf,
    process::{Child, Output, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::time::sleep;
use verdict_outbox::{
    Event,
    sqlite::{Outbox, rusqlite::Connection},
};

use super::{free_addresses, http, verdict};

pub(crate) struct RelayProcess {
    pub(crate) database: Connection,
    folder: TempDir,
    pub(crate) address: String,
    process: Option<Child>,
}

impl RelayProcess {
    /// `keys` follow those that each `[broker]` has.
    pub(crate) fn prepare(kind: &str, url: &str, keys: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut database = Connection::open(folder.path().join("shop.db")).unwrap();
        database.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF").unwrap();
        Outbox::init(&mut database, 1).unwrap();
        let relay = Self { database, folder, address: free_addresses(1).remove(0), process: None };
        let tables = "[database]\nkind = 'sqlite'\npath = 'shop.db'\n[broker]\nname = 'shop'\nurl_file = 'broker.url'";
        relay.write("relay.toml", &format!("{tables}\nkind = '{kind}'\n{keys}"));
        relay.write("broker.url", url);
        relay
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.folder.path().join(file)
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.path(file), text).unwrap();
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        verdict(arguments).arg("--config").arg(self.path("relay.toml")).output().unwrap()
    }

    /// Kills the process before, if there is one. The new one logs everything.
    pub(crate) async fn start(&mut self, command: &[&str]) {
        self.kill();
        self.start_with_log(command, fs::File::create(self.path("log")).unwrap().into()).await;
    }

    pub(crate) async fn start_with_log(&mut self, command: &[&str], log: Stdio) {
        let mut command = verdict(command);
        command.args(["--listen", &self.address, "--config"]).arg(self.path("relay.toml")).env("VERDICT_LOG", "trace");
        self.process = Some(command.stderr(log).spawn().unwrap());
        self.wait_for("it listens", || TcpStream::connect(&self.address).is_ok()).await;
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    pub(crate) fn add(&self, event: &Event) {
        let outbox = Outbox::open(&self.database).unwrap();
        // It also works within a test's own transaction.
        self.database.execute_batch("SAVEPOINT event").unwrap();
        outbox.add(&self.database, event).unwrap();
        self.database.execute_batch("RELEASE event").unwrap();
    }

    pub(crate) fn count(&self, rows: &str) -> i64 {
        self.database.query_row(&format!("SELECT count(*) FROM {rows}"), [], |row| row.get(0)).unwrap()
    }

    pub(crate) fn is_ready(&self) -> bool {
        http(&self.address, "GET /readyz", &[], "").status == 200
    }

    pub(crate) fn metric(&self, series: &str) -> Option<f64> {
        let metrics = http(&self.address, "GET /metrics", &[], "").body;
        metrics.lines().find_map(|line| line.strip_prefix("verdict_")?.strip_prefix(series)?.trim().parse().ok())
    }

    pub(crate) fn of_lane(&self, name: &str) -> Option<f64> {
        self.metric(&format!("outbox_{name}{{lane=\"0\"}}"))
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.path("log")).unwrap()).into_owned()
    }

    pub(crate) fn warnings(&self) -> String {
        self.log().split_inclusive('\n').filter(|line| line.contains(" WARN ") || line.starts_with("error")).collect()
    }

    pub(crate) async fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        let by = Instant::now() + Duration::from_secs(90);
        while !condition() {
            assert!(Instant::now() < by, "not in time: {what}\n{}", self.warnings());
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Drop for RelayProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
