//! Finds out from the rows of `verdict_branches` which commits of a former server are there.
//!
//! These servers have no position that survives a dump. Its place is taken by the key of the newest row.

use std::{collections::BTreeSet, time::Duration};

use mysql_async::Conn;
use tokio::time::Instant;
use verdict_client::wire::millis;
use verdict_types::{ClusterId, LogTime, Xid};

use super::Database;
use crate::{
    NotAnswered,
    driver::mysql::finishing::with_timeout,
    mysql::{
        errors::unavailable,
        evidence::EvidenceTable,
        identity::{self, Found},
        name::XaName,
    },
    xa::failovers::{
        CommittedBranch, Continuity, Failovers, OlderCopy, ServerMark, Succession, Survival, Timing, another_server,
    },
};

const READ_NEWEST_EVERY: Duration = Duration::from_secs(10);
const UNREADABLE: &str = "can't read verdict_branches";

/// What the last scan has found.
#[derive(Clone, Debug)]
pub(super) struct Sighting {
    /// Without a position.
    server: ServerMark,
    at: Instant,
    has_table: bool,
    /// The `gtrid` in hexadecimal, and when it was read. It is empty if there is no row.
    newest_row: Option<(String, Instant)>,
}

impl Database {
    /// An empty table is read in each sweep, so the statement for the identity does that too. None if the table was not
    /// empty, or the server is in a state that the usual statement must report.
    pub(super) async fn read_beside_empty_table(&self, connection: &mut Conn, cluster: ClusterId) -> Option<Found> {
        let Sighting { has_table, newest_row, .. } = self.sighting.lock().clone()?;
        let was_empty = has_table && newest_row.is_some_and(|(key, _)| key.is_empty());
        let table = EvidenceTable::of(connection).filter(|_| was_empty)?;
        identity::read_with(connection, &table.is_empty(cluster)).await.ok().filter(|found| !found.is_read_only)
    }

    /// `found` is from this connection.
    pub(super) async fn record_sighting(&self, connection: &mut Conn, cluster: ClusterId, found: &Found) {
        let server = found.server.clone();
        let known = self.sighting.lock().clone().filter(|known| known.server.is_same_server(&server));
        let (mut newest_row, at) = (known.and_then(|known| known.newest_row), Instant::now());
        // An empty table may belong to a dump whose rows are about to follow.
        if found.is_empty {
            newest_row = Some((String::new(), at));
        } else if newest_row.as_ref().is_none_or(|(key, read_at)| key.is_empty() || at - *read_at >= READ_NEWEST_EVERY)
            && let Some(table) = EvidenceTable::of(connection)
            // After an error, the earlier row still proves earlier commits.
            && let Ok(newest) = table.newest(connection, cluster).await
        {
            newest_row = Some((newest, at));
        }
        let has_table = !found.identity.timeline.is_empty();
        *self.sighting.lock() = Some(Sighting { server, at, has_table, newest_row });
    }

    /// Applications may commit to a copy before the agent sees it, and their rows would make it look new. So only rows from the
    /// former server's time show its age.
    async fn find_copy(&self, succession: &Succession) -> Result<Option<OlderCopy>, NotAnswered> {
        let Succession { cluster, former_until, present, .. } = succession;
        let newest = newest_birth(present);
        if newest.is_none_or(|birth| birth <= *former_until) {
            return Ok(newest.map(copy_from));
        }
        let (mut connection, table) = self.connect_to(present).await?;
        let read = table.newest_until(&mut connection, *cluster, former_until.as_millis()).await;
        let gtrid = hex::decode(read.map_err(|error| unavailable(UNREADABLE, error))?).unwrap_or_default();
        Ok(birth(&gtrid).map(copy_from))
    }

    async fn connect_to(&self, server: &ServerMark) -> Result<(Conn, EvidenceTable), NotAnswered> {
        let (mut connection, table) = self.working_connection().await?;
        let found = self.read_identity(&mut connection).await?;
        if found.server.is_same_server(server) { Ok((connection, table)) } else { Err(another_server()) }
    }
}

/// The newest row of a mark, and how long before the mark it was read.
fn newest_row(mark: &ServerMark) -> Option<(Vec<u8>, Duration)> {
    let (key, age_ms) = mark.position.split_once('-')?;
    Some((hex::decode(key).ok()?, Duration::from_millis(age_ms.parse().ok()?)))
}

