//! Redis confirms a write from its memory. This finds out whether the write also survives a crash.

use std::{collections::BTreeMap, time::Duration};

use redis::{FromRedisValue, InfoDict, RedisResult, aio::MultiplexedConnection};

use crate::{Error, durability::Unsafe};

/// For the disk, and for a replica. `appendfsync everysec` needs one second.
const WAIT: Duration = Duration::from_secs(5);
/// The first version that has WAITAOF.
const WAITAOF_SINCE: [u32; 2] = [7, 2];

/// Returns once all writes of this connection are on disk, and on a replica if there is one. It reads the settings each
/// time, because they can change while the server runs.
pub(super) async fn confirm(connection: &mut MultiplexedConnection) -> Result<(), Error> {
    let info: Option<InfoDict> = unless_refused(redis::cmd("INFO").query_async(connection).await)?;
    let info = info.ok_or_else(|| Unsafe::error("Redis hides whether it keeps events: grant the user +info"))?;
    if !is_on(&info, "aof_enabled") {
        return Err(Unsafe::error(
            "Redis loses events in a crash: put appendonly yes and appendfsync always into its configuration file",
        ));
    }
    // The other policies evict only keys that expire.
    let evicts_streams = info.get::<String>("maxmemory_policy").is_some_and(|policy| policy.starts_with("allkeys"));
    if evicts_streams && is_on(&info, "maxmemory") {
        return Err(Unsafe::error("Redis evicts events when its memory is full: set maxmemory-policy noeviction"));
    }
    match wait_for_disk(connection, &info).await? {
        Some(true) => {}
        Some(false) => return Err(Unsafe::error("Redis has not synced its file in 5 s: set appendfsync always")),
        None => check_sync_settings(connection, &info).await?,
    }
    if has_replica(&info) { wait_for_replica(connection).await } else { Ok(()) }
}

/// `None` if the server or the user lacks the command.
async fn wait_for_disk(connection: &mut MultiplexedConnection, info: &InfoDict) -> Result<Option<bool>, Error> {
    let version: String = info.get("redis_version").unwrap_or_default();
    if version.split('.').map_while(|part| part.parse::<u32>().ok()).lt(WAITAOF_SINCE) {
        return Ok(None);
    }
    let reply = redis::cmd("WAITAOF").arg(1).arg(0).arg(WAIT.as_secs() * 1000).query_async(connection).await;
    Ok(unless_refused::<[u32; 2]>(reply)?.map(|[local, _replicas]| local > 0))
}

async fn check_sync_settings(connection: &mut MultiplexedConnection, info: &InfoDict) -> Result<(), Error> {
    let reply = redis::cmd("CONFIG").arg("GET").arg("*appendfsync*").query_async(connection).await;
    let settings: BTreeMap<String, String> = unless_refused(reply)?.ok_or_else(|| {
        Unsafe::error("Redis hides when it syncs its file: grant the user +waitaof, or before Redis 7.2 +config|get")
    })?;
    for (name, safe) in [("appendfsync", "always"), ("no-appendfsync-on-rewrite", "no")] {
        if settings.get(name).is_none_or(|value| value != safe) {
            return Err(Unsafe::error(format!("Redis loses its last events in a crash: set {name} {safe}")));
        }
    }
    // After `CONFIG SET appendonly yes`, the file counts only once its first rewrite is over.
    let is_rewriting = is_on(info, "aof_rewrite_in_progress") || is_on(info, "aof_rewrite_scheduled");
    if is_rewriting && !is_on(info, "aof_base_size") {
        return Err("Redis is still writing its first append-only file".into());
    }
    Ok(())
}

/// A failover promotes the replica that is furthest ahead, so one is enough.
async fn wait_for_replica(connection: &mut MultiplexedConnection) -> Result<(), Error> {
    let reply = redis::cmd("WAIT").arg(1).arg(WAIT.as_secs() * 1000).query_async(connection).await;
    match unless_refused::<u32>(reply)? {
        None => Err(Unsafe::error("Redis hides whether a replica has the events: grant the user +wait")),
        Some(0) => Err(Unsafe::error("a failover of Redis would lose events: repair or stop the replica that lags")),
        Some(_) => Ok(()),
    }
}

fn has_replica(info: &InfoDict) -> bool {
    let mut replicas = (0..).map_while(|number| info.get::<String>(&format!("slave{number}")));
    replicas.any(|fields| fields.split(',').any(|field| field == "state=online"))
}

fn is_on(info: &InfoDict, field: &str) -> bool {
    info.get::<u64>(field).is_some_and(|value| value > 0)
}

/// `None` if the command is forbidden or unknown, as some are in managed servers.
fn unless_refused<T: FromRedisValue>(reply: RedisResult<T>) -> RedisResult<Option<T>> {
    match reply {
        Err(error) if matches!(error.code(), Some("ERR" | "NOPERM")) => Ok(None),
        reply => reply.map(Some),
    }
}
