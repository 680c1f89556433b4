//! Reads all branch tables from the backup's horizon on, a part in each call. They are fenced, so only a thaw changes what
//! they hold of a frozen transaction, and a leader reads them once.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use futures_util::future::try_join_all;
use tokio::time::Instant;
use verdict_participant::records::{PAGE_RECORDS, Page, Query};
use verdict_protocol::{BranchId, ResourceName, Xid, thawed_transactions};

use super::{Holding, Holdings, Survey};
use crate::group::Group;

/// No further page is begun after this time.
const TIME_PER_CALL: Duration = Duration::from_secs(1);
const PAGE: u16 = if cfg!(madsim) { 20 } else { PAGE_RECORDS };
/// Looked up under the ledger's lock at a time.
const LOOKUPS: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Scan {
    resources: BTreeSet<ResourceName>,
    /// None when all is read.
    after: Option<BranchId>,
    found: BTreeMap<Holdings, Vec<Xid>>,
}

impl Scan {
    /// Returns whether all tables that reply are read.
    pub(crate) async fn advance(&mut self, group: &Group, survey: &mut Survey) -> io::Result<bool> {
        let horizon = group.read(|ledger, _| ledger.horizon());
        let first = BranchId { xid: Xid::new(horizon, 0, 0), number: 0 };
        let resources: BTreeSet<_> = survey.read_tables(first.xid).await.into_keys().collect();
        if !resources.is_subset(&self.resources) || self.after.is_some() && resources != self.resources {
            *self = Self { resources, after: Some(first), found: BTreeMap::new() };
        }
        let began = Instant::now();
        while let Some(after) = self.after.filter(|_| began.elapsed() < TIME_PER_CALL) {
            let query = Query { after, limit: PAGE };
            let reads = survey.tables.iter().map(|table| async move {
                let failed = |error| io::Error::other(format!("{}: {error}", table.resource));
                Ok::<_, io::Error>((table.resource.clone(), table.read(query).await.map_err(failed)?))
            });
            let (mut held, next) = merge(try_join_all(reads.collect::<Vec<_>>()).await?, query);
            // The outcome of a postdated xid expires before its records.
            held.retain(|(xid, it)| {
                xid.begun_at() >= horizon && (it.has(Holding::Committed) || it.standing().count() > 0)
            });
            let thawed = group.read(|ledger, _| thawed_transactions(ledger));
            let mut lacking = Vec::new();
            for part in held.chunks(LOOKUPS) {
                let _blocks = group
                    .prefetch(|it, ledger| part.iter().for_each(|(xid, _)| it.add(ledger, Some(*xid), None)))
                    .await?;
                group.read(|ledger, _| {
                    lacking.extend(part.iter().filter(|(xid, _)| {
                        thawed.contains_key(xid) || ledger.is_frozen(*xid) && !ledger.has_branch_list(*xid)
                    }));
                });
            }
            lacking.into_iter().for_each(|(xid, it)| self.found.entry(it.clone()).or_default().push(*xid));
            self.after = next;
        }
        Ok(self.after.is_none())
    }

    /// What nobody has settled and the survey does not list, the rarest first.
    pub(crate) fn groups(&self, group: &Group, survey: &Survey) -> Vec<(Holdings, Vec<Xid>)> {
        let thawed = group.read(|ledger, _| thawed_transactions(ledger));
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (held, xids) in &self.found {
            let mut untouched = Vec::new();
            for xid in xids.iter().filter(|xid| !survey.frozen.contains_key(xid)) {
                match thawed.get(xid) {
                    // Its own client has rolled it back.
                    None if held.0.values().all(|it| *it == Holding::Prepared) => {}
                    None => untouched.push(*xid),
                    Some(Some(undone)) if held.standing().any(|number| !undone.contains(&number)) => {
                        let mut held = held.clone();
                        held.0
                            .iter_mut()
                            .filter(|(key, _)| undone.contains(&key.0))
                            .for_each(|(_, it)| *it = Holding::Undone);
                        groups.entry(held).or_default().push(*xid);
                    }
                    Some(_) => {}
                }
            }
            groups.entry(held.clone()).or_default().append(&mut untouched);
        }
        let mut groups: Vec<_> = groups.into_iter().filter(|(_, xids)| !xids.is_empty()).collect();
        groups.sort_by_key(|(_, xids)| xids.len());
        groups
    }
}

/// Returns the transactions that all pages cover, and where the next ones begin.
fn merge(pages: Vec<(ResourceName, Page)>, query: Query) -> (Vec<(Xid, Holdings)>, Option<BranchId>) {
    let end = pages.iter().filter_map(|(_, page)| page.next(query)).map(|next| next.after).min();
    // The last transaction is read again, unless it fills a page by itself.
    let end = end.map(|end| if end.xid == query.after.xid { end } else { BranchId { number: 0, ..end } });
    let mut held = BTreeMap::<_, Holdings>::new();
    for (resource, page) in pages {
        for (branch, record) in page.records.into_iter().filter(|(branch, _)| end.is_none_or(|end| *branch <= end)) {
            held.entry(branch.xid).or_default().0.insert((branch.number, resource.clone()), record.into());
        }
    }
    (held.into_iter().collect(), end)
}
