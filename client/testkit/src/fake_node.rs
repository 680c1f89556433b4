//! Fake nodes that listen on real sockets and give the answers that a test chooses.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{Stream, stream};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::{sync::watch, task::JoinHandle, time::timeout};
use tonic::{
    Request, Response, Status, Streaming,
    transport::server::{Server, TcpIncoming},
};
use verdict_proto::v1::{
    self,
    branches_server::{Branches, BranchesServer},
    databases_server::{Databases, DatabasesServer},
    operator_server::{Operator, OperatorServer},
    transactions_server::{Transactions, TransactionsServer},
};
use verdict_types::Xid;

/// How a node answers a call.
#[derive(Clone, Debug)]
pub enum Answer {
    Outcome(v1::Outcome),
    State(v1::State),
    /// COMMITTED, with the address of another node as the leader's.
    Led(SocketAddr),
    Fails(Status),
    /// Never answers.
    Hangs,
    Instruction(v1::BranchInstruction),
    /// For Watch: these events, then the stream ends.
    Events(Vec<v1::WatchEvent>),
}

/// A call that a node received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    Begin,
    Enlist,
    /// The branches that have a vote, with their votes.
    Commit(Vec<(u32, v1::Vote)>),
    RunSaga,
    Rollback,
    Get,
    List,
    /// The index after which to start, or `u64::MAX` for none.
    Watch(u64),
    Vote,
    Inquire(u32),
    /// Branches, and how each was settled.
    ReportSettled(Vec<(u32, v1::Settlement)>),
    Resolve,
    Retry,
    Forget,
}

type Respond = dyn Fn(usize, &Call) -> Answer + Send + Sync;

/// A fake node. It stops when it is dropped.
#[derive(Debug)]
pub struct Node {
    pub address: SocketAddr,
    calls: Calls,
    committed: CommittedBranches,
    server: JoinHandle<()>,
}

/// The received calls, each with its xid.
type Calls = Arc<watch::Sender<Vec<(Vec<u8>, Call)>>>;
/// The branches of the last Commit.
type CommittedBranches = Arc<Mutex<Vec<v1::Branch>>>;

impl Node {
    /// Starts a node. `respond` gets the number of earlier calls.
    pub fn start(respond: impl Fn(usize) -> Answer + Send + Sync + 'static) -> Self {
        Self::answering(move |before, _| respond(before))
    }

    /// Starts a node. `respond` gets the number of earlier calls, and the call.
    pub fn answering(respond: impl Fn(usize, &Call) -> Answer + Send + Sync + 'static) -> Self {
        let incoming = TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap();
        let (calls, committed) = (Arc::default(), Arc::default());
        let service =
            Service { respond: Arc::new(respond), calls: Arc::clone(&calls), committed: Arc::clone(&committed) };
        let router = Server::builder()
            .add_service(TransactionsServer::new(service.clone()))
            .add_service(BranchesServer::new(service.clone()))
            .add_service(DatabasesServer::new(service.clone()))
            .add_service(OperatorServer::new(service));
        let server = tokio::spawn(async move { router.serve_with_incoming(incoming).await.unwrap() });
        Self { address, calls, committed, server }
    }

    /// How many calls the node has received.
    pub fn call_count(&self) -> usize {
        self.calls.borrow().len()
    }

    /// The xid of each received call.
    pub fn xids(&self) -> Vec<Xid> {
        self.calls.borrow().iter().map(|(xid, _)| Xid::from_slice(xid).unwrap()).collect()
    }

    /// The received calls.
    pub fn calls(&self) -> Vec<Call> {
        self.calls.borrow().iter().map(|(_, call)| call.clone()).collect()
    }

    /// The branches of the last Commit.
    pub fn committed_branches(&self) -> Vec<v1::Branch> {
        self.committed.lock().unwrap().clone()
    }

