//! Reads the records of participants.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use thiserror::Error;
use verdict_client::{Stamp, with_causes};
use verdict_participant::{
    OnePhase, ResourceManager,
    records::{Page, Query, reserved_xid},
};
use verdict_protocol::{BranchId, ResourceName, Xid};

use super::survey::within_time;

/// Enough for most transactions.
const BRANCHES: u16 = 16;

#[derive(Debug, Error)]
pub(super) enum Unread {
    /// Its records may prove an outcome.
    #[error("{0}")]
    Silent(String),
    /// Also an error: that is the reply of a participant that cannot commit in one phase.
    #[error("{0}")]
    NoRecords(String),
}

#[derive(Debug)]
pub(super) struct Table {
    pub(super) resource: ResourceName,
    pub(super) manager: Arc<dyn ResourceManager>,
    pub(super) stamp: Stamp,
    /// A participant would take a call with the number of a running one for its repeat.
    pub(super) calls: Arc<AtomicU32>,
}

impl Table {
    pub(super) async fn read(&self, query: Query) -> Result<Page, Unread> {
        let term = u32::from(self.stamp.term.to_le_bytes()[0]);
        let number = (term << 22) + self.calls.fetch_add(1, Relaxed) % (1 << 22) + 1;
        let branch = BranchId { xid: reserved_xid(), number };
        let resource = self.resource.clone();
        let request =
            OnePhase { stamp: self.stamp, branch, resource, payload: query.encode(), fence: true, step: None };
        let call = async { Ok(self.manager.commit_one_phase(request).await) };
        let reply = within_time(call).await.map_err(Unread::Silent)?;
        let reply = reply.map_err(|error| Unread::NoRecords(with_causes(&error)))?;
        Page::decode(&reply, query)
            .ok_or_else(|| Unread::NoRecords("it lists no records: it has no branch table, or an older SDK".to_owned()))
    }

    pub(super) async fn read_transaction(&self, xid: Xid) -> Result<Page, Unread> {
        let mut all = Page::default();
        let mut next = Some(Query { after: BranchId { xid, number: 0 }, limit: BRANCHES });
        while let Some(query) = next.filter(|query| query.after.xid == xid) {
            let page = self.read(query).await?;
            (all.horizon, next) = (page.horizon, page.next(query));
            all.records.extend(page.records.into_iter().filter(|(branch, _)| branch.xid == xid));
        }
        Ok(all)
    }
}
