//! The service for operators: the cluster and its limits, participants, history, and resolving transactions by hand.

use std::sync::Arc;

use tokio::time::Instant;
use tonic::{Request, Response, Status};
use tracing::warn;
use verdict_client::{
    HistoryPage, HistoryQuery,
    wire::{FromWire as _, ToWire as _},
};
use verdict_proto::v1::{
    ChangeSettingsRequest, ChangeSettingsResponse, ClusterLimits, ClusterSettings, ClusterStatusRequest,
    ClusterStatusResponse, ForgetRequest, GetLimitsRequest, GetSettingsRequest, Limit, ListAuditRequest,
    ListAuditResponse, ListHistoryRequest, ListHistoryResponse, ListResourcesRequest, ListResourcesResponse,
    NodeStatus, Outcome, PreparedBranch, ResolveRequest, ResolveUnchangedRequest, ResourceStatus, RetryRequest,
    TransactionStatus, TransferLeaderRequest, TransferLeaderResponse, operator_server::Operator,
};
use verdict_protocol::{
    self as protocol, BranchId, CallFailure, Caller, Command, ErrorKind, Instruction, Refusal, ResourceKind,
    ResourceName, Role, State,
};
use verdict_raft_log::NodeId;

use super::{
    access::Credentials,
    backlog::Backlog,
    call::{Call, is_reader, page_size},
    context::ApiContext,
    error::ApiError,
    redaction::Redact as _,
    routing::LeaderCall,
    wire,
};
use crate::{
    late_doubts, millis,
    participants::{SweepResult, must_wait},
};

