//! Calls the HTTP services in `[web]` of the configuration.

mod connector;
mod decoding;
mod endpoint;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::RwLock;
use tonic::transport::Channel;
use verdict_client::wire::CallerTrace;
use verdict_engine::{
    GrpcTransport, Participants, Transport, WebReply, WebService, WebStep,
    internal::{Attempt, Heard, WebClient, WebRequest, WebResponse, WebRules, check_references},
};
use verdict_participant::{NotAnswered, ResourceManager, TraceSampling};
use verdict_protocol::ResourceName;
use verdict_raft_log::{NodeId, PeerLink};

pub use self::endpoint::Endpoint;
pub(crate) use self::{connector::Proxy, endpoint::EndpointOptions};

pub(crate) type Endpoints = BTreeMap<ResourceName, Arc<Endpoint>>;

/// The web services of the configuration that was read last.
pub(crate) type WebServices = Arc<RwLock<Endpoints>>;

/// The network of a node, with its web services.
#[derive(Debug)]
pub(crate) struct WebTransport {
    pub(crate) grpc: GrpcTransport,
    pub services: WebServices,
}

impl Transport for WebTransport {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        self.grpc.participants(resources)
    }

    fn stream(&self, resource: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        self.grpc.stream(resource, plain)
    }

    fn web_service(&self, resource: &ResourceName) -> Option<Arc<dyn WebService>> {
        Some(Arc::new(Configured {
            resource: resource.clone(),
            services: Arc::clone(&self.services),
            traces: self.grpc.traces,
        }))
    }

    fn connect(&self, node: NodeId, endpoint: &tonic::transport::Endpoint) -> Channel {
        self.grpc.connect(node, endpoint)
    }

    fn peers(&self, node: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        self.grpc.peers(node, plain)
    }
}

/// Looks its endpoint up for each call.
#[derive(Debug)]
struct Configured {
    resource: ResourceName,
    services: WebServices,
    traces: TraceSampling,
}

/// An endpoint, and the trace to which its requests belong unless the caller has sent one.
struct Traced(Arc<Endpoint>, Option<String>);

impl WebClient for Traced {
    async fn send(&self, mut request: WebRequest<'_>) -> Result<WebResponse, NotAnswered> {
        if !request.headers.contains_key(TraceSampling::HEADER) {
            for (name, value) in CallerTrace::headers(self.1.clone()) {
                if let Ok(value) = value.parse() {
                    request.headers.entry(name).or_insert(value);
                }
            }
        }
        self.0.send(request).await
    }

    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, NotAnswered> {
        self.0.compute(work).await
    }
}

impl Configured {
    fn client(&self, step: &WebStep) -> Result<Traced, NotAnswered> {
        Ok(Traced(self.endpoint()?, self.traces.header(step.branch.xid)))
    }

    fn endpoint(&self) -> Result<Arc<Endpoint>, NotAnswered> {
        self.services.read().get(&self.resource).cloned().ok_or_else(|| {
            NotAnswered::unavailable(format!(
                "the leader's configuration has no table [web.{}]: add it at each node, and send them SIGHUP",
                self.resource
            ))
        })
    }
}

#[tonic::async_trait]
impl WebService for Configured {
    fn check(&self, payload: &Bytes, earlier: &BTreeSet<u32>) -> Result<(), String> {
        check_references(payload, earlier)
    }

    fn rules(&self) -> Result<Option<Arc<WebRules>>, NotAnswered> {
        Ok(Some(Arc::clone(self.endpoint()?.rules())))
    }

    async fn attempt(&self, attempt: Attempt<'_>) -> Result<Heard, NotAnswered> {
        let client = self.client(&attempt.step)?;
        client.0.rules().attempt(&client, attempt).await
    }

    async fn act(&self, step: &WebStep) -> Result<WebReply, NotAnswered> {
        let client = self.client(step)?;
        client.0.rules().act(&client, step).await
    }

    async fn undo(&self, step: &WebStep, result: &[u8]) -> Result<(), NotAnswered> {
        let client = self.client(step)?;
        client.0.rules().undo(&client, step, result).await
    }

    async fn probe(&self) -> Result<(), NotAnswered> {
        self.endpoint()?.probe().await
    }
}
