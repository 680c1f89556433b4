//! The transactions of which a database or a service has lost a part in a failover or restore.

use std::fmt;

use serde::Serialize;
use verdict_client::{CallError, Verdict, Xid};
use verdict_proto::v1::{
    DatabaseLosses, ListLossesRequest, ListLossesResponse, LostBranch, LostTransaction, lost_branch::State,
    lost_transaction::Stage,
};
use verdict_support::format::{format_count, format_time};

#[derive(Debug, Default, Serialize)]
pub struct LossesView {
    pub databases: Vec<DatabaseView>,
    /// The oldest first.
    pub transactions: Vec<TransactionView>,
    /// The resources that may have lost more: they do not reply, or are being reviewed.
    pub unchecked: Vec<String>,
    /// The databases whose present server is not confirmed.
    pub unconfirmed: Vec<String>,
}

impl LossesView {
    /// Whether one of the transactions has a branch at this resource.
    #[must_use]
    pub fn involves(&self, resource: &str) -> bool {
        let mut branches = self.transactions.iter().flat_map(|it| [&it.lost, &it.unclear, &it.kept]).flatten();
        branches.any(|branch| branch.resource == resource)
    }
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

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct TransactionView {
    pub xid: String,
    pub key: Option<String>,
    pub decided_ms: u64,
    pub stage: StageView,
    /// Whether it is repaired, or an admin has confirmed its resources since it was found.
    pub confirmed: bool,
    #[serde(skip)]
    pub revision: u64,
    pub lost: Vec<BranchView>,
    pub unclear: Vec<BranchView>,
    pub kept: Vec<BranchView>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StageView {
    Committed,
    /// A saga whose undos are lost.
    Aborted,
    Waiting,
    AtPivot,
}

impl StageView {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Committed => "committed",
            Self::Aborted => "aborted",
            Self::Waiting => "waiting",
            Self::AtPivot => "at its pivot",
        }
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct BranchView {
    pub resource: String,
    /// 0 if the history has no number.
    pub branch: u32,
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

/// All pages of the list. An empty `resource` means all.
///
/// # Errors
/// If the cluster does not answer, or has no such database or service.
pub async fn list_losses(cluster: &Verdict, resource: &str, with_confirmed: bool) -> Result<LossesView, CallError> {
    let mut request =
        ListLossesRequest { resource: resource.to_owned(), with_confirmed, limit: 1_000, ..Default::default() };
    let mut found = cluster.list_losses(ListLossesRequest { look_again: true, ..request.clone() }).await?;
    while let Some(last) = found.transactions.last().filter(|_| found.more) {
        request.after_xid = last.xid.clone();
        let page = cluster.list_losses(request.clone()).await?;
        found.transactions.extend(page.transactions);
        (found.databases, found.more) = (page.databases, page.more);
    }
    Ok(view(found))
}

/// A list with at most this one transaction, repaired or not.
///
/// # Errors
/// If the cluster does not answer.
pub async fn find_loss(cluster: &Verdict, xid: Xid) -> Result<LossesView, CallError> {
    let after_xid = (u128::from_be_bytes(*xid.as_bytes()) - 1).to_be_bytes().to_vec().into();
    let request = ListLossesRequest { after_xid, limit: 1, with_confirmed: true, ..Default::default() };
    let mut losses = view(cluster.list_losses(request).await?);
    losses.transactions.retain(|next| next.xid == xid.to_string());
    Ok(losses)
}

/// Says which resources have lost a part of this transaction. None if none has, or if the caller may not ask.
///
/// # Errors
/// If the cluster does not answer.
pub async fn describe_loss(cluster: &Verdict, xid: Xid) -> Result<Option<String>, CallError> {
    let found = match find_loss(cluster, xid).await {
        Err(CallError::Refused { .. }) => None,
        found => found?.transactions.pop(),
    };
    Ok(found.map(|TransactionView { lost, unclear, confirmed, stage, .. }| {
        let (what, sequel) = match stage {
            StageView::Committed => ("commit", ""),
            StageView::Aborted => ("undo", ""),
            StageView::Waiting => ("step", "; it waits for `verdict resource repair` or `verdict tx cancel`"),
            StageView::AtPivot => ("step", "; it waits for `verdict tx cancel`"),
        };
        let parts = [(lost, "is lost"), (unclear, "may be lost")].into_iter().filter(|(it, _)| !it.is_empty());
        let parts: Vec<_> = parts.map(|(it, how)| format!("its {what} in {} {how}", resources(&it))).collect();
        let sequel = if confirmed { "; an admin has repaired or confirmed that" } else { sequel };
        format!("after a failover or restore, {}{sequel}", parts.join(", and "))
    }))
}

/// The resources of these branches.
#[must_use]
pub fn resources(branches: &[BranchView]) -> String {
    branches.iter().map(|branch| branch.resource.as_str()).collect::<Vec<_>>().join(", ")
}

#[must_use]
pub fn view(response: ListLossesResponse) -> LossesView {
    let ListLossesResponse { databases, transactions, unchecked, unconfirmed, .. } = response;
    LossesView {
        databases: databases.into_iter().map(database).collect(),
        transactions: transactions.into_iter().map(transaction).collect(),
        unchecked,
        unconfirmed,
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

fn transaction(lost: LostTransaction) -> TransactionView {
    let stage = match lost.stage() {
        Stage::Committed => StageView::Committed,
        Stage::Aborted => StageView::Aborted,
        Stage::Waiting => StageView::Waiting,
        Stage::AtPivot => StageView::AtPivot,
    };
    let LostTransaction { xid, key, decided_ms, branches, confirmed, revision, .. } = lost;
    let view = |branch: &LostBranch| BranchView { resource: branch.resource.clone(), branch: branch.number };
    let with = |state: State| branches.iter().filter(|branch| branch.state() == state).map(view).collect();
    TransactionView {
        xid: Xid::from_slice(&xid).map(|xid| xid.to_string()).unwrap_or_default(),
        key: Some(key).filter(|key| !key.is_empty()),
        decided_ms,
        stage,
        confirmed,
        revision,
        lost: with(State::Lost),
        unclear: with(State::Unclear),
        kept: with(State::Kept),
    }
}
