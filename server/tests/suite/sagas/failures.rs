//! Sagas while leaders are killed and services are down.

use std::{sync::Arc, time::Duration};

use crate::{
    sagas::basics::{aborted, refusing, step, two_steps},
    support::{Cluster, name, repetitions},
};
use tokio::time::{Instant, sleep};
use verdict_client::{CallError, SagaOutcome, SagaStep, State, Transaction};
use verdict_participant::{ParticipantOptions, Participants, ResourceManager, TransactionHandler, TransactionStep};

/// Refuse at each step, kill the leader there, and exactly what was done is undone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_at_any_step_undoes_what_was_done_although_the_leader_dies() {
    const ORDER: [&str; 3] = ["seats", "wallet", "tickets"];
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    for (refused, at) in ORDER.into_iter().enumerate() {
        let mut saga = verdict.saga(format!("refused at {refused}"));
        for (place, resource) in ORDER.into_iter().enumerate() {
            saga.step(if place == refused { refusing(resource) } else { step(resource) }).unwrap();
        }
        let gate = &cluster.control(at).prepare;
        let before = gate.calls();
        gate.close();
        saga.submit().await.unwrap();
        gate.wait_for_calls(before + 1).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.control(at).prepare.open();
        aborted(saga.run_to_end().await);
        for (place, resource) in ORDER.into_iter().enumerate() {
            let times = u32::from(place < refused);
            let number = u32::try_from(place + 1).unwrap();
            assert_eq!(cluster.runs(resource, saga.xid(), number), (times, times), "refused at {refused}: {resource}");
        }
        cluster.start_node(leader);
    }
}

/// A step's own time limit holds over two changes of leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn a_step_gives_up_in_time_although_the_leader_changes_twice() {
    const GIVE_UP: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    cluster.control("wallet").prepare.close();
    let mut saga = verdict.saga("booking 1");
    saga.step(step("seats")).unwrap();
    saga.step(step("wallet").give_up_after(GIVE_UP)).unwrap();
    saga.submit().await.unwrap();
    let began = Instant::now();
    for _ in 0..2 {
        sleep(Duration::from_millis(1_300)).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader().await;
        cluster.start_node(leader);
    }
    assert!(aborted(saga.run().await).text.contains("step 2 (wallet)"));
    let elapsed = began.elapsed();
    assert!((GIVE_UP..GIVE_UP + Duration::from_secs(2)).contains(&elapsed), "{elapsed:?}");
}

/// Returns how long the sagas take that do not need the absent participant.
async fn run_sagas_beside_waiting_ones() -> Duration {
    let cluster = Cluster::start_without("tickets", "").await;
    let verdict = cluster.client();
    for number in 0..150 {
        let mut waiting = verdict.saga(format!("needs tickets {number}"));
        waiting.step(step("tickets")).unwrap();
        waiting.submit().await.unwrap();
    }
    let began = Instant::now();
    for number in 0..50 {
        let outcome = two_steps(&verdict, &format!("needs no tickets {number}")).run_to_end().await;
        assert!(matches!(outcome, Ok(SagaOutcome::Committed(_))));
    }
    began.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sagas_commit_while_others_wait_for_an_absent_participant() {
    run_sagas_beside_waiting_ones().await;
}

/// One participant is gone, and the sagas that do not need it end in time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn sagas_that_do_not_need_an_absent_participant_are_not_delayed() {
    let took = run_sagas_beside_waiting_ones().await;
    assert!(took < Duration::from_secs(15), "it took {took:?}");
}

/// A refund while the service behind it is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_is_down_delays_the_undo_before_it_unless_all_are_undone_at_once() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    for at_once in [false, true] {
        let mut saga = two_steps(&verdict, &format!("at once: {at_once}"));
        saga = if at_once { saga.undo_at_once() } else { saga };
        saga.step(refusing("tickets")).unwrap();
        cluster.control("wallet").rollback.close();
        aborted(saga.run().await);
        cluster.wait_until_unanswered(saga.xid()).await;
        let released = u32::from(at_once);
        if at_once {
            cluster.wait_for("the seats are released", |cluster| cluster.runs("seats", saga.xid(), 1) == (1, 1)).await;
        }
        assert_eq!(cluster.runs("seats", saga.xid(), 1), (1, released), "at once: {at_once}");
        cluster.control("wallet").rollback.open();
        cluster.wait_for_state(saga.xid(), State::Ended).await;
        assert_eq!(cluster.runs("seats", saga.xid(), 1), (1, 1));
    }
}

