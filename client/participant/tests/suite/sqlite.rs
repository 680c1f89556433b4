//! The branch table in SQLite: conformance, settings, growth, errors.

#![cfg(feature = "sqlite")]

use std::{
    io::{Seek, SeekFrom, Write},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use rusqlite::Connection;
use tempfile::TempDir;
use verdict_client::{BranchId, ClusterId, ResourceName, Settlement, Vote, with_causes};
use verdict_participant::{
    Reservation, ResourceManager,
    conformance::{self, Effects, Subject},
    sqlite::{BranchTable, Handler, OpenError, TableOptions, check_settings},
};

use crate::common::{
    decide, seats_payload,
    tables::{UNBLOCK, assert_purge_behind_the_horizon, prepare, settle},
};

#[derive(Debug)]
struct SeatTable;

impl Handler for SeatTable {
    fn reserve(&mut self, database: &Connection, _: BranchId, payload: &[u8]) -> rusqlite::Result<Reservation> {
        // If the work is refused or read-only, this must be undone.
        database.execute("UPDATE seats SET reserved = reserved + 1", [])?;
        match payload {
            b"panic" => panic!("the service has a bug"),
            _ if payload.starts_with(b"commit") || payload.starts_with(b"rollback") => {
                database.execute_batch(std::str::from_utf8(payload).unwrap())?;
                Ok(Reservation::Reserved)
            }
            b"error" => database.execute("UPDATE no_such_table SET x = 1", []).map(|_| Reservation::Reserved),
            _ => Ok(decide(payload)),
        }
    }

    fn confirm(&mut self, database: &Connection, _: BranchId, payload: &[u8]) -> rusqlite::Result<()> {
        assert_eq!(payload, b"one seat", "the payload of the reservation");
        database.execute("UPDATE seats SET reserved = reserved - 1, confirmed = confirmed + 1", []).map(drop)
    }

    fn cancel(&mut self, database: &Connection, _: BranchId, payload: &[u8]) -> rusqlite::Result<()> {
        assert_eq!(payload, b"one seat", "the payload of the reservation");
        database.execute("UPDATE seats SET reserved = reserved - 1", []).map(drop)
    }
}

struct SqliteService {
    directory: TempDir,
    table: BranchTable,
}

impl SqliteService {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("seats.db");
        let database = Connection::open(&path).unwrap();
        database
            .execute_batch("CREATE TABLE seats (reserved INTEGER, confirmed INTEGER); INSERT INTO seats VALUES (0, 0)")
            .unwrap();
        let table = BranchTable::open(path, SeatTable, TableOptions::default()).unwrap();
        Self { directory, table }
    }

    fn connection(&self) -> Connection {
        Connection::open(self.directory.path().join("seats.db")).unwrap()
    }

    fn seats(&self) -> Effects {
        let count = |row: &rusqlite::Row<'_>, at| row.get::<_, u32>(at).map(u64::from);
        let read = |row: &rusqlite::Row<'_>| Ok(Effects { reserved: count(row, 0)?, confirmed: count(row, 1)? });
        self.connection().query_row("SELECT reserved, confirmed FROM seats", [], read).unwrap()
    }

    fn rows(&self) -> u64 {
        let count = "SELECT count(*) FROM verdict_branch";
        self.connection().query_row(count, [], |row| row.get::<_, u32>(0)).unwrap().into()
    }
}

#[tonic::async_trait]
impl Subject for SqliteService {
    fn manager(&self) -> Arc<dyn ResourceManager> {
        Arc::new(self.table.clone())
    }

    async fn restart(&mut self) {
        let path = self.directory.path().join("seats.db");
        self.table = BranchTable::open(path, SeatTable, TableOptions::default()).unwrap();
    }

    fn resource(&self) -> ResourceName {
        "seats".try_into().unwrap()
    }

    fn payload(&self, vote: Vote) -> Option<Bytes> {
        Some(seats_payload(vote))
    }

    async fn effects(&mut self) -> Option<Effects> {
        Some(self.seats())
    }

    async fn records(&mut self) -> Option<u64> {
        Some(self.rows())
    }
}

