//! Lists open sagas with what they wait for.

use std::sync::Arc;

use tokio::task::yield_now;
use tonic::{Request, Response, Status};
use verdict_client::wire::ToWire as _;
use verdict_proto::v1::{
    ListSagasRequest, ListSagasResponse, ListedSaga,
    listed_saga::{Stage, Step},
    saga_lists_server::SagaLists,
};
use verdict_protocol::{
    BranchId, Coordinator, ErrorKind, Ledger, LogTime, OpenTransaction, Outcome, Parking, Phase, ResourceKind, Xid,
};

use super::{
    Services,
    call::{Call, page_size},
    context::ApiContext,
    error::ApiError,
    routing::LeaderCall,
    transactions::SEARCHED_AT_ONCE,
    wire,
};
use crate::group::parking;

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For the console: open sagas.
    #[must_use]
    pub fn saga_lists(&self) -> impl SagaLists + use<> {
        Service(Arc::clone(&self.0))
    }
}

#[tonic::async_trait]
impl SagaLists for Service {
    async fn list(&self, request: Request<ListSagasRequest>) -> Result<Response<ListSagasResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for ListSagasRequest {
    const KIND: u32 = 133;
    const METHOD: &'static str = "SagaLists/List";
    type Reply = ListSagasResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListSagasResponse, ApiError> {
        let after = (!self.after_xid.is_empty()).then(|| wire::xid(&self.after_xid)).transpose();
        let mut after = after.map_err(|error| ApiError::Invalid(format!("after_xid: {error}")))?;
        let stage = Stage::try_from(self.stage).map_err(|error| ApiError::Invalid(format!("stage: {error}")))?;
        api.read_barrier().await?;
        let text = self.text.to_lowercase();
        let now = api.group.now();
        let mut page = ListSagasResponse::default();
        let is_named = |xid: Xid, open: &OpenTransaction| {
            let in_key = || open.key.as_ref().is_some_and(|key| key.to_string().to_lowercase().contains(&text));
            (text.is_empty() || in_key() || xid.to_string() == text)
                && (self.resource.is_empty() || open.branches.values().any(|it| it.resource.as_str() == self.resource))
        };
        let is_wanted = |saga: &ListedSaga| {
            [Stage::Unspecified, saga.stage()].contains(&stage) && (!self.failing || !saga.error.is_empty())
        };
        loop {
            after = api.group.read(|ledger, coordinator| {
                let mut last = None;
                for (xid, open) in ledger.open_after(after).take(SEARCHED_AT_ONCE) {
                    last = Some(xid);
                    let saga = is_named(xid, open).then(|| describe(ledger, coordinator, now, xid)).flatten();
                    let Some(saga) = saga.filter(is_wanted) else { continue };
                    if page.sagas.len() == page_size(0) as usize {
                        page.more = true;
                        return None;
                    }
                    page.sagas
                        .push(ListedSaga { left_ms: deadline(ledger, xid, &saga).map(|at| at.since(now)), ..saga });
                }
                last
            });
            if after.is_none() {
                api.redact(&mut page.sagas);
                return Ok(page);
            }
            yield_now().await;
        }
    }
}

/// Without its deadline. None unless it is a saga.
fn describe(ledger: &Ledger, coordinator: &Coordinator, now: LogTime, xid: Xid) -> Option<ListedSaga> {
    let open = ledger.transaction(xid).filter(|open| open.saga.is_some())?;
    let due = matches!(open.phase, Phase::Decided { .. }).then(|| open.due_branches(&Default::default()));
    let mut current = Vec::new();
    let mut error = None;
    let mut only_waits = true;
    for (&number, step) in &open.branches {
        let id = BranchId { xid, number };
        let is_running = || step.vote.is_none() && coordinator.awaits_vote(id);
        if due.as_ref().map_or_else(is_running, |due| due.contains(&number)) {
            let kind = ResourceKind::of(&step.resource, ledger.settings());
            let is_signal = kind.is_some_and(ResourceKind::takes_signals);
            only_waits &= kind.is_some_and(ResourceKind::only_waits);
            error =
                error.or(coordinator.blocker(id).map(|it| it.error).filter(|it| it.kind != ErrorKind::StillRunning));
            current.push(Step { number, resource: step.resource.to_string(), is_signal });
        }
    }
    let parked = open.branches.keys().find_map(|&number| Parking::of(ledger, BranchId { xid, number }));
    let stage = match open.phase {
        _ if parked.is_some() || ledger.is_frozen(xid) || ledger.needs_operator(xid) => Stage::NeedsOperator,
        Phase::Decided { outcome: Outcome::Committed, .. } => Stage::Finishing,
        Phase::Decided { outcome: Outcome::Aborted, .. } => Stage::Undoing,
        _ if current.iter().any(|step| step.is_signal) => Stage::AwaitsSignal,
        _ if only_waits && !current.is_empty() => Stage::AwaitsTimer,
        Phase::Active { .. } | Phase::Voting { .. } | Phase::Delegated { .. } => Stage::Running,
    };
    Some(ListedSaga {
        xid: xid.to_wire(),
        key: open.key.as_ref().map(ToString::to_string).unwrap_or_default(),
        tenant: open.tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
        stage: stage.into(),
        current,
        step_count: u32::try_from(open.branches.len()).unwrap_or(u32::MAX),
        error: parked.map_or_else(|| error.map(|error| error.text.clone()).unwrap_or_default(), parking::describe),
        age_ms: wire::age_ms(open, now),
        left_ms: None,
    })
}

fn deadline(ledger: &Ledger, xid: Xid, listed: &ListedSaga) -> Option<LogTime> {
    let record = ledger.saga_record(xid)?;
    let (Phase::Voting { deadline, .. } | Phase::Delegated { deadline, .. }) = record.transaction.phase else {
        return None;
    };
    let saga = record.transaction.saga.as_ref()?;
    let of_step = |step: &Step| {
        let after = saga.order(step.number).retry.give_up_after_ms;
        record.turn(step.number).filter(|_| after > 0).map(|since| since.plus(after))
    };
    listed.current.iter().filter_map(of_step).chain([deadline]).min()
}
