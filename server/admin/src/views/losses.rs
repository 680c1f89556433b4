//! The commits that databases have lost in a failover or restore.

use std::fmt;

use serde::Serialize;
use verdict_client::{CallError, Verdict, Xid};
use verdict_proto::v1::{
    DatabaseLosses, ListLossesRequest, ListLossesResponse, LostBranch, LostTransaction, lost_branch::State,
};
use verdict_support::format::{format_count, format_time};

#[derive(Debug, Default, Serialize)]
pub struct LossesView {
    pub databases: Vec<DatabaseView>,
    /// The oldest first.
    pub transactions: Vec<TransactionView>,
}

#[derive(Debug, Serialize)]
pub struct DatabaseView {
    pub resource: String,
    pub lost: u64,
    pub unclear: u64,
    pub unclear_periods: Vec<PeriodView>,
}

#[derive(Debug, Serialize)]
pub struct PeriodView {
    pub first_ms: Option<u64>,
    pub last_ms: u64,
    pub why: String,
}

#[derive(Debug, Serialize)]
pub struct TransactionView {
    pub xid: String,
    pub key: Option<String>,
    pub decided_ms: u64,
    /// Whether an admin has confirmed the identity of its databases since it was found.
    pub confirmed: bool,
    pub lost: Vec<BranchView>,
    pub unclear: Vec<BranchView>,
    pub kept: Vec<BranchView>,
}

#[derive(Debug, Serialize)]
pub struct BranchView {
    pub resource: String,
    /// None in a list from the history, which stores no branch numbers.
    pub branch: Option<u32>,
}

/// Such as `bank has lost 9 commits, and may have lost 2 more`.
impl fmt::Display for DatabaseView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, lost, unclear, unclear_periods } = self;
        let commits = |count: u64| format_count(count, "commit", "commits");
        match (*lost, *unclear) {
            (0, 0) => return write!(f, "{resource} may have lost commits that cannot be listed"),
            (0, unclear) => write!(f, "{resource} may have lost {}", commits(unclear))?,
            (lost, 0) => write!(f, "{resource} has lost {}", commits(lost))?,
            (lost, unclear) => write!(f, "{resource} has lost {}, and may have lost {unclear} more", commits(lost))?,
        }
        f.write_str(if unclear_periods.is_empty() { "" } else { "; the list may be incomplete" })
    }
}

impl fmt::Display for PeriodView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.first_ms.map(|ms| format!("from {} ", format_time(ms))).unwrap_or_default();
        write!(f, "the commits {from}up to {} are unclear: {}", format_time(self.last_ms), self.why)
    }
}

/// Says which databases have lost a part of this transaction. None if none has, or if the caller may not ask.
///
/// # Errors
/// If the cluster does not answer.
pub async fn describe_loss(cluster: &Verdict, xid: Xid) -> Result<Option<String>, CallError> {
    let after_xid = (u128::from_be_bytes(*xid.as_bytes()) - 1).to_be_bytes().to_vec().into();
    let request = ListLossesRequest { after_xid, limit: 1, with_confirmed: true, ..Default::default() };
    let next = match cluster.list_losses(request).await {
        Err(CallError::Refused { .. }) => None,
        found => view(found?).transactions.pop(),
    };
    Ok(next.filter(|next| next.xid == xid.to_string()).map(|TransactionView { lost, unclear, confirmed, .. }| {
        let parts = [(lost, "is lost"), (unclear, "may be lost")].into_iter().filter(|(it, _)| !it.is_empty());
        let parts: Vec<_> = parts.map(|(it, how)| format!("its commit in {} {how}", resources(&it))).collect();
        let confirmation = if confirmed { "; an admin has confirmed that" } else { "" };
        format!("after a failover or restore, {}{confirmation}", parts.join(", and "))
    }))
}

/// The resources of these branches.
#[must_use]
pub fn resources(branches: &[BranchView]) -> String {
    branches.iter().map(|branch| branch.resource.as_str()).collect::<Vec<_>>().join(", ")
}

#[must_use]
pub fn view(ListLossesResponse { databases, transactions, .. }: ListLossesResponse) -> LossesView {
    LossesView {
        databases: databases.into_iter().map(database).collect(),
        transactions: transactions.into_iter().map(transaction).collect(),
    }
}

fn database(DatabaseLosses { resource, lost, unclear, periods }: DatabaseLosses) -> DatabaseView {
    let periods = periods.into_iter().map(|period| PeriodView {
        first_ms: (period.first_ms != 0).then_some(period.first_ms),
        last_ms: period.last_ms,
        why: period.why,
    });
    DatabaseView { resource, lost, unclear, unclear_periods: periods.collect() }
}

fn transaction(LostTransaction { xid, key, decided_ms, branches, confirmed }: LostTransaction) -> TransactionView {
    let view = |branch: &LostBranch| BranchView { resource: branch.resource.clone(), branch: Some(branch.number) };
    let with = |state: State| branches.iter().filter(|branch| branch.state() == state).map(view).collect();
    TransactionView {
        xid: Xid::from_slice(&xid).map(|xid| xid.to_string()).unwrap_or_default(),
        key: Some(key).filter(|key| !key.is_empty()),
        decided_ms,
        confirmed,
        lost: with(State::Lost),
        unclear: with(State::Unclear),
        kept: with(State::Kept),
    }
}
