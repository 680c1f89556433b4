//! The services of a run with web steps, and the network on the way to them. They assert the order of their effects.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::StatusCode;
use madsim::runtime::NodeHandle;
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use verdict_engine::{Participants, Transport, WebService};
use verdict_participant::{
    Journal, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted, memory::Memory,
};
use verdict_protocol::{BranchId, Conclusion, Reason, ResourceName, StepOutput, Xid};
use verdict_raft_log::{NodeId, PeerLink};

use super::{
    client::{Requests, WebResource},
    external::{self, External},
    plan::{Kind, SagaPlan},
};
use crate::history::now;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
pub(super) const LONGEST_DELAY: Duration = Duration::from_secs(4);

fn result_of(step: BranchId) -> String {
    format!("\"{step}\"")
}

/// What has happened to a step.
#[derive(Clone, Debug)]
pub(super) struct Effect {
    pub(super) at: Duration,
    pub(super) stands: bool,
}

pub(super) struct State {
    pub(super) random: StdRng,
    pub(super) is_healed: bool,
    /// Otherwise log time, by which timers run, may jump.
    pub(super) has_exact_clocks: bool,
    /// A restored cluster does not know how far a saga has come, so the order is no longer checked.
    pub(super) is_restored: bool,
    /// Who waits for the next reply about a saga to reach a node.
    pub(super) listeners: BTreeMap<Xid, oneshot::Sender<()>>,
    /// Who waits for a node to send the next undo to the participant.
    pub(super) undo_listener: Option<oneshot::Sender<()>>,
    pub(super) plans: BTreeMap<Xid, SagaPlan>,
    /// Of steps that were done, and of signals that were sent.
    pub(super) effects: BTreeMap<BranchId, Effect>,
    /// The first request and reply for each idempotency key.
    replies: BTreeMap<String, (Bytes, (StatusCode, Bytes))>,
    tombstones: BTreeSet<BranchId>,
    /// The lowest term in which a step was sent to a participant.
    terms: BTreeMap<BranchId, u64>,
    pub(super) requests: Requests,
    pub(super) journal: Memory<Journal>,
}

impl State {
    pub(super) fn new(random: StdRng) -> Self {
        let (plans, effects, replies, tombstones, listeners) = Default::default();
        Self {
            random,
            is_healed: false,
            has_exact_clocks: true,
            is_restored: false,
            listeners,
            undo_listener: None,
            plans,
            effects,
            replies,
            tombstones,
            terms: BTreeMap::new(),
            requests: Requests::default(),
            journal: Memory::new(Journal),
        }
    }

    /// When the steps before this one were complete. Panics if they are not.
    pub(super) fn turn_of(&self, BranchId { xid, number }: BranchId) -> Duration {
        let (plan, may_be_late) = (&self.plans[&xid], self.kind(BranchId { xid, number }).may_be_passed());
        (1..number).zip(&plan.steps).fold(plan.begins, |turn, (before, kind)| match kind {
            Kind::Timer(delay) => turn + *delay,
            _ => {
                let effect =
                    self.effects.get(&BranchId { xid, number: before }).filter(|effect| effect.stands || may_be_late);
                turn.max(
                    effect.unwrap_or_else(|| panic!("step {number} of {xid} ran without step {before}: {plan:?}")).at,
                )
            }
        })
    }

    pub(super) fn kind(&self, step: BranchId) -> Kind {
        self.plans[&step.xid].steps[step.number as usize - 1]
    }

    /// A leader has the result of an earlier step from its own call, or from the entry of an earlier leader.
    pub(super) fn check_term(&mut self, step: BranchId, term: u64) {
        let is_deposed = self.terms.range(BranchId { number: 0, ..step }..step).any(|(_, earlier)| *earlier > term);
        assert!(
            !is_deposed || self.is_restored,
            "the leader of term {term} sent {step} after an entry of a later term"
        );
        self.terms.entry(step).and_modify(|lowest| *lowest = term.min(*lowest)).or_insert(term);
    }

    fn run(&mut self, step: BranchId) -> Result<Vec<u8>, Reason> {
        let at = now();
        if !self.is_restored {
            // Log time has whole milliseconds.
            let is_early = at + Duration::from_millis(5) < self.turn_of(step);
            assert!(!(is_early && self.has_exact_clocks), "{step} ran at {at:?}, before its timer ended");
        }
        if self.plans[&step.xid].refuses == Some(step.number) {
            return Err(Reason::refused("sold out", "", false));
        }
        self.effects.entry(step).or_insert(Effect { at, stands: true });
        Ok(result_of(step).into())
    }

    /// Does nothing for a step that has not run, as a service would that finds no such charge.
    fn undo(&mut self, step: BranchId) {
        let Some(effect) = self.effects.get_mut(&step) else { return };
        effect.stands = false;
        for (number, _) in
            (1..).zip(&self.plans[&step.xid].steps).filter(|(_, kind)| kind.has_effect() && !kind.may_be_passed())
        {
            let stands = self.effects.get(&BranchId { number, ..step }).is_some_and(|effect| effect.stands);
            assert!(number < step.number || !stands || self.is_restored, "{step} was undone before step {number}");
        }
    }

