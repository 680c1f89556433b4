//! One review of a service's work: that of open transactions, and then that in the history, the latest first.
//!
//! A table that has gone back lacks the work of one period. So work that is kept, and older than work that is missing, shows
//! that all earlier work is kept too.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::task::yield_now;
use verdict_client::HistoryQuery;
use verdict_participant::{records::Page, rules::Record};
use verdict_protocol::{
    KnownService, LogTime, Losses, LostCommit, LostWork, RecordedWork, State, Survival, UnclearPeriod, WorkKind, Xid,
    losses,
};

use super::{
    RECORDED_WITHIN,
    work::{Transaction, has_work_since},
};
use crate::{
    History,
    group::Group,
    millis,
    participants::findings::{MAX_LISTED, PAGE, undone_repairs},
    restore::Table,
};

const SAMPLE: u32 = 4;
/// Work may have been done this much earlier than its time says: a reservation waits for the other votes.
const TIME_SLACK_MS: u64 = 15_000;

/// How much is looked up, unless something is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    /// The work that the ledger has as the latest.
    Latest,
    /// Also a few later transactions.
    Sample,
    /// Also all later transactions.
    Recent,
    /// Also all open transactions.
    AllOpen,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The latest work that is kept.
    pub(super) latest: Option<RecordedWork>,
    pub(super) lost: Vec<LostWork>,
    pub(super) periods: Vec<UnclearPeriod>,
    /// Whether the history was not available, so that the next review has to read it again.
    pub(super) lacks_history: bool,
}

/// What a table shows of a piece of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trace {
    Kept,
    Missing,
    /// It has the record from before the confirm or the undo.
    Reverted(Record),
    /// It has cancelled what was committed.
    Cancelled,
    /// It has deleted the records of that time.
    Purged,
}

impl Trace {
    pub(super) fn of(work: RecordedWork, page: &Page) -> Self {
        let RecordedWork { branch, kind, .. } = work;
        let of_xid = page.records[page.records.partition_point(|(it, _)| it.xid < branch.xid)..].iter();
        let mut of_xid = of_xid.take_while(|(it, _)| it.xid == branch.xid);
        let Some((_, record)) = of_xid.find(|(it, _)| branch.number == 0 || it.number == branch.number) else {
            return if branch.xid.created_at() < page.horizon { Self::Purged } else { Self::Missing };
        };
        match (kind, *record) {
            (WorkKind::Committed, Some(record @ Record::Prepared))
            | (WorkKind::Undone, Some(record @ (Record::Prepared | Record::Done))) => Self::Reverted(record),
            (WorkKind::Committed, Some(Record::Refused | Record::RolledBack | Record::Undone)) => Self::Cancelled,
            (WorkKind::Begun | WorkKind::Committed | WorkKind::Undone, _) => Self::Kept,
        }
    }
}

pub(super) struct Review<'a> {
    group: &'a Group,
    history: &'a dyn History,
    table: Table,
    known: KnownService,
    listed: Arc<Losses>,
    /// The time of the earliest work that is proven to be missing.
    missing_since: Option<LogTime>,
    kept_times: BTreeSet<LogTime>,
    /// The table has deleted the records of older transactions.
    horizon: LogTime,
    latest: Option<RecordedWork>,
    lost: BTreeMap<Xid, LostWork>,
    periods: Vec<UnclearPeriod>,
    lacks_history: bool,
}

impl<'a> Review<'a> {
    pub(super) fn new(group: &'a Group, history: &'a dyn History, table: Table, known: KnownService) -> Self {
        Self {
            listed: group.read(|ledger, _| losses(ledger).get(&table.resource).cloned()).unwrap_or_default(),
            group,
            history,
            table,
            known,
            missing_since: None,
            kept_times: BTreeSet::new(),
            horizon: LogTime::default(),
            latest: None,
            lost: BTreeMap::new(),
            periods: Vec::new(),
            lacks_history: false,
        }
    }

