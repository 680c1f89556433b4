//! The service for a backup that follows the log.

use std::sync::Arc;

use bytes::Bytes;
use tonic::{Request, Response, Status};
use verdict_client::Caller;
use verdict_proto::v1::{LogBatch, ReadLogRequest, ReadSnapshotRequest, SnapshotChunk, backup_log_server::BackupLog};
use verdict_protocol::{Refusal, is_table, write_split_backup};
use verdict_raft_log::read_entries;

use super::{
    Services, access::Credentials, backups::Chunks, call::Call, context::ApiContext, error::ApiError,
    routing::LeaderCall,
};

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For `verdict backup --follow`.
    #[must_use]
    pub fn backup_log(&self) -> impl BackupLog + use<> {
        Service(Arc::clone(&self.0))
    }
}

#[tonic::async_trait]
impl BackupLog for Service {
    type ReadSnapshotStream = Chunks<SnapshotChunk>;

    async fn read_log(&self, request: Request<ReadLogRequest>) -> Result<Response<LogBatch>, Status> {
        self.0.route(request).await
    }

    async fn read_snapshot(
        &self,
        request: Request<ReadSnapshotRequest>,
    ) -> Result<Response<Self::ReadSnapshotStream>, Status> {
        const METHOD: &str = "BackupLog/ReadSnapshot";
        let api = &self.0;
        let credentials = Credentials::of(&request);
        let known = request.into_inner().known_tables;
        let write = move |backup| {
            write_split_backup(backup, known.split(' ').filter(|name| is_table(name)).map(str::to_owned).collect())
        };
        let chunks = async {
            let caller = api.admit_to_leader(&credentials, METHOD).await?;
            record_reader(&Call::admit(api, caller.as_ref(), METHOD)?).await;
            api.send_backup(write, |table, data| SnapshotChunk { table, data }).await
        };
        api.respond(chunks.await)
    }
}

async fn record_reader(api: &Call<'_>) {
    let is_new = api.log_readers.lock().insert(api.caller.map(Caller::to_string));
    if is_new {
        api.record_action("keeps a following backup".to_owned()).await;
    }
}

impl LeaderCall for ReadLogRequest {
    const KIND: u32 = 124;
    const METHOD: &'static str = "BackupLog/ReadLog";
    type Reply = LogBatch;

    /// A deposed leader fails the barrier, so a reply without `more` has all that was acknowledged before the call.
    async fn serve(self, api: &Call<'_>) -> Result<LogBatch, ApiError> {
        record_reader(api).await;
        api.read_barrier().await?;
        let (cluster, incarnation, end) =
            api.group.read(|ledger, _| (ledger.cluster(), ledger.incarnation(), ledger.index()));
        let mut entries = Vec::new();
        if (1..end).contains(&self.after_index) {
            entries = read_entries(&api.replica, self.after_index + 1, end).await.map_err(ApiError::Unreadable)?;
        }
        let (after_index, last_index) = entries.last().map_or((end, end), |(last, _)| (self.after_index, *last));
        let (nodes, retired) = api.backup_nodes();
        Ok(LogBatch {
            cluster: Bytes::copy_from_slice(&cluster.ok_or(Refusal::NotInitialized)?.0),
            incarnation,
            after_index,
            last_index,
            entries: entries.into_iter().filter_map(|(index, body)| Some((index, body?))).collect(),
            more: last_index < end,
            nodes: nodes.into_iter().collect(),
            retired: retired.into_iter().collect(),
        })
    }
}
