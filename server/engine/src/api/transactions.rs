//! The service for clients: transactions from begin to outcome.

use std::sync::Arc;

use tokio::task::yield_now;
use tonic::{Request, Response, Status};
use verdict_client::wire::{CallerTrace, ToWire as _};
use verdict_proto::v1::{
    BeginRequest, BranchCredential, CommitRequest, EnlistRequest, GetRequest, ListRequest, ListResponse, Outcome,
    RollbackRequest, RunSagaRequest, Settlement, TransactionStatus, WatchRequest, transactions_server::Transactions,
};
use verdict_protocol::{
    self as protocol, BranchId, BranchNumber, Claim, Key, Ledger, OpenTransaction, Reason, ReasonCode, Refusal,
    ResourceName, WorkDigest, Xid,
};

use super::{
    access::Credentials,
    backlog,
    call::{Call, Sight, is_reader, page_size},
    context::ApiContext,
    error::ApiError,
    redaction::Redact as _,
    routing::LeaderCall,
    watch::EventStream,
    wire,
};

/// Transactions that are looked at before others may use the ledger: all 100,000 would delay each commit by 80 ms.
pub(super) const SEARCHED_AT_ONCE: usize = 1_000;
/// A page ends early after this many bytes of results, so that it fits into a message.
const MAX_PAGE_RESULTS: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Transactions for Service {
    type WatchStream = EventStream;

    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn enlist(&self, request: Request<EnlistRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn commit(&self, request: Request<CommitRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn run_saga(&self, request: Request<RunSagaRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn rollback(&self, request: Request<RollbackRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        self.0.route(request).await
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<EventStream>, Status> {
        let credentials = Credentials::of(&request);
        self.0.watch(request.into_inner(), credentials).await
    }
}

impl LeaderCall for BeginRequest {
    const KIND: u32 = 1;
    const METHOD: &'static str = "Transactions/Begin";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, &self.key)
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = api.own_xid(&self.xid)?;
        api.check_postdating(xid)?;
        let timeout_ms = api.timeout_ms(self.timeout_ms)?;
        let key = api.key(self.key).map_err(ApiError::Invalid)?;
        let session = api.session(self.session).map_err(ApiError::Invalid)?;
        let tenant = api.tenant.clone();
        let mut claim = Claim::default();
        if let Some(key) = &key {
            claim = Claim { work: WorkDigest::new(self.work_digest), is_held: self.sends_holds };
            api.abort_silent_holder(key, xid).await?;
        }
        let begin = protocol::Request::Begin { xid, timeout_ms, key: key.clone(), claim, session, tenant };
        match api.change(xid, begin).await {
            Err(ApiError::Refused(Refusal::KeyMismatch { holder })) => Err(api.key_mismatch(key.as_ref(), holder)),
            Err(ApiError::Refused(Refusal::KeyTaken { holder })) => Ok(api.status_of_key(key.as_ref(), holder)),
            result => result,
        }
    }
}

impl LeaderCall for EnlistRequest {
    const KIND: u32 = 2;
    const METHOD: &'static str = "Transactions/Enlist";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = api.own_xid(&self.xid)?;
        api.check_postdating(xid)?;
        if self.branches.is_empty() {
            return Err(ApiError::Invalid("branches: name at least one".to_owned()));
        }
        // A participant enlists its own resource only.
        self.branches.iter().try_for_each(|branch| api.check_resource(&branch.resource))?;
        api.check_length(xid, self.branches.len()).map_err(|refusal| without_retry(refusal.into()))?;
        let branches = wire::new_branches(api, xid, self.branches).map_err(ApiError::Invalid)?;
        if let Some(refusal) = api.group.read(|ledger, _| protocol::refusal_of_postdated(ledger, xid, branches.iter()))
        {
            return Err(refusal.into());
        }
        let timeout_ms = api.timeout_ms(0)?;
        let numbers: Vec<_> = branches.iter().map(|branch| branch.number).collect();
        let mut status = api
            .change(xid, protocol::Request::Enlist { xid, branches, timeout_ms, tenant: api.tenant_for(xid) })
            .await
            .map_err(without_retry)?;
        api.limit_for_participant(&mut status);
        Ok(api.with_credentials(status, xid, numbers))
    }
}

impl LeaderCall for CommitRequest {
    const KIND: u32 = 3;
    const METHOD: &'static str = "Transactions/Commit";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = api.own_xid(&self.xid)?;
        api.check_postdating(xid)?;
        let forgotten = self.branches.iter().filter(|branch| branch.forgotten).map(|branch| branch.number).collect();
        let branches = wire::listed_branches(api, xid, self.branches).map_err(ApiError::Invalid)?;
        let with_vote =
            branches.iter().filter(|listed| listed.vote.is_some()).map(|listed| listed.branch.number).collect();
        let session = api.session(self.session).map_err(ApiError::Invalid)?;
        let (default, max) = (api.timeouts.vote_ms, api.timeouts.max_vote_ms);
        let vote_timeout_ms = if self.vote_timeout_ms == 0 { default } else { self.vote_timeout_ms };
        if vote_timeout_ms > max {
            return Err(ApiError::Invalid(format!(
                "vote_timeout_ms: {vote_timeout_ms} is above the {max} allowed: see timeouts.max_vote"
            )));
        }
        let delegate = self.delegate;
        let tenant = api.tenant.clone();
        if let Err(refusal) = api.check_length(xid, branches.len())
            && !api.group.read(|ledger, _| ledger.has_closed(xid, &branches, delegate))
        {
            return Err(api.abort_refused(xid, refusal).await);
        }
        let find_refusal = |ledger: &Ledger, _: &_| {
            protocol::refusal_of_new(ledger, xid, &branches, session.as_ref(), tenant.as_ref())
                .or_else(|| protocol::refusal_of_postdated(ledger, xid, branches.iter().map(|listed| &listed.branch)))
        };
        if let Some(refusal) = api.group.read(find_refusal) {
            let error = api.abort_refused(xid, refusal.clone()).await;
            let is_recorded = matches!(&error, ApiError::Refused(recorded) if *recorded == refusal);
            // An earlier copy of this call may have reached the log first.
            if is_recorded || !api.group.read(|ledger, _| ledger.has_closed(xid, &branches, delegate)) {
                return Err(error);
            }
        }
        let is_open =
            |ledger: &Ledger| matches!(ledger.status(xid).state, protocol::State::Unknown | protocol::State::Active);
        if let Some(reason) = api.agents.refuse_undurable(&branches)
            && api.group.read(|ledger, _| is_open(ledger))
        {
            // The commit below then returns this outcome.
            Box::pin(api.change(xid, protocol::Request::Rollback { xid, reason })).await?;
        }
        let stand_in = api.agents.stand_in(&branches, &forgotten);
        let origins = api.agents.origins(&branches);
        let commit = protocol::Request::Commit { xid, branches, origins, vote_timeout_ms, delegate, session, tenant };
        let mut status = api.change(xid, commit).await?;
        if let Some(stand_in) = stand_in {
            // The ledger learns of these settlements later than the client needs to.
            let done = Box::pin(stand_in.settle_before_reply(&api.group, xid, &api.streams.tasks)).await;
            for branch in status.branches.iter_mut().filter(|branch| done.contains(&branch.number)) {
                branch.set_settlement(Settlement::Done);
            }
        }
        Ok(api.with_credentials(status, xid, with_vote))
    }
}

impl LeaderCall for RollbackRequest {
    const KIND: u32 = 4;
    const METHOD: &'static str = "Transactions/Rollback";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = api.own_xid(&self.xid)?;
        if api.is_intervention(self.audit_reason.as_deref()) {
            // Readers see the audit, and the reason of a two-phase rollback may be an exception with data of the business.
            let of_saga = api.group.read(|ledger, _| ledger.is_saga(xid)).then_some(self.reason.as_str());
            let reason = self.audit_reason.as_deref().or(of_saga).unwrap_or_default();
            api.record_with_reason(format!("asked to cancel {}", api.name_for_audit(xid)), reason).await;
        }
        let text = if self.reason.is_empty() { "the client rolled back".to_owned() } else { self.reason };
        let reason = Reason::new(ReasonCode::Rollback, text);
        api.change(xid, protocol::Request::Rollback { xid, reason }).await
    }
}

