//! After a restore: fences the resources against the lost cluster, and reads what they hold of frozen transactions.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::timeout;
use verdict_client::{Stamp, with_causes};
use verdict_participant::{NotAnswered, Settle, records::Page, xa::XaOutcome};
use verdict_protocol::{BranchId, ResourceName, Xid};

use super::{
    Holding, Holdings,
    tables::{Table, Unread},
};
use crate::{
    group::Group,
    participants::{Agents, MAX_BRANCHES},
};

/// The time for one resource to reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// What the resources hold now.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The frozen transactions of the backup and of the resources, each with its prepared branches.
    pub(crate) frozen: BTreeMap<Xid, Holdings>,
    /// The resources that are not fenced or not read, each with the reason.
    pub(crate) errors: BTreeMap<ResourceName, String>,
    /// Further ones that the close has to write off: they list no records, or cannot stop old nodes.
    pub(crate) gaps: BTreeMap<ResourceName, String>,
    /// The fenced services that have not failed to list their records.
    pub(super) tables: Vec<Table>,
}

impl Survey {
    /// Fences each resource before it is read, so that the lost cluster adds nothing to what was found.
    pub(crate) async fn take(group: &Group, agents: &Agents, stamp: Stamp, numbers: &Arc<AtomicU32>) -> Self {
        // Participants ignore the stamp of Recover, and store that of a rollback. No client has this xid.
        let born = group.read(|ledger, _| ledger.frozen_before().minus(1));
        let invented = BranchId { xid: Xid::new(born, Xid::MAX_GROUP, stamp.incarnation), number: 1 };
        // Built-in resources can neither be fenced nor read.
        let participants = group.dispatcher.directory.all().into_iter().filter(|(_, it)| !it.kind().is_built_in());
        let calls = participants.map(|(resource, participant)| async move {
            let mut table = None;
            let mut gap = None;
            let listed = within_time(async {
                let manager = group.dispatcher.directory.manager(&participant).map_err(NotAnswered::unavailable)?;
                if let Some(agent) = agents.get(&resource) {
                    agent.database().keep_evidence(group.keeps_evidence());
                    agent.bind_to_cluster(stamp.cluster)?;
                    gap = agent.database().record_incarnation(stamp.cluster, stamp.incarnation).await.err();
                } else {
                    let fence = Settle { stamp, branch: invented, resource: resource.clone(), payload: Bytes::new() };
                    manager.rollback(fence).await?;
                }
                if participant.kind().may_have_table() {
                    let resource = resource.clone();
                    let manager = Arc::clone(&manager);
                    table = Some(Table { resource, manager, stamp, calls: Arc::clone(numbers) });
                }
                manager.recover(MAX_BRANCHES).await
            })
            .await;
            (resource, listed, table, gap)
        });
        let replies = join_all(calls.collect::<Vec<_>>()).await;
        group.read(|ledger, _| {
            let mut survey = Self::default();
            survey.frozen.extend(ledger.frozen().map(|xid| (xid, Holdings::default())));
            for (resource, listed, table, gap) in replies {
                for branch in listed.iter().flatten().filter(|branch| ledger.is_frozen_branch(**branch)) {
                    let found = survey.frozen.entry(branch.xid).or_default();
                    found.0.insert((branch.number, resource.clone()), Holding::Prepared);
                }
                survey.tables.extend(table);
                survey.gaps.extend(gap.map(|error| (resource.clone(), with_causes(&error))));
                survey.errors.extend(listed.err().map(|error| (resource, error)));
            }
            survey
        })
    }

    /// The records of one transaction, by the tables that reply.
    pub(super) async fn read_tables(&mut self, xid: Xid) -> BTreeMap<ResourceName, Page> {
        let xids = [xid].into();
        let replies =
            join_all(self.tables.iter().map(|table| table.read_transactions(&xids)).collect::<Vec<_>>()).await;
        let mut pages = BTreeMap::new();
        for (table, reply) in self.tables.iter().zip(replies) {
            match reply {
                Ok(page) => drop(pages.insert(table.resource.clone(), page)),
                Err(Unread::NoRecords(error)) => drop(self.gaps.insert(table.resource.clone(), error)),
                Err(Unread::Silent(error)) => drop(self.errors.insert(table.resource.clone(), error)),
            }
        }
        self.tables.retain(|table| pages.contains_key(&table.resource));
        pages
    }

    /// The branches of one transaction: those in the backup, and those of which a resource has a trace.
    pub(crate) async fn inspect(&mut self, group: &Group, agents: &Agents, stamp: Stamp, xid: Xid) -> Holdings {
        let mut found = self.frozen.get(&xid).cloned().unwrap_or_default();
        let pages = self.read_tables(xid).await;
        for (resource, page) in &pages {
            found.0.extend(page.records.iter().map(|(it, record)| ((it.number, resource.clone()), (*record).into())));
        }
        let known =
            group.read(|ledger, _| ledger.transaction(xid).map(|open| open.branches.clone())).unwrap_or_default();
        for (number, branch) in &known {
            let only_waits = group.dispatcher.directory.get(&branch.resource).is_some_and(|it| it.kind().only_waits());
            let otherwise = match pages.get(&branch.resource) {
                Some(page) if page.horizon <= xid.created_at() => Holding::Nothing,
                _ if only_waits => Holding::Wait,
                _ => Holding::Unknown,
            };
            found.place(*number, &branch.resource, otherwise);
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
                    XaOutcome::Committed => Holding::Committed,
                    XaOutcome::Aborted => Holding::RolledBack,
                    XaOutcome::Open | XaOutcome::Unknown => continue,
                };
                found.0.insert((*number, resource.clone()), evidence);
            }
            self.errors.extend(ended.err().map(|error| (resource, error)));
        }
        found
    }
}

pub(super) async fn within_time<T>(call: impl Future<Output = Result<T, NotAnswered>>) -> Result<T, String> {
    let reply = timeout(CALL_TIMEOUT, call).await.map_err(|_| format!("no reply within {CALL_TIMEOUT:?}"))?;
    reply.map_err(|error| with_causes(&error))
}
