//! [`SqliteEntities`]

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use tempfile::TempDir;
use tokio::time::sleep;
use verdict_outbox::{
    Event,
    sqlite::{
        Database, Outbox,
        rusqlite::{Connection, params},
    },
};

use super::{Ending, Entities};

pub struct SqliteEntities {
    folder: TempDir,
    pub outbox: Outbox,
}

impl SqliteEntities {
    pub fn create(lanes: u16) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut database = connect(folder.path().join("shop.db"));
        database
            .execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE entity (id INTEGER PRIMARY KEY, version INTEGER)")
            .unwrap();
        let outbox = Outbox::init(&mut database, lanes).unwrap();
        Self { folder, outbox }
    }

    pub fn connect(&self) -> Connection {
        connect(self.path())
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("shop.db")
    }
}

fn connect(path: PathBuf) -> Connection {
    let database = Connection::open(path).unwrap();
    database.busy_timeout(Duration::from_secs(20)).unwrap();
    database
}

impl Entities for SqliteEntities {
    type Database = Database;

    fn relay(&self) -> Database {
        Database::new(self.path())
    }

    /// SQLite has no PREPARE: that commits.
    async fn change(&self, entity: u32, pause: Duration, ending: Ending) {
        sleep(pause).await;
        let (path, outbox) = (self.path(), self.outbox.clone());
        let write = move || {
            let database = connect(path);
            database.execute_batch("BEGIN IMMEDIATE").unwrap();
            let change =
                "INSERT INTO entity VALUES (?1, 1) ON CONFLICT DO UPDATE SET version = version + 1 RETURNING version";
            let version: i64 = database.query_row(change, params![entity], |row| row.get(0)).unwrap();
            let event = Event::new("entity.changed", format!("entity {entity}"), version.to_string()).version(version);
            outbox.add(&database, &event).unwrap();
            let end = if matches!(ending, Ending::Rollback) { "ROLLBACK" } else { "COMMIT" };
            database.execute_batch(end).unwrap();
        };
        tokio::task::spawn_blocking(write).await.unwrap();
    }

    async fn versions(&self) -> BTreeMap<String, i64> {
        let database = self.connect();
        let mut versions = database.prepare("SELECT 'entity ' || id, version FROM entity").unwrap();
        versions.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap().map(Result::unwrap).collect()
    }

    async fn redrive(&self) {
        self.connect().execute("UPDATE verdict_parked SET redrive = 1", []).unwrap();
    }

    async fn unpublished(&self) -> i64 {
        let count = "SELECT (SELECT COUNT(*) FROM verdict_outbox) + (SELECT COUNT(*) FROM verdict_parked)";
        self.connect().query_row(count, [], |row| row.get(0)).unwrap()
    }
}

/// Writes an event in a transaction of its own.
pub fn commit_event(outbox: &Outbox, database: &Connection, event: &Event) {
    database.execute_batch("BEGIN IMMEDIATE").unwrap();
    outbox.add(database, event).unwrap();
    database.execute_batch("COMMIT").unwrap();
}
