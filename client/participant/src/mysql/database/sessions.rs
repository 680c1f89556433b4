//! Reads the lock waits from InnoDB's views, and interrupts named sessions.
//!
//! InnoDB refreshes these views only after 100 ms without a reader. A reading is fresh if it shows a statement of its round.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mysql_async::{Conn, Error, prelude::Queryable as _};
use tokio::time::Instant;
use verdict_types::{BranchId, ClusterId, Xid};

use super::{
    Database,
    probes::{Probe, find_owners},
    with_timeout,
};
use crate::{
    NotAnswered,
    mysql::{
        errors::{NO_SUCH_QUERY, NO_SUCH_THREAD, error_code},
        evidence::{EvidenceTable, open_rows::Name},
        name::XaName,
        statements::all_rows,
    },
    xa::{
        BranchName, CheckResult, Severity, finding_for_waits,
        sessions::{Interruption, NamedTimeout, Reading, Session, Sessions, Wait},
    },
};

pub(super) const REFRESH_PAUSE: Duration = Duration::from_millis(105);
/// The rows of `verdict_branches` in which a name is looked for: at first, and once more if it is missing.
const DEPTHS: [usize; 2] = [2_000, 100_000];
const DEEP_SEARCH_EVERY: Duration = Duration::from_secs(1);
/// Prepared branches whose locks are attributed at a time.
const MAX_PREPARED: usize = 100;
/// The waiter, its blocker, and the blocker's lock. Each server skips the other's comment.
const WAITS: &str = "SELECT /*M! requesting_trx_id, blocking_trx_id, blocking_lock_id FROM information_schema.INNODB_LOCK_WAITS */ \
    /*!80000 REQUESTING_ENGINE_TRANSACTION_ID, BLOCKING_ENGINE_TRANSACTION_ID, BLOCKING_ENGINE_LOCK_ID \
    FROM performance_schema.data_lock_waits */ LIMIT 100000";

/// A transaction of InnoDB, in any database of the server.
#[derive(Clone, Debug)]
struct Transaction {
    session: u64,
    written_rows: u64,
    awaited_lock: String,
    wait: Option<Wait>,
    is_in_own_database: bool,
    name: Option<Name>,
    /// How many of the [`DEPTHS`] have been searched.
    searches: usize,
    was_seen_before: bool,
}

/// What the last reading has found.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    transactions: BTreeMap<u64, Transaction>,
    searched_deep_at: Option<Instant>,
    /// The prepared branches in MariaDB whose transactions have been named.
    probed: BTreeSet<BranchId>,
}

impl Known {
    /// Returns whether the view is fresh. That takes further statements, so it is only proven if there were waits before.
    async fn update(&mut self, connection: &mut Conn, round: u64) -> Result<bool, Error> {
        type Row = (u64, u64, u64, Option<String>, Option<String>, Option<i64>, Option<bool>, Option<bool>);
        let mut select = format!(
            "SELECT trx_id, trx_mysql_thread_id, trx_rows_modified, trx_requested_lock_id, CAST(trx_wait_started AS CHAR), \
             TIME, DB = DATABASE() AND trx_lock_structs > 0, trx_query LIKE '%verdict round {round}.%' \
             FROM information_schema.INNODB_TRX LEFT JOIN information_schema.PROCESSLIST ON ID = trx_mysql_thread_id"
        );
        if self.has_waits() {
            select = format!("START TRANSACTION WITH CONSISTENT SNAPSHOT; {select}; COMMIT");
        }
        let rows: Vec<Row> = all_rows(connection, select).await?;
        let earlier = std::mem::take(&mut self.transactions);
        let mut is_fresh = false;
        for (id, session, written_rows, lock, since, seconds, is_own, is_of_round) in rows {
            is_fresh |= is_of_round == Some(true);
            let earlier = earlier.get(&id);
            let awaited_lock = lock.unwrap_or_default();
            let lasted = Duration::from_secs(seconds.and_then(|it| it.try_into().ok()).unwrap_or(0));
            let transaction = Transaction {
                wait: since.map(|since| Wait {
                    statement: format!("{awaited_lock} {since}"),
                    lasted,
                    ..Wait::default()
                }),
                is_in_own_database: is_own == Some(true),
                name: earlier.and_then(|it| it.name),
                // Java names a branch only when a second one joins.
                searches: earlier.filter(|it| it.written_rows == written_rows).map_or(0, |it| it.searches),
                was_seen_before: earlier.is_some(),
                session,
                written_rows,
                awaited_lock,
            };
            self.transactions.insert(id, transaction);
        }
        // MariaDB gives all readers this id.
        self.transactions.remove(&0);
        Ok(is_fresh)
    }

