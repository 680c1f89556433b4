//! Sagas at web services, with signals and timers, while leaders die and requests come late.
//!
//! A web service keeps no tombstone, and sees only its own requests. So the checks are on its effects, not on the log.

mod aborts;
mod client;
mod endings;
mod external;
mod main_run;
mod plan;
mod services;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use madsim::{
    net::NetSim,
    runtime::{Handle, NodeHandle},
};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_client::{ListQuery, SagaOutcome, Signal, StartedSaga, Verdict, wire::FromWire as _};
use verdict_engine::{Options, ParticipantAddress};
use verdict_protocol::{BranchId, Xid};
use verdict_raft_log::{NodeId, files::testing::SimDisk};

use self::{
    aborts::Aborts,
    plan::{Interference, Kind, Outage, RESOURCES, SagaPlan},
    services::{Effect, LONGEST_DELAY, State},
};
pub(crate) use self::{
    main_run::{has_resource, run_sagas, wrong_steps},
    services::Services,
};
use crate::{
    history::now,
    randomness::stream,
    script_nodes::{connect, node_address, serve_node},
    scripts::Script,
};

pub(crate) const INVARIANT: &str = "I33 web steps, signals and timers keep a saga's promises";
const SAGAS: usize = 60;
/// No fault begins after this time.
const FAULTS_FOR: Duration = Duration::from_secs(14);
/// It begins before the faults, and ends after them.
const LONG_TIMER: Duration = Duration::from_secs(30);
/// Each saga ends within this time of the start.
const ENDS_WITHIN: Duration = Duration::from_secs(60);

pub(crate) const SCRIPTS: [Script; 2] = [
    Script {
        name: "! sagas ran at web services, with signals and timers",
        invariant: INVARIANT,
        play: |random, _| Box::pin(scenario(random)),
    },
    Script {
        name: "! sagas ended although services turned steps away",
        invariant: INVARIANT,
        play: |random, _| Box::pin(endings::scenario(random)),
    },
];

async fn pause(random: &mut StdRng, most_ms: u64) {
    sleep(Duration::from_millis(random.random_range(0..most_ms))).await;
}

async fn scenario(mut random: StdRng) {
    let state = Arc::new(State::new(stream(random.random(), "services")).into());
    let services = Services { state, machine: Handle::current().create_node().build() };
    let nodes = [1, 2, 3].map(|node| start_node(node, &services));
    let verdict = connect(1..=3, random.random(), 0).with_deadline(ENDS_WITHIN);
    verdict.limits().await.expect("the cluster forms");

    // There has been only one leader.
    let outage = Some((1, Outage::NoConnection, Duration::from_secs(1)));
    let unreached = SagaPlan { outage, interference: Interference::Cancel, ..SagaPlan::undisturbed(vec![Kind::Web]) };
    run_saga(&verdict, &services, unreached, stream(random.random(), "client")).await;
    assert!(services.state.lock().requests.sent.is_empty(), "a service was first reached after the abort");
    let aborts = Aborts { nodes: &nodes, verdict: &verdict, services: &services };
    timeout(ENDS_WITHIN, aborts.run(stream(random.random(), "aborts"))).await.expect("an abort has not ended");
    drop(tokio::spawn(retry_parked(verdict.clone(), services.clone(), stream(random.random(), "operator"))));

    let waiting = SagaPlan::undisturbed(vec![Kind::Timer(LONG_TIMER), Kind::Web]);
    let waiting = run_saga(&verdict, &services, waiting, stream(random.random(), "client"));
    let others = (0..SAGAS).map(|_| stream(random.random(), "client")).map(async |mut random| {
        sleep(random.random_range(Duration::ZERO..FAULTS_FOR)).await;
        run_saga(&verdict, &services, SagaPlan::draw(&mut random, true), random).await
    });
    let others = join_all(others.collect::<Vec<_>>());
    let all = async { tokio::join!(waiting, others, strike(&nodes, &verdict, &services, random)) };
    let Ok((waiting, others, ())) = timeout(ENDS_WITHIN, all).await else {
        panic!("a saga has not ended: {:?}", verdict.list(ListQuery::default()).await);
    };
    sleep(LONGEST_DELAY).await;

    let open = verdict.list(ListQuery::default()).await.expect("the cluster runs").transactions;
    assert!(open.is_empty(), "still open: {open:?}");
    let state = services.state.lock();
    for (xid, has_committed) in others.into_iter().chain([waiting]) {
        let plan = &state.plans[&xid];
        assert!(has_committed || !plan.must_commit(), "{xid} was aborted for no reason: {plan:?}");
        assert_eq!(state.contradiction(xid, has_committed), None);
    }
    let step = BranchId { xid: waiting.0, number: 2 };
    let late = state.effects[&step].at.saturating_sub(state.turn_of(step));
    assert!(late < Duration::from_secs(1), "a timer ended {late:?} late after changes of the leader");
}

