//! Sagas on three real nodes.

use std::time::Duration;

use crate::support::{Cluster, MAX_WAIT, STEADY_LEADER};
use tokio::time::{Instant, sleep, timeout};
use verdict_client::{
    BranchId, CallError, OperatorNote, Outcome, Reason, ReasonCode, RefusalCode, Resolution, Saga, SagaOutcome,
    SagaStep, Settlement, State, TransactionStatus, Verdict, Xid,
};

pub(crate) fn step(resource: &str) -> SagaStep {
    SagaStep::raw(resource, "step".into())
}

pub(crate) fn refusing(resource: &str) -> SagaStep {
    SagaStep::raw(resource, "no".into())
}

/// Seats, then wallet.
pub(crate) fn two_steps(verdict: &Verdict, key: &str) -> Saga {
    let mut saga = verdict.saga(key);
    saga.step(step("seats")).unwrap();
    saga.step(step("wallet")).unwrap();
    saga
}

pub(crate) fn aborted(outcome: Result<SagaOutcome, CallError>) -> Reason {
    match outcome.unwrap() {
        SagaOutcome::Aborted(reason) => reason,
        SagaOutcome::Committed(results) => panic!("committed: {results:?}"),
    }
}

fn refused(outcome: Result<SagaOutcome, CallError>) -> (RefusalCode, String) {
    match outcome {
        Err(CallError::Refused { code, text }) => (code, text),
        other => panic!("not refused: {other:?}"),
    }
}

impl Cluster {
    /// How often a step took effect, and how often it was undone.
    pub(crate) fn runs(&self, resource: &str, xid: Xid, number: u32) -> (u32, u32) {
        let (effects, branch) = (self.effects(resource), BranchId { xid, number });
        let count = |counts: &std::collections::BTreeMap<BranchId, u32>| counts.get(&branch).copied().unwrap_or(0);
        (count(&effects.reserved), count(&effects.cancelled))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saga_runs_its_steps_in_order_with_the_results_of_those_before_and_once_for_its_key() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let make = || {
        let mut saga = verdict.saga("booking 1");
        let numbers = [
            saga.step(step("seats")).unwrap(),
            saga.step(step("wallet")).unwrap(),
            saga.pivot(step("tickets")).unwrap(),
            saga.retriable(step("seats")).unwrap(),
        ];
        (saga, numbers)
    };
    let (saga, [seats, wallet, ticket, _]) = make();
    let SagaOutcome::Committed(results) = saga.run_to_end().await.unwrap() else { panic!("aborted") };
    let received = [seats, wallet, ticket].map(|number| results.get::<u32>(number).unwrap());
    assert_eq!(received, [0, 1, 2], "each step gets the results of the steps before it");
    let (again, _) = make();
    assert_eq!(again.run().await.unwrap(), SagaOutcome::Committed(results), "the key has an outcome already");
    for (resource, number) in [("seats", 1), ("wallet", 2), ("tickets", 3), ("seats", 4)] {
        assert_eq!(cluster.runs(resource, saga.xid(), number), (1, 0), "{resource}");
        assert_eq!(cluster.runs(resource, again.xid(), number), (0, 0), "{resource}");
    }
    assert_eq!(refused(two_steps(&verdict, "booking 1").run().await).0, RefusalCode::Mismatch, "other steps");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_outcome_of_a_saga_needs_two_appends_and_with_a_pivot_three() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    for (pivot, appends) in [(false, 2), (true, 3)] {
        let mut saga = two_steps(&verdict, &format!("pivot: {pivot}"));
        if pivot {
            saga.pivot(step("tickets")).unwrap();
        }
        let before = cluster.last_index().await;
        assert!(matches!(saga.run().await, Ok(SagaOutcome::Committed(_))));
        let decided = verdict.get(saga.xid()).await.unwrap().decision.unwrap();
        assert_eq!(decided.log_index - before, appends, "pivot: {pivot}");
    }
}

/// A client repeats its key while its first saga is being undone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_is_repeated_in_order_and_then_the_key_is_free() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let mut saga = two_steps(&verdict, "booking 1");
    saga.step(refusing("tickets")).unwrap();
    cluster.control("wallet").rollback.close();
    let reason = aborted(saga.run().await);
    assert_eq!((reason.code, reason.source_code.as_str()), (ReasonCode::Refused, "E42"));
    cluster.wait_until_unanswered(saga.xid()).await;
    assert_eq!(cluster.control("seats").rollback.calls(), 0, "the seats wait for the wallet");
    let mut again = two_steps(&verdict, "booking 1");
    again.step(refusing("tickets")).unwrap();
    assert_eq!(aborted(again.run().await), reason, "the first saga still has the key");
    assert_eq!(cluster.runs("seats", again.xid(), 1), (0, 0));
    cluster.control("wallet").rollback.open();
    cluster.wait_for_state(saga.xid(), State::Ended).await;
    assert_eq!((cluster.runs("seats", saga.xid(), 1), cluster.runs("wallet", saga.xid(), 2)), ((1, 1), (1, 1)));
    assert!(matches!(two_steps(&verdict, "booking 1").run().await, Ok(SagaOutcome::Committed(_))), "the key is free");
}

