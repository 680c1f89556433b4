//! Reads the records of participants.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use thiserror::Error;
use verdict_client::{Stamp, with_causes};
use verdict_participant::{
    OnePhase, ResourceManager,
    records::{PAGE_RECORDS, Page, Query, reserved_xid},
};
use verdict_protocol::{BranchId, ResourceName, Xid};

use super::survey::within_time;

/// Enough for most transactions.
const BRANCHES: u16 = 16;

#[derive(Debug, Error)]
pub(crate) enum Unread {
    /// Its records may prove an outcome.
    #[error("{0}")]
    Silent(String),
    /// Also an error: that is the reply of a participant that cannot commit in one phase.
    #[error("{0}")]
    NoRecords(String),
}

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) resource: ResourceName,
    pub(crate) manager: Arc<dyn ResourceManager>,
    pub(crate) stamp: Stamp,
    /// A participant would take a call with the number of a running one for its repeat.
    pub(crate) calls: Arc<AtomicU32>,
}

impl Table {
    pub(crate) async fn read(&self, query: Query) -> Result<Page, Unread> {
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

    /// The records of these transactions, in their order.
    pub(crate) async fn read_transactions(&self, xids: &BTreeSet<Xid>) -> Result<Page, Unread> {
        let start_of = |xid: &Xid| BranchId { xid: *xid, number: 0 };
        let mut all = Page::default();
        let mut next = xids.first().map(start_of);
        while let Some(after) = next {
            let left = u16::try_from(xids.range(after.xid..).count()).unwrap_or(u16::MAX);
            let query = Query { after, limit: left.saturating_mul(BRANCHES).min(PAGE_RECORDS) };
            let page = self.read(query).await?;
            let last = page.next(query).map(|query| query.after);
            next = last.and_then(|last| Some(start_of(xids.range(last.xid..).next()?).max(last)));
            all.horizon = page.horizon;
            all.records.extend(page.records.into_iter().filter(|(branch, _)| xids.contains(&branch.xid)));
        }
        Ok(all)
    }
}
