//! The frames of a participant's stream: hellos, credit, batches, late replies.

use std::{collections::BTreeSet, time::Duration};

use crate::support::{Cluster, MAX_WAIT, PendingCommit};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, transport::Endpoint};
use verdict_client::{
    BranchId, Outcome, State,
    wire::{self, FromWire as _},
};
use verdict_proto::v1::{
    self, Ask, Down, Hello, Reply, Up, ask, branches_client::BranchesClient, error_detail::Code as Detail, reply,
};

/// Seats and the wallet are configured as streams, and have no participant. Tickets have an endpoint.
async fn start_cluster() -> Cluster {
    Cluster::start_steady(&[], &["seats", "wallet"]).await
}

/// A participant's end of a stream.
struct Stream {
    up: mpsc::Sender<Up>,
    down: Streaming<Down>,
}

fn hello(resources: &[&str], credit: u32) -> Up {
    let resources = resources.iter().map(|name| (*name).to_owned()).collect();
    Up { hello: Some(Hello { resources }), credit, ..Up::default() }
}

impl Stream {
    async fn open(address: &str, first: Up) -> Result<Self, Status> {
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
        let (up, frames) = mpsc::channel(16);
        up.send(first).await.unwrap();
        let down = BranchesClient::new(channel).attach(ReceiverStream::new(frames)).await?.into_inner();
        Ok(Self { up, down })
    }

    /// Opens a stream to the leader, and waits for its welcome.
    async fn attach(cluster: &Cluster, resources: &[&str], credit: u32) -> Self {
        let leader = cluster.leader().await;
        let mut stream = Self::open(&cluster.nodes[&leader], hello(resources, credit)).await.unwrap();
        let first = stream.down.message().await.unwrap().unwrap();
        assert_eq!(first.welcome.unwrap().node, leader);
        assert!(first.credit > 0 && first.asks.is_empty());
        stream
    }

    /// Keeps the stream from counting as silent, until the task is aborted.
    fn start_heartbeats(&self) -> JoinHandle<()> {
        let up = self.up.clone();
        tokio::spawn(async move {
            while up.send(Up::default()).await.is_ok() {
                sleep(Duration::from_millis(100)).await;
            }
        })
    }

    async fn send(&self, frame: Up) {
        self.up.send(frame).await.unwrap();
    }

    async fn reply(&self, replies: Vec<(u64, reply::Body)>, credit: u32) {
        let replies = replies.into_iter().map(|(id, body)| Reply { id, body: Some(body) }).collect();
        self.send(Up { replies, credit, ..Up::default() }).await;
    }

    /// Waits for a frame with requests.
    async fn requests(&mut self) -> Vec<Ask> {
        let next = async {
            loop {
                let frame = self.down.message().await.unwrap().expect("the stream has ended");
                if !frame.asks.is_empty() {
                    return frame.asks;
                }
            }
        };
        timeout(MAX_WAIT, next).await.expect("a request")
    }

    /// Waits for the error with which the stream ends.
    async fn end(&mut self) -> Status {
        let end = async {
            loop {
                match self.down.message().await {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("it ended without an error"),
                    Err(status) => return status,
                }
            }
        };
        timeout(MAX_WAIT, end).await.expect("the end of the stream")
    }
}

fn voted(vote: v1::Vote) -> reply::Body {
    let reason = (vote == v1::Vote::Refused).then(|| v1::Reason { text: "late".to_owned(), ..v1::Reason::default() });
    reply::Body::Prepare(v1::PrepareResponse { vote: vote.into(), reason, ..v1::PrepareResponse::default() })
}

fn done() -> reply::Body {
    reply::Body::Settle(v1::SettleResponse { settlement: v1::Settlement::Done.into(), reason: None })
}

