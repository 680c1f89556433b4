//! Creates a lane's stream, and checks that it keeps what it confirms.

use async_nats::jetstream::{
    Context, ErrorCode,
    context::{CreateStreamError, CreateStreamErrorKind},
    response::Response,
    stream::{Config, DiscardPolicy, Info, PersistenceMode, RetentionPolicy, StorageType, Stream},
};
use serde_json::Value;

use crate::{Error, durability::Unsafe};

/// In a cluster. The stream then outlives the disk of one server, and takes events while one is down.
const REPLICAS: usize = 3;

pub(super) async fn open(context: &Context, config: Config, allows_loss: bool) -> Result<Stream, Error> {
    let refusal = match context.get_or_create_stream(Config { num_replicas: REPLICAS, ..config.clone() }).await {
        Ok(stream) => return Ok(stream),
        Err(error) => read_refusal(error)?,
    };
    if allows_loss || refusal.error_code() == ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED {
        return Ok(context.get_or_create_stream(config).await?);
    }
    Err(Unsafe::error(format!("NATS cannot create {} with {REPLICAS} replicas ({refusal}): add servers", config.name)))
}

/// The reply of a server that lacks servers or room for the replicas. Other errors stay errors.
fn read_refusal(error: CreateStreamError) -> Result<async_nats::jetstream::Error, CreateStreamError> {
    const CODES: [ErrorCode; 5] = [
        ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED,
        ErrorCode::CLUSTER_NO_PEERS,
        ErrorCode::INSUFFICIENT_RESOURCES,
        ErrorCode::STORAGE_RESOURCES_EXCEEDED,
        ErrorCode::NO_LIMITS,
    ];
    match error.kind() {
        CreateStreamErrorKind::JetStream(reply) if CODES.contains(&reply.error_code()) => Ok(reply),
        _ => Err(error),
    }
}

/// Refuses a stream that drops unread events. In a cluster, gives replicas to a stream that has none.
pub(super) async fn secure(context: &Context, info: &Info) -> Result<(), Error> {
    let name = &info.config.name;
    if let Some(danger) = find_danger(&info.config) {
        return Err(Unsafe::error(format!("the stream {name} {danger}")));
    }
    let names_cluster = info.cluster.as_ref().is_some_and(|cluster| cluster.name.is_some());
    if info.config.num_replicas > 1 || !names_cluster || is_single_server(context, &info.config).await {
        return Ok(());
    }
    add_replicas(context, name).await?;
    Err(format!("the stream {name} is getting its replicas").into())
}

/// A server that has lost its disk describes an empty stream while it catches up. Its last sequence must not be used.
pub(super) fn check_in_sync(info: &Info) -> Result<(), Error> {
    let Some(cluster) = info.cluster.as_ref().filter(|cluster| !cluster.replicas.is_empty()) else { return Ok(()) };
    if cluster.leader.is_some() && cluster.replicas.iter().any(|replica| replica.current) {
        return Ok(());
    }
    Err(format!("the stream {} has no leader, or no replica in sync", info.config.name).into())
}

/// A single server can have the name of a cluster. It may accept an update to several replicas, and then refuse the stream at
/// its next start. A request to create the existing stream changes nothing, and its error tells the two apart.
async fn is_single_server(context: &Context, config: &Config) -> bool {
    let created = context.create_stream(Config { num_replicas: REPLICAS, ..config.clone() }).await;
    let refusal = created.err().and_then(|error| read_refusal(error).ok());
    refusal.is_some_and(|refusal| refusal.error_code() == ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED)
}

/// Why the stream can lose events, if it can. `max_age` is allowed, because it is the operator's chosen retention.
fn find_danger(config: &Config) -> Option<&'static str> {
    let has_size_limit = config.max_bytes > 0 || config.max_messages > 0;
    if config.storage == StorageType::Memory {
        Some("is in memory: create it again with file storage")
    } else if config.persist_mode == Some(PersistenceMode::Async) {
        Some("confirms events before it writes them: create it again without persist_mode")
    } else if config.retention == RetentionPolicy::Interest {
        Some("drops events that have no consumer yet: create it again with retention by limits")
    } else if has_size_limit && config.discard == DiscardPolicy::Old {
        Some("drops unread events when it is full: set discard to new, and limit it by max_age")
    } else if config.max_messages_per_subject > 0 && !config.discard_new_per_subject {
        Some("drops unread events of a full subject: set discard_new_per_subject")
    } else {
        None
    }
}

/// Edits the server's own JSON, because the driver's type would reset the settings that it does not know.
async fn add_replicas(context: &Context, name: &str) -> Result<(), Error> {
    let mut info: Value = context.request(format!("STREAM.INFO.{name}"), &()).await?;
    let config = info.get_mut("config").and_then(Value::as_object_mut).ok_or("NATS has not described the stream")?;
    config.insert("num_replicas".to_owned(), REPLICAS.into());
    let cause = match context.request(format!("STREAM.UPDATE.{name}"), config).await {
        Ok(Response::<Value>::Ok(_)) => {
            tracing::info!(stream = name, replicas = REPLICAS, "added replicas to a stream");
            return Ok(());
        }
        Ok(Response::Err { error }) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(stream = name, cause, "cannot add replicas to a stream");
    Err(Unsafe::error(format!("the stream {name} is on one disk only: run `nats stream edit {name} --replicas 3`")))
}