/// The state of a participant whose certificate is not accepted any more.
const BLOCKED: &str = "the settings block this participant: see `blocked` in `verdict settings show`";

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Operator for Service {
    /// Any node answers this itself, also without a leader.
    async fn cluster_status(
        &self,
        request: Request<ClusterStatusRequest>,
    ) -> Result<Response<ClusterStatusResponse>, Status> {
        let allowed = self.0.admit_caller(&Credentials::of(&request), "Operator/ClusterStatus").await;
        self.0.respond(allowed.map(|caller| {
            let caller = caller.map(String::from).unwrap_or_default();
            ClusterStatusResponse { caller, ..self.0.cluster_status() }
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        self.0.route(request).await
    }

    async fn resolve(&self, request: Request<ResolveRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn list_resources(
        &self,
        request: Request<ListResourcesRequest>,
    ) -> Result<Response<ListResourcesResponse>, Status> {
        self.0.route(request).await
    }

    /// Any node answers this itself, from its own history.
    async fn list_history(
        &self,
        request: Request<ListHistoryRequest>,
    ) -> Result<Response<ListHistoryResponse>, Status> {
        let result = match self.0.admit_caller(&Credentials::of(&request), "Operator/ListHistory").await {
            Ok(caller) => self.0.search_history(request.into_inner(), caller.as_ref()).await,
            Err(error) => Err(error),
        };
        self.0.respond(result)
    }

    async fn retry(&self, request: Request<RetryRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn get_limits(&self, request: Request<GetLimitsRequest>) -> Result<Response<ClusterLimits>, Status> {
        self.0.route(request).await
    }

    async fn get_settings(&self, request: Request<GetSettingsRequest>) -> Result<Response<ClusterSettings>, Status> {
        self.0.route(request).await
    }

    async fn change_settings(
        &self,
        request: Request<ChangeSettingsRequest>,
    ) -> Result<Response<ChangeSettingsResponse>, Status> {
        self.0.route(request).await
    }

    async fn list_audit(&self, request: Request<ListAuditRequest>) -> Result<Response<ListAuditResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for TransferLeaderRequest {
    const KIND: u32 = 9;
    const METHOD: &'static str = "Operator/TransferLeader";
    type Reply = TransferLeaderResponse;

    /// The call replaces the first leader that this node learns of. It may know none yet when the call arrives.
    fn before_attempt(&mut self, api: &ApiContext) {
        if self.from == 0 {
            self.from = api.group.leader().map_or(0, |leader| leader.0);
        }
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransferLeaderResponse, ApiError> {
        let to = (self.to != 0).then_some(NodeId(self.to));
        let own = api.options.node;
        // Without the second condition, a call that is repeated at the new leader would replace that one as well.
        if to == Some(own) || (to.is_none() && self.from != 0 && self.from != own.0) {
            return Ok(TransferLeaderResponse { leader: own.0 });
        }
        let chosen = to.map_or_else(|| "another node".to_owned(), |to| format!("node {to}"));
        api.record_action(format!("asked for a transfer of the leadership from node {own} to {chosen}")).await;
        api.replica.transfer_leadership(to).await?;
        Ok(TransferLeaderResponse { leader: api.replica.status().leader.map_or(0, |leader| leader.0) })
    }
}

impl LeaderCall for ResolveRequest {
    const KIND: u32 = 10;
    const METHOD: &'static str = "Operator/Resolve";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        let word = api.note(self.word)?;
        let resolution = wire::resolution(self.resolution).map_err(ApiError::Invalid)?;
        warn!(%xid, ?resolution, %word, force = self.force, "an operator asked to resolve a transaction");
        api.change(xid, protocol::Request::Resolve { xid, resolution, note: word, force: self.force }).await
    }
}

impl LeaderCall for ResolveUnchangedRequest {
    const KIND: u32 = 31;
    const METHOD: &'static str = "Cluster/ResolveUnchanged";
    type Reply = TransactionStatus;

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let ResolveRequest { xid, word, force, resolution } = self.decision.unwrap_or_default();
        let xid = wire::xid(&xid).map_err(ApiError::Invalid)?;
        let note = api.note(word)?;
        let resolution = wire::resolution(resolution).map_err(ApiError::Invalid)?;
        let _permit = api.calls.try_acquire().map_err(|_| api.too_many_calls())?;
        warn!(%xid, ?resolution, word = %note, force, "an operator asked to resolve a transaction");
        let command = Command::Resolve { xid, resolution, note, force, seen: Some(self.seen.into()) };
        match api.group.propose_alone(&api.replica, command).await.ok_or(ApiError::Interrupted)? {
            Ok(()) => Ok(api.status(xid)),
            Err(Refusal::Mismatch) => Err(ApiError::OutdatedPreview),
            Err(refusal) => Err(refusal.into()),
        }
    }
}

impl LeaderCall for ForgetRequest {
    const KIND: u32 = 11;
    const METHOD: &'static str = "Operator/Forget";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        let word = api.note(self.word)?;
        warn!(%xid, %word, force = self.force, "an operator asked to forget a transaction");
        api.change(xid, protocol::Request::Forget { xid, note: word, force: self.force }).await
    }
}

impl LeaderCall for RetryRequest {
    const KIND: u32 = 17;
    const METHOD: &'static str = "Operator/Retry";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        api.retry(&self.xid, false, &self.reason).await
    }
}

impl LeaderCall for GetLimitsRequest {
    const KIND: u32 = 13;
    const METHOD: &'static str = "Operator/GetLimits";
    type Reply = ClusterLimits;

    async fn serve(self, api: &Call<'_>) -> Result<ClusterLimits, ApiError> {
        api.read_barrier().await?;
        Ok(api.limits())
    }
}

impl LeaderCall for ListResourcesRequest {
    const KIND: u32 = 15;
    const METHOD: &'static str = "Operator/ListResources";
    type Reply = ListResourcesResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListResourcesResponse, ApiError> {
        let settings = api.settings();
        let status = |(name, address): (&ResourceName, &String)| {
            let status = match ResourceKind::parse(address) {
                // Sagas may wait there for days, and nothing is wrong.
                ResourceKind::Signal | ResourceKind::Timer => {
                    let unsettled =
                        api.group.read(|ledger, coordinator| Backlog::of(ledger, coordinator, name).branches);
                    return ResourceStatus { unsettled, ..resource_status(name, Some(Ok(()))) };
                }
                ResourceKind::Database { .. } => api.database_status(name),
                ResourceKind::Xa { .. } => api.xa_status(name),
                ResourceKind::Endpoint | ResourceKind::Stream | ResourceKind::Web => {
                    resource_status(name, api.group.dispatcher.contact_status(name))
                }
            };
            let participant = Caller { role: Role::Participant, name: name.to_string() };
            let is_blocked = settings.blocked.contains(&participant);
            let status =
                if is_blocked { resource_status(name, Some(Err(CallFailure::other(BLOCKED)))) } else { status };
            api.with_backlog(name, status)
        };
        let mut resources: Vec<_> = settings.resources.iter().map(status).collect();
        api.redact(&mut resources);
        Ok(ListResourcesResponse { resources })
    }
}

/// `contact` tells whether the participant replies, or its last error. None if it was not called yet.
fn resource_status(name: &ResourceName, contact: Option<Result<(), CallFailure>>) -> ResourceStatus {
    let reached = matches!(contact, Some(Ok(())));
    let mut status = ResourceStatus { resource: name.to_string(), reached, ..ResourceStatus::default() };
    if let Some(Err(failure)) = &contact {
        set_error(&mut status, failure);
    }
    status
}

fn set_error(status: &mut ResourceStatus, failure: &CallFailure) {
    status.error.clone_from(&failure.text);
    status.set_error_kind(failure.kind.to_wire());
}

impl ApiContext {
    /// Adds what waits for the participant, and why.
    fn with_backlog(&self, name: &ResourceName, mut status: ResourceStatus) -> ResourceStatus {
        let now = self.group.now();
        self.group.read(|ledger, coordinator| {
            let backlog = Backlog::of(ledger, coordinator, name);
            status.unsettled = backlog.branches;
            let Some(longest) = backlog.longest else { return };
            status.oldest_ms = now.since(longest.since);
            let Some(blocker) = coordinator.blocker(longest.branch) else { return };
            status.next_attempt_ms = blocker.next_attempt_at.map_or(0, |at| at.since(now));
            if status.error.is_empty() {
                set_error(&mut status, blocker.error);
            }
        });
        status
    }

    async fn search_history(
        &self,
        request: ListHistoryRequest,
        caller: Option<&protocol::Caller>,
    ) -> Result<ListHistoryResponse, ApiError> {
        let mut query = HistoryQuery::from_wire(request).map_err(|error| ApiError::Invalid(error.to_string()))?;
        if query.since.zip(query.until).is_some_and(|(since, until)| since > until) {
            return Err(ApiError::Invalid("since: it is later than until, so nothing can match".to_owned()));
        }
        query.limit = page_size(query.limit);
        // A search would reveal a hidden text piece by piece.
        query.skips_reason_texts = is_reader(caller);
        let Some(history) = &self.history else {
            return Err(ApiError::NoHistory { reason: "it was started without one".to_owned() });
        };
        let _permit = self.calls.try_acquire().map_err(|_| self.too_many_calls())?;
        let mut page = history.search(query).await.map_err(|reason| ApiError::NoHistory { reason })?;
        self.group.read(|ledger, _| late_doubts::correct_history(ledger, &mut page.transactions));
        let mut page = HistoryPage { node: self.options.node.0, ..page }.to_wire();
        if is_reader(caller) {
            page.transactions.redact(&self.settings());
        }
        Ok(page)
    }

    fn cluster_status(&self) -> ClusterStatusResponse {
        let status = self.replica.status();
        let nodes = status.members.iter().map(|member| NodeStatus {
            node: member.node.0,
            address: self.peers.routes.address(member.node),
            voter: member.voter,
            matched_index: member.matched.unwrap_or(0),
        });
        // Raft has no status before the node has joined.
        let voters = self.peers.roster.voters();
        let configured =
            self.peers.roster.members().into_keys().filter(|_| status.members.is_empty()).map(|node| NodeStatus {
                node: node.0,
                address: self.peers.routes.address(node),
                voter: voters.contains(&node),
                matched_index: 0,
            });
        let not_serving = self.not_serving().unwrap_or_default();
        let log_time_ms = self.group.now().as_millis();
        self.group.read(|ledger, _| ClusterStatusResponse {
            node: self.options.node.0,
            leader: status.leader.map_or(0, |leader| leader.0),
            term: status.term,
            cluster: ledger.cluster().map(|cluster| cluster.to_wire()).unwrap_or_default(),
            incarnation: ledger.incarnation(),
            nodes: nodes.chain(configured).collect(),
            last_index: status.last_index.unwrap_or(0),
            applied_index: status.applied.map_or(0, |applied| applied.index),
            // The clock of log time starts when a node leads.
            log_time_ms: log_time_ms.max(ledger.at().as_millis()),
            open_transactions: ledger.open_count() as u64,
            in_doubt: ledger.in_doubt_count(),
            ended_transactions: ledger.outcome_count() as u64,
            not_serving,
            heuristic: ledger.heuristic_count(),
            caller: String::new(),
        })
    }

    fn limits(&self) -> ClusterLimits {
        let value = self.group.max_open_bytes() as u64;
        self.group.read(|ledger, _| {
            let limits = protocol::Limit::ALL.map(|limit| Limit {
                name: limit.name().to_owned(),
                value: ledger.rules().limit(limit),
                used: ledger.used(limit),
            });
            let bytes = Limit { name: "open_bytes".to_owned(), value, used: Some(ledger.open_bytes() as u64) };
            ClusterLimits { limits: limits.into_iter().chain([bytes]).collect() }
        })
    }

    fn database_status(&self, name: &ResourceName) -> ResourceStatus {
        let Some(SweepResult { error, unconfirmed, count, prepared, .. }) = self.sweep_results.get(name) else {
            let is_missing = !self.sweep_results.has_agent(name);
            let text = "the leader has no connection string for this database".to_owned();
            return resource_status(
                name,
                is_missing.then_some(Err(CallFailure { kind: ErrorKind::NoConnectionString, text })),
            );
        };
        let is_trusted = unconfirmed.is_none();
        let problem = match (&error, &unconfirmed) {
            (Some(cause), _) => {
                Some(CallFailure { kind: ErrorKind::Unreadable, text: format!("the database cannot be read: {cause}") })
            }
            (None, Some(identity)) => Some(CallFailure {
                kind: ErrorKind::UnconfirmedIdentity,
                text: format!(
                    "the database was failed over, restored or replaced, and has the unconfirmed identity {identity}"
                ),
            }),
            (None, None) => None,
        };
        ResourceStatus {
            prepared_count: count as u64,
            prepared: prepared
                .into_iter()
                .map(|(branch, since)| self.prepared(name, branch, since, is_trusted))
                .collect(),
            reached: error.is_none(),
            unconfirmed_identity: unconfirmed.unwrap_or_default(),
            ..resource_status(name, problem.map(Err))
        }
    }

    fn xa_status(&self, name: &ResourceName) -> ResourceStatus {
        match (self.streams.check_attached(name), self.sweep_results.get(name)) {
            (Ok(()), Some(SweepResult { error, .. })) => {
                let error_kind = if error.is_some() { ErrorKind::Other.to_wire().into() } else { 0 };
                ResourceStatus { error: error.unwrap_or_default(), error_kind, ..self.database_status(name) }
            }
            (attached, _) => resource_status(name, Some(attached.map_err(CallFailure::other))),
        }
    }

    /// A branch that a database holds prepared. `is_trusted`: whether it may end without a recorded outcome.
    fn prepared(&self, resource: &ResourceName, branch: BranchId, since: Instant, is_trusted: bool) -> PreparedBranch {
        let held = since.elapsed();
        let (state, order, grace_ms) = self.group.read(|ledger, _| {
            (ledger.status(branch.xid).state, ledger.instruction(branch), ledger.settings().timeouts.grace_ms)
        });
        let found = self.agents.get(resource).and_then(|agent| agent.database().failovers()?.last_mark());
        let waits = self.group.read(|ledger, _| must_wait(ledger, resource, found.as_ref(), branch));
        let outcome = match order {
            Instruction::Wait => Outcome::Unspecified,
            Instruction::RollbackUnlisted if waits || !is_trusted => Outcome::Unspecified,
            Instruction::Commit(_) => Outcome::Committed,
            Instruction::Rollback(_) | Instruction::RollbackUnlisted => Outcome::Aborted,
        };
        let presumed_in_ms = grace_ms.saturating_sub(millis(held)).max(1);
        PreparedBranch {
            branch: Some(branch.to_wire()),
            held_ms: millis(held),
            state: wire::state(state).into(),
            outcome: outcome.into(),
            // 0 means never.
            presumed_in_ms: if state == State::Unknown && !waits { presumed_in_ms } else { 0 },
        }
    }
}