    /// A repeated key gets the first reply, as from an idempotency middleware.
    pub(super) fn answer(&mut self, step: BranchId, is_undo: bool, key: String, body: Bytes) -> (StatusCode, Bytes) {
        if let Some((first, reply)) = self.replies.get(&key) {
            assert_eq!(*first, body, "a key came with another input");
            return reply.clone();
        }
        let referred = self.plans[&step.xid].referred_by(step.number).map(|number| BranchId { number, ..step });
        let is_safe = self.kind(step) == Kind::Stock;
        let expected = if is_undo && !is_safe { Some(step) } else { referred };
        assert_eq!(body, expected.map_or_else(|| "work".to_owned(), result_of), "the body of {key}");
        let reply = if is_undo {
            self.tombstones.extend(is_safe.then_some(step));
            self.undo(step);
            (StatusCode::NO_CONTENT, Bytes::new())
        } else if self.tombstones.contains(&step) {
            (StatusCode::PAYMENT_REQUIRED, Bytes::new())
        } else {
            assert!(!self.effects.contains_key(&step), "{step} ran again, with the key {key}");
            self.run(step).map_or((StatusCode::PAYMENT_REQUIRED, Bytes::new()), |it| (StatusCode::OK, it.into()))
        };
        self.replies.insert(key, (body, reply.clone()));
        reply
    }

    /// A step of an ended saga that does not fit its outcome.
    pub(super) fn contradiction(&self, xid: Xid, has_committed: bool) -> Option<String> {
        let plan = &self.plans[&xid];
        (1..).zip(&plan.steps).find_map(|(number, kind)| {
            let stands = self.effects.get(&BranchId { xid, number }).is_some_and(|effect| effect.stands);
            let is_right = stands == has_committed
                || matches!(kind, Kind::Timer(_))
                || matches!(kind, Kind::Signal | Kind::Letter) && stands;
            (!is_right)
                .then(|| format!("{xid} has committed: {has_committed}, its step {number} stands: {stands}; {plan:?}"))
        })
    }

    /// None if the message is lost.
    fn draw_delay(&mut self) -> Option<Duration> {
        match self.random.random_range(0..100) {
            0..5 if !self.is_healed => None,
            5..15 if !self.is_healed => Some(self.random.random_range(Duration::ZERO..LONGEST_DELAY)),
            _ => Some(Duration::from_millis(self.random.random_range(1..40))),
        }
    }
}

/// A web service, and a participant with tombstones. A request arrives even if its sender has died.
#[derive(Clone)]
pub(crate) struct Services {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) machine: NodeHandle,
}

impl Services {
    pub(super) async fn call<T: Send + 'static>(
        &self,
        handle: impl FnOnce(&mut State) -> T + Send + 'static,
    ) -> Result<T, NotAnswered> {
        let state = Arc::clone(&self.state);
        self.deliver(async move { handle(&mut state.lock()) }).await
    }

    pub(super) async fn deliver<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, NotAnswered> {
        let [there, back] = [(); 2].map(|()| self.state.lock().draw_delay());
        let reply = self.machine.spawn(async move {
            sleep(there?).await;
            let reply = work.await;
            sleep(back?).await;
            Some(reply)
        });
        let reply = timeout(REQUEST_TIMEOUT, reply).await.ok().and_then(|joined| joined.ok()?);
        reply.ok_or_else(|| NotAnswered::unavailable("no reply"))
    }
}

#[tonic::async_trait]
impl ResourceManager for Services {
    async fn prepare(&self, Prepare { branch, stamp, .. }: Prepare) -> Result<Voted, NotAnswered> {
        self.state.lock().check_term(branch, stamp.term);
        let run = move |state: &mut State| match state.tombstones.contains(&branch) {
            true => Err(Reason::refused("undone", "", false)),
            // A refusal is final.
            false => state.run(branch).inspect_err(|_| state.tombstones.extend([branch])),
        };
        let done = |result| Voted { output: StepOutput { result, no_confirm: true }, ..Voted::PREPARED };
        Ok(self.call(run).await?.map_or_else(Voted::refused, done))
    }

    async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
        assert!(self.state.lock().is_restored, "no step asks to be confirmed");
        Ok(Settled::DONE)
    }

    async fn rollback(&self, Settle { branch, .. }: Settle) -> Result<Settled, NotAnswered> {
        self.state.lock().undo_listener = None;
        let undo = move |state: &mut State| {
            state.tombstones.insert(branch);
            state.undo(branch);
        };
        self.call(undo).await.map(|()| Settled::DONE)
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        assert_eq!(request.branch.xid, verdict_participant::records::reserved_xid(), "only web services are pivots");
        Ok(Conclusion::Fenced(None))
    }

    async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.call(|_| Vec::new()).await
    }
}

impl Transport for Services {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        let participant = |name: &ResourceName| -> Arc<dyn ResourceManager> {
            if name.as_str() == external::RESOURCE { Arc::new(External(self.clone())) } else { Arc::new(self.clone()) }
        };
        Ok(resources.keys().map(|name| (name.clone(), participant(name))).collect())
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn web_service(&self, name: &ResourceName) -> Option<Arc<dyn WebService>> {
        Some(Arc::new(WebResource(self.clone(), name.clone())))
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        plain
    }
}

impl std::fmt::Debug for Services {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}