/// When the transaction of a mark's newest row began.
fn newest_birth(mark: &ServerMark) -> Option<LogTime> {
    birth(&newest_row(mark)?.0)
}

/// A `gtrid` is the cluster's id and the xid.
fn birth(gtrid: &[u8]) -> Option<LogTime> {
    Some(Xid::from_slice(gtrid.last_chunk::<16>()?).ok()?.begun_at())
}

fn copy_from(made_at: LogTime) -> OlderCopy {
    OlderCopy { made_at, stands_alone: true }
}

#[tonic::async_trait]
impl Failovers for Database {
    fn last_mark(&self) -> Option<ServerMark> {
        let Sighting { server, at, newest_row, .. } = self.sighting.lock().clone()?;
        let position = newest_row.map(|(key, read_at)| format!("{key}-{}", millis(at - read_at)));
        Some(ServerMark { position: position.unwrap_or_default(), ..server })
    }

    fn server_of(&self, evidence: &[u8]) -> Option<String> {
        Some(std::str::from_utf8(evidence).ok()?.split_once('@')?.1.to_owned())
    }

    fn records_names(&self) -> bool {
        true
    }

    /// A dump creates the table, which changes the identity, and then fills it with rows from the past.
    fn has_gone_back(&self, last: &ServerMark, found: &ServerMark, written_since: LogTime) -> bool {
        let was_empty = newest_row(last).is_some_and(|(key, _)| key.is_empty());
        was_empty && newest_birth(found).is_some_and(|birth| birth < written_since)
    }

    async fn continuity(&self, succession: &Succession) -> Result<Continuity, NotAnswered> {
        let Succession { former: [_, former], former_since, present, .. } = succession;
        let Some((key, age)) = newest_row(former) else { return Ok(Continuity::default()) };
        if self.has_gone_back(former, present, *former_since) {
            return Ok(Continuity { copy: newest_birth(present).map(copy_from), ..Continuity::default() });
        }
        let has_row = async {
            let (mut connection, table) = self.connect_to(&succession.present).await?;
            let rows = table.rows_of(&mut connection, &[hex::encode(&key)]).await;
            Ok(!rows.map_err(|error| unavailable(UNREADABLE, error))?.is_empty())
        };
        let is_intact = key.is_empty() || with_timeout(has_row).await?;
        let copy = if is_intact { None } else { with_timeout(self.find_copy(succession)).await? };
        let is_blank = !is_intact && copy.is_none();
        Ok(Continuity { intact_before: is_intact.then_some(age), is_restart: is_intact, copy, is_blank })
    }

    async fn examine(
        &self,
        succession: &Succession,
        branches: &[CommittedBranch],
    ) -> Result<Vec<Option<Survival>>, NotAnswered> {
        let names: Vec<XaName> = branches.iter().map(|branch| XaName::new(&self.resource, branch.name)).collect();
        let gtrids: Vec<String> = names.iter().map(|name| name.gtrid.clone()).collect();
        let (rows, complete_since): (BTreeSet<(String, String)>, u64) = with_timeout(async {
            let (mut connection, table) = self.connect_to(&succession.present).await?;
            let rows = table.rows_of(&mut connection, &gtrids).await.map_err(|error| unavailable(UNREADABLE, error))?;
            let since = table.complete_since(&mut connection, succession.cluster).await;
            Ok((rows, since.map_err(|error| unavailable(UNREADABLE, error))?))
        })
        .await?;
        let judge = |(branch, XaName { gtrid, bqual }): (&CommittedBranch, XaName)| {
            // A client that sends no evidence may write no row either.
            let is_expected =
                !branch.evidence.is_empty() && branch.name.branch.xid.created_at().as_millis() >= complete_since;
            match rows.contains(&(gtrid.to_uppercase(), bqual.to_uppercase())) {
                true => Some(Survival::Kept),
                false if is_expected => Some(Survival::Lost),
                false => (branch.timing != Timing::After).then_some(Survival::Unclear),
            }
        };
        Ok(branches.iter().zip(names).map(judge).collect())
    }
}
