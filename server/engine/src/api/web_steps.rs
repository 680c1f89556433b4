//! The service `WebSteps`, with its calls for parked steps.

use std::{collections::BTreeMap, sync::Arc};

use tonic::{Request, Response, Status};
use verdict_client::wire::{FromWire as _, ToWire as _};
use verdict_proto::v1::{
    ForceRetryRequest, ListParkedRequest, ListParkedResponse, ListUndosRequest, ListUndosResponse, ParkedStep,
    ResourceProblems, TransactionStatus, WebSagaRequest, web_steps_server::WebSteps,
};
use verdict_protocol::{self as protocol, BranchId, KeyForm, ResourceKind, ResourceName, StepNotes};

use super::{
    Services,
    call::{Call, page_size},
    context::ApiContext,
    error::ApiError,
    routing::LeaderCall,
    wire,
};
use crate::web_steps::idempotency_key;

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For clients and operators: sagas with references, and parked steps.
    #[must_use]
    pub fn web_steps(&self) -> impl WebSteps + use<> {
        Service(Arc::clone(&self.0))
    }

    pub(crate) fn count_parked(&self) -> usize {
        self.0.group.read(|ledger, coordinator| coordinator.parked(ledger).count())
    }
}

#[tonic::async_trait]
impl WebSteps for Service {
    async fn run_saga(&self, request: Request<WebSagaRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn list_parked(&self, request: Request<ListParkedRequest>) -> Result<Response<ListParkedResponse>, Status> {
        self.0.route(request).await
    }

    async fn force_retry(&self, request: Request<ForceRetryRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for ListParkedRequest {
    const KIND: u32 = 135;
    const METHOD: &'static str = "WebSteps/ListParked";
    type Reply = ListParkedResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListParkedResponse, ApiError> {
        let after = self.after.map(BranchId::from_wire).transpose();
        let after = after.map_err(|error| ApiError::Invalid(format!("after: {error}")))?;
        api.read_barrier().await?;
        let settings = api.settings();
        let now = api.group.now();
        let mut steps = Vec::new();
        let wanted = settings.resources.keys().filter(|name| ["", name.as_str()].contains(&&*self.resource));
        let mut resources: BTreeMap<_, _> = wanted.map(|name| (name.clone(), warnings(api, name))).collect();
        if resources.is_empty() && !self.resource.is_empty() {
            return Err(ApiError::Invalid("resource: unknown name; see `verdict resource list`".to_owned()));
        }
        api.group.read(|ledger, coordinator| {
            for (step, parking) in coordinator.parked(ledger) {
                let Some(open) = ledger.transaction(step.xid) else { continue };
                let resource = open.branches.get(&step.number).and_then(|it| resources.get_mut(&it.resource));
                let (Some(resource), Some(reason)) = (resource, &parking.reason) else { continue };
                resource.parked += 1;
                if resource.parked == 1 {
                    resource.reason.clone_from(reason);
                }
                if Some(step) > after && steps.len() < page_size(0) as usize {
                    let form = StepNotes::in_ledger(ledger, step).form.map_or(KeyForm::Plain, |form| form.key);
                    steps.push(ParkedStep {
                        action_key: idempotency_key(form, step, false),
                        step: Some(step.to_wire()),
                        resource: resource.resource.clone(),
                        key: open.key.as_ref().map(ToString::to_string).unwrap_or_default(),
                        reason: reason.clone(),
                        outcome: wire::outcome(ledger.outcome(step.xid)).into(),
                        key_expired: parking.has_expired(now),
                    });
                }
            }
        });
        let has_any = |it: &ResourceProblems| it.parked > 0 || it.searches_payloads || !it.undo_problem.is_empty();
        let mut page = ListParkedResponse { steps, resources: resources.into_values().filter(has_any).collect() };
        api.redact(&mut page);
        Ok(page)
    }
}

fn warnings(api: &Call<'_>, name: &ResourceName) -> ResourceProblems {
    let is_web = ResourceKind::of(name, &api.settings()).is_some_and(ResourceKind::calls_web_service);
    let rules = is_web.then(|| api.group.dispatcher.directory.web_service(name)?.rules().ok()?).flatten();
    ResourceProblems {
        resource: name.to_string(),
        searches_payloads: rules.is_some_and(|rules| rules.form.searches_payload),
        undo_problem: api.group.undo_problem(name).unwrap_or_default(),
        ..ResourceProblems::default()
    }
}

impl LeaderCall for ListUndosRequest {
    const KIND: u32 = 150;
    const METHOD: &'static str = "Doctor/ListUndos";
    type Reply = ListUndosResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListUndosResponse, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        api.read_barrier().await?;
        Ok(ListUndosResponse { undos: api.group.undo_requests(xid) })
    }
}

impl LeaderCall for ForceRetryRequest {
    const KIND: u32 = 136;
    const METHOD: &'static str = "WebSteps/ForceRetry";
    type Reply = TransactionStatus;

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        api.retry(&self.xid, true, "").await
    }
}

impl Call<'_> {
    /// Calls all that a transaction waits for, parked steps too.
    pub(super) async fn retry(&self, xid: &[u8], force: bool, reason: &str) -> Result<TransactionStatus, ApiError> {
        let xid = wire::xid(xid).map_err(ApiError::Invalid)?;
        let notes = self.group.notes_to_retry(xid, force)?;
        let action = format!("retried {}{}", self.name_for_audit(xid), if force { " by force" } else { "" });
        self.record_with_reason(action, reason).await;
        if !notes.is_empty() {
            self.request(protocol::Request::Note { xid, notes }).await?;
        }
        self.change(xid, protocol::Request::Retry { xid }).await
    }
}
