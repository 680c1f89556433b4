//! Overload: work that fails or hangs at a participant leaves its other work alone.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use tonic::transport::Channel;
use verdict_client::{CallError, Outcome, RefusalCode, SagaOutcome, SagaStep, State, Verdict, wire::ToWire as _};
use verdict_proto::v1::{self, transactions_client::TransactionsClient};

use crate::support::{Cluster, RESOURCES, STEADY_LEADER, commit, name, stdout};

fn saga(verdict: &Verdict, payload: &'static str) -> verdict_client::Saga {
    let mut saga = verdict.saga("").time_limit(std::time::Duration::from_secs(600));
    saga.step(SagaStep::raw("seats", payload.into())).unwrap();
    saga
}

async fn check_healthy_work_beside(cluster: Cluster, payload: &'static str) {
    let (verdict, seats) = (cluster.client(), cluster.control("seats"));
    seats.hanging.close();
    let bad: Vec<_> = (0..1_000).map(|_| saga(&verdict, payload)).collect();
    for some in bad.chunks(20) {
        join_all(some.iter().map(async |saga| saga.submit().await.unwrap())).await;
    }
    // All are called, although nothing else shows that the participant is alive.
    seats.prepare.wait_for_calls(bad.len()).await;
    for _ in 0..20 {
        assert_eq!(commit(verdict.transaction(), &["seats"], "free").await.outcome, Outcome::Committed);
        assert!(matches!(saga(&verdict, "free").run().await.unwrap(), SagaOutcome::Committed(_)));
    }
    assert_eq!(verdict.get(bad[0].xid()).await.unwrap().state, State::Voting);
    if payload == "hang" {
        assert_eq!(seats.hanging.calls(), bad.len(), "a repeat joins the running call");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_work_commits_beside_a_thousand_failing_sagas() {
    check_healthy_work_beside(Cluster::start_with_config(STEADY_LEADER).await, "fail").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_work_commits_beside_a_thousand_hanging_sagas() {
    check_healthy_work_beside(Cluster::start_steady(&RESOURCES, &[]).await, "hang").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn a_participant_that_answers_200_clients_is_never_called_silent() {
    let cluster = Cluster::start().await;
    let address = format!("http://{}", cluster.nodes[&cluster.leader().await]);
    let (channel, verdict) = (Channel::from_shared(address).unwrap().connect().await.unwrap(), cluster.client());
    let branch = |number| v1::Branch { number, resource: "seats".into(), payload: "free".into(), ..Default::default() };
    let client = async |_| {
        let mut committed = 0;
        while committed < 10 {
            let xid = verdict.new_xid().to_wire();
            let request = v1::CommitRequest { xid, branches: vec![branch(1), branch(2)], ..Default::default() };
            match TransactionsClient::new(channel.clone()).commit(request).await {
                Ok(status) => {
                    assert_eq!(status.get_ref().outcome(), v1::Outcome::Committed, "{status:?}");
                    committed += 1;
                }
                Err(status) => {
                    assert!(!status.message().contains("does not answer"), "{status}");
                    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
                }
            }
        }
    };
    join_all((0..200).map(client)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_participant_whose_stream_has_ended_is_not_listed_as_reached() {
    let mut cluster = Cluster::start_attached().await;
    let decision = commit(cluster.client().transaction(), &["seats"], "work").await;
    cluster.wait_for_state(decision.xid, State::Ended).await;
    let is_missed =
        |cluster: &Cluster| stdout(&cluster.run(1, &["resource", "list"])).contains("no participant is attached");
    assert!(!is_missed(&cluster));
    cluster.attached.remove("seats").unwrap().stop().await;
    cluster.wait_for("the list shows it", is_missed).await;
}

/// The clients give up and repeat their calls during the pause, which must not leave a queue that never drains.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_pause_of_a_participant_new_work_commits_and_nothing_stays_open() {
    let cluster = Cluster::start_with_config(STEADY_LEADER).await;
    let clients: Vec<_> = (0..100).map(|_| cluster.client().with_deadline(Duration::from_secs(60))).collect();
    let seats = cluster.control("seats");
    let gates = [&seats.prepare, &seats.commit, &seats.rollback];
    gates.iter().for_each(|gate| gate.close());
    let work = join_all((0..).zip(&clients).map(async |(number, verdict)| {
        sleep(Duration::from_millis(60) * number).await;
        let mut transaction = verdict.transaction();
        transaction.add(name("seats"), "free".into()).unwrap();
        transaction.commit().await
    }));
    let pause = async {
        sleep(Duration::from_secs(6)).await;
        // Counted now, because a copy that arrives after its call has ended runs again.
        assert!(seats.prepare.calls() <= clients.len(), "{} calls", seats.prepare.calls());
        gates.iter().for_each(|gate| gate.open());
    };
    let (during, ()) = tokio::join!(work, pause);
    assert!(during.iter().all(|result| !matches!(result, Err(CallError::Unknown { .. }))), "{during:?}");
    let after = join_all(clients.iter().map(|verdict| commit(verdict.transaction(), &["seats"], "free"))).await;
    assert!(after.iter().all(|decision| decision.outcome == Outcome::Committed), "{after:?}");
    let is_drained = async || clients[0].list(Default::default()).await.unwrap().transactions.is_empty();
    cluster.wait_until("nothing is open", is_drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_participant_with_too_many_calls_gets_no_new_work_but_begun_work_and_other_participants_go_on_full_tier() {
    let cluster = Cluster::start_attached().await;
    let (verdict, seats) = (cluster.client(), cluster.control("seats"));
    // Its commit waits behind all the sagas.
    let mut begun = verdict.with_deadline(Duration::from_secs(60)).begin(Duration::from_secs(600)).await.unwrap();
    begun.set_vote_timeout(Duration::from_secs(30));
    seats.hanging.close();
    let is_refused = async || {
        let mut transaction = verdict.with_deadline(Duration::from_secs(1)).transaction();
        transaction.enlist(name("seats"), "free".into()).await.is_err_and(|error| {
            error.code() == Some(RefusalCode::Overloaded) && error.to_string().contains("participant seats")
        })
    };
    let bad: Vec<_> = (0..4_096).map(|_| saga(&verdict, "hang")).collect();
    for some in bad.chunks(32) {
        join_all(some.iter().map(async |saga| saga.submit().await.unwrap())).await;
    }
    cluster.wait_until("new work is refused", is_refused).await;
    assert_eq!(commit(verdict.transaction(), &["wallet"], "free").await.outcome, Outcome::Committed);
    begun.enlist(name("seats"), "free".into()).await.unwrap();
    seats.hanging.open();
    assert_eq!(begun.commit().await.unwrap().outcome, Outcome::Committed);
}