impl LeaderCall for GetRequest {
    const KIND: u32 = 5;
    const METHOD: &'static str = "Transactions/Get";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        api.sweep_results.locks.wait_for_round(xid).await;
        api.read_barrier().await?;
        if api.group.read(|ledger, _| ledger.has_unrecorded_expiry(xid)) {
            api.request(protocol::Request::Inquire { branch: BranchId { xid, number: 0 }, held_ms: 0 }).await?;
        }
        let mut status = api.conceal(xid, api.status(xid));
        let bare = |state, outcome| TransactionStatus { xid: xid.to_wire(), state, outcome, ..Default::default() };
        match api.sight(xid) {
            Sight::All => {}
            Sight::Outcome => {
                return Ok(TransactionStatus { log_index: status.log_index, ..bare(status.state, status.outcome) });
            }
            Sight::Nothing => return Ok(bare(wire::state(protocol::State::Unknown).into(), 0)),
        }
        if status.reason.is_none() {
            let lock_wait = api.group.read(|_, coordinator| coordinator.lock_wait(xid).map(str::to_owned));
            status.lock_wait = lock_wait.unwrap_or_default();
        }
        api.redact(&mut status);
        api.limit_for_participant(&mut status);
        Ok(status)
    }
}

impl LeaderCall for ListRequest {
    const KIND: u32 = 6;
    const METHOD: &'static str = "Transactions/List";
    type Reply = ListResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListResponse, ApiError> {
        let mut after = match self.after_xid.as_ref() {
            [] => None,
            bytes => Some(wire::xid(bytes).map_err(|error| ApiError::Invalid(format!("after_xid: {error}")))?),
        };
        let limit = page_size(self.limit) as usize;
        let waits_for = (!self.waits_for.is_empty()).then(|| ResourceName::try_from(self.waits_for)).transpose();
        let waits_for = waits_for.map_err(|error| ApiError::Invalid(format!("waits_for: {error}")))?;
        api.read_barrier().await?;
        let now = api.group.now();
        let matches = |ledger: &Ledger, xid: Xid, open: &OpenTransaction| {
            (!api.is_client() || open.tenant == api.tenant)
                && (!self.in_doubt || open.is_in_doubt())
                && wire::age_ms(open, now) >= self.older_than_ms
                && (!self.sagas || open.saga.is_some())
                && (!self.stuck || open.is_stuck(now))
                && (!self.heuristic || ledger.needs_operator(xid))
        };
        let mut page = ListResponse::default();
        let mut bytes = 0;
        loop {
            let last = api.group.read(|ledger, coordinator| {
                let open: Box<dyn Iterator<Item = (Xid, &OpenTransaction)>> = match &waits_for {
                    Some(resource) => Box::new(ledger.waiting_for(resource, after)),
                    None => Box::new(ledger.open_after(after)),
                };
                for (count, (xid, open)) in (1..).zip(open) {
                    let is_elsewhere = |resource| backlog::waits_elsewhere(ledger, coordinator, xid, open, resource);
                    if matches(ledger, xid, open) && !waits_for.as_ref().is_some_and(is_elsewhere) {
                        if page.transactions.len() == limit || bytes > MAX_PAGE_RESULTS {
                            page.more = true;
                            return None;
                        }
                        let mut status = wire::transaction_status(ledger, coordinator, now, xid, None);
                        if is_reader(api.caller) {
                            status.redact(ledger.settings());
                        }
                        bytes += status.results.iter().map(|result| result.value.len()).sum::<usize>();
                        page.transactions.push(status);
                    }
                    if count == SEARCHED_AT_ONCE {
                        return Some(xid);
                    }
                }
                None
            });
            if last.is_none() {
                return Ok(page);
            }
            after = last;
            yield_now().await;
        }
    }
}

