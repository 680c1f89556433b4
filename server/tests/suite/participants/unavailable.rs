//! Participants that do not reply, or are out of reach, leave the rest of the cluster at work.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use verdict_client::{Options, Outcome, ResourceName, Transaction, Verdict};
use verdict_engine::{GrpcTransport, ParticipantAddress, Transport};
use verdict_participant::{RemoteParticipant, ResourceManager};
use verdict_raft_log::{NodeId, PeerLink};

use crate::support::{Cluster, LocalNode, MAX_WAIT, RESOURCES, commit, name};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_retry_against_an_absent_participant_append_nothing_and_do_not_delay_others() {
    let cluster = Cluster::start_without("seats", "[limits]\ncalls = 8\n").await;
    let verdict = cluster.client();
    let undecided: Vec<Transaction> = (0..4)
        .map(|_| {
            let mut transaction = verdict.transaction();
            let seats = transaction.add(name("seats"), "count".into()).unwrap();
            transaction.set_last_resource(seats.number);
            transaction
        })
        .collect();
    let commit_all = async || {
        for transaction in &undecided {
            let decision = timeout(Duration::from_millis(40), transaction.commit()).await;
            assert!(decision.is_err(), "decided without its participant: {decision:?}");
        }
    };
    while verdict.cluster_status().await.unwrap().open_transactions < 4 {
        commit_all().await;
    }
    let before = cluster.last_index().await;
    for _ in 0..8 {
        commit_all().await;
    }
    assert_eq!(commit(verdict.transaction(), &["wallet"], "count").await.outcome, Outcome::Committed);
    // The entries of the last commit, and not one for each of the 32 repeated calls.
    let appended = cluster.last_index().await - before;
    assert!(appended <= 6, "{appended} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn a_hanging_participant_gets_few_calls_under_load_and_is_called_again_soon_after_it_recovers() {
    const COMMITS: usize = 900;
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    assert_eq!(commit(verdict.transaction(), &["seats"], "count").await.outcome, Outcome::Committed);
    let term = verdict.cluster_status().await.unwrap().term;
    let seats = &cluster.control("seats").prepare;
    seats.close();
    let before = seats.calls();
    let load: Vec<_> = (0..COMMITS)
        .map(|_| {
            let mut transaction = verdict.transaction();
            transaction.set_vote_timeout(Duration::from_secs(3));
            transaction.add(name("seats"), "count".into()).unwrap();
            tokio::spawn(async move { transaction.commit().await })
        })
        .collect();
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        assert_eq!(commit(verdict.transaction(), &["wallet"], "count").await.outcome, Outcome::Committed);
        sleep(Duration::from_millis(100)).await;
    }
    let calls = seats.calls() - before;
    // One burst is sent before the participant counts as silent, and then only probes.
    assert!(calls < verdict_protocol::MAX_BURST as usize + 50, "{calls} calls to a participant that does not reply");
    seats.open();
    let opened = Instant::now();
    loop {
        let mut transaction = verdict.transaction();
        transaction.set_vote_timeout(Duration::from_secs(3));
        if commit(transaction, &["seats"], "count").await.outcome == Outcome::Committed {
            break;
        }
    }
    assert!(opened.elapsed() < Duration::from_secs(5), "called again after {:?}", opened.elapsed());
    for commit in load {
        drop(commit.await.unwrap());
    }
    assert_eq!(verdict.cluster_status().await.unwrap().term, term, "there was an election");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reason_of_an_abort_contains_the_participants_error() {
    let cluster = Cluster::start_single("").await;
    cluster.control("seats").fail_prepares(usize::MAX);
    let mut transaction = cluster.client().transaction();
    transaction.set_vote_timeout(Duration::from_secs(3));
    let reason = commit(transaction, &["seats"], "work").await.reason.unwrap();
    assert!(reason.text.contains("the database is failing over to its standby"), "{}", reason.text);
}

/// The network of a node that reaches no participant.
#[derive(Debug)]
struct Isolated;

impl Transport for Isolated {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<verdict_engine::Participants, String> {
        // Nothing listens at port 9.
        let nowhere = resources.keys().map(|name| (name.clone(), "http://127.0.0.1:9".to_owned())).collect();
        GrpcTransport::default().participants(&nowhere)
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        plain
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reaches_no_participant_transfers_its_leadership() {
    let mut cluster = Cluster::start().await;
    cluster.kill_nodes();
    let config = fs::read_to_string(cluster.config(1)).unwrap();
    let endpoint = |line: &str| {
        let (resource, address) = line.split_once(" = \"http://")?;
        Some((name(resource), ParticipantAddress::Endpoint(format!("http://{}", address.trim_end_matches('"')))))
    };
    let resources: BTreeMap<_, _> = config.lines().filter_map(endpoint).collect();
    let isolated = 1;
    let start = |node: u64| {
        let resources = &resources;
        LocalNode::start_at(node, cluster.nodes.clone(), move |options, environment| {
            options.resources.clone_from(resources);
            if node == isolated {
                environment.transport = Arc::new(Isolated);
            }
        })
    };
    let _nodes = [start(1).await, start(2).await, start(3).await];
    let verdict = cluster.client().with_deadline(Duration::from_secs(20));
    let leader = async || verdict.cluster_status().await.ok().and_then(|status| status.leader);
    while leader().await != Some(isolated) {
        // Refused while the leader has no recent reply from it.
        drop(verdict.transfer_leader(Some(isolated)).await);
    }

    let began = Instant::now();
    let mut aborted = 0;
    loop {
        let mut transaction = verdict.transaction();
        transaction.set_vote_timeout(Duration::from_millis(500));
        match commit(transaction, &RESOURCES, "count").await.outcome {
            Outcome::Committed => break,
            Outcome::Aborted => aborted += 1,
        }
        assert!(began.elapsed() < Duration::from_secs(15), "{aborted} commits were aborted");
    }
    assert_ne!(leader().await, Some(isolated));
}

/// Nodes, participants and clients all read replies through the same kind of channel.
#[tokio::test]
async fn details_that_are_not_base64_leave_the_status_readable() {
    let status = [("grpc-status", "3"), ("grpc-message", "no"), ("grpc-status-details-bin", "not Base64!")];
    let reply = move || async move { ([("content-type", "application/grpc")], status) };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(reply)).into_future());

    let channel = verdict_client::endpoint(&address, MAX_WAIT).unwrap().connect_lazy();
    let participant = RemoteParticipant::new(name("seats"), &address, channel, MAX_WAIT);
    let error = participant.recover(1).await.unwrap_err();
    assert!(error.to_string().contains("answered Recover with an error (INVALID_ARGUMENT)"), "{error}");
    let client = Verdict::new(Options::new([address])).unwrap().with_deadline(Duration::from_secs(1));
    assert!(client.cluster_status().await.is_err());
}
