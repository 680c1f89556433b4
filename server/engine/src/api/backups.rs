//! The service for backups, and for the stages of a restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::Pin,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use tonic::{Request, Response, Status};
use verdict_client::{Caller, Stamp};
use verdict_proto::v1::{
    AdvanceRestoreRequest, BackupChunk, BackupRequest, GetRestoreRequest, ListFrozenRequest, ListFrozenResponse,
    ResourceError, RestoreStatus, ThawRequest, backups_server::Backups, restore_status::Stage,
};
use verdict_protocol::{Backup, Command, Ledger, Refusal, RestoreError, RestoreStage, write_backup};
use verdict_raft_log::{copy_pace, spawn_blocking};

use super::{Services, access::Credentials, call::Call, context::ApiContext, error::ApiError, routing::LeaderCall};
use crate::restore::Survey;

/// Well below the 4 MiB that gRPC clients accept by default.
const CHUNK_BYTES: usize = 1 << 20;

pub(super) type Chunks<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For admins: backups, and the steps after a restore.
    #[must_use]
    pub fn backups(&self) -> impl Backups + use<> {
        Service(Arc::clone(&self.0))
    }

    /// How far a restore has come, as far as this node has applied the log.
    #[must_use]
    pub fn restore_status(&self) -> RestoreStatus {
        self.0.restore_status()
    }
}

#[tonic::async_trait]
impl Backups for Service {
    type BackupStream = Chunks<BackupChunk>;

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        self.0.respond(self.0.backup(Credentials::of(&request)).await)
    }

    async fn get_restore(&self, request: Request<GetRestoreRequest>) -> Result<Response<RestoreStatus>, Status> {
        self.0.route(request).await
    }

    async fn advance_restore(
        &self,
        request: Request<AdvanceRestoreRequest>,
    ) -> Result<Response<RestoreStatus>, Status> {
        self.0.route(request).await
    }

    async fn list_frozen(&self, request: Request<ListFrozenRequest>) -> Result<Response<ListFrozenResponse>, Status> {
        self.0.route(request).await
    }

    async fn thaw(&self, request: Request<ThawRequest>) -> Result<Response<RestoreStatus>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for GetRestoreRequest {
    const KIND: u32 = 120;
    const METHOD: &'static str = "Backups/GetRestore";
    type Reply = RestoreStatus;

    async fn serve(self, api: &Call<'_>) -> Result<RestoreStatus, ApiError> {
        api.read_barrier().await?;
        Ok(api.restore_status())
    }
}

impl LeaderCall for AdvanceRestoreRequest {
    const KIND: u32 = 121;
    const METHOD: &'static str = "Backups/AdvanceRestore";
    type Reply = RestoreStatus;

    /// A repeated or late call finds its stage reached, and changes nothing.
    async fn serve(self, api: &Call<'_>) -> Result<RestoreStatus, ApiError> {
        advance(api, self, &[]).await
    }
}

/// `complete` are the patterns of records that need no thaw before the close.
pub(super) async fn advance(
    api: &Call<'_>,
    request: AdvanceRestoreRequest,
    complete: &[String],
) -> Result<RestoreStatus, ApiError> {
    let (stage, summary) = match request.stage() {
        Stage::Resumed => (RestoreStage::Resumed, "resumed the restored cluster"),
        Stage::Released => (RestoreStage::Released, "released keys and sessions"),
        Stage::Closed => (RestoreStage::Closed, "closed the restore"),
        Stage::Unspecified | Stage::Paused => {
            return Err(ApiError::Invalid("stage: choose RESUMED, RELEASED or CLOSED".to_owned()));
        }
    };
    let note = api.note(request.note)?;
    let settings = api.settings();
    if let Some(name) = request.write_off.iter().find(|name| !settings.resources.contains_key(name.as_str())) {
        return Err(ApiError::Invalid(format!("write_off: there is no resource {name:?}")));
    }
    api.read_barrier().await?;
    api.group.read(|ledger, _| ledger.check_stage(stage))?;
    if api.group.read(|ledger, _| ledger.awaits_stage(stage)) {
        let mut summary = summary.to_owned();
        if stage == RestoreStage::Released && !request.force {
            let risk = "keys that committed after the backup are lost, so a retry may do its work a second time";
            return Err(RestoreError::NeedsForce(risk).into());
        }
        if stage == RestoreStage::Closed {
            summary += &api.check_close(&request.write_off, complete).await?;
        }
        api.operate(Command::AdvanceRestore { stage, note, summary }, |ledger| ledger.check_stage(stage)).await?;
    }
    let unread = if stage == RestoreStage::Resumed { unread(with_gaps(api.survey().await?.0)) } else { Vec::new() };
    Ok(RestoreStatus { unread, ..api.restore_status() })
}

impl From<RestoreError> for ApiError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::NeedsForce(what) => Refusal::NeedsForce { what: what.to_owned() }.into(),
            other => Self::Invalid(other.to_string()),
        }
    }
}

pub(super) fn with_gaps(mut survey: Survey) -> Survey {
    survey.gaps.append(&mut survey.errors);
    survey.errors.append(&mut survey.gaps);
    survey
}

pub(super) fn unread(survey: Survey) -> Vec<ResourceError> {
    survey.errors.into_iter().map(|(resource, error)| ResourceError { resource: resource.into(), error }).collect()
}