impl Call<'_> {
    /// Requests a change and returns the transaction's status after it.
    pub(super) async fn change(&self, xid: Xid, request: protocol::Request) -> Result<TransactionStatus, ApiError> {
        if let protocol::Request::Begin { .. } | protocol::Request::Commit { .. } | protocol::Request::Submit { .. } =
            request
            && let Some(trace) = CallerTrace::current()
        {
            let traces = &self.group.dispatcher.traces;
            self.group.read(|ledger, _| traces.lock().insert(xid, trace, |old| ledger.transaction(old).is_some()));
        }
        let enlists = matches!(request, protocol::Request::Enlist { .. });
        match self.request(request).await {
            // An aborted transaction may have no tenant. The ledger then refuses every tenant's call as unknown. Report the
            // abort instead.
            Err(ApiError::Refused(Refusal::UnknownTransaction))
                if self.tenant.is_some() && self.group.read(|ledger, _| ledger.is_unclaimed(xid)) =>
            {
                if enlists {
                    return Err(Refusal::Closed.into());
                }
            }
            result => drop(result?),
        }
        let status = self.conceal(xid, self.status(xid));
        if status.reason.is_some() {
            self.sweep_results.locks.wait_for_round(xid).await;
        }
        Ok(status)
    }

    /// Frees the key of a request whose application has died or given up.
    ///
    /// A silent application may only be paused. So its transaction is left alone until another request needs the key.
    async fn abort_silent_holder(&self, key: &Key, asker: Xid) -> Result<(), ApiError> {
        let holder = self.group.read(|ledger, _| ledger.key_holder(key)).map(|(holder, _)| holder);
        let Some(xid) = holder.filter(|holder| *holder != asker && self.group.has_left_key(*holder)) else {
            return Ok(());
        };
        let text = "the application was silent for longer than timeouts.hold, and another request has come for its key";
        let abort = protocol::Request::Rollback { xid, reason: Reason::new(ReasonCode::Presumed, text) };
        Box::pin(self.request(abort)).await.map(drop)
    }

    pub(super) fn key_mismatch(&self, key: Option<&Key>, holder: Xid) -> ApiError {
        let state = match self.status_of_key(key, holder).outcome() {
            Outcome::Committed => "has committed",
            Outcome::Aborted => "was aborted",
            Outcome::Unspecified => "is still running",
        };
        ApiError::KeyMismatch { holder, state }
    }

    /// Refuses a list that `apply` would refuse for its length, so that it never reaches the log.
    fn check_length(&self, xid: Xid, listed: usize) -> Result<(), Refusal> {
        self.group.read(|ledger, _| {
            // The limit may have been lowered after branches were registered.
            let registered = ledger.transaction(xid).map_or(0, |open| open.branches.len());
            let limit = ledger.rules().max_branches;
            if listed <= registered || listed as u64 <= limit {
                return Ok(());
            }
            Err(Refusal::Limit { what: protocol::Limit::Branches.of().to_owned(), limit })
        })
    }

    /// Records ABORTED for a refused commit, because its client may have prepared branches. Returns the call's error.
    async fn abort_refused(&self, xid: Xid, refusal: Refusal) -> ApiError {
        use protocol::State::{Active, Expired, Unknown};
        if !self.group.read(|ledger, _| matches!(ledger.status(xid).state, Unknown | Active | Expired)) {
            return Refusal::Mismatch.into();
        }
        let code = if refusal == Refusal::Fenced { ReasonCode::Fenced } else { ReasonCode::Limit };
        let reason = Reason::new(code, refusal.to_string());
        self.request(protocol::Request::Rollback { xid, reason }).await.err().unwrap_or(refusal.into())
    }
}