    /// A branch can only be part of a deadlock if its transaction waits. The others may wait in another database.
    fn waiters_first(&self, mut branches: Vec<BranchId>) -> Vec<BranchId> {
        let waiting = self.transactions.values().filter(|it| it.wait.is_some());
        let waiters: BTreeSet<Xid> = waiting.filter_map(|it| Some(it.name?.xid)).collect();
        branches.sort_by_key(|branch| !waiters.contains(&branch.xid));
        branches
    }

    /// Returns whether the transaction is known.
    fn set_name(&mut self, id: u64, xid: Xid) -> bool {
        let Some(transaction) = self.transactions.get_mut(&id) else { return false };
        transaction.name.get_or_insert(Name { xid, deadline: None });
        true
    }

    fn has_waits(&self) -> bool {
        self.transactions.values().any(|it| it.wait.is_some())
    }

    async fn find_names(&mut self, connection: &mut Conn, cluster: ClusterId) -> Result<(), Error> {
        let (Some(table), has_waits) = (EvidenceTable::of(connection), self.has_waits()) else { return Ok(()) };
        let is_unnamed = |it: &&mut Transaction| {
            it.name.is_none() && it.session != 0 && it.written_rows > 0 && (has_waits || it.was_seen_before)
        };
        let mut unnamed: Vec<_> = self.transactions.values_mut().filter(is_unnamed).collect();
        let is_deep = unnamed.iter().any(|it| it.searches == 1)
            && self.searched_deep_at.is_none_or(|at| at.elapsed() >= DEEP_SEARCH_EVERY);
        let search = usize::from(is_deep);
        unnamed.retain(|it| it.searches <= search);
        if unnamed.is_empty() {
            return Ok(());
        }
        let sessions: Vec<_> = unnamed.iter().map(|it| it.session).collect();
        let names = table.names(connection, cluster, &sessions, DEPTHS[search]).await?;
        for transaction in unnamed {
            (transaction.name, transaction.searches) = (names.get(&transaction.session).copied(), search + 1);
        }
        self.searched_deep_at = is_deep.then(Instant::now).or(self.searched_deep_at);
        Ok(())
    }

    /// Returns the transactions that belong to this resource, and those that they wait for.
    async fn find_blockers(&mut self, connection: &mut Conn) -> Result<BTreeSet<u64>, Error> {
        let own = self.transactions.iter().filter(|(_, it)| it.name.is_some() || it.is_in_own_database);
        let mut notable: BTreeSet<u64> = own.map(|(id, _)| *id).collect();
        if notable.iter().all(|id| self.transactions[id].wait.is_none()) {
            return Ok(notable);
        }
        let mut blockers = Vec::new();
        for (waiter, blocker, lock) in all_rows::<(u64, u64, String)>(connection, WAITS.to_owned()).await? {
            let Some(is_queued) = self.transactions.get(&blocker).map(|it| it.awaited_lock == lock) else { continue };
            let Some(wait) = self.transactions.get_mut(&waiter).and_then(|it| it.wait.as_mut()) else { continue };
            if is_queued {
                wait.queued_behind.get_or_insert_with(|| blocker.to_string());
            } else {
                wait.holders.push(blocker.to_string());
            }
            blockers.extend(notable.contains(&waiter).then_some(blocker));
        }
        notable.extend(blockers);
        Ok(notable)
    }

