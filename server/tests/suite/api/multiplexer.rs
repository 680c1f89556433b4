//! Many calls of a client through one stream.

use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, transport::Channel};
use verdict_client::{Options, Outcome, RefusalCode, Verdict, wire::ToWire as _};
use verdict_proto::v1::{
    self, CallFrame, MultiplexedCall, MultiplexedReply, ReplyFrame, multiplexed_call::Method,
    multiplexer_client::MultiplexerClient,
};

use crate::support::{Cluster, MAX_WAIT, Shop, commit, name, stdout};

struct RawStream {
    frames: mpsc::Sender<CallFrame>,
    replies: Streaming<ReplyFrame>,
}

impl RawStream {
    async fn open(address: &str) -> Self {
        let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
        let (frames, receiver) = mpsc::channel(1);
        let replies = MultiplexerClient::new(channel).exchange(ReceiverStream::new(receiver)).await.unwrap();
        let mut stream = Self { frames, replies: replies.into_inner() };
        assert!(stream.next().await.unwrap().replies.is_empty());
        stream
    }

    async fn next(&mut self) -> Result<ReplyFrame, Status> {
        tokio::time::timeout(MAX_WAIT, self.replies.message()).await.unwrap().map(Option::unwrap)
    }

    async fn send(&self, calls: Vec<MultiplexedCall>, cancelled: Vec<u64>) {
        self.frames.send(CallFrame { calls, cancelled }).await.unwrap();
    }

    async fn call(&mut self, call: MultiplexedCall) -> MultiplexedReply {
        let id = call.id;
        self.send(vec![call], vec![]).await;
        let [reply] = self.next().await.unwrap().replies.try_into().unwrap();
        assert_eq!(reply.id, id);
        reply
    }
}

fn commit_call(verdict: &Verdict, id: u64, payload: &'static str, branches: usize) -> MultiplexedCall {
    let branch = v1::Branch { number: 1, resource: "seats".into(), payload: payload.into(), ..Default::default() };
    let request =
        v1::CommitRequest { xid: verdict.new_xid().to_wire(), branches: vec![branch; branches], ..Default::default() };
    MultiplexedCall { id, method: Method::Commit.into(), request: request.encode_to_vec().into() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_hangs_is_invalid_or_is_cancelled_leaves_the_others_alone() {
    let cluster = Cluster::start().await;
    let (verdict, leader) = (cluster.client(), cluster.leader().await);
    for node in [leader, cluster.all_but(leader)[0]] {
        let (mut stream, hanging) = (RawStream::open(&cluster.nodes[&node]).await, &cluster.control("seats").hanging);
        hanging.close();
        let calls = hanging.calls();
        stream.send(vec![commit_call(&verdict, 1, "hang", 1)], vec![]).await;
        hanging.wait_for_calls(calls + 1).await;
        let good = || commit_call(&verdict, 2, "free", 1);
        for (call, code) in [
            (MultiplexedCall { method: 99, ..good() }, Code::Unimplemented),
            (MultiplexedCall { request: vec![255].into(), ..good() }, Code::Internal),
            (commit_call(&verdict, 2, "", 0), Code::Ok),
            (commit_call(&verdict, 2, "", 100_000), Code::ResourceExhausted),
            (MultiplexedCall { request: Vec::new().into(), ..good() }, Code::InvalidArgument),
        ] {
            let reply = stream.call(call).await;
            assert_eq!(Code::from(reply.code), code, "{reply:?}");
        }
        stream.send(vec![], vec![1, 7]).await;
        stream.call(good()).await;
        hanging.open();
        let reply = stream.call(good()).await;
        assert_eq!(v1::TransactionStatus::decode(reply.body).unwrap().outcome(), v1::Outcome::Committed);
        stream.send(vec![good(), good()], vec![]).await;
        assert_eq!(stream.next().await.unwrap_err().code(), Code::InvalidArgument);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmation_shares_the_frame_of_a_quick_reply_and_waits_for_no_slow_one() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut stream = RawStream::open(&cluster.nodes[&cluster.leader().await]).await;
    let decided = stream.call(commit_call(&verdict, 1, "", 0)).await;
    let xid = v1::TransactionStatus::decode(decided.body).unwrap().xid;
    let request = v1::ReportSettledRequest { xid, branches: Vec::new() }.encode_to_vec().into();
    let report = MultiplexedCall { id: 2, method: Method::ReportSettled.into(), request };
    let shares_frame = async || {
        stream.send(vec![report.clone(), commit_call(&verdict, 3, "", 0)], vec![]).await;
        let is_shared = stream.next().await.unwrap().replies.len() == 2;
        if !is_shared {
            stream.next().await.unwrap();
        }
        is_shared
    };
    cluster.wait_until("both replies are in one frame", shares_frame).await;

    cluster.control("seats").hanging.close();
    stream.send(vec![commit_call(&verdict, 4, "hang", 1)], vec![]).await;
    assert_eq!(stream.call(report).await.code, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_client_outlives_the_leader_and_its_stream_delays_no_stop() {
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client().with_deadline(MAX_WAIT);
    let commit_all = async || {
        for _ in 0..5 {
            let decisions = join_all((0..50).map(|_| commit(verdict.transaction(), &["seats"], "work"))).await;
            assert!(decisions.iter().all(|decision| decision.outcome == Outcome::Committed));
        }
    };
    commit_all().await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    commit_all().await;
    cluster.wait_for("all are confirmed", |cluster| cluster.effects("seats").confirmed.len() == 500).await;
    assert!(cluster.effects("seats").confirmed.values().all(|times| *times == 1));
    let leader = cluster.leader().await;
    assert!(
        cluster.stop(leader).await.success() && !cluster.log(leader).contains("calls in progress"),
        "{}",
        cluster.logs()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_token_is_refused_in_an_open_stream() {
    let shop = Shop::open().await;
    let token = stdout(&shop.as_admin(&["token", "create", "till", "--role", "client"])).trim().to_owned();
    let connector = shop.load(&shop.path("admin")).into();
    let verdict = Verdict::new(Options { connector, token: Some(token), ..Options::new(&shop.nodes) }).unwrap();
    for _ in 0..50 {
        verdict.begin(Duration::from_secs(60)).await.unwrap();
    }
    assert!(shop.as_admin(&["token", "revoke", "till"]).status.success());
    let refused = verdict.transaction().enlist(name("seats"), "".into()).await.unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::Forbidden), "{refused}");
}
