//! Wrappers that measure what a node gets from outside: its disk, its participants and its history.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Instant, SystemTime},
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tonic::transport::{Channel, Endpoint};
use verdict_client::{
    AuditPage, AuditRecord, BranchId, Conclusion, EndedTransaction, HistoryPage, HistoryQuery, LogTime, ResourceName,
    Xid,
};
use verdict_engine::{
    Environment, History, HistoryEntry, HistoryFilter, Participants, Transport, WebService, internal::DetailedPage,
};
use verdict_participant::{NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted};
use verdict_raft_log::{
    NodeId, PeerLink,
    files::{Disk, DiskFile},
};

use super::Metrics;
use crate::traces::Traces;

pub(super) fn wrap(metrics: &Metrics, environment: Environment) -> Environment {
    let Environment { disk, transport, history, .. } = environment;
    let history = history.map(|inner| Arc::new(MeasuredHistory { inner, metrics: metrics.clone() }) as _);
    Environment {
        disk: Arc::new(MeasuredDisk { inner: disk, metrics: metrics.clone(), snapshot_began: Mutex::default() }),
        transport: Arc::new(MeasuredTransport { inner: transport, metrics: metrics.clone() }),
        history,
        ..environment
    }
}

/// Runs something, and records how long it took.
fn measure<T>(histogram: &Histogram, run: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = run();
    histogram.observe(began.elapsed().as_secs_f64());
    result
}

#[derive(Debug)]
struct MeasuredDisk {
    inner: Arc<dyn Disk>,
    /// A snapshot begins with its first file, and ends when its manifest gets its name.
    snapshot_began: Mutex<Option<Instant>>,
    metrics: Metrics,
}

#[derive(Debug)]
struct MeasuredFile {
    inner: Box<dyn DiskFile>,
    metrics: Metrics,
}

impl MeasuredDisk {
    fn wrap(&self, inner: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(MeasuredFile { inner, metrics: self.metrics.clone() })
    }
}

impl Disk for MeasuredDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        if name.starts_with("section-") || name.starts_with("snapshot.") {
            self.snapshot_began.lock().get_or_insert_with(Instant::now);
        }
        Ok(self.wrap(self.inner.create(name)?))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.wrap(self.inner.open(name)?))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)?;
        if to == "snapshot.manifest"
            && let Some(began) = self.snapshot_began.lock().take()
        {
            self.metrics.0.snapshot_seconds.observe(began.elapsed().as_secs_f64());
        }
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn file_id(&self, name: &str) -> io::Result<Option<verdict_raft_log::files::FileId>> {
        self.inner.file_id(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.inner.sync_dir()
    }
}

impl DiskFile for MeasuredFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        measure(&self.metrics.0.write_seconds, || self.inner.write_at(offset, bytes))
    }

    fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.inner.read_at(offset, bytes)
    }

    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn sync(&mut self) -> io::Result<()> {
        measure(&self.metrics.0.sync_seconds, || self.inner.sync())
    }

    fn write_zeros(&mut self, from: u64, to: u64) -> io::Result<()> {
        self.inner.write_zeros(from, to)
    }
}

#[derive(Debug)]
struct MeasuredTransport {
    inner: Arc<dyn Transport>,
    metrics: Metrics,
}

impl MeasuredTransport {
    fn wrap(&self, resource: &ResourceName, inner: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        let label = [("resource", resource.to_string())];
        let prepare_seconds = self.metrics.0.prepare_seconds.get_or_create_owned(&label);
        let resource = resource.clone();
        let traces = self.metrics.0.traces.clone();
        Arc::new(MeasuredParticipant { inner, prepare_seconds, resource, traces })
    }
}

impl Transport for MeasuredTransport {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        let participants = self.inner.participants(resources)?;
        Ok(participants.into_iter().map(|(name, inner)| (name.clone(), self.wrap(&name, inner))).collect())
    }

    fn stream(&self, resource: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        self.wrap(resource, self.inner.stream(resource, plain))
    }

    fn web_service(&self, resource: &ResourceName) -> Option<Arc<dyn WebService>> {
        self.inner.web_service(resource)
    }

    fn connect(&self, node: NodeId, endpoint: &Endpoint) -> Channel {
        self.inner.connect(node, endpoint)
    }

    fn peers(&self, node: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        self.inner.peers(node, plain)
    }
}

#[derive(Debug)]
struct MeasuredParticipant {
    inner: Arc<dyn ResourceManager>,
    prepare_seconds: Histogram,
    resource: ResourceName,
    traces: Option<Traces>,
}

impl MeasuredParticipant {
    /// Makes a call, and adds it to the trace of the transaction.
    async fn trace<T>(
        &self,
        name: &str,
        branch: BranchId,
        call: impl Future<Output = Result<T, NotAnswered>>,
    ) -> Result<T, NotAnswered> {
        let began = SystemTime::now();
        let result = call.await;
        if let Some(traces) = &self.traces {
            traces.record_call(name, &self.resource, branch, began, result.as_ref().err());
        }
        result
    }
}

#[tonic::async_trait]
impl ResourceManager for MeasuredParticipant {
    fn ping(&self) -> Option<BoxFuture<'_, bool>> {
        self.inner.ping()
    }

    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let began = Instant::now();
        let result = self.trace("prepare", request.branch, self.inner.prepare(request)).await;
        self.prepare_seconds.observe(began.elapsed().as_secs_f64());
        result
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.trace("commit", request.branch, self.inner.commit(request)).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.trace("rollback", request.branch, self.inner.rollback(request)).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.trace("commit in one phase", request.branch, self.inner.commit_one_phase(request)).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.inner.recover(limit).await
    }

    fn allows_presumed_abort(&self) -> bool {
        self.inner.allows_presumed_abort()
    }
}

#[derive(Debug)]
struct MeasuredHistory {
    inner: Arc<dyn History>,
    metrics: Metrics,
}

impl History for MeasuredHistory {
    fn record(&self, index: u64, at: LogTime, ended: Vec<EndedTransaction>, actions: Vec<AuditRecord>) {
        ended.iter().for_each(|transaction| self.metrics.record_ended(transaction));
        self.inner.record(index, at, ended, actions);
    }

    fn record_saga(&self, xid: Xid, details: Vec<u8>) {
        self.inner.record_saga(xid, details);
    }

    fn record_branches(&self, xid: Xid, details: Vec<u8>) {
        self.inner.record_branches(xid, details);
    }

    fn search_with_details(&self, query: HistoryQuery) -> BoxFuture<'_, Result<DetailedPage, String>> {
        self.inner.search_with_details(query)
    }

    fn find(&self, since: LogTime, wanted: HistoryFilter) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        self.inner.find(since, wanted)
    }

    fn find_named(
        &self,
        since: LogTime,
        name: Vec<u8>,
        wanted: HistoryFilter,
    ) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        self.inner.find_named(since, name, wanted)
    }

    fn skip_to(&self, index: u64, at: LogTime, actions: Vec<AuditRecord>) {
        self.inner.skip_to(index, at, actions);
    }

    fn flush(&self) {
        self.inner.flush();
    }

    fn problem(&self) -> Option<String> {
        self.inner.problem()
    }

    fn search(&self, query: HistoryQuery) -> BoxFuture<'_, Result<HistoryPage, String>> {
        self.inner.search(query)
    }

    fn audit(&self, before: u64, limit: usize) -> BoxFuture<'_, Result<AuditPage, String>> {
        self.inner.audit(before, limit)
    }
}