/// Waiting makes no room for further branches. A Commit needs no such code: its repeat gets the abort.
fn without_retry(error: ApiError) -> ApiError {
    match error {
        ApiError::Refused(Refusal::Limit { what, limit }) if what == protocol::Limit::Branches.of() => {
            ApiError::Invalid(format!("{what} are limited to {limit}: see limits.branches"))
        }
        other => other,
    }
}

impl ApiContext {
    /// Adds the credentials of these branches to a status. With them the client may act for the branches.
    fn with_credentials(
        &self,
        mut status: TransactionStatus,
        xid: Xid,
        numbers: Vec<BranchNumber>,
    ) -> TransactionStatus {
        let credential = |number| {
            Some(BranchCredential { number, credential: self.group.credential(BranchId { xid, number })?.to_wire() })
        };
        status.credentials = numbers.into_iter().filter_map(credential).collect();
        status
    }

    pub(super) fn status(&self, xid: Xid) -> TransactionStatus {
        let now = self.group.now();
        self.group.read(|ledger, coordinator| wire::transaction_status(ledger, coordinator, now, xid, None))
    }

    /// The status of the transaction that holds a key. If its outcome is forgotten, the key still has it.
    pub(super) fn status_of_key(&self, key: Option<&Key>, holder: Xid) -> TransactionStatus {
        let now = self.group.now();
        self.group.read(|ledger, coordinator| {
            let outcome = key.and_then(|key| ledger.key_holder(key)).and_then(|(_, outcome)| outcome);
            wire::transaction_status(ledger, coordinator, now, holder, outcome)
        })
    }

    /// The time that a transaction may stay open, given the time that the call asked for. 0 means the default.
    fn timeout_ms(&self, asked: u64) -> Result<u64, ApiError> {
        let (rules, timeouts) = self.group.read(|ledger, _| (*ledger.rules(), ledger.settings().timeouts));
        let max = rules.longest_lifetime_ms;
        match asked {
            0 => Ok(timeouts.transaction_ms.min(rules.max_lifetime_ms)),
            asked if asked <= max => Ok(asked),
            asked => Err(ApiError::Invalid(format!(
                "timeout_ms: {asked} is above the {max} that a transaction may live: see retention.longest_lifetime"
            ))),
        }
    }
}
