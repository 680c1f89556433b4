//! The service for sagas that were submitted: finding them, and signals.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use verdict_client::{Voted, wire::FromWire as _};
use verdict_proto::v1::{self, FindSagaRequest, PrepareResponse, SagaStatus, SignalRequest, sagas_server::Sagas};
use verdict_protocol::{
    self as protocol, BranchId, BranchNumber, Key, Ledger, Phase, Reason, Refusal, ResourceKind, ResourceName, State,
    Vote, Xid,
};

use super::{
    Services, call::Call, context::ApiContext, error::ApiError, routing::LeaderCall, sagas::with_long_results, wire,
};
use crate::participants::await_check_of_steps;

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For clients and operators: sagas by their key, and signals.
    #[must_use]
    pub fn sagas(&self) -> impl Sagas + use<> {
        Service(Arc::clone(&self.0))
    }
}

#[tonic::async_trait]
impl Sagas for Service {
    async fn run(&self, request: Request<v1::SagaRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn find(&self, request: Request<FindSagaRequest>) -> Result<Response<SagaStatus>, Status> {
        self.0.route(request).await
    }

    async fn signal(&self, request: Request<SignalRequest>) -> Result<Response<SagaStatus>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for FindSagaRequest {
    const KIND: u32 = 130;
    const METHOD: &'static str = "Sagas/Find";
    type Reply = SagaStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, &self.key)
    }

    async fn serve(self, api: &Call<'_>) -> Result<SagaStatus, ApiError> {
        let key = api.key(self.key).map_err(ApiError::Invalid)?;
        if key.is_some() != self.xid.is_empty() {
            return Err(ApiError::Invalid("name the saga by its xid or by its key".to_owned()));
        }
        api.read_barrier().await?;
        let xid = match &key {
            Some(key) => api.group.read(|ledger, _| ledger.key_holder(key)).map(|(holder, _)| holder),
            None => Some(wire::xid(&self.xid).map_err(ApiError::Invalid)?),
        };
        let status = xid.map_or(Err(Refusal::UnknownTransaction.into()), |xid| api.saga_status(xid, key.as_ref()));
        // Only the history has an aborted saga that has freed its key.
        let needs_history = self.details || xid.is_none();
        let mut found = if needs_history { api.add_details(xid, key, status).await? } else { status? };
        if !self.details {
            found.steps.clear();
        }
        api.redact(&mut found);
        Ok(found)
    }
}

impl LeaderCall for SignalRequest {
    const KIND: u32 = 131;
    const METHOD: &'static str = "Sagas/Signal";
    type Reply = SagaStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    async fn serve(self, api: &Call<'_>) -> Result<SagaStatus, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        let voted = PrepareResponse { vote: self.vote, reason: None, result: self.result, no_confirm: true };
        let Voted { vote, output, .. } =
            Voted::from_wire(voted).map_err(|error| ApiError::Invalid(error.to_string()))?;
        api.read_barrier().await?;
        api.check_transaction(xid)?;
        // The backup may lack the saga, whose status would look as if the signal had been taken.
        if api.group.read(|ledger, _| ledger.is_frozen(xid) && ledger.status(xid).state == State::Voting) {
            return Err(Refusal::Frozen.into());
        }
        let step = api.group.read(|ledger, _| find_signal(ledger, xid, self.step)).map_err(ApiError::Invalid)?;
        let Some((number, resource)) = step else { return api.saga_status(xid, None) };
        let (verb, request) = match vote {
            Vote::Prepared => {
                ("approved", protocol::Request::Vote { branch: BranchId { xid, number }, vote, reason: None, output })
            }
            // A rollback, because a REFUSED vote after an approval would be reported as a broken promise.
            Vote::Refused => {
                let why = if self.reason.is_empty() { String::new() } else { format!(": {}", self.reason) };
                let reason =
                    Reason::refused(format!("step {number} ({resource}) was rejected{why}"), "REJECTED", false);
                ("rejected", protocol::Request::Rollback { xid, reason })
            }
            Vote::ReadOnly => return Err(ApiError::Invalid("vote: must be PREPARED or REFUSED".to_owned())),
        };
        let is_repeat = vote == Vote::Prepared
            && api.group.read(|ledger, _| ledger.transaction(xid)?.branches.get(&number)?.vote).is_some();
        if vote == Vote::Prepared && !is_repeat && !await_check_of_steps(&api.group, xid).await {
            return Err(ApiError::StepIsLost);
        }
        if !is_repeat && api.is_intervention(self.audit_reason.as_deref()) {
            // Readers see the audit, so the result of an approval stays out of it.
            let reason = self.audit_reason.as_ref().unwrap_or(&self.reason);
            api.record_with_reason(format!("{verb} step {number} of {}", api.name_for_audit(xid)), reason).await;
        }
        api.request(request).await?;
        api.saga_status(xid, None)
    }
}

/// The step that a signal is meant for. None if the saga takes no signals any more.
fn find_signal(
    ledger: &Ledger,
    xid: Xid,
    wanted: Option<BranchNumber>,
) -> Result<Option<(BranchNumber, ResourceName)>, wire::Invalid> {
    let Some(open) = ledger.transaction(xid) else { return Ok(None) };
    let mut signals = open.branches.iter().filter(|(number, step)| {
        ResourceKind::of(&step.resource, ledger.settings()).is_some_and(ResourceKind::takes_signals)
            && wanted.is_none_or(|it| it == **number)
    });
    match (signals.next(), signals.next(), wanted) {
        (None, _, None) => Err("the saga has no signal".to_owned()),
        (None, _, Some(number)) => Err(format!("step: the saga has no signal with the number {number}")),
        (Some((one, _)), Some((other, _)), _) => Err(format!("step: steps {one} and {other} are signals: name one")),
        (Some((number, step)), None, _) => {
            Ok(matches!(open.phase, Phase::Voting { .. }).then(|| (*number, step.resource.clone())))
        }
    }
}

impl Call<'_> {
    fn saga_status(&self, xid: Xid, key: Option<&Key>) -> Result<SagaStatus, ApiError> {
        self.check_transaction(xid)?;
        let transaction = with_long_results(self, xid, self.conceal(xid, self.status_of_key(key, xid)));
        match transaction.state() {
            v1::State::Expired => return Err(Refusal::Expired.into()),
            v1::State::Unknown => return Err(Refusal::UnknownTransaction.into()),
            _ => {}
        }
        let (key, inputs) = self.group.read(|ledger, _| {
            let open = ledger.transaction(xid);
            let inputs = open.into_iter().flat_map(|open| &open.branches).map(|(number, step)| v1::StepResult {
                number: *number,
                resource: step.resource.to_string(),
                value: step.payload.clone(),
            });
            (open.and_then(|open| open.key.as_ref()).or(key).map(Key::to_string), inputs.collect::<Vec<_>>())
        });
        Ok(SagaStatus { transaction: Some(transaction), key: key.unwrap_or_default(), inputs, steps: Vec::new() })
    }
}
