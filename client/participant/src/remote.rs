//! [`RemoteParticipant`], a client for participants that serve gRPC.

use std::{error::Error as _, future::Future, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, transport::Channel};
use verdict_client::{
    CheckedChannel, check_replies,
    wire::{CallerTrace, FromWire, ToWire, code_name},
};
use verdict_proto::v1::{self, cluster_client::ClusterClient, participant_client::ParticipantClient};
use verdict_types::{BranchId, Conclusion, ResourceName, Xid};

use super::{ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, TraceSampling, Voted};

/// A participant that is reached over gRPC. Clones share one connection, which is opened on first use.
#[derive(Clone, Debug)]
pub struct RemoteParticipant {
    resource: ResourceName,
    address: String,
    channel: CheckedChannel,
    timeout: Duration,
    traces: TraceSampling,
}

impl RemoteParticipant {
    /// Makes a client for the participant `resource`. `address` is for error messages. Calls fail after `timeout`.
    #[must_use]
    pub fn new(resource: ResourceName, address: impl Into<String>, channel: Channel, timeout: Duration) -> Self {
        Self {
            resource,
            address: address.into(),
            channel: check_replies(channel),
            timeout,
            traces: TraceSampling::default(),
        }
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
        send: impl FnOnce(ParticipantClient<CheckedChannel>, Request<M>) -> F,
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
        CallerTrace::write(request.metadata_mut(), xid.and_then(|xid| self.traces.header(xid)));
        let client = ParticipantClient::new(self.channel.clone());
        #[cfg(feature = "gzip")]
        let client = client.accept_compressed(tonic::codec::CompressionEncoding::Gzip);
        let reply = timeout(self.timeout, send(client, request)).await;
        let reply = reply.map_err(|late| unavailable("did not answer in time", late.into()))?;
        let reply = reply.map_err(|status| match status.source() {
            None if let Some(http) = page_status(&status) => {
                let cause = Status::unavailable(format!("HTTP status {http}, probably from a proxy"));
                unavailable(&format!("sent a reply to {name} that is not gRPC"), cause.into())
            }
            None if is_from_decoder(&status) => {
                unavailable(&format!("sent a reply to {name} that cannot be read"), status.into())
            }
            // The participant has sent this status itself.
            None => {
                unavailable(&format!("answered {name} with an error ({})", code_name(status.code())), status.into())
            }
            Some(_) => unavailable("did not answer", status.into()),
        })?;
        T::from_wire(reply.into_inner())
            .map_err(|error| ErrorReply::wrap(format!("{} sent an invalid reply", self.address), error))
    }
}

/// The HTTP status of an error page, such as `502 Bad Gateway`. tonic takes the page for a damaged message.
fn page_status(status: &Status) -> Option<&str> {
    let rest = status.message().strip_prefix("protocol error: received message with invalid compression flag")?;
    Some(rest.rsplit_once("with status: ")?.1)
}

/// Only the text tells tonic's own refusal of a reply from a status that the participant has sent.
fn is_from_decoder(status: &Status) -> bool {
    ["Error decompressing", "Error, decoded message length too large", "Content is compressed with"]
        .iter()
        .any(|start| status.message().starts_with(start))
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

    /// Calls a method that participants do not have. A gRPC library refuses it even while all threads for handlers are
    /// busy. It would close the connection after frequent HTTP/2 pings.
    fn ping(&self) -> Option<BoxFuture<'_, bool>> {
        Some(Box::pin(async {
            let reply = ClusterClient::new(self.channel.clone()).get_version(v1::GetVersionRequest::default()).await;
            // Other codes may come from the network, or from a proxy that has lost the participant.
            reply.err().is_none_or(|status| {
                matches!(status.code(), Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied)
                    || page_status(&status)
                        .is_some_and(|http| ["401", "403", "404"].iter().any(|it| http.starts_with(it)))
            })
        }))
    }
}
