//! After a restore: fences the resources against the lost cluster, and reads what they hold of frozen transactions.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::timeout;
use verdict_client::{Stamp, with_causes};
use verdict_participant::{NotAnswered, Settle, xa::XaOutcome};
use verdict_protocol::{BranchId, Evidence, FoundBranches, ResourceName, Xid};

use super::{Agents, agents::MAX_BRANCHES};
use crate::group::Group;

/// The time for one resource to reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// What the resources hold now.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The frozen transactions of the backup and of the resources, each with its prepared branches.
    pub(crate) frozen: BTreeMap<Xid, FoundBranches>,
    /// The resources that are not fenced or not read, each with the reason.
    pub(crate) errors: BTreeMap<ResourceName, String>,
}

impl Survey {
    /// Fences each resource before it is read, so that the lost cluster adds nothing to what was found.
    pub(crate) async fn take(group: &Group, agents: &Agents, stamp: Stamp) -> Self {
        // Participants ignore the stamp of Recover, and store that of a rollback. No client has this xid.
        let born = group.read(|ledger, _| ledger.frozen_before().minus(1));
        let invented = BranchId { xid: Xid::new(born, Xid::MAX_GROUP, stamp.incarnation), number: 1 };
        // Built-in resources can neither be fenced nor read.
        let participants = group.dispatcher.directory.all().into_iter().filter(|(_, it)| !it.kind().is_built_in());
        let calls = participants.map(|(resource, participant)| async move {
            let listed = within_time(async {
                let manager = group.dispatcher.directory.manager(&participant).map_err(NotAnswered::unavailable)?;
                if let Some(agent) = agents.get(&resource) {
                    agent.database().keep_evidence(group.keeps_evidence());
                    agent.bind_to_cluster(stamp.cluster)?;
                } else {
                    let fence = Settle { stamp, branch: invented, resource: resource.clone(), payload: Bytes::new() };
                    manager.rollback(fence).await?;
                }
                manager.recover(MAX_BRANCHES).await
            })
            .await;
            (resource, listed)
        });
        let replies = join_all(calls.collect::<Vec<_>>()).await;
        group.read(|ledger, _| {
            let mut survey = Self::default();
            survey.frozen.extend(ledger.frozen().map(|xid| (xid, FoundBranches::new())));
            for (resource, listed) in replies {
                for branch in listed.iter().flatten().filter(|branch| ledger.is_frozen_branch(**branch)) {
                    let found = survey.frozen.entry(branch.xid).or_default();
                    found.insert((branch.number, resource.clone()), Evidence::Prepared);
                }
                survey.errors.extend(listed.err().map(|error| (resource, error)));
            }
            survey
        })
    }

    /// The branches of one transaction: those in the backup, the prepared ones, and those that databases show as ended.
    pub(crate) async fn inspect(&mut self, group: &Group, agents: &Agents, stamp: Stamp, xid: Xid) -> FoundBranches {
        let mut found = self.frozen.get(&xid).cloned().unwrap_or_default();
        let known =
            group.read(|ledger, _| ledger.transaction(xid).map(|open| open.branches.clone())).unwrap_or_default();
        for (number, branch) in &known {
            keep_only_at(&mut found, *number, &branch.resource);
            found.entry((*number, branch.resource.clone())).or_insert(Evidence::Unknown);
        }
        for (resource, _) in group.dispatcher.directory.all() {
            let Some(agent) = agents.get(&resource).filter(|_| !self.errors.contains_key(&resource)) else { continue };
            let payloads: Vec<_> = known
                .iter()
                .filter(|(_, branch)| branch.resource == resource)
                .map(|(number, branch)| (*number, branch.payload.clone()))
                .collect();
            let ended = within_time(agent.inspect(stamp.cluster, xid, &payloads)).await;
            for (number, outcome) in ended.iter().flatten() {
                let evidence = match outcome {
                    XaOutcome::Committed => Evidence::Committed,
                    XaOutcome::Aborted => Evidence::RolledBack,
                    XaOutcome::Open | XaOutcome::Unknown => continue,
                };
                found.insert((*number, resource.clone()), evidence);
            }
            self.errors.extend(ended.err().map(|error| (resource, error)));
        }
        found
    }
}

/// Resources that share a branch table all list its prepared branches. If the branch's own resource is among them, the
/// others are dropped.
pub(crate) fn keep_only_at(found: &mut FoundBranches, number: u32, resource: &ResourceName) {
    if found.contains_key(&(number, resource.clone())) {
        found.retain(|(other, at), evidence| *other != number || at == resource || *evidence != Evidence::Prepared);
    }
}

async fn within_time<T>(call: impl Future<Output = Result<T, NotAnswered>>) -> Result<T, String> {
    let reply = timeout(CALL_TIMEOUT, call).await.map_err(|_| format!("no reply within {CALL_TIMEOUT:?}"))?;
    reply.map_err(|error| with_causes(&error))
}