    pub(super) async fn run(mut self, depth: Depth) -> Result<Findings, String> {
        if let Some(work) = self.known.latest {
            let page = self.read_table([work.branch.xid].into()).await?;
            self.weigh(work, Trace::of(work, &page));
        }
        if self.missing_since.is_none() && depth != Depth::Latest {
            self.read_open(depth).await?;
            self.read_history(depth).await?;
        }
        if self.missing_since.is_none() {
            return Ok(Findings { latest: self.latest, lacks_history: self.lacks_history, ..Findings::default() });
        }
        // In this order, a transaction that ends meanwhile is not missed.
        self.periods.clear();
        self.read_open(Depth::AllOpen).await?;
        self.read_history(Depth::AllOpen).await?;
        let all = self.group.read(|ledger, _| losses(ledger).clone());
        for (xid, listed) in undone_repairs(&all, &self.table.resource, self.last_kept()) {
            self.lost.entry(xid).or_insert(LostWork { xid, commit: listed.commit, is_aborted: listed.is_aborted });
        }
        let lost = self.lost.into_values().collect();
        Ok(Findings { latest: self.latest, lost, periods: self.periods, lacks_history: false })
    }

    async fn read_table(&mut self, xids: BTreeSet<Xid>) -> Result<Page, String> {
        let page = self.table.read_transactions(&xids).await.map_err(|error| error.to_string())?;
        self.horizon = self.horizon.max(page.horizon);
        Ok(page)
    }

    fn unchecked_since(&self) -> LogTime {
        self.known.checked_until.minus(millis(RECORDED_WITHIN))
    }

    /// The time of the last work that is kept before the missing one.
    fn last_kept(&self) -> Option<LogTime> {
        self.kept_times.range(..self.missing_since?).next_back().copied()
    }

    /// Transactions that have ended earlier need no review.
    fn read_until(&self) -> LogTime {
        if self.missing_since.is_none() {
            return self.unchecked_since();
        }
        self.last_kept().unwrap_or_default().minus(TIME_SLACK_MS).min(self.unchecked_since())
    }

    async fn read_open(&mut self, depth: Depth) -> Result<(), String> {
        let resource = self.table.resource.clone();
        let since = if depth == Depth::AllOpen { LogTime::default() } else { self.unchecked_since() };
        let mut after = None;
        let mut sample = Vec::new();
        loop {
            let mut transactions: Vec<Transaction> = Vec::new();
            after = self.group.read(|ledger, _| {
                let page: Vec<_> = ledger.open_after(after).take(PAGE as usize).collect();
                let own = page.iter().filter(|(_, open)| has_work_since(open, &resource, since));
                transactions.extend(own.filter_map(|(xid, open)| Transaction::of_open(ledger, *xid, open)));
                page.last().map(|(xid, _)| *xid)
            });
            if after.is_none() {
                return self.examine(sample).await;
            }
            let latest_at = |transaction: &Transaction| transaction.work_at(&resource).map(|work| work.at).max();
            if depth == Depth::Sample {
                sample = Vec::from_iter(sample.into_iter().chain(transactions).max_by_key(latest_at));
            } else {
                self.examine(transactions).await?;
            }
            yield_now().await;
        }
    }

