//! An instance of an application that serves an `xa` resource. It never inquires, and knows nothing of ended branches.

use std::{fmt, sync::Arc, time::Duration};

use verdict_participant::{
    NotAnswered, OnePhase, ParticipantOptions, Participants, Prepare, ResourceManager, Settle, Settled, Voted,
    xa::{BranchName, Finished, XaDatabase},
};
use verdict_protocol::{BranchId, Conclusion, Outcome, Reason, ReasonCode, Settlement};

use super::databases;
use crate::{
    addresses::{participant_of, resource_name},
    history::EventKind,
    plan::Host,
    shared::Shared,
    situations,
};

/// None unless the plan has such a resource.
pub(super) fn attach(shared: &Arc<Shared>, host: Host) -> Option<Participants> {
    let participant = shared.plan.xa_participant()?;
    let instance = Instance { shared: Arc::clone(shared), database: databases::connect(host, participant, shared) };
    let mut options = ParticipantOptions::default();
    options.inquiry.sweep_every = Duration::from_secs(3_600);
    let mut served =
        Participants::start([(resource_name(participant), Arc::new(instance) as _)], shared.verdict(host), options);
    served.attach();
    Some(served)
}

struct Instance {
    shared: Arc<Shared>,
    database: Arc<dyn XaDatabase>,
}

impl Instance {
    async fn settle(
        &self,
        Settle { stamp, branch, resource, payload }: Settle,
        outcome: Outcome,
    ) -> Result<Settled, NotAnswered> {
        let record = |event| self.shared.history.record(Host::Participant(participant_of(&resource)), event);
        match self.database.finish(BranchName { cluster: stamp.cluster, branch }, outcome, &payload).await? {
            Finished::Done => {
                record(EventKind::Reached(situations::XA_SETTLED));
                Ok(Settled::DONE)
            }
            Finished::HeldBySession => Err(NotAnswered::unavailable("its session holds it")),
            Finished::NotPrepared | Finished::RolledBack => {
                record(EventKind::Settled { branch, outcome, settlement: Settlement::Done });
                Ok(Settled { reason: Some(Reason::new(ReasonCode::Presumed, "not listed")), ..Settled::DONE })
            }
        }
    }
}

#[tonic::async_trait]
impl ResourceManager for Instance {
    async fn prepare(&self, Prepare { stamp, branch, .. }: Prepare) -> Result<Voted, NotAnswered> {
        let is_prepared = self.database.is_prepared(BranchName { cluster: stamp.cluster, branch }).await?;
        Ok(if is_prepared { Voted::PREPARED } else { Voted::refused(Reason::refused("it is not prepared", "", true)) })
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle(request, Outcome::Committed).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle(request, Outcome::Aborted).await
    }

    async fn commit_one_phase(&self, _: OnePhase) -> Result<Conclusion, NotAnswered> {
        unreachable!("no client delegates to a database")
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        let Some(cluster) = self.shared.cluster() else { return Ok(Vec::new()) };
        Ok(self.database.list_prepared(cluster, limit).await?.into_iter().map(|prepared| prepared.branch).collect())
    }
}

impl fmt::Debug for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.database.fmt(f)
    }
}
