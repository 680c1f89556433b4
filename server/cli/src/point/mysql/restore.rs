//! Loads a dump, and ends the branches that a recovery has left prepared.

use std::{fs::File, path::Path};

use mysql_async::prelude::Queryable as _;
use verdict_participant::xa::{BranchName, Finished};
use verdict_protocol::Outcome;

use super::{CONNECTION_OPTIONS, Program, Replay, Server, dump_text};
use crate::point::{
    error::{Context as _, Result, failed, invalid},
    manifest::{Entry, Manifest},
    programs::Running,
    restore::{Branches, Work},
};

/// More than the pause and the usual error of a client's clock.
const AFTER_POINT_MS: u64 = 30_000;

pub(in crate::point) async fn plan_load<'a>(
    mut server: Server,
    entry: &Entry,
    folder: &Path,
    replay: Option<Replay>,
) -> Result<Work<'a>> {
    server.database.refuse_options(&CONNECTION_OPTIONS)?;
    let (dump, former) = (entry.find_dump(folder)?, entry.database.clone());
    server.reconnect().await?;
    if let Some(table) =
        server.session.query_first::<String, _>("SHOW TABLES").await.context("cannot list the tables")?
    {
        return Err(invalid(format!("the database has the table {table}: name an empty one")));
    }
    let mut client = server.client_command(&server.find(Program::Client).await?, &[]);
    client.args(["--binary-mode", "--comments", "--skip-reconnect", &format!("--database={}", server.schema)]);
    // A replay has checked that the names are the same.
    if former != server.schema {
        dump_text::check_other_name(&mut server, &dump, &former).await?;
        return Ok(Box::pin(async move {
            dump_text::load_under_other_name(&mut client, &dump, &former, &server.database.name).await?;
            Ok(Branches::default())
        }));
    }
    client.stdin(File::open(&dump).context(format!("cannot read {}", dump.display()))?);
    Ok(Box::pin(async move {
        Running::start(&mut client)?.finish(&server.database.name).await?;
        let Some(replay) = replay else { return Ok(Branches::default()) };
        server.reconnect().await?;
        replay.run(&mut server, &mut client).await
    }))
}

/// For a server that somebody else has recovered to the point.
pub(in crate::point) async fn plan_rollback<'a>(mut server: Server, point: &Manifest) -> Result<Work<'a>> {
    let (cluster, agent) = (point.cluster_id()?, server.database.agent);
    // A name starts with the cluster's id and the time of its transaction.
    let later = [point.time_ms + AFTER_POINT_MS, i64::MAX.unsigned_abs() >> 16];
    let [first, last] = later.map(|time| format!("X'{}{time:012x}'", hex::encode(cluster.0)));
    let find = format!("SELECT 1 FROM verdict_branches WHERE gtrid BETWEEN {first} AND {last} LIMIT 1");
    if server.session.query_first::<u8, _>(find).await.context("cannot read verdict_branches")?.is_some() {
        return Err(failed("the database has commits from after the point"));
    }
    Ok(Box::pin(async move {
        let prepared = agent.list_prepared(cluster, usize::MAX).await.context("cannot list the prepared branches")?;
        for branch in prepared.iter().map(|it| it.branch) {
            let finished = agent.finish(BranchName { cluster, branch }, Outcome::Aborted, &[]).await;
            if !matches!(finished.context("cannot roll back a branch")?, Finished::Done | Finished::RolledBack) {
                return Err(failed(format!("a node or an application is ending the branch {branch}")));
            }
        }
        Ok(Branches { rolled_back: prepared.len(), left_prepared: 0 })
    }))
}