    fn session(&self, id: u64) -> Session {
        let Transaction { session, wait, name, .. } = &self.transactions[&id];
        Session {
            id: *session,
            transaction: id.to_string(),
            xid: name.map(|name| name.xid),
            timeout: match name.and_then(|name| name.deadline) {
                None => NamedTimeout::Missing,
                Some(deadline) if Instant::now() < deadline => NamedTimeout::Running,
                Some(_) => NamedTimeout::Passed,
            },
            wait: wait.clone(),
        }
    }
}

fn unreadable(error: Error) -> NotAnswered {
    NotAnswered::Unavailable { what: "can't read its lock waits".to_owned(), source: Some(Box::new(error)) }
}

async fn is_mariadb(connection: &mut Conn) -> Result<bool, Error> {
    Ok(connection.query_first("SELECT 0 /*M! + 1 */").await? == Some(true))
}

/// The account of the connection, as GRANT takes it.
async fn account(connection: &mut Conn) -> String {
    let account: String = connection.query_first("SELECT CURRENT_USER()").await.ok().flatten().unwrap_or_default();
    let (user, host) = account.rsplit_once('@').unwrap_or_default();
    format!("'{}'@'{host}'", user.replace('\'', "''"))
}

async fn try_views(connection: &mut Conn) -> Result<CheckResult, NotAnswered> {
    let account = account(connection).await;
    let mut reads = "SELECT 1 FROM information_schema.INNODB_TRX LIMIT 1".to_owned();
    let mut grants = format!("GRANT PROCESS ON *.* TO {account}");
    if !is_mariadb(connection).await.map_err(unreadable)? {
        if connection.query_first("SELECT @@performance_schema").await.map_err(unreadable)? == Some(false) {
            let why = NotAnswered::unavailable("without it MySQL shows no lock waits");
            return Ok(finding_for_waits(Some(why), "restart the server with performance_schema = ON"));
        }
        for table in ["performance_schema.data_lock_waits", "performance_schema.data_locks"] {
            reads += &format!("; SELECT 1 FROM {table} LIMIT 0");
            grants += &format!("; GRANT SELECT ON {table} TO {account}");
        }
    }
    Ok(finding_for_waits(all_rows::<u8>(connection, reads).await.err().map(unreadable), &grants))
}

impl Database {
    /// A granted PROCESS reaches only new connections, so they are renewed while it is missing.
    pub(super) async fn check_privileges(&self, connection: &mut Conn) -> Result<CheckResult, NotAnswered> {
        let finding = try_views(connection).await?;
        if finding.severity != Severity::Fine {
            self.pool.forget_host();
        }
        Ok(finding)
    }

    /// Names prepared branches that have no session.
    async fn name_prepared(
        &self,
        connection: &mut Conn,
        cluster: ClusterId,
        known: &mut Known,
    ) -> Result<(), NotAnswered> {
        let prepared = self.recover(connection, cluster).await?;
        let Some(table) = EvidenceTable::of(connection).filter(|_| !prepared.is_empty()) else { return Ok(()) };
        let name_of = |branch: BranchId| XaName::new(&self.resource, BranchName { cluster, branch });
        if !is_mariadb(connection).await.map_err(unreadable)? {
            let names: Vec<_> = known.waiters_first(prepared).into_iter().take(MAX_PREPARED).map(name_of).collect();
            for (id, xid) in table.owners(connection, &names).await.map_err(unreadable)? {
                known.set_name(id, xid);
            }
            return Ok(());
        }
        known.probed.retain(|branch| prepared.binary_search(branch).is_ok());
        let mut unnamed = known.waiters_first(prepared);
        unnamed.retain(|branch| !known.probed.contains(branch));
        // The other half of the pool goes on ending branches.
        unnamed.truncate(self.pool.size().map_or(1, |size| size / 2));
        let mut probes = Vec::new();
        for branch in unnamed {
            probes.push(Probe::new(self.connect().await.map_err(unreadable)?, &table, branch, &name_of(branch)));
        }
        for (id, branch) in find_owners(connection, probes).await.map_err(unreadable)? {
            if known.set_name(id, branch.xid) {
                known.probed.insert(branch);
            }
        }
        Ok(())
    }

