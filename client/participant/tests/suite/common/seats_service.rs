//! A service that sells seats, with a branch table on any database server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use verdict_client::{ResourceName, Vote};
use verdict_participant::{
    Reservation, ResourceManager,
    conformance::{Effects, Subject},
};

use super::{decide, seats_payload};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

impl Isolation {
    pub(crate) const ALL: [Self; 3] = [Self::ReadCommitted, Self::RepeatableRead, Self::Serializable];
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenOptions {
    pub(crate) isolation: Isolation,
    pub(crate) connections: usize,
    pub(crate) call_timeout: Duration,
}

/// A database server on which several services have their own schemas.
#[tonic::async_trait]
pub(crate) trait Server: Send + Sync {
    fn dialect(&self) -> Dialect;

    async fn create_schema(&self, schema: &str);

    async fn connect(&self, schema: &str) -> Box<dyn Session>;

    async fn open_table(&self, schema: &str, code: SeatsCode, options: OpenOptions) -> Arc<dyn ResourceManager>;

    /// Whether any transactions have met a deadlock.
    async fn had_deadlock(&self) -> bool;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Dialect {
    pub(crate) name: &'static str,
    pub(crate) default_isolation: Isolation,
    /// How a literal of hexadecimal digits begins. It ends with a quote.
    pub(crate) hex: &'static str,
    /// Locks `verdict_stamp` before it is changed.
    pub(crate) lock_stamp: &'static str,
    /// Counts the transactions that wait for locks.
    pub(crate) lock_waiters: &'static str,
}

/// A connection of a test. Its methods panic if a statement fails.
#[tonic::async_trait]
pub(crate) trait Session: Send {
    async fn run(&mut self, statements: &str);

    async fn count(&mut self, query: &str) -> u64;
}

/// The local transaction in which the service's code runs.
#[tonic::async_trait]
pub(crate) trait LocalTxn: Send {
    type Error: Send;

    /// A statement that fails as if the transaction had met a conflict.
    const CONFLICT: &'static str;

    async fn run(&mut self, statements: &str) -> Result<(), Self::Error>;
}

/// The service's code. All seats are in one row.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeatsCode {
    /// How many calls of confirm will meet a conflict.
    conflicts: Arc<AtomicU32>,
    /// How many of two transactions have taken their first lock.
    holders: Arc<AtomicU32>,
    /// How long reserve and cancel wait before their work.
    pause_ms: Arc<AtomicU32>,
}

impl SeatsCode {
    async fn pause(&self) {
        if let pause @ 1.. = self.pause_ms.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(pause.into())).await;
        }
    }

    /// After "run: ", the payload is the statements to run.
    pub(super) async fn reserve_seat<D: LocalTxn>(
        &self,
        database: &mut D,
        payload: &[u8],
    ) -> Result<Reservation, D::Error> {
        self.pause().await;
        // If the work is refused or read-only, this must be undone.
        database.run("UPDATE seats SET reserved = reserved + 1").await?;
        match std::str::from_utf8(payload).unwrap() {
            "panic" => panic!("the service has a bug"),
            "commit in cancel" => {}
            "conflict" => database.run(D::CONFLICT).await?,
            "ignore an error" => drop(database.run("UPDATE no_such_table SET x = 1").await),
            "lock 1, then 2" => self.lock_both(database, [1, 2]).await?,
            "lock 2, then 1" => self.lock_both(database, [2, 1]).await?,
            other => match other.strip_prefix("run: ") {
                Some(statements) => database.run(statements).await?,
                None => return Ok(decide(payload)),
            },
        }
        Ok(Reservation::Reserved)
    }

    /// Waits between the locks until both transactions have taken their first one.
    async fn lock_both<D: LocalTxn>(&self, database: &mut D, [first, second]: [u32; 2]) -> Result<(), D::Error> {
        database.run(&format!("SELECT 1 FROM lockable WHERE id = {first} FOR UPDATE")).await?;
        self.holders.fetch_add(1, Ordering::Relaxed);
        while self.holders.load(Ordering::Relaxed) < 2 {
            tokio::task::yield_now().await;
        }
        database.run(&format!("SELECT 1 FROM lockable WHERE id = {second} FOR UPDATE")).await
    }

    pub(super) async fn confirm_seat<D: LocalTxn>(&self, database: &mut D, payload: &[u8]) -> Result<(), D::Error> {
        assert_eq!(payload, b"one seat", "the payload of the reservation");
        database.run("UPDATE seats SET reserved = reserved - 1, confirmed = confirmed + 1").await?;
        let again = |left: u32| left.checked_sub(1);
        if self.conflicts.try_update(Ordering::Relaxed, Ordering::Relaxed, again).is_ok() {
            database.run(D::CONFLICT).await?;
        }
        Ok(())
    }

    pub(super) async fn cancel_seat<D: LocalTxn>(&self, database: &mut D, payload: &[u8]) -> Result<(), D::Error> {
        if payload == b"commit in cancel" {
            return database.run("UPDATE seats SET reserved = reserved - 1; COMMIT").await;
        }
        assert_eq!(payload, b"one seat", "the payload of the reservation");
        self.pause().await;
        database.run("UPDATE seats SET reserved = reserved - 1").await
    }
}

