//! Resources of the kind `xa`: brokers and databases that only an application's own driver can reach.
//!
//! Each instance of the application attaches, and any of them can list and settle the branches of a dead one. They do not
//! inquire: the leader sweeps the resource through their streams, as it sweeps a database.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_participant::{NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted};
use verdict_protocol::{BranchId, Conclusion, ReasonCode, ResourceKind, ResourceName, Settlement};
use verdict_raft_log::Replica;

use super::{Streams, SweepResults, agents::new_sweep, inquirer::LocalInquirer};
use crate::{DatabaseOptions, group::Group, panics};

/// An instance whose driver hangs delays the next sweep by at most this time.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Calls an instance, and records which branches it only presumes to be settled. After a doubt, such a branch is a hazard.
pub(super) struct XaResource {
    pub(super) instances: Arc<dyn ResourceManager>,
    pub(super) group: Weak<Group>,
}

impl XaResource {
    fn check_presumption(&self, Settle { branch, resource, .. }: &Settle, settled: Settled) -> Settled {
        let is_presumed = settled.reason.as_ref().is_some_and(|reason| reason.code == ReasonCode::Presumed);
        if let Some(group) = self.group.upgrade().filter(|_| is_presumed && settled.settlement == Settlement::Done) {
            if let Err(error) = group.presume_done(*branch) {
                tracing::error!(%branch, %resource, ?error, "a branch is missing after an error of its resource");
                return Settled { settlement: Settlement::HeuristicHazard, reason: None };
            }
            tracing::warn!(%branch, %resource, "presumed a branch done, because its resource no longer lists it");
        }
        settled
    }
}

#[tonic::async_trait]
impl ResourceManager for XaResource {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.instances.prepare(request).await
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        Ok(self.check_presumption(&request, self.instances.commit(request.clone()).await?))
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        Ok(self.check_presumption(&request, self.instances.rollback(request.clone()).await?))
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.instances.commit_one_phase(request).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.instances.recover(limit).await
    }
}

/// The group contains its participants.
impl fmt::Debug for XaResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.instances.fmt(f)
    }
}

/// The `xa` resources that this node has a sweep for.
#[derive(Clone, Debug, Default)]
pub(crate) struct XaSweeps(Arc<Mutex<BTreeSet<ResourceName>>>);

impl XaSweeps {
    /// Call it when an instance has attached. The sweep runs while this node leads, until the resource is of another kind.
    pub(crate) fn start(
        &self,
        name: &ResourceName,
        (group, replica): (&Arc<Group>, &Replica),
        streams: &Streams,
        results: &Arc<SweepResults>,
    ) {
        let name = name.clone();
        let group = Arc::clone(group);
        let results = Arc::clone(results);
        let sweeps = self.clone();
        if !has_kind_xa(&group, &name) || !self.0.lock().insert(name.clone()) {
            return;
        }
        let options = DatabaseOptions::default();
        let mut sweep = new_sweep(name.clone(), streams.participant(name.clone()), &options);
        let random = StdRng::seed_from_u64(group.now().as_millis());
        let inquirer = LocalInquirer::new(name.clone(), (&group, replica), random, None);
        streams.tasks.spawn(async move {
            while sweeps.is_still_needed(&group, &name) {
                if group.leads() {
                    drop(timeout(SWEEP_TIMEOUT, panics::catch(sweep.once(&inquirer))).await);
                    results.record(&name, &sweep, &inquirer, None);
                } else {
                    results.remove(&name);
                }
                sleep(inquirer.finish_sweep(&sweep, options.sweep_every)).await;
            }
            results.remove(&name);
        });
    }

    fn is_still_needed(&self, group: &Group, name: &ResourceName) -> bool {
        let mut running = self.0.lock();
        has_kind_xa(group, name) || !running.remove(name)
    }
}

fn has_kind_xa(group: &Group, name: &ResourceName) -> bool {
    group.read(|ledger, _| ResourceKind::of(name, ledger.settings()).and_then(ResourceKind::xa_clients).is_some())
}
