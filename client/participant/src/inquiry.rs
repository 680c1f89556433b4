//! Inquiries: a participant asks the cluster about branches in doubt, which are prepared but have received no outcome.
//!
//! Every `sweep_every`, each manager lists its prepared branches. Once a branch has been prepared for `inquire_after`,
//! by this process's monotonic clock since the first sweep that saw it, the cluster is asked about it until it is
//! settled. The cluster says how long to pause in between; jitter is added. So while the cluster is up, a branch gets
//! its outcome at most `inquire_after + 2 × sweep_every` plus one call after the decision, even if the cluster's own
//! message is lost. Each manager has its own task, so that a slow or unavailable one does not delay the others.

use std::{
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{task::JoinHandle, time::sleep};
use verdict_client::{CallError, Instruction, Verdict, with_causes};
use verdict_types::{BranchId, Outcome, ResourceName, Xid};

use super::{
    ResourceManager, Settle, Settled,
    server::Dispatcher,
    sweep::{Inquirer, InquiryError, Sweep, settle},
};

/// When a participant asks the cluster about branches in doubt. The options apply to each resource separately.
#[derive(Clone, Copy, Debug)]
pub struct InquiryOptions {
    /// How long a branch is prepared before the participant asks about it. This should be longer than most transactions
    /// take, to avoid unnecessary calls. Default: 3 seconds.
    pub inquire_after: Duration,
    /// How often a resource manager is asked for its prepared branches. Default: 1 second.
    pub sweep_every: Duration,
    /// The deadline of a call to the cluster. Default: 2 seconds.
    pub deadline: Duration,
    /// The maximum number of concurrent calls to the cluster. Default: 16.
    pub max_concurrent: usize,
}

impl Default for InquiryOptions {
    fn default() -> Self {
        Self {
            inquire_after: Duration::from_secs(3),
            sweep_every: Duration::from_secs(1),
            deadline: Duration::from_secs(2),
            max_concurrent: 16,
        }
    }
}

/// While the cluster is unreachable, the pause between sweeps grows to this many times `sweep_every`. It can stay
/// short: such a sweep makes only one call, however many branches there are, and a new leader should learn of them
/// soon.
const MAX_BACKOFF: u32 = 2;

/// The background tasks that ask about branches in doubt, one for each resource manager.
#[derive(Debug)]
pub(super) struct InquiryTasks {
    tasks: Vec<JoinHandle<()>>,
}

impl InquiryTasks {
    pub(super) fn start(dispatcher: &Arc<Dispatcher>, verdict: Verdict) -> Self {
        let verdict = verdict.with_deadline(dispatcher.options.inquiry.deadline);
        let options = dispatcher.options.inquiry;
        let limit = dispatcher.options.recover_limit;
        let sweep = |(resource, manager): (&ResourceName, &Arc<dyn ResourceManager>)| {
            let sweep = Sweep::new(resource.clone(), Arc::clone(manager), options, limit);
            tokio::spawn(run_sweeps(sweep, Arc::downgrade(dispatcher), verdict.clone(), options.sweep_every))
        };
        Self { tasks: dispatcher.managers.iter().map(sweep).collect() }
    }

    /// Stops the tasks. Branches that are being settled are not interrupted, because that runs in separate tasks.
    pub(super) fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for InquiryTasks {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn run_sweeps(mut sweep: Sweep, dispatcher: Weak<Dispatcher>, verdict: Verdict, every: Duration) {
    let mut pause = every;
    loop {
        sleep(verdict.jitter(pause)).await;
        let Some(dispatcher) = dispatcher.upgrade() else { return };
        let inquirer = RemoteInquirer { dispatcher, verdict: verdict.clone() };
        let reached = AssertUnwindSafe(sweep.once(&inquirer)).catch_unwind().await.unwrap_or_else(|panic| {
            if cfg!(madsim) {
                resume_unwind(panic);
            }
            tracing::error!("the search for branches in doubt panicked, and starts again");
            false
        });
        pause = if reached { every } else { (pause * 2).min(every * MAX_BACKOFF) };
    }
}

/// Asks the cluster over the network, and settles branches as if the cluster had sent the request.
struct RemoteInquirer {
    dispatcher: Arc<Dispatcher>,
    verdict: Verdict,
}

#[tonic::async_trait]
impl Inquirer for RemoteInquirer {
    async fn inquire(&self, branch: BranchId, held: Duration) -> Result<Instruction, InquiryError> {
        Ok(self.verdict.inquire(branch, held).await?)
    }

    async fn is_decided(&self, xid: Xid) -> Result<bool, InquiryError> {
        match self.verdict.get(xid).await {
            Ok(status) => Ok(status.decision.is_some()),
            // A refusal means that the cluster has no record of an outcome.
            Err(CallError::Refused { .. }) => Ok(false),
            Err(error @ CallError::Unknown { .. }) => Err(error.into()),
        }
    }

    async fn settle(
        &self,
        manager: &Arc<dyn ResourceManager>,
        request: Settle,
        outcome: Outcome,
    ) -> Result<Settled, String> {
        let manager = Arc::clone(manager);
        let settled = self.dispatcher.run(async move { settle(&*manager, request, outcome).await }).await;
        settled.map_err(|error| error.to_string())?.map_err(|error| with_causes(&error))
    }

    fn jitter(&self, pause: Duration) -> Duration {
        self.verdict.jitter(pause)
    }
}
