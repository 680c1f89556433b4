//! The row locks of a database. As in MySQL, a cancel fails only the statement, and can hit the connection's next user.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::sleep;
use verdict_participant::{
    NotAnswered,
    xa::sessions::{Interruption, Reading, Session, Sessions, Wait},
};
use verdict_protocol::{ClusterId, Xid};

use super::database::Pool;

#[derive(Debug, Default)]
pub(super) struct RowLocks {
    /// By the number of their connection.
    open: BTreeMap<u64, Open>,
    /// For each row: its holder, and then those that wait.
    queues: BTreeMap<u8, Vec<u64>>,
    statements: u64,
    /// Of each way of a reading, and between the look and the cancel.
    pub(super) latency: Duration,
    /// A view that another reader keeps from being refreshed.
    pub(super) stale: Option<Vec<Session>>,
    pub(super) readings: u64,
    pub(super) cancels_sent: u64,
    pub(super) wrong_hits: u64,
}

#[derive(Debug)]
struct Open {
    xid: Xid,
    statement: u64,
}

impl RowLocks {
    pub(super) fn request(&mut self, id: u64, xid: Xid, row: u8) {
        self.statements += 1;
        self.open.insert(id, Open { xid, statement: self.statements });
        self.queues.entry(row).or_default().push(id);
    }

    pub(super) fn holds(&self, id: u64, row: u8) -> bool {
        self.queues[&row].first() == Some(&id)
    }

    /// Those that come before a waiting session.
    pub(super) fn ahead_of(&self, id: u64) -> Option<&[u64]> {
        self.queues
            .values()
            .find_map(|queue| Some(&queue[..queue.iter().position(|it| *it == id).filter(|at| *at > 0)?]))
    }

    /// Each waiting transaction with the holder of its row.
    pub(super) fn waits(&self) -> Vec<(Xid, Xid)> {
        self.open.iter().filter_map(|(id, open)| Some((open.xid, self.open[&self.ahead_of(*id)?[0]].xid))).collect()
    }

    pub(super) fn fail_statement(&mut self, id: u64) {
        self.queues
            .values_mut()
            .filter(|queue| queue.first() != Some(&id))
            .for_each(|queue| queue.retain(|it| *it != id));
    }

    pub(super) fn end(&mut self, id: u64) {
        self.open.remove(&id);
        self.queues.values_mut().for_each(|queue| queue.retain(|it| *it != id));
    }

    /// As in PostgreSQL, only the first waiter shows the holder.
    pub(super) fn view(&self) -> Vec<Session> {
        let transaction = |id: &u64| format!("{id} {}", self.open[id].xid);
        let session = |(id, open): (&u64, &Open)| {
            let wait = self.ahead_of(*id).map(|ahead| Wait {
                statement: open.statement.to_string(),
                holders: ahead.iter().filter(|_| ahead.len() == 1).map(transaction).collect(),
                queued_behind: ahead.get(1).map(transaction),
                ..Wait::default()
            });
            Session { id: *id, transaction: transaction(id), xid: Some(open.xid), wait, ..Session::default() }
        };
        self.open.iter().map(session).collect()
    }
}

#[tonic::async_trait]
impl Sessions for Pool {
    fn take_hint(&self) -> Option<bool> {
        None
    }

    async fn read(&self, _: ClusterId, _: u64) -> Result<Reading, NotAnswered> {
        let _connection = self.send().await?;
        let latency = self.server.lock().locks.latency;
        sleep(latency).await;
        let reading = {
            let locks = &mut self.server.lock().locks;
            locks.readings += 1;
            let sessions = locks.stale.clone().unwrap_or_else(|| locks.view());
            Reading { sessions, may_be_stale: locks.stale.is_some(), ..Reading::default() }
        };
        sleep(latency).await;
        Ok(reading)
    }

    async fn interrupt(&self, _: ClusterId, xid: Xid, id: u64, how: Interruption) -> Result<bool, NotAnswered> {
        let _connection = self.send().await?;
        let latency = {
            let locks = &mut self.server.lock().locks;
            if locks.open.get(&id).is_none_or(|open| open.xid != xid) {
                return Ok(false);
            }
            locks.cancels_sent += 1;
            locks.latency
        };
        sleep(latency).await;
        let locks = &mut self.server.lock().locks;
        locks.wrong_hits += u64::from(locks.open.get(&id).is_some_and(|open| open.xid != xid));
        match how {
            Interruption::Cancel => locks.fail_statement(id),
            Interruption::Disconnect => locks.end(id),
        }
        Ok(true)
    }
}