async fn retry_parked(verdict: Verdict, services: Services, mut random: StdRng) {
    loop {
        let parked = verdict.list_parked(Default::default()).await.map(|list| list.steps).unwrap_or_default();
        let parked: Vec<_> = parked.into_iter().filter_map(|it| BranchId::from_wire(it.step?).ok()).collect();
        services.state.lock().requests.parked.extend(parked.iter().map(|step| (*step, now())));
        pause(&mut random, 3_000).await;
        for BranchId { xid, .. } in parked {
            services.state.lock().requests.retried.insert(xid);
            if verdict.retry(xid).await.is_err() {
                services.state.lock().requests.forced.insert(xid);
                drop(verdict.force_retry(xid).await);
            }
        }
    }
}

fn start_node(node: u64, services: &Services) -> (NodeHandle, SimDisk) {
    let members = (1..=3).map(|node| (NodeId(node), node_address(node).to_string())).collect();
    let mut options = Options::new("web", NodeId(node), members);
    let resource = |(name, address): (&str, &str)| {
        (name.try_into().expect("the name is valid"), ParticipantAddress::Endpoint(address.to_owned()))
    };
    options.resources = RESOURCES.map(resource).into();
    let (disk, services) = (SimDisk::new(), services.clone());
    let own_disk = disk.clone();
    let serve = move || serve_node(options.clone(), own_disk.clone(), Arc::new(services.clone()));
    (Handle::current().create_node().ip(node_address(node).ip()).init(serve).build(), disk)
}

/// Kills, pauses or cuts off the leader, or stops both followers for longer than a proposal waits.
async fn strike(nodes: &[(NodeHandle, SimDisk); 3], verdict: &Verdict, services: &Services, mut random: StdRng) {
    let (handle, until) = (Handle::current(), now() + FAULTS_FOR);
    sleep(Duration::from_secs(1)).await;
    while now() < until {
        pause(&mut random, 1_500).await;
        let Ok(Some(leader)) = verdict.cluster_status().await.map(|status| status.leader) else { continue };
        let (machine, disk) = &nodes[usize::try_from(leader - 1).expect("there are three")];
        let leader = machine.id();
        let followers = || nodes.iter().map(|(machine, _)| machine.id()).filter(|other| *other != leader);
        match random.random_range(0..7) {
            0..3 => {
                handle.kill(leader);
                disk.crash(&mut random);
                pause(&mut random, 800).await;
                handle.restart(leader);
            }
            3 => {
                handle.pause(leader);
                pause(&mut random, 1_500).await;
                handle.resume(leader);
            }
            4 | 5 => {
                NetSim::current().clog_node(leader);
                pause(&mut random, 2_000).await;
                NetSim::current().unclog_node(leader);
            }
            _ => {
                followers().for_each(|follower| handle.pause(follower));
                sleep(Duration::from_millis(3_500)).await;
                followers().for_each(|follower| handle.resume(follower));
            }
        }
    }
    services.state.lock().is_healed = true;
}

async fn start_saga(verdict: &Verdict, services: &Services, plan: &SagaPlan) -> StartedSaga {
    let saga = plan.saga(verdict).expect("the steps are valid");
    services.state.lock().plans.insert(saga.xid(), plan.clone());
    loop {
        // It is refused while a service seems to be overloaded.
        match saga.start().await {
            Ok(started) => return started,
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Returns whether it has committed, once it has ended.
async fn run_saga(verdict: &Verdict, services: &Services, plan: SagaPlan, mut random: StdRng) -> (Xid, bool) {
    let started = start_saga(verdict, services, &plan).await;
    let xid = started.xid();
    let mut signals = (1..).zip(&plan.steps).filter(|(_, kind)| **kind == Kind::Signal).map(|(number, _)| number);
    for number in signals.clone().filter(|_| plan.interference != Interference::Leave) {
        // Often before its turn.
        pause(&mut random, 600).await;
        services.state.lock().effects.insert(BranchId { xid, number }, Effect { at: now(), stands: true });
        verdict.signal(xid, Some(number), Signal::Approve(Vec::new())).await.expect("the step is a signal");
    }
    pause(&mut random, 400).await;
    let decision = match plan.interference {
        Interference::Cancel => started.cancel("the customer left").await.map(Some),
        Interference::Reject => {
            let rejected = verdict.signal(xid, signals.next(), Signal::Reject("too expensive".to_owned())).await;
            rejected.map(|status| status.transaction.decision)
        }
        Interference::None | Interference::Leave => Ok(None),
    };
    let answer = decision.expect("the cluster comes back").map(|decision| decision.outcome);
    if matches!(started.outcome().await, Ok(SagaOutcome::Aborted(_))) {
        services.state.lock().requests.aborted.insert(xid, now());
    }
    let has_committed = matches!(started.end().await.expect("the cluster comes back"), SagaOutcome::Committed(_));
    let agrees = answer.is_none_or(|outcome| (outcome == verdict_protocol::Outcome::Committed) == has_committed);
    assert!(agrees, "{xid} has two outcomes");
    (xid, has_committed)
}