impl ApiContext {
    async fn backup(&self, credentials: Credentials) -> Result<Chunks<BackupChunk>, ApiError> {
        const METHOD: &str = "Backups/Backup";
        let caller = self.admit_to_leader(&credentials, METHOD).await?;
        Call::admit(self, caller.as_ref(), METHOD)?.record_action("took a backup".to_owned()).await;
        let write = |backup| write_backup(backup).map(|piece| Ok((String::new(), piece?.into())));
        self.send_backup(write, |_, data| BackupChunk { data }).await
    }

    /// Streams are not forwarded: the error of a follower names the leader.
    pub(super) async fn admit_to_leader(
        &self,
        credentials: &Credentials,
        method: &'static str,
    ) -> Result<Option<Caller>, ApiError> {
        let caller = self.admit_caller(credentials, method).await?;
        if !self.group.leads() || !self.group.is_initialized() {
            return Err(self.no_leader());
        }
        self.read_barrier().await?;
        Ok(caller)
    }

    /// The members, and the former ones.
    pub(super) fn backup_nodes(&self) -> (BTreeMap<u64, String>, BTreeSet<u64>) {
        // A restore looks for running nodes at these addresses, and the recorded ones may be out of date.
        let members = self.replica.roster().members().into_keys();
        let nodes = members.map(|node| (node.0, self.peers.routes.address(node))).collect();
        (nodes, self.replica.roster().retired().iter().map(|node| node.0).collect())
    }

    /// `write` yields pieces, each with the name of its file.
    pub(super) async fn send_backup<T: 'static, I: Iterator<Item = io::Result<(String, Bytes)>> + Send + 'static>(
        &self,
        write: impl FnOnce(Backup) -> I + Send + 'static,
        chunk: fn(String, Bytes) -> T,
    ) -> Result<Chunks<T>, ApiError> {
        let (nodes, retired) = self.backup_nodes();
        // A node whose ledger has broken down does not lead.
        let ledger = self.group.read(|ledger, coordinator| coordinator.leads().then(|| ledger.clone()));
        let backup = Backup::new(ledger.ok_or(ApiError::Interrupted)?, nodes, retired);
        let pieces = spawn_blocking(move || write(backup)).await.map_err(|_| ApiError::Interrupted)?;
        let start = (pieces, String::new(), Bytes::new());
        let chunks = stream::try_unfold(start, move |(mut pieces, mut name, mut piece)| async move {
            if piece.is_empty() {
                let (next, rest) = spawn_blocking(move || (pieces.next(), pieces)).await?;
                let Some(next) = next else { return Ok(None) };
                (pieces, (name, piece)) = (rest, next?);
            }
            let data = piece.split_to(piece.len().min(CHUNK_BYTES));
            copy_pace(data.len() as u64).await;
            Ok(Some((chunk(name.clone(), data), (pieces, name, piece))))
        });
        Ok(Box::pin(chunks.map_err(|error: io::Error| Status::unavailable(format!("{error}: see `verdict doctor`")))))
    }

    /// The value of [`XID_DATE`](verdict_client::wire::XID_DATE), from when the leader would admit the date until slow
    /// clocks have passed the window too.
    pub(super) fn xid_date(&self) -> Option<String> {
        self.peers.roster.identity().filter(|identity| identity.incarnation > 1)?;
        let (end, skew_ms, at) =
            self.group.read(|ledger, _| (ledger.frozen_before(), ledger.rules().max_skew_ms, ledger.at()));
        let now = if self.group.leads() { self.group.now() } else { at };
        let date = end.plus(now.plus(skew_ms).since(end) / 2);
        (date > end && date > now).then(|| format!("{},{}", end.as_millis(), date.as_millis()))
    }

    pub(super) fn restore_status(&self) -> RestoreStatus {
        let now = self.group.now();
        self.group.read(|ledger, coordinator| {
            let stage = match ledger.restore_stage() {
                None => Stage::Unspecified,
                Some(RestoreStage::Paused) => Stage::Paused,
                Some(RestoreStage::Resumed) => Stage::Resumed,
                Some(RestoreStage::Released) => Stage::Released,
                Some(_) => Stage::Closed,
            };
            let backup_end = ledger.restore_stage().and_then(|_| ledger.facts().backup_end(ledger.incarnation()));
            RestoreStatus {
                stage: stage.into(),
                incarnation: ledger.incarnation(),
                backup_end_ms: backup_end.map_or(0, |end| end.at.as_millis()),
                window_left_ms: ledger.frozen_before().since(now),
                frozen: coordinator.frozen_count(now, ledger),
                unread: Vec::new(),
            }
        })
    }

    /// Fences and reads all resources. Fails unless the cluster has resumed after a restore.
    pub(super) async fn survey(&self) -> Result<(Survey, Stamp), ApiError> {
        self.read_barrier().await?;
        self.group.read(|ledger, _| ledger.check_stage(RestoreStage::Released))?;
        let stamp = self.group.stamp().ok_or(Refusal::NotInitialized)?;
        Ok((Survey::take(&self.group, &self.agents, stamp, &self.record_calls).await, stamp))
    }

    /// The ledger's refusals have no text for a restore, so `check` explains them.
    pub(super) async fn operate(
        &self,
        command: Command,
        check: impl Fn(&Ledger) -> Result<(), RestoreError>,
    ) -> Result<(), ApiError> {
        self.group.read(|ledger, _| check(ledger))?;
        if self.group.propose_alone(&self.replica, command).await == Some(Ok(())) {
            return Ok(());
        }
        self.group.read(|ledger, _| check(ledger))?;
        Err(ApiError::Interrupted)
    }
}
