//! Long inputs and results of steps, and the limit on the bytes of all open work.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use verdict_client::{
    BranchId, ListQuery, ReasonCode, RefusalCode, Saga, SagaOutcome, SagaStep, Signal, StepOutput, StepResult, Verdict,
};
use verdict_participant::{
    ParticipantOptions, Participants, Reservation, ResourceManager,
    memory::{Memory, MemoryService},
};

use crate::{
    sagas::basics::aborted,
    support::{Cluster, http, name, stdout},
};

const LONGEST: usize = StepOutput::MAX_RESULT;

/// Returns its input, or as many bytes as the input says.
#[derive(Clone, Debug, Default)]
struct Echo {
    standing: usize,
}

impl MemoryService for Echo {
    fn reserve(&mut self, _: BranchId, _: &[u8]) -> Reservation {
        unreachable!("it only takes steps")
    }

    fn run_step(&mut self, _: BranchId, payload: &[u8], _: &[StepResult]) -> Reservation {
        self.standing += 1;
        let asked = str::from_utf8(payload).unwrap().parse().ok();
        let result = asked.map_or_else(|| payload.to_vec(), |length| vec![b'r'; length]);
        Reservation::Done(StepOutput { result, no_confirm: true })
    }

    fn confirm(&mut self, _: BranchId, _: &[u8]) {}

    fn cancel(&mut self, _: BranchId, _: &[u8]) {
        self.standing -= 1;
    }
}

fn attach_echo(verdict: &Verdict) -> (Participants, Memory<Echo>) {
    let memory = Memory::new(Echo::default());
    let manager: Arc<dyn ResourceManager> = Arc::new(memory.open());
    let mut echo = Participants::start([(name("echo"), manager)], verdict.clone(), ParticipantOptions::default());
    echo.attach();
    (echo, memory)
}

fn echoes(verdict: &Verdict, key: &str, inputs: impl IntoIterator<Item = String>) -> Saga {
    let mut saga = verdict.saga(key);
    for input in inputs {
        saga.step(SagaStep::raw("echo", input.into()).after([])).unwrap();
    }
    saga
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_inputs_and_results_arrive_whole_and_more_gets_a_clear_error() {
    let cluster = Cluster::start_single("echo = 'stream'\n").await;
    let verdict = cluster.client();
    let (_echo, memory) = attach_echo(&verdict);
    let input = "i".repeat(LONGEST);
    let sagas: Vec<Saga> = (0..8).map(|n| echoes(&verdict, &format!("long {n}"), vec![input.clone(); 16])).collect();
    for outcome in join_all(sagas.iter().map(Saga::run_to_end)).await {
        let SagaOutcome::Committed(results) = outcome.unwrap() else { panic!("aborted") };
        assert!((1..=16).all(|step| results.raw(step) == Some(input.as_bytes())));
    }
    let kept = verdict.saga_details(sagas[0].xid()).await.unwrap().steps.remove(0);
    assert_eq!((kept.input.len(), kept.input_bytes, kept.result_bytes), (256, LONGEST, LONGEST));

    let shown = stdout(&cluster.run(1, &["tx", "find", "long 0"]));
    assert!(shown.len() < 30_000 && shown.contains("more with -o json"), "{} bytes", shown.len());

    for (inputs, limit) in [(vec![input.clone() + "i"], "65535 bytes in a payload"), (vec![input; 17], "1048576 bytes")]
    {
        let error = echoes(&verdict, "", inputs).run().await.unwrap_err();
        assert!(error.code() == Some(RefusalCode::Invalid) && error.to_string().contains(limit), "{error}");
    }
    let standing = memory.service().standing;
    let reason = aborted(echoes(&verdict, "", vec![LONGEST.to_string(); 64]).run_to_end().await);
    assert!(reason.code == ReasonCode::Limit && reason.text.contains("limit of 1048576"), "{reason:?}");
    assert_eq!(memory.service().standing, standing, "all its steps are undone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn above_the_limit_on_open_bytes_new_work_is_refused_and_long_results_wait() {
    let config = "echo = 'stream'\napproval = 'signal'\n[limits]\nopen_bytes = 700000\n";
    let mut cluster = Cluster::start_with_config(config).await;
    let verdict = cluster.client();
    let _echo = attach_echo(&verdict);
    let waiting = |key: &str, input: String| {
        let mut saga = echoes(&verdict, key, vec![input; 10]);
        saga.step(SagaStep::raw("approval", Default::default()).after(1..=10)).unwrap();
        saga
    };
    let mut late = verdict.saga("late").time_limit(Duration::from_secs(600));
    let gate = late.step(SagaStep::raw("approval", Default::default())).unwrap();
    late.step(SagaStep::raw("echo", LONGEST.to_string().into()).after([gate])).unwrap();
    let late = late.start().await.unwrap();
    let mut full = Vec::new();
    for (key, length) in [("a", LONGEST), ("b", 4_000), ("c", 65_000)] {
        // Their inputs are short, so all are admitted before the first result is in the log.
        full.push(waiting(key, length.to_string()).time_limit(Duration::from_secs(600)));
    }
    let full: Vec<_> = join_all(full.iter().map(Saga::start)).await.into_iter().map(Result::unwrap).collect();
    for saga in &full {
        cluster.wait_for_status(saga.xid(), "its results are in the log", |status| status.results.len() == 10).await;
    }
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;
    let page = verdict.list(ListQuery::default()).await.unwrap();
    assert!(page.transactions.iter().flat_map(|it| &it.results).count() >= 20);

    let hasty = verdict.with_deadline(Duration::from_millis(300));
    // An attempt may get no reply within that time. None may be accepted.
    let is_refused = async || {
        let saga = echoes(&hasty, "", ["x".to_owned()]).time_limit(Duration::from_millis(300));
        let refused = saga.submit().await.unwrap_err();
        refused.to_string().contains("limits.open_bytes")
    };
    cluster.wait_until("a refusal names the limit", is_refused).await;
    // More than the reserve of long sagas.
    let steps = vec![serde_json::json!({"resource": "echo", "payload": "x".repeat(60_000)}); 3];
    let body = serde_json::json!({"steps": steps, "time_limit": "3d"}).to_string();
    // One attempt that finds no leader after the restart makes the outcome unknown. The client then repeats its request.
    let mut replies = (0..5).map(|_| http(&cluster.http[&1], "POST /v1/sagas", &[], &body));
    let reply = replies.find(|reply| reply.json()["code"] != "UNKNOWN").unwrap();
    assert!(reply.json()["code"] == "OVERLOADED" && reply.body.contains("limits.open_bytes"), "{reply:?}");
    let metrics = http(&cluster.http[&1], "GET /metrics", &[], "").body;
    assert!(metrics.contains("verdict_limit_used_ratio{limit=\"open_bytes\"} 1.9"), "{metrics}");
    assert_eq!(waiting("b", 4_000.to_string()).submit().await.unwrap().xid, full[1].xid(), "a repeat has room");
    verdict.signal(late.xid(), None, Signal::Approve(Vec::new())).await.unwrap();
    let has_no_room = |status: &verdict_client::TransactionStatus| status.branches[1].last_error.contains("no room");
    cluster.wait_for_status(late.xid(), "its result waits", has_no_room).await;

    _ = full[0].cancel("enough").await.unwrap();
    let SagaOutcome::Committed(results) = late.outcome().await.unwrap() else { panic!("aborted") };
    assert_eq!(results.raw(2).unwrap().len(), LONGEST);
}
