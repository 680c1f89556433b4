//! Sagas that wait for days beside other work, and keys that outlast an abort.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use verdict_client::{
    BranchId, Instruction, ListQuery, Outcome, Saga, SagaOutcome, SagaStep, Signal, State, Verdict, Xid,
};

use crate::{
    sagas::basics::{aborted, refusing, step, two_steps},
    support::{Cluster, repetitions},
};

const WEEK: Duration = Duration::from_secs(7 * 86_400);

fn waiting(verdict: &Verdict, key: &str, first: SagaStep) -> Saga {
    let mut saga = verdict.saga(key).time_limit(WEEK);
    saga.step(first).unwrap();
    saga.step(SagaStep::raw("approval", Default::default())).unwrap();
    saga
}

#[test]
fn postdated_xids_match_the_vectors_of_all_sdks() {
    let vectors: serde_json::Value = serde_json::from_str(include_str!("../../../../sdk/vectors.json")).unwrap();
    let vectors = vectors["postdated_xids"].as_array().unwrap();
    assert!(vectors.len() > 1);
    for vector in vectors {
        let now = verdict_client::LogTime::from_millis(vector["now_ms"].as_u64().unwrap());
        let plain = Xid::new(now, 0, u64::from_str_radix(vector["random"].as_str().unwrap(), 16).unwrap());
        let xid = plain.postdated(vector["time_limit_ms"].as_u64().unwrap());
        assert_eq!(xid.to_string(), vector["xid"].as_str().map_or(plain.to_string(), str::to_owned), "{vector}");
        assert_eq!((xid.begun_at(), xid.is_postdated()), (now, xid != plain));
    }
}

/// A client opens its session while its saga waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_sagas_delay_no_session_take_no_room_from_other_work_and_cause_no_inquiries() {
    let cluster = Cluster::start_single("approval = 'signal'\n[limits]\nopen = 3\nbranches_per_resource = 2\n").await;
    let verdict = cluster.client();
    let _first = verdict.open_session("checkout").await.unwrap();
    let mut xids = Vec::new();
    for key in ["a", "b", "c"] {
        // This step only reserves, so it is prepared until the saga ends.
        xids.push(waiting(&verdict, key, SagaStep::raw("seats", "A3".into())).start().await.unwrap().xid());
    }
    cluster.client().open_session("checkout").await.unwrap();
    assert!(matches!(two_steps(&verdict, "").run().await, Ok(SagaOutcome::Committed(_))));
    let fourth = waiting(&verdict, "d", step("seats"));
    assert!(tokio::time::timeout(Duration::from_secs(1), fourth.submit()).await.ok().is_none_or(|it| it.is_err()));
    assert_eq!(verdict.get(fourth.xid()).await.unwrap().state, State::Unknown, "they have a limit of their own");

    let branch = BranchId { xid: xids[0], number: 1 };
    let answer = verdict.inquire(branch, Duration::ZERO).await.unwrap();
    assert!(matches!(answer, Instruction::Wait { retry_after } if retry_after.as_secs() == 3_600), "{answer:?}");
    verdict.signal(xids[0], None, Signal::Approve(Vec::new())).await.unwrap();
    cluster.wait_until_confirmed(&[("seats", branch)]).await;
}

