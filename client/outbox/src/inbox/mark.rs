//! Marks a message while its handler runs. The call overwrites the mark or is rolled back, so the mark becomes durable only
//! if the handler commits by itself. It then blocks the message. All SDKs use these values.

use tracing::error;

use super::{Applied, Inbox, apply::lock_key, database::Database};
use crate::{Message, event::micros};

/// In `verdict_inbox.finished`. No release cleans such a row.
const RUNNING: i64 = 2;
/// Is subtracted from `verdict_inbox_key.version`.
const VERSION_OFFSET: i64 = 9_000_000_000_000_000_000;
/// A lower version of a key is a mark.
pub(super) const LOWEST_VERSION: i64 = -4_000_000_000_000_000_000;
/// In `verdict_inbox_parked.reason`.
pub(super) const BLOCKED: &str = "blocked: its handler ended the transaction";

/// The row that has the mark: the one that the call writes anyway.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    Id,
    Key,
    Parked,
}

impl Inbox {
    /// For a mark in `verdict_inbox`, returns `false` if the message was remembered before.
    pub(super) async fn mark<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        mark: Mark,
    ) -> Result<bool, D::Error> {
        let id = message.event.id.to_string().into();
        let key = message.event.key.as_str().into();
        let (update, values) = match mark {
            Mark::Id => {
                let insert = "INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)";
                let values = vec![self.consumer(), id, micros(message.written_at).into(), RUNNING.into()];
                return database.insert(insert, values).await;
            }
            Mark::Key => (
                "UPDATE verdict_inbox_key SET version = version - ? WHERE consumer = ? AND event_key = ? AND version >= ?",
                vec![VERSION_OFFSET.into(), self.consumer(), key, LOWEST_VERSION.into()],
            ),
            Mark::Parked => (
                "UPDATE verdict_inbox_parked SET reason = ?, released = 0 WHERE consumer = ? AND id = ?",
                vec![BLOCKED.into(), self.consumer(), id],
            ),
        };
        Ok(database.execute(update, values).await? == 1)
    }

    /// A handler's ROLLBACK has removed the mark. If its later statements have committed by themselves, so does this one.
    pub(super) async fn mark_again<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        mark: Mark,
    ) -> Result<(), D::Error> {
        if mark == Mark::Key {
            lock_key(database, &self.consumer, &message.event.key).await?;
        }
        self.mark(database, message, mark).await?;
        self.log_blocked(message);
        Ok(())
    }

    /// Undoes a handler that has failed, and its mark. The application may go on, and commit.
    pub(super) async fn forget<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        mark: Mark,
    ) -> Result<(), D::Error> {
        database.execute("ROLLBACK TO SAVEPOINT verdict_inbox", Vec::new()).await?;
        if mark == Mark::Id {
            let delete = "DELETE FROM verdict_inbox WHERE consumer = ? AND id = ?";
            database.execute(delete, vec![self.consumer(), message.event.id.to_string().into()]).await?;
        }
        Ok(())
    }

    pub(super) async fn unmark_id<D: Database>(&self, database: &mut D, message: &Message) -> Result<(), D::Error> {
        let update = "UPDATE verdict_inbox SET finished = 1 WHERE consumer = ? AND id = ?";
        database.execute(update, vec![self.consumer(), message.event.id.to_string().into()]).await.map(drop)
    }

    /// For a message that is remembered.
    pub(super) async fn is_blocked<D: Database>(&self, database: &mut D, message: &Message) -> Result<bool, D::Error> {
        let query = "SELECT finished, (SELECT COUNT(*) FROM verdict_inbox_parked parked \
                     WHERE parked.consumer = known.consumer AND parked.id = known.id AND reason = ?) \
                     FROM verdict_inbox known WHERE consumer = ? AND id = ?";
        // The lock is only for a row that is newer than the snapshot: with it, two repeats in MySQL can deadlock.
        for lock in ["", D::FOR_UPDATE] {
            let values = vec![BLOCKED.into(), self.consumer(), message.event.id.to_string().into()];
            if let Some(row) = database.query(&format!("{query}{lock}"), values).await?.first() {
                return Ok(row[0].integer() == RUNNING || row[1].integer() > 0);
            }
        }
        Ok(false)
    }

    /// Only the database can make a `D::Error`, so this runs a statement that fails with a telling name.
    pub(super) async fn fail_blocked<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
    ) -> Result<Applied, D::Error> {
        self.log_blocked(message);
        let fail = "RELEASE SAVEPOINT message_is_blocked_because_its_handler_ended_the_transaction";
        database.execute(fail, Vec::new()).await.map(|_| Applied::Parked)
    }

    pub(super) fn log_blocked(&self, Message { event, .. }: &Message) {
        let text = "a handler ended the transaction with DDL, COMMIT or ROLLBACK: see docs/outbox.md#blocked-messages";
        error!(consumer = self.consumer, event = %event.id, key = event.key, "{text}");
    }
}
