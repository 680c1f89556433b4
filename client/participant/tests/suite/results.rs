//! The results of a saga's steps, on their way from a participant to a client.

use tonic::{
    Request, Response, Status,
    transport::server::{Server, TcpIncoming},
};
use verdict_client::{
    Conclusion, SagaOutcome, Verdict,
    wire::{FromWire, ToWire},
};
use verdict_proto::v1::{
    self,
    transactions_server::{Transactions, TransactionsServer},
};

use crate::common::cluster::options;

/// A node that knows one saga.
struct Node(v1::TransactionStatus);

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Transactions for Node {
    type WatchStream = futures_util::stream::Empty<Result<v1::WatchEvent, Status>>;

    async fn get(&self, _: Request<v1::GetRequest>) -> Reply<v1::TransactionStatus> {
        Ok(Response::new(self.0.clone()))
    }

    async fn run_saga(&self, _: Request<v1::RunSagaRequest>) -> Reply<v1::TransactionStatus> {
        Ok(Response::new(self.0.clone()))
    }

    async fn begin(&self, _: Request<v1::BeginRequest>) -> Reply<v1::TransactionStatus> {
        Err(Status::unimplemented(""))
    }

    async fn enlist(&self, _: Request<v1::EnlistRequest>) -> Reply<v1::TransactionStatus> {
        Err(Status::unimplemented(""))
    }

    async fn commit(&self, _: Request<v1::CommitRequest>) -> Reply<v1::TransactionStatus> {
        Err(Status::unimplemented(""))
    }

    async fn rollback(&self, _: Request<v1::RollbackRequest>) -> Reply<v1::TransactionStatus> {
        Err(Status::unimplemented(""))
    }

    async fn list(&self, _: Request<v1::ListRequest>) -> Reply<v1::ListResponse> {
        Err(Status::unimplemented(""))
    }

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        Err(Status::unimplemented(""))
    }
}

#[tokio::test]
async fn results_have_exact_bytes_and_dropped_ones_differ_from_none() {
    for (value, dropped) in [(Some(&b"TKT-4711\xff"[..]), false), (None, false), (None, true)] {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let verdict = Verdict::new(options(&[incoming.local_addr().unwrap()])).unwrap();
        let saga = verdict.saga("booking");
        let result = value.map(|value| v1::StepResult { number: 1, resource: "seats".into(), value: value.into() });
        let reply = v1::TransactionStatus {
            xid: saga.xid().to_wire(),
            state: v1::State::Ended.into(),
            outcome: v1::Outcome::Committed.into(),
            results: result.into_iter().collect(),
            results_dropped: dropped,
            ..Default::default()
        };
        tokio::spawn(Server::builder().serve_with_incoming(TransactionsServer::new(Node(reply)), incoming));
        let results = verdict.results(saga.xid()).await.unwrap();
        assert_eq!((results.raw(1), results.raw(2), results.are_dropped()), (value, None, dropped));
        assert_eq!(saga.run().await.unwrap(), SagaOutcome::Committed(results));
    }
}

#[test]
fn the_result_of_a_pivot_is_kept_up_to_256_kib() {
    for (sent, kept) in [(1025, 1025), (256 * 1024, 256 * 1024), (256 * 1024 + 1, 0)] {
        let read = Conclusion::from_wire(Conclusion::Committed(vec![7; sent]).to_wire());
        assert_eq!(read, Ok(Conclusion::Committed(vec![7; kept])));
    }
}
