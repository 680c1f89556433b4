//! A tenant that runs sagas with web steps, signals and timers in the main run, under all its faults.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use madsim::runtime::NodeHandle;
use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use verdict_client::{CallError, RefusalCode, Signal, Verdict};
use verdict_protocol::{BranchId, Outcome, ResourceName, Xid};

use super::{
    pause,
    plan::{Interference, Kind, RESOURCES, SagaPlan},
    services::{Effect, Services, State},
};
use crate::{
    history::{Answer, EventKind, Request, now},
    oracle::Oracle,
    plan::{Fault, Host},
    randomness::stream,
    shared::Shared,
    situations,
    workload::{look_up, tenants},
};

const HOST: Host = Host::Admin;
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) fn has_resource(resource: &ResourceName) -> bool {
    RESOURCES.iter().any(|(name, _)| *name == resource.as_str())
}

impl Services {
    pub(crate) fn for_main_run(seed: u64, machine: NodeHandle) -> Self {
        let mut state = State::new(stream(seed, "web services"));
        state.has_exact_clocks = false;
        Self { state: Arc::new(state.into()), machine }
    }

    pub(crate) fn heal(&self) {
        self.state.lock().is_healed = true;
    }

    pub(crate) fn expect_restore(&self) {
        self.state.lock().is_restored = true;
    }

    /// The steps that are done and not undone.
    pub(crate) fn standing(&self) -> BTreeSet<BranchId> {
        self.state.lock().effects.iter().filter(|(_, effect)| effect.stands).map(|(step, _)| *step).collect()
    }

    /// Waits for a while until a node has the next reply about the saga. Returns whether it has.
    async fn next_reply(&self, xid: Xid) -> bool {
        let (listener, dropped) = oneshot::channel();
        self.state.lock().listeners.insert(xid, listener);
        timeout(PAUSE, dropped).await.is_ok()
    }
}

/// After everything has settled.
pub(crate) fn wrong_steps(shared: &Shared, oracle: &Oracle) -> Vec<String> {
    let state = shared.web.state.lock();
    let wrong = state.plans.iter().filter_map(|(xid, plan)| {
        let logged = oracle.transactions.get(xid).filter(|logged| logged.saga.is_some());
        let has_committed = logged.and_then(|it| it.decision).is_some_and(|it| it.outcome == Outcome::Committed);
        if logged.is_some() && !has_committed && plan.must_commit() && shared.plan.is_fault_free() {
            return Some(format!("{xid} was aborted for no reason: {plan:?}"));
        }
        state.contradiction(*xid, has_committed)
    });
    wrong.collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Course {
    Drawn,
    /// Its signal comes when the faults are over.
    Waiting,
    /// It is cancelled while its first vote is replicated, and the leader may die at the next reply.
    Narrow,
}

/// Works until no new transactions may begin.
pub(crate) async fn run_sagas(shared: Arc<Shared>) {
    let verdict = tenants::connect(&shared, HOST, tenants::TRAVEL).await;
    let resources = RESOURCES.map(|(name, address)| format!("{name} = '{address}'\n")).concat();
    tenants::change_settings(&shared, &format!("[resources]\n{resources}")).await;
    let (mut random, client, mut count) = (stream(shared.plan.seed, "web sagas"), shared.plan.clients, 0);
    while shared.registry.begin(client) {
        count += 1;
        let course = match count {
            _ if count <= shared.plan.waiting_sagas => Course::Waiting,
            _ if count % 8 == 1 => Course::Narrow,
            _ => Course::Drawn,
        };
        let (shared, verdict, own) = (Arc::clone(&shared), verdict.clone(), stream(random.random(), "client"));
        drop(tokio::spawn(async move {
            run_saga(&shared, &verdict, course, own).await;
            shared.registry.end(client);
        }));
        pause(&mut random, if course == Course::Waiting { 2 } else { 500 }).await;
    }
}

/// Repeats a call until the cluster has taken it, or has refused it for good.
async fn insist<T, F: Future<Output = Result<T, CallError>>>(call: impl Fn() -> F) -> Option<T> {
    loop {
        match call().await {
            Err(error) if matches!(error.code(), None | Some(RefusalCode::Overloaded)) => sleep(PAUSE).await,
            answer => return answer.ok(),
        }
    }
}

async fn run_saga(shared: &Shared, verdict: &Verdict, course: Course, mut random: StdRng) {
    let plan = match course {
        Course::Drawn => SagaPlan::draw(&mut random, false),
        Course::Waiting => SagaPlan::undisturbed(vec![Kind::Signal, Kind::Web]),
        Course::Narrow => SagaPlan { interference: Interference::Cancel, ..SagaPlan::undisturbed(vec![Kind::Web; 2]) },
    };
    let saga = plan.saga(verdict).expect("the steps are valid");
    let (xid, services, resumed) = (saga.xid(), &shared.web, verdict.resume(saga.xid()));
    services.state.lock().plans.insert(xid, plan.clone());
    let cancel = || insist(|| resumed.rollback(String::from("the customer left")));
    if insist(|| saga.start()).await.is_none() {
        // A copy of the request may still be accepted, and would wait for its signals.
        return drop(cancel().await);
    }
    if course == Course::Narrow {
        services.next_reply(xid).await;
        cancel().await;
        let may_kill = services.next_reply(xid).await && shared.plan.faults.contains_key(&Fault::KillAtVote);
        if let Some(leader) = shared.leader().filter(|_| may_kill && shared.fault_lock.try_read().is_ok()) {
            shared.request_kill(Host::Node(leader));
        }
        return;
    }
    while course == Course::Waiting && !shared.registry.is_closing() {
        sleep(PAUSE).await;
    }
    let is_sent = |kind: Kind| kind == Kind::Signal && plan.interference != Interference::Leave;
    let signals: Vec<u32> =
        (1..).zip(&plan.steps).filter_map(|(number, kind)| is_sent(*kind).then_some(number)).collect();
    for &number in &signals {
        pause(&mut random, 600).await;
        services.state.lock().effects.insert(BranchId { xid, number }, Effect { at: now(), stands: true });
        insist(|| verdict.signal(xid, Some(number), Signal::Approve(Vec::new()))).await;
    }
    let first = signals.first().copied();
    pause(&mut random, 400).await;
    match plan.interference {
        Interference::Cancel => drop(cancel().await),
        Interference::Reject => drop(insist(|| verdict.signal(xid, first, Signal::Reject(String::new()))).await),
        Interference::None | Interference::Leave => {}
    }
    let (call, request) = (shared.history.next_request(), Request::Get);
    shared.history.record(HOST, EventKind::Requested { call, xid, request });
    let answer = look_up(verdict, xid).await;
    if matches!(answer, Answer::Decided { outcome: Outcome::Committed, .. }) {
        shared.history.record(HOST, EventKind::Reached(situations::WEB_COMMIT));
    }
    shared.history.record(HOST, EventKind::Answered { call, xid, request, answer });
}