#[tokio::test]
async fn sqlite_conforms() {
    assert_eq!(conformance::run(async || SqliteService::new()).await, Ok(()));
}

#[test]
fn open_rejects_settings_with_which_votes_are_not_durable() {
    let in_memory = BranchTable::open(":memory:", SeatTable, TableOptions::default()).unwrap_err();
    assert!(matches!(&in_memory, OpenError::Setting { setting: "journal_mode", found, .. } if found == "memory"));

    let subject = SqliteService::new();
    let database = subject.connection();
    check_settings(&database).unwrap();
    database.execute_batch("PRAGMA synchronous = NORMAL").unwrap();
    let normal = check_settings(&database).unwrap_err().to_string();
    assert!(normal.starts_with("synchronous is NORMAL, must be FULL"), "{normal}");
}

#[test]
fn open_rejects_other_clusters_and_newer_formats() {
    let subject = SqliteService::new();
    let path = subject.directory.path().join("seats.db");
    let of = |cluster| TableOptions { cluster: Some(ClusterId([cluster; 16])), ..TableOptions::default() };
    BranchTable::open(&path, SeatTable, of(1)).unwrap();
    BranchTable::open(&path, SeatTable, of(1)).unwrap();
    assert!(matches!(BranchTable::open(&path, SeatTable, of(2)), Err(OpenError::Cluster { .. })));
    subject.connection().execute("UPDATE verdict_stamp SET format = 3", []).unwrap();
    let newer = BranchTable::open(&path, SeatTable, of(1));
    assert!(matches!(newer, Err(OpenError::Format { found: 3, known: 2 })));
}

#[tokio::test]
async fn an_error_is_not_a_vote_and_does_not_affect_the_batch() {
    let subject = SqliteService::new();
    let table = &subject.table;
    const KINDS: [&str; 4] = ["one seat", "panic", "error", "sold out"];
    let calls = (0..40).zip(KINDS.iter().cycle()).map(|(n, kind)| table.prepare(prepare(n, kind)));
    let answers = join_all(calls).await;
    for (n, answer) in answers.iter().enumerate() {
        match n % 4 {
            0 => assert_eq!(answer.as_ref().unwrap().vote, Vote::Prepared),
            1 => assert!(answer.as_ref().unwrap_err().to_string().contains("panicked"), "{answer:?}"),
            2 => assert!(with_causes(answer.as_ref().unwrap_err()).contains("no such table"), "{answer:?}"),
            _ => assert_eq!(answer.as_ref().unwrap().vote, Vote::Refused),
        }
    }
    assert_eq!(subject.seats(), Effects { reserved: 10, confirmed: 0 });
    assert_eq!(table.recover(100).await.unwrap().len(), 10);
}

#[tokio::test]
async fn a_handler_that_ends_the_transaction_gets_an_error() {
    for end in ["commit", "commit; begin", "rollback", "rollback; begin", "rollback; UPDATE seats SET reserved = 7"] {
        let subject = SqliteService::new();
        for _ in 0..2 {
            let error = subject.table.prepare(prepare(1, end)).await.unwrap_err().to_string();
            assert_eq!(subject.seats().reserved, 0, "{end}");
            assert!(error.contains("neither begin nor end"), "{end}: {error}");
        }
        assert_eq!(subject.table.prepare(prepare(2, "one seat")).await.unwrap().vote, Vote::Prepared);
        // The mark of another SDK.
        subject.connection().execute_batch("UPDATE verdict_branch SET keep_until_ms = 9000000000000000").unwrap();
        assert!(subject.table.commit(settle(2)).await.unwrap_err().to_string().contains("is blocked"));
        subject.connection().execute_batch(UNBLOCK).unwrap();
        assert_eq!(subject.table.prepare(prepare(2, "one seat")).await.unwrap().vote, Vote::Prepared);
    }
}