/// Many waiting sagas are cancelled at once. `VERDICT_TEST_RUNS=200` makes it 100,000.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_all_waiting_sagas_are_cancelled_no_timer_or_call_is_left() {
    let node = crate::support::LocalNode::start(|options, _| {
        let kind = |address: &str| verdict_engine::ParticipantAddress::Endpoint(address.to_owned());
        options.resources.extend(["signal", "timer"].map(|it| (crate::support::name(it), kind(it))));
    })
    .await;
    let verdict = Verdict::new(verdict_client::Options::new([node.address.clone()])).unwrap();
    let start = async |number: usize| {
        let mut saga = verdict.saga(format!("order {number}")).time_limit(WEEK);
        saga.step(SagaStep::new("timer", &"3d")).unwrap();
        saga.step(SagaStep::new("signal", &()).after([]).give_up_after(WEEK / 2)).unwrap();
        saga.start().await.unwrap()
    };
    let count = 500 * repetitions(4);
    let sagas: Vec<_> = stream::iter(0..count).map(start).buffer_unordered(64).collect().await;
    assert!(node.coordinator_stats().timers >= count);
    let cancel = async |saga: &verdict_client::StartedSaga| {
        assert_eq!(saga.cancel("the shop closes").await.unwrap().outcome, Outcome::Aborted);
        saga.xid()
    };
    stream::iter(&sagas).map(cancel).buffer_unordered(256).count().await;
    let ended = async {
        while !verdict.list(ListQuery::default()).await.unwrap().transactions.is_empty() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(crate::support::MAX_WAIT, ended).await.unwrap();
    assert_eq!(node.coordinator_stats(), Default::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn many_waiting_sagas_reach_a_late_node_in_sections_of_their_own_and_outlast_a_restart_full_tier() {
    let config = "approval = 'signal'\n[log]\nsnapshot_every = 10\nkeep_entries = 2\n";
    let mut cluster = Cluster::start_with_config(config).await;
    let verdict = cluster.client();
    cluster.kill(3);
    let missed = cluster.last_index().await + 1;
    let mut sagas = Vec::new();
    // At least half of them share an hour.
    for number in 0..140 {
        sagas.push(waiting(&verdict, &format!("order {number}"), step("seats")).start().await.unwrap());
    }
    cluster.wait_for("node 3 needs a snapshot", |cluster| cluster.has_purged(missed)).await;
    cluster.start_node(3);
    let has_part = |cluster: &Cluster| {
        let manifest = std::fs::read(cluster.data_folder(3).join("snapshot.manifest")).unwrap_or_default();
        String::from_utf8_lossy(&manifest).contains("open-part-")
    };
    cluster.wait_for("node 3 has the section", has_part).await;
    cluster.kill_nodes();
    cluster.start_nodes();

    // A new client each time, because it goes on to the leader.
    let has_all = async || {
        cluster.client_of(3).cluster_status().await.is_ok_and(|it| (it.node, it.open_transactions) == (3, 140))
    };
    cluster.wait_until("node 3 has all sagas", has_all).await;
    for (number, saga) in sagas.iter().enumerate() {
        assert_eq!(verdict.find_saga(format!("order {number}")).await.unwrap().transaction.xid, saga.xid());
        verdict.signal(saga.xid(), None, Signal::Approve(Vec::new())).await.unwrap();
    }
    for saga in sagas {
        let ended = cluster.wait_for_state(saga.xid(), State::Ended).await;
        assert_eq!(ended.decision.unwrap().outcome, Outcome::Committed);
    }
    assert_eq!(verdict.find_saga("order 0").await.unwrap().key.as_deref(), Some("order 0"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_keeps_an_abort_only_on_request_and_then_also_after_a_restart() {
    let mut cluster = Cluster::start_with_config("[log]\nsnapshot_every = 3\n").await;
    let verdict = cluster.client();
    let make = |key: &str| {
        let mut saga = verdict.saga(key);
        saga.step(step("seats")).unwrap();
        saga.step(refusing("wallet")).unwrap();
        saga
    };
    let (free, kept) = (make("free"), make("kept").keep_aborted());
    aborted(free.run_to_end().await);
    cluster.control("seats").rollback.close();
    let reason = aborted(kept.run().await);
    for _ in 0..5 {
        verdict.begin(Duration::from_secs(60)).await.unwrap();
    }
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.control("seats").rollback.open();
    cluster.wait_for_state(kept.xid(), State::Ended).await;

    for (key, runs) in [("free", (1, 1)), ("kept", (0, 0))] {
        let again = make(key);
        assert_eq!(aborted(again.run_to_end().await), reason);
        assert_eq!(cluster.runs("seats", again.xid(), 1), runs, "{key}");
    }
    assert_eq!(verdict.find_saga("free").await.unwrap().transaction.decision.unwrap().reason, Some(reason));
    assert_eq!(verdict.find_saga("kept").await.unwrap().transaction.xid, kept.xid());
    let error = make("").keep_aborted().run().await.unwrap_err();
    assert!(error.to_string().contains("needs an idempotency key"), "{error}");
}
