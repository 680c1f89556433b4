//! Finds the commits that a restore has undone, from the history and two times.
//!
//! PostgreSQL sees only ordinary statements when a dump is loaded. So the cluster cannot notice that in the same server, and
//! cannot tell the age of the dump in another one.

use std::collections::BTreeSet;

use verdict_admin::{
    connect::ClientError,
    views::losses::{BranchView, DatabaseView, LossesView, PeriodView, TransactionView},
};
use verdict_client::{HistoryQuery, LogTime, Outcome, ResourceName, Verdict};

/// A dump states its time in seconds, by another clock, and takes its snapshot a moment later.
pub(super) const MARGIN_OF_DUMP_MS: u64 = 2_000;

pub(super) struct LoadedDump {
    pub(super) resources: Vec<ResourceName>,
    pub(super) dumped_at: LogTime,
    /// Commits this close to `dumped_at` are unclear.
    pub(super) margin_ms: u64,
    pub(super) restored_at: LogTime,
}

impl LoadedDump {
    /// `recorded` has the commits that wait for an operator, and so are not in the history yet.
    pub(super) async fn list_losses(&self, cluster: &Verdict, recorded: LossesView) -> Result<LossesView, ClientError> {
        if self.restored_at < self.dumped_at {
            return Err(ClientError::Settings("--restored-at is earlier than the dump".to_owned()));
        }
        let (mut transactions, gaps) = self.read_history(cluster).await?;
        let ended: BTreeSet<String> = transactions.iter().map(|it| it.xid.clone()).collect();
        for open in recorded.transactions.into_iter().filter(|it| !ended.contains(&it.xid)) {
            let resources = [open.lost, open.unclear, open.kept].into_iter().flatten().map(|it| it.resource);
            transactions.extend(self.describe(open.xid, open.key, open.decided_ms, resources.collect()));
        }
        transactions.sort_by_key(|it| it.decided_ms);

        let period = |&(first, last): &(LogTime, LogTime)| PeriodView {
            first_ms: Some(first.max(self.since()).as_millis()),
            last_ms: last.min(self.restored_at).as_millis(),
            why: "the history lacks them".to_owned(),
        };
        let databases = self.resources.iter().map(|name| {
            let has = |branches: &[BranchView]| branches.iter().any(|it| it.resource == name.as_str());
            DatabaseView {
                resource: name.to_string(),
                lost: transactions.iter().filter(|it| has(&it.lost)).count() as u64,
                unclear: transactions.iter().filter(|it| has(&it.unclear)).count() as u64,
                unclear_periods: gaps.iter().map(period).collect(),
            }
        });
        let databases = databases.filter(|it| it.lost + it.unclear > 0 || !gaps.is_empty()).collect();
        Ok(LossesView { databases, transactions })
    }

    fn since(&self) -> LogTime {
        self.dumped_at.minus(self.margin_ms)
    }

    /// Returns the undone commits, and the periods that the history lacks.
    async fn read_history(
        &self,
        cluster: &Verdict,
    ) -> Result<(Vec<TransactionView>, BTreeSet<(LogTime, LogTime)>), ClientError> {
        let since = self.since();
        let mut query = HistoryQuery {
            limit: 1_000,
            outcome: Some(Outcome::Committed),
            since: Some(since),
            ..HistoryQuery::default()
        };
        let (mut transactions, mut gaps) = (Vec::new(), BTreeSet::new());
        loop {
            let page = cluster.history(query.clone()).await?;
            query.before = page.transactions.last().map(|last| (last.ended_at, last.xid));
            transactions.extend(page.transactions.iter().filter_map(|ended| {
                let key = ended.key.as_ref().map(ToString::to_string);
                let resources = ended.resources.iter().map(ToString::to_string).collect();
                self.describe(ended.xid.to_string(), key, ended.decided_at.as_millis(), resources)
            }));
            gaps.extend(page.gaps.into_iter().filter(|&(first, last)| last >= since && first < self.restored_at));
            if !page.more {
                return Ok((transactions, gaps));
            }
        }
    }

    /// None if the restore has not touched this commit.
    fn describe(
        &self,
        xid: String,
        key: Option<String>,
        decided_ms: u64,
        resources: BTreeSet<String>,
    ) -> Option<TransactionView> {
        let branches = resources.into_iter().map(|resource| BranchView { resource, branch: None });
        let (undone, kept): (Vec<_>, Vec<_>) =
            branches.partition(|it| self.resources.iter().any(|name| name.as_str() == it.resource));
        if undone.is_empty() || decided_ms <= self.since().as_millis() || decided_ms >= self.restored_at.as_millis() {
            return None;
        }
        let is_lost = decided_ms > self.dumped_at.as_millis() + self.margin_ms;
        let (lost, unclear) = if is_lost { (undone, Vec::new()) } else { (Vec::new(), undone) };
        Some(TransactionView { xid, key, decided_ms, confirmed: false, lost, unclear, kept })
    }
}