    /// Waits for the first call for which `select` returns a value.
    pub async fn called<T>(&self, mut select: impl FnMut(&Call) -> Option<T>) -> T {
        let mut calls = self.calls.subscribe();
        let selected = async {
            loop {
                if let Some(selected) = calls.borrow_and_update().iter().find_map(|(_, call)| select(call)) {
                    return selected;
                }
                calls.changed().await.unwrap();
            }
        };
        let selected = timeout(Duration::from_secs(20), selected).await;
        selected.unwrap_or_else(|_| panic!("no such call within 20 s, only {:?}", self.calls()))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// Lets a test with a paused clock use real sockets.
///
/// A paused clock jumps to the next timer even while a reply is on its way. After this call it advances by a millisecond
/// each time that all tasks wait, and never faster than real time. So a busy machine makes no timeout expire.
pub fn pace_clock() {
    const TICK: Duration = Duration::from_millis(1);
    drop(tokio::spawn(async {
        loop {
            tokio::time::sleep(TICK).await;
            std::thread::sleep(TICK);
        }
    }));
}

/// An address where nothing listens.
pub fn dead() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], crate::ports::free_port()))
}

/// A seed with which a client of this many nodes tries the first one first.
pub fn first_node_seed(nodes: usize) -> u64 {
    let is_first = |seed: &u64| StdRng::seed_from_u64(*seed).next_u64() % nodes as u64 == 0;
    (0..).find(is_first).unwrap()
}

/// The id of the fake cluster.
pub const CLUSTER: [u8; 16] = [7; 16];
/// The credential of every branch.
const CREDENTIAL: [u8; 16] = [5; 16];

#[derive(Clone)]
struct Service {
    respond: Arc<Respond>,
    calls: Calls,
    committed: CommittedBranches,
}

fn credentials(numbers: impl Iterator<Item = u32>) -> Vec<v1::BranchCredential> {
    numbers.map(|number| v1::BranchCredential { number, credential: CREDENTIAL.as_slice().into() }).collect()
}

impl Service {
    fn next(&self, xid: &[u8], call: Call) -> Answer {
        let mut before = 0;
        self.calls.send_modify(|calls| {
            before = calls.len();
            calls.push((xid.to_vec(), call.clone()));
        });
        (self.respond)(before, &call)
    }

    async fn status(&self, xid: bytes::Bytes, call: Call) -> Result<Response<v1::TransactionStatus>, Status> {
        let status = |state: v1::State, outcome: v1::Outcome| v1::TransactionStatus {
            xid: xid.clone(),
            state: state.into(),
            outcome: outcome.into(),
            ..v1::TransactionStatus::default()
        };
        match self.next(&xid, call) {
            Answer::Outcome(outcome) => Ok(Response::new(status(v1::State::Decided, outcome))),
            Answer::State(state) => Ok(Response::new(status(state, v1::Outcome::Unspecified))),
            Answer::Led(leader) => {
                let mut reply = Response::new(status(v1::State::Ended, v1::Outcome::Committed));
                reply.metadata_mut().insert("verdict-leader-address", leader.to_string().parse().unwrap());
                Ok(reply)
            }
            Answer::Fails(status) => Err(status),
            Answer::Hangs => std::future::pending().await,
            Answer::Instruction(_) | Answer::Events(_) => Err(Status::internal("not an answer to this call")),
        }
    }

    async fn instruct(&self, xid: bytes::Bytes, call: Call) -> Result<Response<v1::BranchInstruction>, Status> {
        match self.next(&xid, call) {
            Answer::Instruction(instruction) => Ok(Response::new(instruction)),
            Answer::Fails(status) => Err(status),
            Answer::Hangs => std::future::pending().await,
            other => Err(Status::internal(format!("{other:?} is not an answer to this call"))),
        }
    }
}

