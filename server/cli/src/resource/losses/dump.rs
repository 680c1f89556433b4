//! Finds the commits that a loaded dump has replaced, from the history and two times.
//!
//! PostgreSQL sees only ordinary statements when a dump is loaded, so the cluster cannot notice it.

use verdict_admin::{
    connect::ClientError,
    views::losses::{BranchView, DatabaseView, LossesView, PeriodView, TransactionView},
};
use verdict_client::{EndedTransaction, HistoryQuery, LogTime, Outcome, ResourceName, Verdict};

/// A dump states its time in seconds, by another clock, and takes its snapshot a moment later.
const MARGIN_MS: u64 = 2_000;

pub(super) struct LoadedDump {
    pub(super) resource: ResourceName,
    pub(super) dumped_at: LogTime,
    pub(super) restored_at: LogTime,
}

impl LoadedDump {
    pub(super) async fn list_losses(&self, cluster: &Verdict) -> Result<LossesView, ClientError> {
        if self.restored_at < self.dumped_at {
            return Err(ClientError::Settings("--restored-at is earlier than --dumped-at".to_owned()));
        }
        let since = self.dumped_at.minus(MARGIN_MS);
        let mut query = HistoryQuery {
            limit: 1_000,
            resource: Some(self.resource.clone()),
            outcome: Some(Outcome::Committed),
            since: Some(since),
            ..HistoryQuery::default()
        };
        let (mut transactions, mut gaps) = (Vec::new(), Vec::new());
        loop {
            let page = cluster.history(query.clone()).await?;
            query.before = page.transactions.last().map(|last| (last.ended_at, last.xid));
            let replaced = page.transactions.iter().filter(|ended| ended.decided_at < self.restored_at);
            transactions.extend(replaced.map(|ended| self.describe(ended)));
            gaps.extend(page.gaps.into_iter().filter(|&(first, last)| last >= since && first < self.restored_at));
            if !page.more {
                break;
            }
        }
        transactions.reverse();
        gaps.sort_unstable();
        gaps.dedup();

        let period = |(first, last): (LogTime, LogTime)| PeriodView {
            first_ms: Some(first.max(since).as_millis()),
            last_ms: last.min(self.restored_at).as_millis(),
            why: "the history lacks them".to_owned(),
        };
        let lost = transactions.iter().filter(|it| !it.lost.is_empty()).count() as u64;
        let database = DatabaseView {
            resource: self.resource.to_string(),
            lost,
            unclear: transactions.len() as u64 - lost,
            unclear_periods: gaps.into_iter().map(period).collect(),
        };
        let has_losses = !transactions.is_empty() || !database.unclear_periods.is_empty();
        Ok(LossesView { databases: Vec::from_iter(has_losses.then_some(database)), transactions })
    }

    fn describe(&self, ended: &EndedTransaction) -> TransactionView {
        let branch = |resource: &ResourceName| BranchView { resource: resource.to_string(), branch: None };
        let replaced = vec![branch(&self.resource)];
        let is_lost = ended.decided_at.since(self.dumped_at) > MARGIN_MS;
        let (lost, unclear) = if is_lost { (replaced, Vec::new()) } else { (Vec::new(), replaced) };
        TransactionView {
            xid: ended.xid.to_string(),
            key: ended.key.as_ref().map(ToString::to_string),
            decided_ms: ended.decided_at.as_millis(),
            confirmed: false,
            lost,
            unclear,
            kept: ended.resources.iter().filter(|it| **it != self.resource).map(branch).collect(),
        }
    }
}