    async fn read_sessions(&self, cluster: ClusterId, round: u64) -> Result<Reading, NotAnswered> {
        // After an error all names are read again: a restarted server may repeat its ids.
        let mut known = std::mem::take(&mut *self.known.lock());
        let connection = &mut self.connect().await.map_err(unreadable)?;
        let is_fresh = known.update(connection, round).await.map_err(unreadable)?;
        known.find_names(connection, cluster).await.map_err(unreadable)?;
        let notable = known.find_blockers(connection).await.map_err(unreadable)?;
        let is_detached = |it: &Transaction| it.session == 0 && it.name.is_none() && it.was_seen_before;
        if notable.iter().any(|id| is_detached(&known.transactions[id])) {
            self.name_prepared(connection, cluster, &mut known).await?;
        }
        let sessions = notable.into_iter().map(|id| known.session(id)).collect();
        *self.known.lock() = known;
        Ok(Reading { sessions, may_be_stale: !is_fresh, pause: REFRESH_PAUSE, problem: None })
    }
}

#[tonic::async_trait]
impl Sessions for Database {
    fn take_hint(&self) -> Option<bool> {
        None
    }

    async fn read(&self, cluster: ClusterId, round: u64) -> Result<Reading, NotAnswered> {
        with_timeout(self.read_sessions(cluster, round)).await
    }

    /// The statement's id is read before the branch's row, so it cannot belong to the connection's next user. MySQL has
    /// no such ids.
    async fn interrupt(&self, cluster: ClusterId, xid: Xid, id: u64, how: Interruption) -> Result<bool, NotAnswered> {
        let (mut taken, table) = self.working_connection().await?;
        let connection = &mut taken;
        let look = format!(
            "SELECT INFO IS NOT NULL, 0 /*M! + QUERY_ID */ FROM information_schema.PROCESSLIST WHERE ID = {id} \
             AND COMMAND != 'Killed' AND COALESCE(INFO, '') NOT LIKE 'XA %'"
        );
        let found: Option<(bool, u64)> = connection.query_first(look).await.map_err(unreadable)?;
        let kill = match (how, found) {
            (_, None) | (Interruption::Cancel, Some((false, _))) => return Ok(false),
            (Interruption::Cancel, Some((true, 0))) => format!("KILL QUERY {id}"),
            (Interruption::Cancel, Some((true, query))) => format!("KILL QUERY ID {query}"),
            (Interruption::Disconnect, Some(_)) => format!("KILL {id}"),
        };
        let prepared = self.recover(connection, cluster).await?;
        let name = XaName::new(&self.resource, BranchName { cluster, branch: BranchId { xid, number: 0 } });
        let open = table.open_branches(connection, &name, id).await.map_err(unreadable)?;
        if open.into_iter().all(|number| prepared.contains(&BranchId { xid, number })) {
            return Ok(false);
        }
        match connection.query_drop(&kill).await {
            Ok(()) => Ok(true),
            Err(error) if matches!(error_code(&error), Some(NO_SUCH_THREAD | NO_SUCH_QUERY)) => Ok(false),
            Err(error) if error.is_fatal() => Err(unreadable(error)),
            Err(error) => {
                let privilege = if matches!(is_mariadb(connection).await, Ok(true)) {
                    "CONNECTION ADMIN"
                } else {
                    "CONNECTION_ADMIN"
                };
                let what = format!("GRANT {privilege} ON *.* TO {} ({kill} failed)", account(connection).await);
                // The grant reaches only new connections.
                drop(taken.disconnect().await);
                Err(NotAnswered::Unavailable { what, source: Some(Box::new(error)) })
            }
        }
    }
}
