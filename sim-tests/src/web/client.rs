//! The configuration of the web services, and a node's HTTP client. It asserts that each request may be sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::StatusCode;
use rand::RngExt as _;
use tokio::time::sleep;
use verdict_engine::{
    WebReply, WebService, WebStep,
    internal::{
        Answers, Attempt, Body, Bounds, Heard, Meaning, Shape, Target, WebClient, WebRequest, WebResponse, WebRules,
    },
};
use verdict_participant::NotAnswered;
use verdict_protocol::{BranchId, KeyForm, ResourceName, Xid};

use super::{
    plan::{Kind, LONG_LIMIT, Outage},
    services::{Services, State},
};
use crate::history::now;

const KEY_LIFETIME: Duration = Duration::from_secs(3);
/// For this long a deposed leader may still send.
const LEASE: Duration = Duration::from_millis(250);

/// What limits the requests.
#[derive(Default)]
pub(super) struct Requests {
    /// When the first attempt for a step began.
    tried: BTreeMap<BranchId, Duration>,
    /// When its first action was written.
    pub(super) sent: BTreeMap<BranchId, Duration>,
    /// When a client learnt of it.
    pub(super) aborted: BTreeMap<Xid, Duration>,
    /// When the operator learnt of it.
    pub(super) parked: BTreeMap<BranchId, Duration>,
    pub(super) retried: BTreeSet<Xid>,
    pub(super) forced: BTreeSet<Xid>,
    /// External steps that have acknowledged the abort.
    pub(super) rolled_back: BTreeSet<BranchId>,
}

impl State {
    pub(super) fn begin_action(&mut self, step: BranchId) -> Option<Outage> {
        let is_expired = self.requests.sent.get(&step).is_some_and(|first| now() > *first + KEY_LIFETIME + LEASE);
        let is_bounded = self.kind(step) == Kind::Card && !self.requests.forced.contains(&step.xid);
        assert!(!(is_expired && is_bounded), "{step} was repeated after its key had expired");
        let since = *self.requests.tried.entry(step).or_insert(now());
        let (number, outage, lasts) =
            self.plans[&step.xid].outage.filter(|(.., lasts)| !self.is_healed || *lasts == LONG_LIMIT)?;
        (number == step.number && now() < since + lasts).then_some(outage)
    }

    /// Returns whether it is the first.
    fn write_action(&mut self, step: BranchId) -> bool {
        let is_known = |since: Option<&Duration>| since.is_some_and(|since| now() > *since + LEASE);
        let is_needless = matches!(self.kind(step), Kind::Letter | Kind::Stock);
        let Requests { sent, aborted, parked, retried, .. } = &mut self.requests;
        assert!(!(is_needless && is_known(aborted.get(&step.xid))), "{step} was sent after the abort");
        assert!(!is_known(parked.get(&step)) || retried.contains(&step.xid), "{step} was sent while it was parked");
        let is_first = !sent.contains_key(&step);
        sent.entry(step).or_insert(now());
        is_first
    }
}

#[derive(Debug)]
pub(super) struct WebResource(pub(super) Services, pub(super) ResourceName);

impl WebResource {
    fn configuration(&self) -> WebRules {
        let target = |url| Target::parse(url).expect("the URL is valid");
        let answers = Answers::default().otherwise(WebRules::DEFAULT_REFUSE.into(), Meaning::Refused);
        let answers = answers.and_then(|answers| answers.otherwise([424].into(), Meaning::Park));
        let action = Shape::new(target("http://pay/charges"), answers.expect("they can be final"));
        let undo = |body| Shape { body, ..Shape::new(target("http://pay/refunds"), Answers::default()) };
        let mut rules = WebRules::new(Some(action), Some(undo(Body::Result)));
        rules.not_processed = vec![401];
        match self.1.as_str() {
            "letters" => rules.undo = None,
            "stock" => (rules.undo, rules.is_undo_safe) = (Some(undo(Body::Payload).into()), true),
            "cards" => {
                let is_odd = now().as_secs() % 2 == 1;
                rules.form.key = if is_odd { KeyForm::Uuid } else { KeyForm::Plain };
                let attempts = NonZeroU32::new(6).filter(|_| now().as_secs() % 8 < 3);
                rules.bounds = Bounds { key_lifetime: KEY_LIFETIME, attempts, undo_earlier: is_odd };
            }
            _ => {}
        }
        rules
    }
}

#[tonic::async_trait]
impl WebService for WebResource {
    fn rules(&self) -> Result<Option<Arc<WebRules>>, NotAnswered> {
        Ok(Some(self.configuration().into()))
    }

    async fn attempt(&self, attempt: Attempt<'_>) -> Result<Heard, NotAnswered> {
        self.configuration().attempt(&StepClient(&self.0, attempt.step.branch), attempt).await
    }

    async fn act(&self, _: &WebStep) -> Result<WebReply, NotAnswered> {
        unreachable!("the node calls attempt")
    }

    async fn undo(&self, _: &WebStep, _: &[u8]) -> Result<(), NotAnswered> {
        unreachable!("the node calls attempt")
    }

    async fn probe(&self) -> Result<(), NotAnswered> {
        self.0.call(|_| ()).await
    }
}

/// Carries the requests of one step.
struct StepClient<'a>(&'a Services, BranchId);

impl WebClient for StepClient<'_> {
    async fn send(&self, WebRequest { name, key, body, gate, .. }: WebRequest<'_>) -> Result<WebResponse, NotAnswered> {
        let (Self(services, step), is_undo, key) = (self, name == "undo", key.to_owned());
        let (step, is_connected) = (*step, AtomicBool::new(false));
        let outage = if is_undo { None } else { services.state.lock().begin_action(step) };
        let connects_in = {
            let random = &mut services.state.lock().random;
            let most_ms = if random.random_bool(0.1) { 600 } else { 3 };
            Duration::from_millis(random.random_range(0..most_ms))
        };
        let exchange = async {
            sleep(connects_in).await;
            if outage == Some(Outage::NoConnection) {
                return Err(NotAnswered::unavailable("no connection"));
            }
            is_connected.store(true, Relaxed);
            let is_first = !is_undo && services.state.lock().write_action(step);
            let handle = move |state: &mut State| match outage {
                Some(Outage::Error) => (StatusCode::INTERNAL_SERVER_ERROR, Bytes::new()),
                Some(Outage::StoredError) => (StatusCode::FAILED_DEPENDENCY, Bytes::new()),
                Some(Outage::TurnedAwayAfter(status)) if is_first => (status, state.answer(step, false, key, body).1),
                Some(Outage::TurnedAway | Outage::TurnedAwayAfter(_)) => (StatusCode::UNAUTHORIZED, Bytes::new()),
                Some(_) if is_first => (StatusCode::GATEWAY_TIMEOUT, state.answer(step, false, key, body).1),
                Some(_) => (StatusCode::UNPROCESSABLE_ENTITY, Bytes::new()),
                None => state.answer(step, is_undo, key, body),
            };
            services.call(handle).await
        };
        let (status, body) = gate.pass(exchange, || is_connected.load(Relaxed)).await??;
        drop(services.state.lock().listeners.remove(&step.xid));
        Ok(WebResponse { status, body: Some(body), ..WebResponse::default() })
    }

    async fn compute<T>(&self, work: impl FnOnce() -> T + Send) -> Result<T, NotAnswered> {
        Ok(work())
    }
}
