//! Backups, and the steps after a restore. These calls for admins take and return the messages of the service `Backups`.

use std::convert::Infallible;

use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};
use verdict_proto::v1::{
    self, backup_log_client::BackupLogClient, backups_client::BackupsClient, restores_client::RestoresClient,
};

use super::{CallError, Verdict};

impl Verdict {
    /// Reads the file of a backup, with all that was acknowledged before. The deadline applies to each piece of it.
    ///
    /// # Errors
    /// [`CallError`] if the call failed or broke off.
    pub async fn backup(&self) -> Result<Vec<u8>, CallError> {
        let mut file = Vec::new();
        let append = |piece: &[u8]| {
            file.extend_from_slice(piece);
            Ok::<_, Infallible>(())
        };
        self.backup_in_pieces(append).await.map(|Ok(())| file)
    }

    /// Like [`Self::backup`], for a file that may not fit into memory. It ends with the first error of `write`.
    ///
    /// # Errors
    /// [`CallError`] if the call failed or broke off.
    pub async fn backup_in_pieces<E>(
        &self,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Result<(), E>, CallError> {
        let send = |channel, request| async move { BackupsClient::new(channel).backup(request).await };
        let mut chunks = self.caller.call_leader(self.deadline, v1::BackupRequest {}, send).await?;
        let start = Instant::now();
        let last = loop {
            match timeout(self.deadline, chunks.message()).await {
                Ok(Ok(Some(chunk))) => {
                    if let Err(error) = write(&chunk.data) {
                        return Ok(Err(error));
                    }
                }
                Ok(Ok(None)) => return Ok(Ok(())),
                Ok(Err(status)) => break status,
                Err(_) => break Status::deadline_exceeded("the backup stalled: a large one needs a longer timeout"),
            }
        };
        let node = "the node that sent the backup".to_owned();
        Err(CallError::Unknown { waited: start.elapsed(), attempts: 1, node, last: Box::new(last) })
    }

    /// Reads how far a restore has come.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn restore_status(&self) -> Result<v1::RestoreStatus, CallError> {
        let send = |channel, request| async move { BackupsClient::new(channel).get_restore(request).await };
        self.caller.call(self.deadline, v1::GetRestoreRequest {}, send, Ok).await
    }

    /// Takes a restore to its next stage.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or another step has to come first.
    pub async fn advance_restore(&self, request: v1::AdvanceRestoreRequest) -> Result<v1::RestoreStatus, CallError> {
        let send = |channel, request| async move { BackupsClient::new(channel).advance_restore(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// Lists frozen transactions, with what the resources show of them.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or the cluster has not resumed after a restore.
    pub async fn list_frozen(&self, request: v1::ListFrozenRequest) -> Result<v1::ListFrozenResponse, CallError> {
        let send = |channel, request| async move { BackupsClient::new(channel).list_frozen(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// Gives a frozen transaction its outcome.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, contradicts the evidence, or needs `force`.
    pub async fn thaw(&self, request: v1::ThawRequest) -> Result<v1::RestoreStatus, CallError> {
        let send = |channel, request| async move { BackupsClient::new(channel).thaw(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }
}

/// For `verdict backup --follow` and `verdict restore finish`.
#[doc(hidden)]
impl Verdict {
    pub async fn read_log(&self, request: v1::ReadLogRequest) -> Result<v1::LogBatch, CallError> {
        let send = |channel, request| async move {
            BackupLogClient::new(channel).max_decoding_message_size(usize::MAX).read_log(request).await
        };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    pub async fn read_snapshot(
        &self,
        request: v1::ReadSnapshotRequest,
    ) -> Result<Streaming<v1::SnapshotChunk>, CallError> {
        let send = |channel, request| async move { BackupLogClient::new(channel).read_snapshot(request).await };
        self.caller.call_leader(self.deadline, request, send).await
    }

    pub async fn review_frozen(&self, request: v1::ReviewRequest) -> Result<v1::ReviewResponse, CallError> {
        let send = |channel, request| async move { RestoresClient::new(channel).review(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    pub async fn scan_records(&self, request: v1::ScanRecordsRequest) -> Result<v1::ScanRecordsResponse, CallError> {
        let send = |channel, request| async move { RestoresClient::new(channel).scan_records(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    pub async fn close_restore(&self, request: v1::CloseRestoreRequest) -> Result<v1::RestoreStatus, CallError> {
        let send = |channel, request| async move { RestoresClient::new(channel).close(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }
}