/// The leader dies between a reply and the next call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saga_goes_on_after_the_loss_of_its_leader() {
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    for (leader_dies, kept) in [("wallet", "step 2 runs"), ("tickets", "the pivot decides")] {
        let mut saga = two_steps(&verdict, leader_dies);
        saga.pivot(step("tickets")).unwrap();
        saga.retriable(step("wallet")).unwrap();
        let control = cluster.control(leader_dies);
        let gate = if leader_dies == "wallet" { &control.prepare } else { &control.commit_one_phase };
        let before = gate.calls();
        gate.close();
        let running = tokio::spawn({
            let saga = saga.clone();
            async move { saga.run_to_end().await }
        });
        gate.wait_for_calls(before + 1).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let control = cluster.control(leader_dies);
        let gate = if leader_dies == "wallet" { &control.prepare } else { &control.commit_one_phase };
        gate.open();
        let outcome = timeout(MAX_WAIT, running).await.expect(kept).unwrap();
        assert!(matches!(outcome, Ok(SagaOutcome::Committed(_))), "{kept}: {outcome:?}");
        for (resource, number) in [("seats", 1), ("wallet", 2), ("tickets", 3), ("wallet", 4)] {
            assert_eq!(cluster.runs(resource, saga.xid(), number), (1, 0), "{kept}, {resource}");
        }
        cluster.start_node(leader);
    }
}

/// All nodes die with many sagas under way, and no client asks again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sagas_end_after_all_nodes_were_killed_without_a_new_request() {
    const SAGAS: usize = 100;
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    cluster.control("wallet").prepare.close();
    let mut xids = Vec::new();
    for number in 0..SAGAS {
        let mut saga = two_steps(&verdict, &format!("booking {number}"));
        if number % 2 == 0 {
            saga.step(refusing("tickets")).unwrap();
        }
        saga.submit().await.unwrap();
        xids.push(saga.xid());
    }
    cluster.control("wallet").prepare.wait_for_calls(SAGAS).await;
    cluster.kill_nodes();
    cluster.control("wallet").prepare.open();
    cluster.start_nodes();
    for (number, xid) in xids.into_iter().enumerate() {
        let outcome = if number % 2 == 0 { Outcome::Aborted } else { Outcome::Committed };
        let status = cluster.wait_for_status(xid, "ended", |status| status.state == State::Ended).await;
        assert_eq!(status.decision.unwrap().outcome, outcome);
        let undone = u32::from(outcome == Outcome::Aborted);
        assert_eq!((cluster.runs("seats", xid, 1), cluster.runs("wallet", xid, 2)), ((1, undone), (1, undone)));
    }
}