/// Moves something from the seats to the wallet, in one transaction over both.
#[derive(Debug)]
struct Move;

impl TransactionHandler for Move {
    fn run(&self, transaction: &mut Transaction, payload: &[u8]) -> Result<(), CallError> {
        for resource in ["seats", "wallet"] {
            transaction.add(name(resource), payload.to_vec().into())?;
        }
        Ok(())
    }

    fn undo(&self, transaction: &mut Transaction, _: &[u8]) -> Result<(), CallError> {
        self.run(transaction, b"work back")
    }
}

/// The leader dies while a step's own transaction runs. The step is done once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_as_a_step_is_done_once_and_undone_by_another_one() {
    let mut cluster = Cluster::start_by_stream(&[], &["tickets"]).await;
    let verdict = cluster.client();
    let manager: Arc<dyn ResourceManager> = Arc::new(TransactionStep::new(verdict.clone(), Move));
    let mut moves = Participants::start([(name("tickets"), manager)], verdict.clone(), ParticipantOptions::default());
    moves.attach();
    let done = |cluster: &Cluster| {
        ["seats", "wallet"].map(|resource| cluster.effects(resource).confirmed.values().sum::<u32>())
    };

    cluster.control("wallet").prepare.close();
    let mut saga = verdict.saga("move and keep");
    saga.step(SagaStep::raw("tickets", "work".into())).unwrap();
    saga.submit().await.unwrap();
    cluster.control("wallet").prepare.wait_for_calls(1).await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.control("wallet").prepare.open();
    assert!(matches!(saga.run_to_end().await, Ok(SagaOutcome::Committed(_))));
    cluster.wait_for("both have confirmed", |cluster| done(cluster) == [1, 1]).await;
    cluster.start_node(leader);

    // The next step refuses, so the move is undone by a transaction of its own.
    let mut saga = verdict.saga("move and undo");
    saga.step(SagaStep::raw("tickets", "work".into())).unwrap();
    saga.step(refusing("seats")).unwrap();
    aborted(saga.run_to_end().await);
    cluster.wait_for("both moved and moved back", |cluster| done(cluster) == [3, 3]).await;

    // A participant of the step's transaction refuses: nothing took effect, and nothing is undone.
    let mut saga = verdict.saga("refused");
    saga.step(SagaStep::raw("tickets", "no".into())).unwrap();
    assert_eq!(aborted(saga.run_to_end().await).source_code, "E42");
    assert_eq!(done(&cluster), [3, 3]);
    moves.stop().await;
}

/// Returns the longest time from an election to the end of a saga.
async fn kill_leaders_during_sagas() -> Duration {
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut delays = Vec::new();
    let mut longest = Duration::ZERO;
    for run in 0..repetitions(10) {
        let mut saga = two_steps(&verdict, &format!("booking {run}"));
        saga.pivot(step("tickets")).unwrap();
        saga.retriable(step("seats")).unwrap();
        let leader = cluster.leader().await;
        let running = tokio::spawn({
            let saga = saga.clone();
            async move { (saga.run_to_end().await, Instant::now()) }
        });
        // A saga takes some milliseconds.
        sleep(Duration::from_micros(u64::try_from(run).unwrap() * 1_900 % 20_000)).await;
        let killed = Instant::now();
        cluster.kill(leader);
        cluster.leader().await;
        let elected = Instant::now();
        let (outcome, ended) = running.await.unwrap();
        assert!(matches!(outcome, Ok(SagaOutcome::Committed(_))), "{outcome:?}");
        for (resource, number) in [("seats", 1), ("wallet", 2), ("tickets", 3), ("seats", 4)] {
            assert_eq!(cluster.runs(resource, saga.xid(), number), (1, 0), "{resource}");
        }
        longest = longest.max(ended.saturating_duration_since(elected));
        delays.push(ended.saturating_duration_since(killed));
        cluster.start_node(leader);
    }
    delays.sort();
    let at = |share: usize| delays[(delays.len() - 1) * share / 100];
    eprintln!("{} kills: median {:?}, p90 {:?}, longest {:?}", delays.len(), at(50), at(90), at(100));
    longest
}

/// Kills the leader at any moment of a saga, and prints by how much that delays it. `VERDICT_TEST_RUNS=200` for a longer run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_runs_once_whenever_the_leader_is_killed() {
    kill_leaders_during_sagas().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn a_killed_leader_delays_a_saga_by_an_election_and_a_second_at_most() {
    let took = kill_leaders_during_sagas().await;
    assert!(took < Duration::from_secs(1), "it took {took:?}");
}
