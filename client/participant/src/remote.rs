//! [`RemoteParticipant`], a client for participants that serve gRPC.

use std::{error::Error as _, future::Future, time::Duration};

use tokio::time::timeout;
use tonic::{Request, Response, Status, transport::Channel};
use verdict_client::wire::{FromWire, ToWire};
use verdict_proto::v1::{self, participant_client::ParticipantClient};
use verdict_types::{BranchId, Conclusion, ResourceName, Xid};

use super::{ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, TraceSampling, Voted};

/// A participant that is reached over gRPC. Clones share one connection, which is opened on first use.
#[derive(Clone, Debug)]
pub struct RemoteParticipant {
    resource: ResourceName,
    address: String,
    channel: Channel,
    timeout: Duration,
    traces: TraceSampling,
}

impl RemoteParticipant {
    /// Makes a client for the participant `resource`. `address` is for error messages. Calls fail after `timeout`.
    #[must_use]
    pub fn new(resource: ResourceName, address: impl Into<String>, channel: Channel, timeout: Duration) -> Self {
        Self { resource, address: address.into(), channel, timeout, traces: TraceSampling::default() }
    }

    /// Sends the header `traceparent` with the calls of these transactions.
    #[must_use]
    pub fn with_traces(self, traces: TraceSampling) -> Self {
        Self { traces, ..self }
    }

    async fn call<M, R, T: FromWire<R>, F>(
        &self,
        name: &str,
        xid: Option<Xid>,
        message: M,
        send: impl FnOnce(ParticipantClient<Channel>, Request<M>) -> F,
    ) -> Result<T, NotAnswered>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let unavailable = |what: &str, source| NotAnswered::Unavailable {
            what: format!("{} {what}", self.address),
            source: Some(source),
        };
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        let trace = xid.and_then(|xid| self.traces.header(xid)?.parse().ok());
        if let Some(trace) = trace {
            request.metadata_mut().insert(TraceSampling::HEADER, trace);
        }
        let reply = timeout(self.timeout, send(ParticipantClient::new(self.channel.clone()), request)).await;
        let reply = reply.map_err(|late| unavailable("did not answer in time", late.into()))?;
        let reply = reply.map_err(|status| match status.source() {
            // The participant has sent this status itself.
            None => unavailable(&format!("answered {name} with an error"), status.into()),
            Some(_) => unavailable("did not answer", status.into()),
        })?;
        T::from_wire(reply.into_inner())
            .map_err(|error| ErrorReply::wrap(format!("{} sent an invalid reply", self.address), error))
    }
}

#[tonic::async_trait]
impl ResourceManager for RemoteParticipant {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let xid = Some(request.branch.xid);
        self.call("Prepare", xid, request.to_wire(), |mut client, request| async move { client.prepare(request).await })
            .await
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let xid = Some(request.branch.xid);
        self.call("Commit", xid, request.to_wire(), |mut client, request| async move { client.commit(request).await })
            .await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let xid = Some(request.branch.xid);
        self.call(
            "Rollback",
            xid,
            request.to_wire(),
            |mut client, request| async move { client.rollback(request).await },
        )
        .await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let xid = Some(request.branch.xid);
        self.call("CommitOnePhase", xid, request.to_wire(), |mut client, request| async move {
            client.commit_one_phase(request).await
        })
        .await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        let request = v1::RecoverRequest { stamp: None, resource: self.resource.clone().into() };
        let mut prepared: Vec<BranchId> = self
            .call("Recover", None, request, |mut client, request| async move { client.recover(request).await })
            .await?;
        prepared.truncate(limit);
        Ok(prepared)
    }
}