/// Returns the time until the abort.
async fn give_up_silent_step() -> Duration {
    let cluster = Cluster::start_with_config(STEADY_LEADER).await;
    let verdict = cluster.client();
    cluster.control("wallet").prepare.close();
    let mut saga = verdict.saga("booking 1");
    saga.step(step("seats")).unwrap();
    saga.step(step("wallet").give_up_after(Duration::from_millis(1_500))).unwrap();
    saga.step(step("tickets")).unwrap();
    let began = Instant::now();
    let reason = aborted(saga.run().await);
    assert_eq!(reason.code, ReasonCode::Deadline);
    assert!(reason.text.contains("step 2 (wallet)"), "{}", reason.text);
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(1_400), "{took:?}");
    assert_eq!(cluster.control("wallet").prepare.calls(), 1, "its repeats join it");
    cluster.wait_for_state(saga.xid(), State::Ended).await;
    // The calls that were held back arrive after the end.
    cluster.control("wallet").prepare.open();
    sleep(Duration::from_millis(300)).await;
    assert_eq!((cluster.runs("seats", saga.xid(), 1), cluster.runs("wallet", saga.xid(), 2)), ((1, 1), (0, 0)));
    assert_eq!(cluster.control("tickets").rollback.calls(), 0, "a step that was never called is not undone");
    took
}

/// A participant never replies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_without_a_reply_is_undone_after_its_time() {
    give_up_silent_step().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn a_step_without_a_reply_gives_up_in_time() {
    let took = give_up_silent_step().await;
    assert!(took < Duration::from_secs(4), "it took {took:?}");
}

/// A cancel while the pivot runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancel_while_the_pivot_decides_returns_the_outcome() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let pivot = &cluster.control("tickets").commit_one_phase;
    pivot.close();
    let mut saga = two_steps(&verdict, "booking 1");
    saga.pivot(step("tickets")).unwrap();
    saga.submit().await.unwrap();
    pivot.wait_for_calls(1).await;
    let cancelled = tokio::spawn({
        let transaction = verdict.resume(saga.xid());
        async move { transaction.rollback("the customer changed the plan").await }
    });
    pivot.wait_for_calls(2).await;
    pivot.open();
    let decision = cancelled.await.unwrap().unwrap();
    cluster.wait_for_state(saga.xid(), State::Ended).await;
    let committed = u32::from(decision.outcome == Outcome::Committed);
    assert_eq!(cluster.runs("tickets", saga.xid(), 3).0, committed, "{decision:?}");
    if let Some(reason) = decision.reason {
        assert_eq!(reason.text, "the customer changed the plan");
    }
    assert_eq!(cluster.runs("seats", saga.xid(), 1), (1, 1 - committed));
}

/// A list over the limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saga_that_cannot_be_carried_out_is_refused_before_its_first_step() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut long = verdict.saga("long");
    for _ in 0..65 {
        long.step(step("seats")).unwrap();
    }
    let mut two_pivots = two_steps(&verdict, "two pivots");
    two_pivots.pivot(step("tickets")).unwrap();
    two_pivots.pivot(step("wallet")).unwrap();
    let mut behind_pivot = verdict.saga("behind the pivot");
    behind_pivot.pivot(step("tickets")).unwrap();
    behind_pivot.step(step("wallet")).unwrap();
    let mut follows_later = verdict.saga("follows a later one");
    follows_later.step(step("seats").after([2])).unwrap();
    follows_later.step(step("wallet")).unwrap();
    let mut follows_many = two_steps(&verdict, "follows the same step often");
    follows_many.step(step("tickets").after(vec![1; 1000])).unwrap();
    for (saga, problem) in [
        (verdict.saga("empty"), "at least one step"),
        (follows_many, "step 3 (tickets) follows 1000 steps, but only 2 are before it"),
        (long, "at most 64 steps"),
        (two_pivots, "step 4 (wallet) is a second pivot"),
        (behind_pivot, "step 2 (wallet) comes after step 1, which cannot be undone"),
        (follows_later, "step 1 (seats) follows step 2"),
    ] {
        let (code, text) = refused(saga.run().await);
        assert_eq!(code, RefusalCode::Invalid);
        assert!(text.contains(problem), "{text}");
    }
    assert_eq!(cluster.control("seats").prepare.calls(), 0);
}