#[tonic::async_trait]
impl Transactions for Service {
    async fn begin(&self, request: Request<v1::BeginRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::Begin).await
    }

    async fn enlist(&self, request: Request<v1::EnlistRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        let v1::EnlistRequest { xid, branches } = request.into_inner();
        let mut reply = self.status(xid, Call::Enlist).await?;
        reply.get_mut().credentials = credentials(branches.iter().map(|branch| branch.number));
        Ok(reply)
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        let v1::CommitRequest { xid, branches, .. } = request.into_inner();
        self.committed.lock().unwrap().clone_from(&branches);
        let votes = branches.iter().map(|branch| (branch.number, branch.vote()));
        let votes: Vec<_> = votes.filter(|(_, vote)| *vote != v1::Vote::Unspecified).collect();
        let mut reply = self.status(xid, Call::Commit(votes.clone())).await?;
        reply.get_mut().credentials = credentials(votes.iter().map(|(number, _)| *number));
        Ok(reply)
    }

    async fn run_saga(&self, request: Request<v1::RunSagaRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::RunSaga).await
    }

    async fn rollback(&self, request: Request<v1::RollbackRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::Rollback).await
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::Get).await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListResponse>, Status> {
        let status = self.status(request.into_inner().after_xid, Call::List).await?.into_inner();
        Ok(Response::new(v1::ListResponse { transactions: vec![status], more: true }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchEvent, Status>> + Send>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let after = request.into_inner().after_index.unwrap_or(u64::MAX);
        match self.next(&[], Call::Watch(after)) {
            Answer::Events(events) => Ok(Response::new(Box::pin(stream::iter(events.into_iter().map(Ok))))),
            Answer::Fails(status) => Err(status),
            other => Err(Status::internal(format!("{other:?} is not an answer to this call"))),
        }
    }
}

#[tonic::async_trait]
impl Databases for Service {
    async fn check_database(
        &self,
        _: Request<v1::CheckDatabaseRequest>,
    ) -> Result<Response<v1::CheckDatabaseResponse>, Status> {
        let unchecked = "this node has no databases".to_owned();
        Ok(Response::new(v1::CheckDatabaseResponse { unchecked, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Branches for Service {
    type AttachStream = futures_util::stream::Empty<Result<v1::Down, Status>>;

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::BranchInstruction>, Status> {
        self.instruct(request.into_inner().branch.unwrap_or_default().xid, Call::Vote).await
    }

    async fn report_settled(
        &self,
        request: Request<v1::ReportSettledRequest>,
    ) -> Result<Response<v1::ReportSettledResponse>, Status> {
        let v1::ReportSettledRequest { xid, branches } = request.into_inner();
        assert!(
            branches.iter().all(|branch| branch.credential == CREDENTIAL.as_slice()),
            "it has the credential from Enlist or Commit"
        );
        let settled = branches.iter().map(|branch| (branch.number, branch.settlement())).collect();
        self.status(xid, Call::ReportSettled(settled)).await?;
        Ok(Response::new(v1::ReportSettledResponse {}))
    }

    async fn inquire(&self, request: Request<v1::InquireRequest>) -> Result<Response<v1::BranchInstruction>, Status> {
        let v1::BranchId { xid, number } = request.into_inner().branch.unwrap_or_default();
        self.instruct(xid, Call::Inquire(number)).await
    }

    async fn attach(&self, _: Request<Streaming<v1::Up>>) -> Result<Response<Self::AttachStream>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }
}

#[tonic::async_trait]
impl Operator for Service {
    async fn cluster_status(
        &self,
        _: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
        let cluster = CLUSTER.as_slice().into();
        Ok(Response::new(v1::ClusterStatusResponse { node: 3, term: 9, cluster, ..Default::default() }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        Ok(Response::new(v1::TransferLeaderResponse { leader: request.into_inner().to }))
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::Resolve).await
    }

    async fn retry(&self, request: Request<v1::RetryRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::Retry).await
    }

    async fn forget(&self, request: Request<v1::ForgetRequest>) -> Result<Response<v1::TransactionStatus>, Status> {
        self.status(request.into_inner().xid, Call::Forget).await
    }

    async fn list_history(
        &self,
        _: Request<v1::ListHistoryRequest>,
    ) -> Result<Response<v1::ListHistoryResponse>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    async fn get_limits(&self, _: Request<v1::GetLimitsRequest>) -> Result<Response<v1::ClusterLimits>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    async fn get_settings(&self, _: Request<v1::GetSettingsRequest>) -> Result<Response<v1::ClusterSettings>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    async fn change_settings(
        &self,
        _: Request<v1::ChangeSettingsRequest>,
    ) -> Result<Response<v1::ChangeSettingsResponse>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    async fn list_audit(&self, _: Request<v1::ListAuditRequest>) -> Result<Response<v1::ListAuditResponse>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }

    async fn list_resources(
        &self,
        _: Request<v1::ListResourcesRequest>,
    ) -> Result<Response<v1::ListResourcesResponse>, Status> {
        Err(Status::unimplemented("not used in these tests"))
    }
}
