//! Participants with branch tables, which the leader calls directly. A script can take one down or hold its calls back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use madsim::runtime::NodeHandle;
use parking_lot::Mutex;
use tokio::time::sleep;
use verdict_engine::{Participants, Transport};
use verdict_participant::{
    NotAnswered, OnePhase, Prepare, Reservation, ResourceManager, Settle, Settled, Voted,
    memory::{Memory, MemoryService},
};
use verdict_protocol::{BranchId, Conclusion, ResourceName, StepOutput, StepResult};
use verdict_raft_log::{NodeId, PeerLink};

/// How often the work with each payload was done and undone. The payload `work` only reserves until it is confirmed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Books(pub(crate) BTreeMap<String, (u32, u32)>);

impl Books {
    fn line(&mut self, payload: &[u8]) -> &mut (u32, u32) {
        self.0.entry(String::from_utf8_lossy(payload).into()).or_default()
    }
}

impl MemoryService for Books {
    fn reserve(&mut self, _: BranchId, _: &[u8]) -> Reservation {
        Reservation::Reserved
    }

    fn run_step(&mut self, branch: BranchId, payload: &[u8], _: &[StepResult]) -> Reservation {
        if payload.starts_with(b"work") {
            return self.reserve(branch, payload);
        }
        self.line(payload).0 += 1;
        Reservation::Done(StepOutput { result: Vec::new(), no_confirm: true })
    }

    fn confirm(&mut self, _: BranchId, payload: &[u8]) {
        self.line(payload).0 += 1;
    }

    fn cancel(&mut self, _: BranchId, payload: &[u8]) {
        self.line(payload).1 += u32::from(!payload.starts_with(b"work"));
    }
}

/// A call that is held back arrives when it is released, even if its sender has given up.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) memory: Memory<Books>,
    manager: Arc<dyn ResourceManager>,
    machine: NodeHandle,
    /// Of `prepare`, `rollback`, `one phase` and `recover`; or `reply`, for the replies to all calls.
    held: Arc<Mutex<BTreeSet<&'static str>>>,
    is_down: Arc<Mutex<bool>>,
}

impl Service {
    pub(crate) fn new(machine: NodeHandle) -> Self {
        let memory = Memory::new(Books::default());
        Self { manager: Arc::new(memory.open()), memory, machine, held: Arc::default(), is_down: Arc::default() }
    }

    pub(crate) fn with_manager(self, manager: Arc<dyn ResourceManager>) -> Self {
        Self { manager, ..self }
    }

    /// The same participant, for a caller that can lose it or be held back alone.
    pub(crate) fn with_own_link(&self) -> Self {
        Self { held: Arc::default(), is_down: Arc::default(), ..self.clone() }
    }

    /// How often the work with this payload was done and undone.
    pub(crate) fn runs(&self, payload: &str) -> (u32, u32) {
        self.memory.service().0.get(payload).copied().unwrap_or_default()
    }

    pub(crate) fn hold(&self, call: &'static str) {
        self.held.lock().insert(call);
    }

    pub(crate) fn release(&self, call: &'static str) {
        self.held.lock().remove(call);
    }

    /// While it is down, new calls fail.
    pub(crate) fn set_down(&self, is_down: bool) {
        *self.is_down.lock() = is_down;
    }

    async fn call<T: Send + 'static, F: Future<Output = Result<T, NotAnswered>> + Send + 'static>(
        &self,
        name: &'static str,
        call: impl FnOnce(Arc<dyn ResourceManager>) -> F,
    ) -> Result<T, NotAnswered> {
        if *self.is_down.lock() {
            return Err(NotAnswered::unavailable("connection refused"));
        }
        let (held, call) = (Arc::clone(&self.held), call(Arc::clone(&self.manager)));
        let reply = self.machine.spawn(async move {
            sleep(Duration::from_millis(1)).await;
            while held.lock().contains(name) {
                sleep(Duration::from_millis(20)).await;
            }
            let reply = call.await;
            while held.lock().contains("reply") {
                sleep(Duration::from_millis(20)).await;
            }
            reply
        });
        reply.await.expect("the services' machine stays up")
    }
}

#[tonic::async_trait]
impl ResourceManager for Service {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.call("prepare", |manager| async move { manager.prepare(request).await }).await
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.call("commit", |manager| async move { manager.commit(request).await }).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.call("rollback", |manager| async move { manager.rollback(request).await }).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.call("one phase", |manager| async move { manager.commit_one_phase(request).await }).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.call("recover", move |manager| async move { manager.recover(limit).await }).await
    }
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

/// By the name of their resource.
#[derive(Clone, Debug)]
pub(crate) struct Services(pub(crate) BTreeMap<&'static str, Service>);

impl Transport for Services {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        Ok(resources.keys().map(|name| (name.clone(), Arc::new(self.0[name.as_str()].clone()) as _)).collect())
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        plain
    }
}
