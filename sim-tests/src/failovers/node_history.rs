//! A node's history of ended transactions, in memory. It outlasts the node's restarts.

use std::collections::BTreeMap;

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use verdict_client::{AuditPage, AuditRecord, EndedTransaction, HistoryPage, HistoryQuery, LogTime, Xid};
use verdict_engine::{History, HistoryEntry, HistoryFilter, internal::DetailedPage};

#[derive(Debug, Default)]
pub(super) struct NodeHistory(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    rows: BTreeMap<(LogTime, Xid), EndedTransaction>,
    details: BTreeMap<Xid, Vec<u8>>,
    gaps: Vec<(LogTime, LogTime)>,
    /// The last entry that was recorded, and its time.
    progress: (u64, LogTime),
}

impl NodeHistory {
    /// As when it runs out of room.
    pub(super) fn drop_rows(&self) {
        let state = &mut *self.0.lock();
        state.rows.clear();
        state.gaps.push((LogTime::default(), state.progress.1));
    }
}

impl State {
    fn entries(&self) -> impl Iterator<Item = HistoryEntry> {
        self.rows.values().rev().map(|row| (row.clone(), self.details.get(&row.xid).cloned().unwrap_or_default()))
    }
}

impl History for NodeHistory {
    fn record(&self, index: u64, at: LogTime, ended: Vec<EndedTransaction>, _: Vec<AuditRecord>) {
        let state = &mut *self.0.lock();
        state.rows.extend(ended.into_iter().map(|row| ((row.ended_at, row.xid), row)));
        state.progress = state.progress.max((index, at));
    }

    fn record_branches(&self, xid: Xid, details: Vec<u8>) {
        self.0.lock().details.insert(xid, details);
    }

    fn skip_to(&self, index: u64, at: LogTime, _: Vec<AuditRecord>) {
        let state = &mut *self.0.lock();
        if index > state.progress.0 {
            state.gaps.push((state.progress.1, at));
            state.progress = (index, at);
        }
    }

    fn find(&self, _: LogTime, wanted: HistoryFilter) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        let found = self.0.lock().entries().find(|(row, details)| wanted(row, details));
        async { Ok(found) }.boxed()
    }

    fn search_with_details(&self, query: HistoryQuery) -> BoxFuture<'_, Result<DetailedPage, String>> {
        let state = self.0.lock();
        let mut entries = state.entries().filter(|(row, _)| {
            Some(row.ended_at) >= query.since && query.before.is_none_or(|before| (row.ended_at, row.xid) < before)
        });
        // Short pages, so that a review needs several.
        let (transactions, details) = entries.by_ref().take(20).unzip();
        let page = HistoryPage { transactions, more: entries.next().is_some(), gaps: state.gaps.clone(), node: 0 };
        async { Ok((page, details)) }.boxed()
    }

    fn search(&self, query: HistoryQuery) -> BoxFuture<'_, Result<HistoryPage, String>> {
        self.search_with_details(query).map(|found| found.map(|(page, _)| page)).boxed()
    }

    fn audit(&self, _: u64, _: usize) -> BoxFuture<'_, Result<AuditPage, String>> {
        async { Err("it keeps no actions".to_owned()) }.boxed()
    }
}