#[tokio::test]
async fn a_locked_database_is_unavailable_until_it_is_unlocked() {
    let subject = SqliteService::new();
    let path = subject.directory.path().join("seats.db");
    let options = TableOptions { busy_timeout: Duration::from_millis(20), ..TableOptions::default() };
    let table = BranchTable::open(path, SeatTable, options).unwrap();
    let other = subject.connection();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let error = table.prepare(prepare(1, "one seat")).await.unwrap_err().to_string();
    assert!(error.contains("locked by another connection"), "{error}");
    other.execute_batch("ROLLBACK").unwrap();
    assert_eq!(table.prepare(prepare(1, "one seat")).await.unwrap().vote, Vote::Prepared);
}

#[tokio::test]
async fn a_full_disk_is_unavailable_and_prepared_branches_can_still_commit() {
    let subject = SqliteService::new();
    let pages: i64 = subject.connection().pragma_query_value(None, "page_count", |row| row.get(0)).unwrap();
    let table = BranchTable::open(
        subject.directory.path().join("seats.db"),
        Full { pages: pages + 4, inner: SeatTable },
        TableOptions::default(),
    )
    .unwrap();
    let mut promised = 0;
    let error = loop {
        match table.prepare(prepare(promised, "one seat")).await {
            Ok(voted) => assert_eq!(voted.vote, Vote::Prepared),
            Err(error) => break error.to_string(),
        }
        promised += 1;
        assert!(promised < 10_000, "the disk never got full");
    };
    assert!(error.contains("is full: make room"), "{error}");
    assert_eq!(subject.seats(), Effects { reserved: promised, confirmed: 0 });
    // Prepared branches can still be settled, because that shrinks their rows.
    assert_eq!(table.commit(settle(0)).await.unwrap().settlement, Settlement::Done);
    assert_eq!(table.recover(10_000).await.unwrap().len() as u64, promised - 1);
}

/// Simulates a disk that is full after that many pages.
struct Full {
    pages: i64,
    inner: SeatTable,
}

impl Handler for Full {
    fn reserve(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<Reservation> {
        database.query_row(&format!("PRAGMA max_page_count = {}", self.pages), [], |_| Ok(()))?;
        self.inner.reserve(database, branch, payload)
    }

    fn confirm(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<()> {
        self.inner.confirm(database, branch, payload)
    }

    fn cancel(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<()> {
        self.inner.cancel(database, branch, payload)
    }
}

#[tokio::test]
async fn a_damaged_database_stops_the_table() {
    let subject = SqliteService::new();
    let path = subject.directory.path().join("seats.db");
    assert_eq!(subject.table.prepare(prepare(1, "one seat")).await.unwrap().vote, Vote::Prepared);
    let database = subject.connection();
    let number = |sql| database.query_row(sql, [], |row| row.get::<_, u32>(0)).unwrap();
    let root = number("SELECT rootpage FROM sqlite_schema WHERE name = 'verdict_branch'");
    let page_size = number("PRAGMA page_size");
    assert_eq!(number("PRAGMA wal_checkpoint(TRUNCATE)"), 0);
    let mut file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.seek(SeekFrom::Start(u64::from((root - 1) * page_size))).unwrap();
    file.write_all(&vec![0xFF; page_size as usize]).unwrap();

    let table = BranchTable::open(path, SeatTable, TableOptions::default()).unwrap();
    let damaged = table.prepare(prepare(2, "one seat")).await.unwrap_err().to_string();
    assert!(damaged.contains("is damaged: restore it"), "{damaged}");
    let stopped = table.commit(settle(1)).await.unwrap_err().to_string();
    assert!(stopped.contains("stopped after an earlier error, restart the service"), "{stopped}");
}

#[tokio::test]
async fn finished_branches_behind_the_horizon_are_purged() {
    let subject = SqliteService::new();
    assert_purge_behind_the_horizon(&subject.table, async || subject.rows()).await;
}

#[tokio::test]
async fn records_are_listed_in_pages() {
    crate::common::tables::assert_records_are_listed(&SqliteService::new().table).await;
}

#[tokio::test]
async fn a_resource_ends_no_branch_of_another_one_in_its_table() {
    let service = SqliteService::new();
    crate::common::tables::assert_only_the_owner_ends_a_branch(&*service.manager()).await;
    assert_eq!(service.seats(), Effects { reserved: 0, confirmed: 1 });
}