const TABLES: &str = "CREATE TABLE seats (reserved BIGINT NOT NULL, confirmed BIGINT NOT NULL CHECK (confirmed >= 0)); \
    INSERT INTO seats VALUES (0, 0); CREATE TABLE lockable (id INT PRIMARY KEY); INSERT INTO lockable VALUES (1), (2)";

/// A service with its own schema on a shared server.
pub(crate) struct Service<'a> {
    pub(crate) server: &'a dyn Server,
    pub(crate) schema: String,
    pub(crate) table: Arc<dyn ResourceManager>,
    pub(crate) options: OpenOptions,
    code: SeatsCode,
}

impl<'a> Service<'a> {
    pub(crate) async fn new(server: &'a dyn Server, isolation: Isolation) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // Must be quoted in SQL.
        let schema = format!("the-Seats-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        // The output of a failed test shows the database.
        println!("{schema} in {} at {isolation:?}", server.dialect().name);
        server.create_schema(&schema).await;
        server.connect(&schema).await.run(TABLES).await;
        let options = OpenOptions { isolation, connections: 8, call_timeout: Duration::from_secs(30) };
        let code = SeatsCode::default();
        let table = server.open_table(&schema, code.clone(), options).await;
        Self { server, schema, table, options, code }
    }

    /// Opens the table in a second process of the service.
    pub(crate) async fn open_again(&self, options: OpenOptions) -> Arc<dyn ResourceManager> {
        self.server.open_table(&self.schema, self.code.clone(), options).await
    }

    pub(crate) fn set_conflicts(&self, conflicts: u32) {
        self.code.conflicts.store(conflicts, Ordering::Relaxed);
    }

    pub(crate) fn set_pause_ms(&self, pause: u32) {
        self.code.pause_ms.store(pause, Ordering::Relaxed);
    }

    pub(crate) async fn connect(&self) -> Box<dyn Session> {
        self.server.connect(&self.schema).await
    }

    pub(crate) async fn run(&self, statements: &str) {
        self.connect().await.run(statements).await;
    }

    pub(crate) async fn seats(&self) -> Effects {
        let mut session = self.connect().await;
        let reserved = session.count("SELECT reserved FROM seats").await;
        Effects { reserved, confirmed: session.count("SELECT confirmed FROM seats").await }
    }

    pub(crate) async fn rows(&self) -> u64 {
        self.connect().await.count("SELECT COUNT(*) FROM verdict_branch").await
    }

    /// Waits until this number of transactions wait for locks.
    pub(crate) async fn wait_for_lock_waiters(&self, others: u64) {
        let mut session = self.connect().await;
        let by = Instant::now() + Duration::from_secs(20);
        while session.count(self.server.dialect().lock_waiters).await != others {
            assert!(Instant::now() < by, "{others} do not wait");
            // InnoDB refreshes this table at most ten times a second, and not while it is read.
            tokio::time::sleep(Duration::from_millis(110)).await;
        }
    }
}

#[tonic::async_trait]
impl Subject for Service<'_> {
    fn manager(&self) -> Arc<dyn ResourceManager> {
        self.table.clone()
    }

    async fn restart(&mut self) {
        self.table = self.open_again(self.options).await;
    }

    fn resource(&self) -> ResourceName {
        "seats".try_into().unwrap()
    }

    fn payload(&self, vote: Vote) -> Option<Bytes> {
        Some(seats_payload(vote))
    }

    async fn effects(&mut self) -> Option<Effects> {
        Some(self.seats().await)
    }

    async fn records(&mut self) -> Option<u64> {
        Some(self.rows().await)
    }
}