    async fn read_history(&mut self, depth: Depth) -> Result<(), String> {
        let limit = if depth == Depth::Sample { SAMPLE } else { PAGE };
        let mut query = HistoryQuery { limit, resource: Some(self.table.resource.clone()), ..HistoryQuery::default() };
        let mut gaps = BTreeSet::new();
        let settings = self.group.read(|ledger, _| Arc::clone(ledger.settings()));
        loop {
            let since = self.read_until();
            query.since = Some(since);
            let (page, details) = match self.history.search_with_details(query.clone()).await {
                Ok(found) => found,
                // The open sagas must wait all the same.
                Err(why) => {
                    self.lacks_history = true;
                    self.add_period(self.group.now(), &format!("the leader's history is not available: {why}"));
                    return Ok(());
                }
            };
            gaps.extend(page.gaps);
            query.before = page.transactions.last().map(|last| (last.ended_at, last.xid)).or(query.before);
            let rows = page.transactions.into_iter().zip(details);
            self.examine(rows.filter_map(|(ended, it)| Transaction::of_ended(ended, &it, &settings)).collect()).await?;
            let oldest = query.before.map_or(self.group.now(), |(at, _)| at);
            if depth == Depth::Sample {
                return Ok(());
            } else if self.listed.commits.len() + self.lost.len() >= MAX_LISTED && self.missing_since.is_some() {
                self.add_period(oldest, "there are too many to list");
                break;
            } else if oldest < self.horizon && self.last_kept().is_none() && self.missing_since.is_some() {
                self.add_period(self.horizon, "the service has deleted its records of that time");
                break;
            } else if !page.more && self.read_until() >= since {
                break;
            }
        }
        let complete_until = self.last_kept();
        for (first, last) in gaps.into_iter().filter(|(_, last)| Some(*last) >= complete_until) {
            let first = Some(first).max(complete_until).filter(|first| *first > LogTime::default());
            self.periods.push(UnclearPeriod { first, last, why: "the leader's history does not have them".to_owned() });
        }
        Ok(())
    }

    fn add_period(&mut self, last: LogTime, why: &str) {
        self.periods.push(UnclearPeriod { first: self.last_kept(), last, why: why.to_owned() });
    }

    async fn examine(&mut self, mut transactions: Vec<Transaction>) -> Result<(), String> {
        let resource = self.table.resource.clone();
        transactions.retain(|it| !self.listed.commits.contains_key(&it.xid) && it.work_at(&resource).next().is_some());
        if transactions.is_empty() {
            return Ok(());
        }
        let page = self.read_table(transactions.iter().map(|it| it.xid).collect()).await?;
        for Transaction { xid, key, decided_at, is_aborted, parts } in transactions {
            let mut branches = Vec::new();
            for part in parts {
                let is_own = part.resource == resource;
                let survival = if is_own { self.weigh(part.work, Trace::of(part.work, &page)) } else { Survival::Kept };
                branches.push((part.work.branch.number, part.resource, survival));
            }
            let commit = LostCommit { key, decided_at, branches };
            if commit.survival() != Survival::Kept {
                self.lost.insert(xid, LostWork { xid, commit, is_aborted });
            }
        }
        Ok(())
    }

    /// Concludes what it can about other work. Returns how this work is listed, if the table has gone back.
    fn weigh(&mut self, work: RecordedWork, trace: Trace) -> Survival {
        match trace {
            Trace::Kept => {
                self.kept_times.insert(work.at);
                self.latest = self.latest.filter(|latest| latest.at >= work.at).or(Some(work));
            }
            Trace::Missing | Trace::Reverted(_) => {
                self.missing_since = Some(self.missing_since.map_or(work.at, |since| since.min(work.at)));
            }
            Trace::Cancelled | Trace::Purged => {}
        }
        let is_undo = work.kind == WorkKind::Undone;
        match trace {
            Trace::Kept => Survival::Kept,
            // The step is gone together with its undo.
            Trace::Missing if is_undo => Survival::Kept,
            // The service asks for the outcome of a reservation by itself. Once that has expired, it is told to cancel.
            Trace::Reverted(Record::Prepared) if is_undo || !self.has_expired(work.branch.xid) => Survival::Kept,
            Trace::Missing | Trace::Reverted(_) | Trace::Cancelled => Survival::Lost,
            // The period of the deleted records covers it.
            Trace::Purged if work.at < self.horizon => Survival::Kept,
            Trace::Purged if self.last_kept().is_some_and(|kept| work.at.plus(TIME_SLACK_MS) < kept) => Survival::Kept,
            Trace::Purged => Survival::Unclear,
        }
    }

    fn has_expired(&self, xid: Xid) -> bool {
        self.group.read(|ledger, _| ledger.status(xid).state == State::Expired)
    }
}