/// An operator records a refund by hand while the service is down, and then it comes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_was_undone_by_hand_delays_no_other_and_is_not_undone_again() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let mut saga = two_steps(&verdict, "booking 1");
    saga.step(refusing("tickets")).unwrap();
    cluster.control("tickets").prepare.close();
    saga.submit().await.unwrap();
    cluster.control("tickets").prepare.wait_for_calls(1).await;
    cluster.control("wallet").set_down(true);
    cluster.control("tickets").prepare.open();
    cluster.wait_for_state(saga.xid(), State::Decided).await;
    cluster.control("wallet").rollback.wait_for_calls(1).await;
    assert_eq!(cluster.runs("seats", saga.xid(), 1), (1, 0), "the seats wait for the wallet");

    let done = Resolution::Settle { number: 2, settlement: Settlement::Done };
    let note = OperatorNote { who: "ada".to_owned(), why: "refunded by phone".to_owned() };
    verdict.resolve(saga.xid(), done, note, false).await.unwrap();
    cluster.wait_for("the seats are released", |cluster| cluster.runs("seats", saga.xid(), 1) == (1, 1)).await;
    assert_eq!(verdict.get(saga.xid()).await.unwrap().state, State::Decided, "the wallet does not know it yet");
    cluster.control("wallet").set_down(false);
    cluster.wait_for_state(saga.xid(), State::Ended).await;
    assert_eq!(cluster.runs("wallet", saga.xid(), 2), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_was_undone_by_hand_and_by_its_service_is_reported() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let mut saga = two_steps(&verdict, "booking 1");
    saga.step(refusing("tickets")).unwrap();
    let undo = &cluster.control("wallet").rollback;
    undo.close();
    aborted(saga.run().await);
    undo.wait_for_calls(1).await;
    let done = Resolution::Settle { number: 2, settlement: Settlement::Done };
    let note = OperatorNote { who: "ada".to_owned(), why: "refunded by phone".to_owned() };
    verdict.resolve(saga.xid(), done, note, false).await.unwrap();
    undo.open();
    let is_reported = |status: &TransactionStatus| status.branches[1].settlement == Some(Settlement::HeuristicMixed);
    cluster.wait_for_status(saga.xid(), "the step was undone twice", is_reported).await;
}

/// The sender of a message dies, after its local transaction has committed or rolled back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_sent_if_and_only_if_the_senders_transaction_commits() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    for (commits, sender_dies) in [(true, false), (true, true), (false, false), (false, true)] {
        let key = format!("order, commits: {commits}, dies: {sender_dies}");
        let limit = Duration::from_millis(if sender_dies { 800 } else { 60_000 });
        let mut message = verdict.message(key.clone(), "seats").unwrap().time_limit(limit);
        message.to("wallet", &"paid").unwrap();
        message.to("tickets", &"paid").unwrap();
        message.prepare().await.unwrap();
        let branch = message.branch();
        assert!(!commits || cluster.participants["seats"].record_message(branch));
        if !sender_dies {
            assert_eq!(message.send().await.unwrap(), commits, "{key}");
        }
        cluster.wait_for_state(branch.xid, State::Ended).await;
        let received =
            [("wallet", 2), ("tickets", 3)].map(|(resource, number)| cluster.runs(resource, branch.xid, number).0);
        assert_eq!(received, [u32::from(commits); 2], "{key}");
        assert!(!cluster.participants["seats"].record_message(branch), "{key}: it is too late now");
    }
}