/// The branch that is to be prepared.
fn prepared_branch(request: &Ask) -> BranchId {
    match request.body.clone() {
        Some(ask::Body::Prepare(request)) => BranchId::from_wire(request.branch).unwrap(),
        other => panic!("no prepare: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_hello_is_refused_with_the_reason() {
    let cluster = start_cluster().await;
    let leader = cluster.leader().await;
    let seventy: Vec<String> = (0..70).map(|n| format!("seats-{n}")).collect();
    let seventy: Vec<&str> = seventy.iter().map(String::as_str).collect();
    for (first, code, detail, message) in [
        (hello(&["hotel"], 1), Code::NotFound, Detail::UnknownResource, "verdict resource add hotel stream"),
        (
            hello(&["seats", "tickets"], 1),
            Code::NotFound,
            Detail::UnknownResource,
            "verdict resource add tickets stream",
        ),
        (hello(&["Seats!"], 1), Code::InvalidArgument, Detail::Invalid, "hello.resources: a resource name is"),
        (hello(&[], 1), Code::InvalidArgument, Detail::Invalid, "name 1 to 64, not 0"),
        (hello(&seventy, 1), Code::InvalidArgument, Detail::Invalid, "name 1 to 64, not 70"),
        (hello(&["seats"], 0), Code::InvalidArgument, Detail::Invalid, "at least one request at a time"),
        (Up { credit: 1, ..Up::default() }, Code::InvalidArgument, Detail::Invalid, "the first frame must be a hello"),
    ] {
        let refused = Stream::open(&cluster.nodes[&leader], first).await.err().expect("it is refused");
        assert_eq!((refused.code(), wire::detail(&refused).unwrap().code()), (code, detail), "{refused}");
        assert!(refused.message().contains(message), "{refused}");
    }
    for node in cluster.all_but(leader) {
        let refused = Stream::open(&cluster.nodes[&node], hello(&["seats"], 1)).await.err().expect("it is refused");
        let detail = wire::detail(&refused).unwrap();
        assert_eq!((refused.code(), detail.code()), (Code::Unavailable, Detail::NotLeader), "node {node}");
        assert_eq!((detail.leader, detail.leader_address), (leader, cluster.nodes[&leader].clone()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_sends_no_more_requests_than_there_is_credit_and_batches_those_that_waited() {
    const COMMITS: usize = 100;
    let cluster = start_cluster().await;
    let mut stream = Stream::attach(&cluster, &["seats"], 1).await;
    let _heartbeats = stream.start_heartbeats();
    let verdict = cluster.client();
    let commits: Vec<_> = (0..COMMITS).map(|_| PendingCommit::start(&verdict, &["seats"])).collect();
    let first = stream.requests().await;
    assert_eq!(first.len(), 1);
    // All others wait for credit by now.
    for commit in &commits {
        cluster.wait_for_state(commit.xid, State::Voting).await;
    }
    stream.reply(vec![(first[0].id, voted(v1::Vote::ReadOnly))], 10).await;
    let ten = stream.requests().await;
    assert_eq!(ten.len(), 10);
    stream.send(Up { credit: 200, ..Up::default() }).await;
    let rest = stream.requests().await;
    // On a busy machine, some of these repeat a request that has waited for half a second.
    assert!(rest.len() >= COMMITS - 11, "{} requests in one frame", rest.len());
    let branches: BTreeSet<_> = first.iter().chain(&ten).chain(&rest).map(prepared_branch).collect();
    assert_eq!(branches.len(), COMMITS);
    stream.reply(ten.iter().chain(&rest).map(|request| (request.id, voted(v1::Vote::ReadOnly))).collect(), 0).await;
    for commit in commits {
        assert_eq!(commit.outcome().await, Outcome::Committed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_reply_does_not_answer_a_newer_request() {
    let cluster = start_cluster().await;
    let mut stream = Stream::attach(&cluster, &["seats"], 8).await;
    let commit = PendingCommit::start_with_vote_timeout(&cluster.client(), &["seats"], Duration::from_secs(20));
    // The original stays open. Its first copy is given up when the third one is sent.
    stream.requests().await;
    let first = stream.requests().await;
    assert_eq!(prepared_branch(&stream.requests().await[0]), prepared_branch(&first[0]));
    stream.send(Up::default()).await;
    let second = stream.requests().await;
    assert_eq!(prepared_branch(&first[0]), prepared_branch(&second[0]));
    assert_ne!(first[0].id, second[0].id);
    // Each of these refusals would abort the transaction if it were taken for the reply to the second request. One answers
    // the first request, one a request that was never sent, and one comes through another stream.
    let late = vec![(first[0].id, voted(v1::Vote::Refused)), (u64::MAX, voted(v1::Vote::Refused))];
    stream.reply(late, 0).await;
    let mut other = Stream::attach(&cluster, &["seats"], 1).await;
    other.reply(vec![(second[0].id, voted(v1::Vote::Refused))], 0).await;
    // When the stream ends because of this invalid frame, the leader has read all frames before it.
    other.send(hello(&[], 0)).await;
    other.end().await;
    stream.reply(vec![(second[0].id, voted(v1::Vote::Prepared))], 0).await;
    let settle = stream.requests().await;
    assert!(matches!(settle[0].body, Some(ask::Body::Commit(_))), "{settle:?}");
    stream.reply(vec![(settle[0].id, done())], 0).await;
    assert_eq!(commit.outcome().await, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_repeated_after_an_error_or_an_invalid_reply() {
    let cluster = start_cluster().await;
    let mut stream = Stream::attach(&cluster, &["seats"], 8).await;
    let commit = PendingCommit::start(&cluster.client(), &["seats"]);
    let busy = v1::NotAnswered { code: Code::ResourceExhausted as u32, text: "come again".to_owned() };
    for (body, error) in [
        (reply::Body::NotAnswered(busy), "come again"),
        (done(), "it answers a commit or a rollback"),
        (voted(v1::Vote::Unspecified), "vote is missing"),
    ] {
        let request = stream.requests().await;
        stream.reply(vec![(request[0].id, body)], 1).await;
        // The request may arrive before the branches are logged: then the status has none yet.
        cluster
            .wait_for_status(commit.xid, error, |status| {
                status.branches.first().is_some_and(|branch| branch.last_error.contains(error))
            })
            .await;
    }
    let request = stream.requests().await;
    stream.reply(vec![(request[0].id, voted(v1::Vote::ReadOnly))], 1).await;
    assert_eq!(commit.outcome().await, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_frame_ends_the_stream_with_the_reason() {
    let cluster = start_cluster().await;
    let mut stream = Stream::attach(&cluster, &["seats"], 1).await;
    stream.send(hello(&["seats"], 1)).await;
    let end = stream.end().await;
    assert!(end.code() == Code::InvalidArgument && end.message().contains("a second hello"), "{end}");

    for (replies, reason) in [(2_000, "more replies than there was credit for"), (5_000, "5000 entries")] {
        let mut stream = Stream::attach(&cluster, &["seats"], 1).await;
        stream.send(Up { replies: vec![Reply { id: 0, body: None }; replies], ..Up::default() }).await;
        let end = stream.end().await;
        assert!(end.message().contains(reason), "{end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_without_replies_is_ended_and_delays_no_other() {
    let cluster = start_cluster().await;
    let mut silent = Stream::attach(&cluster, &["seats"], 1_000).await;
    let (heartbeats, verdict) = (silent.start_heartbeats(), cluster.client());
    let unanswered: Vec<_> = (0..20).map(|_| PendingCommit::start(&verdict, &["seats"])).collect();
    silent.requests().await;
    // Meanwhile another resource commits, and so does another process of the same participant.
    let mut wallet = Stream::attach(&cluster, &["wallet"], 1).await;
    let _wallet_heartbeats = wallet.start_heartbeats();
    let commit = PendingCommit::start(&cluster.client(), &["wallet"]);
    let request = wallet.requests().await;
    wallet.reply(vec![(request[0].id, voted(v1::Vote::ReadOnly))], 1).await;
    assert_eq!(commit.outcome().await, Outcome::Committed);
    assert!(unanswered.iter().all(|commit| !commit.reply.is_finished()));
    heartbeats.abort();
    let (replica, _) = cluster.start_replica("seats");
    for commit in unanswered {
        assert_eq!(commit.outcome().await, Outcome::Committed);
    }
    let end = silent.end().await;
    assert!(end.message().contains("silent"), "{end}");
    replica.stop().await;
}
