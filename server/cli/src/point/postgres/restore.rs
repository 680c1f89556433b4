//! Loads a dump, or ends a recovery that has stopped at a restore point.

use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use verdict_connect::postgres::Connector;
use verdict_participant::postgres;
use verdict_protocol::LogTime;

use super::{CONNECTION_OPTIONS, Session, client_command, major_version, microseconds, number, refuse_pooler};
use crate::point::{
    database::Database,
    error::{Context as _, Result, failed, invalid},
    manifest::{Entry, Manifest, Product, RestorePoint},
    programs::{self, Running},
    report,
    restore::{Branches, Work},
};

/// Longer than the creation of a restore point may take. A later branch belongs to an application of the restored server.
const AFTER_POINT_US: i64 = 30_000_000;

pub(in crate::point) async fn plan_load<'a>(
    database: &'a Database,
    connector: &Connector,
    point: &Manifest,
    dump: PathBuf,
) -> Result<Work<'a>> {
    database.refuse_options(&[&CONNECTION_OPTIONS[..], &["--create", "-C"]].concat())?;
    refuse_pooler(database, connector).await?;
    let session = Session::open(connector).await?;
    let any_table = "SELECT relid::regclass FROM pg_stat_user_tables \
        WHERE NOT EXISTS (SELECT FROM pg_depend WHERE objid = relid AND deptype = 'e') LIMIT 1";
    if let Some([table]) = session.rows(any_table).await?.first() {
        return Err(invalid(format!("the database has the table {table}: name an empty one")));
    }
    let (name, options): (_, &[&str]) = match is_archive(&dump).context(format!("cannot read {}", dump.display()))? {
        true => ("pg_restore", &["--exit-on-error", "--"]),
        false => ("psql", &["--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", "--file"]),
    };
    let [major] = session.row("SELECT current_setting('server_version_num')::int / 10000").await?;
    let major = number(&major)?;
    // An older program may not know the dump's format, and a newer one may send unknown settings.
    let program = match programs::find(database, &[name], name, |it| major_version(it) == Some(major)).await {
        Ok(program) => program,
        Err(_) => programs::find(database, &[name], name, |_| true).await?,
    };
    let mut command = client_command(&program, connector)?;
    command.args(&database.options).args(options).arg(dump);
    let agent = postgres::Database::with_connector(database.name.clone(), connector.clone(), 1).map_err(invalid)?;
    let (cluster, time) = (point.cluster_id()?, LogTime::from_millis(point.time_ms));
    Ok(Box::pin(async move {
        Running::start(&mut command)?.finish(&database.name).await?;
        // The marker in the dump is up to a second older than the point, and would leave the commits of that time unclear.
        if !agent.record_point(cluster, time).await.context("cannot record the point's time")? {
            report(&format!(
                "{}: this role may not write verdict_cluster.marker, so some commits will be unclear",
                database.name
            ));
        }
        Ok(Branches::default())
    }))
}

/// Whether it has the format directory, custom or tar.
fn is_archive(dump: &Path) -> std::io::Result<bool> {
    if dump.is_dir() {
        return Ok(true);
    }
    let mut start = [0; 5];
    File::open(dump)?.read_exact(&mut start)?;
    Ok([b"PGDMP", b"toc.d"].contains(&&start))
}

pub(in crate::point) async fn plan_recovery<'a>(
    connector: &Connector,
    point: &'a Manifest,
    entry: &'a Entry,
) -> Result<Work<'a>> {
    let session = Session::open(connector).await?;
    let [database, system] =
        session.row("SELECT current_database(), system_identifier FROM pg_control_system()").await?;
    if database != entry.database || entry.identity.split('/').next() != Some(&system) {
        return Err(invalid(format!(
            "the connection leads to {database:?} in the system {system}, and the point is of {:?} in {}",
            entry.database, entry.identity
        )));
    }
    // Each resource of a server has created a restore point with this name, and the recovery stops at the first.
    let of_server: Vec<_> =
        point.databases.values().filter(|it| it.identity == entry.identity).filter_map(restore_point).collect();
    check_position(&session, &point.name, &of_server).await?;
    let time_us = of_server.iter().map(|(_, it)| it.time_us).min().unwrap_or_default();
    let cluster = hex::encode(point.cluster_id()?.0);
    Ok(Box::pin(async move {
        if session.is_true("pg_is_in_recovery()").await? && !session.is_true("pg_promote(true, 600)").await? {
            return Err(failed("the server has not ended its recovery within ten minutes"));
        }
        let list = format!(
            "SELECT quote_literal(gid) FROM pg_prepared_xacts \
             WHERE database = current_database() AND gid LIKE 'verdict:{cluster}:%' AND {} < {}",
            microseconds("prepared"),
            time_us + AFTER_POINT_US
        );
        let names = session.rows(&list).await?;
        for [name] in &names {
            session.run(&format!("ROLLBACK PREPARED {name}")).await?;
        }
        check_uncommitted(&session, entry, time_us).await?;
        Ok(Branches { rolled_back: names.len(), left_prepared: 0 })
    }))
}

fn restore_point(entry: &Entry) -> Option<(&String, &RestorePoint)> {
    let Product::Postgres { lsn, restore_point } = &entry.product else { return None };
    lsn.as_ref().zip(restore_point.as_ref())
}

async fn check_position(session: &Session, name: &str, points: &[(&String, &RestorePoint)]) -> Result<()> {
    let state = "SELECT pg_last_wal_replay_lsn(), CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END";
    let [replayed, is_paused] = session.row(state).await?;
    if is_paused == "f" {
        return Err(failed(format!(
            "the server still replays its log, now at {replayed}: wait until it has stopped at recovery_target_name = '{name}'"
        )));
    }
    // After a restart, only the history of its timeline shows where the recovery has ended.
    let history = "SELECT pg_read_file('pg_wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history', 0, 1000000, true)";
    let is_there = points.iter().any(|(lsn, _)| **lsn == replayed)
        || is_paused.is_empty() && session.row::<1>(history).await?[0].trim_end().ends_with(&format!("\"{name}\""));
    if is_there {
        return Ok(());
    }
    Err(failed(format!("the server is not at the point: recover a base backup with recovery_target_name = '{name}'")))
}

/// The cluster has committed these branches after the point, and its agent would do that again.
async fn check_uncommitted(session: &Session, entry: &Entry, time_us: i64) -> Result<()> {
    let prepared = restore_point(entry).into_iter().flat_map(|(_, it)| &it.prepared);
    for branch in prepared.filter(|branch| branch.time_us < time_us) {
        if session.is_true(&format!("pg_xact_status('{}') = 'committed'", branch.transaction)).await? {
            return Err(failed(format!(
                "the branch {} was committed after the recovery, so its transaction is half done: recover the server \
                 again, where the nodes do not reach it",
                branch.name
            )));
        }
    }
    Ok(())
}
