//! Finds open transactions.
//!
//! The leader has two lists in the order of xids, each with some of the filters: sagas with their keys and stages, and the
//! statuses of all transactions. This module merges them, and applies the remaining filters.

use verdict_admin::views::{states::stage_name, transaction::view};
use verdict_client::{
    CallError, ErrorKind, ListQuery, LogTime, ResourceName, TransactionStatus, Verdict, Xid, wire::ToWire as _,
};
use verdict_proto::v1::{ListSagasRequest, ListedSaga, listed_saga::Stage};

use super::rows::Row;

pub(super) const PAGE: u32 = 100;
/// The entries of a list that one page reads before it ends early. This bounds the work of the leader.
const SEARCHED: usize = 10_000;
const UNFINISHED: &str = "There are too many open transactions to search at once. The next page continues the search.";

#[derive(Default)]
pub(super) struct Wanted {
    /// Its limit is above 0.
    pub(super) list: ListQuery,
    /// In lower case: a part of a saga's key, or a whole xid.
    pub(super) text: String,
    pub(super) resource: Option<ResourceName>,
    pub(super) stage: Option<Stage>,
    pub(super) failing: bool,
    pub(super) since: Option<LogTime>,
    pub(super) until: Option<LogTime>,
}

#[derive(Default)]
pub(super) struct OpenPage {
    pub(super) rows: Vec<Row>,
    /// The next page begins after this xid.
    pub(super) next: Option<Xid>,
    /// Why rows may be missing.
    pub(super) warning: Option<String>,
    /// Whether a saga was left out because the turn of the resource in `waits_for` has not come.
    pub(super) has_later_undos: bool,
}

/// All matches in one list, up to `next`.
#[derive(Default)]
struct Found {
    rows: Vec<(Xid, Row)>,
    next: Option<Xid>,
    has_later_undos: bool,
}

impl Wanted {
    pub(super) fn waiting_for(resource: &ResourceName) -> Self {
        let list = ListQuery { limit: PAGE, waits_for: Some(resource.clone()), ..ListQuery::default() };
        Self { list, ..Self::default() }
    }

    /// Whether it has a filter that only the list of statuses applies.
    pub(super) fn needs_status(&self) -> bool {
        self.list.in_doubt || self.list.stuck || self.list.heuristic || self.list.waits_for.is_some()
    }

    fn matches_only_sagas(&self) -> bool {
        self.list.sagas
            || matches!(self.stage, Some(Stage::AwaitsSignal | Stage::AwaitsTimer))
            || (!self.text.is_empty() && Xid::parse(&self.text).is_err())
    }

    fn matches(&self, row: &Row) -> bool {
        (row.key.to_lowercase().contains(&self.text) || row.xid == self.text)
            && self.stage.is_none_or(|stage| stage_name(stage) == row.state)
            && (!self.failing || row.is_failing)
            && self.since.is_none_or(|since| since.as_millis() <= row.at_ms)
            && self.until.is_none_or(|until| row.at_ms < until.as_millis())
    }
}

pub(super) async fn find(cluster: &Verdict, wanted: &Wanted) -> Result<OpenPage, CallError> {
    let sagas = if wanted.needs_status() { None } else { Some(find_sagas(cluster, wanted).await?) };
    let others = match &sagas {
        Some(_) if wanted.matches_only_sagas() => Found::default(),
        sagas => find_statuses(cluster, wanted, sagas.as_ref()).await?,
    };
    let Found { mut rows, next, .. } = sagas.unwrap_or_default();
    let limit = wanted.list.limit as usize;
    let mut next = next.into_iter().chain(others.next).min();
    rows.extend(others.rows);
    rows.retain(|(xid, _)| next.is_none_or(|next| *xid <= next));
    rows.sort_by_key(|(xid, _)| *xid);
    if rows.len() > limit {
        rows.truncate(limit);
        next = rows.last().map(|(xid, _)| *xid);
    }
    let warning = (next.is_some() && rows.len() < limit).then(|| UNFINISHED.to_owned());
    Ok(OpenPage {
        rows: rows.into_iter().map(|(_, row)| row).collect(),
        next,
        warning,
        has_later_undos: others.has_later_undos,
    })
}

async fn find_sagas(cluster: &Verdict, wanted: &Wanted) -> Result<Found, CallError> {
    let mut rows = Vec::new();
    let mut after = wanted.list.after;
    let mut searched = 0;
    loop {
        let request = ListSagasRequest {
            text: wanted.text.clone(),
            resource: wanted.resource.clone().map(String::from).unwrap_or_default(),
            stage: wanted.stage.unwrap_or(Stage::Unspecified).into(),
            failing: wanted.failing,
            after_xid: after.map(Xid::to_wire).unwrap_or_default(),
        };
        let page = cluster.list_sagas(request).await?;
        searched += page.sagas.len();
        for saga in &page.sagas {
            let Ok(xid) = Xid::from_slice(&saga.xid) else { continue };
            after = Some(xid);
            let row = Row::of_saga(xid, saga);
            rows.extend(wanted.matches(&row).then_some((xid, row)));
        }
        if !page.more || rows.len() >= wanted.list.limit as usize || searched >= SEARCHED {
            return Ok(Found { rows, next: after.filter(|_| page.more), has_later_undos: false });
        }
    }
}

/// With `sagas`, it skips all sagas, and reads no further than their page goes.
async fn find_statuses(cluster: &Verdict, wanted: &Wanted, sagas: Option<&Found>) -> Result<Found, CallError> {
    let mut query = wanted.list.clone();
    let mut rows = Vec::new();
    let mut searched = 0;
    let mut listed = Vec::new();
    let mut has_later_undos = false;
    let only = Xid::parse(&wanted.text).ok();
    query.after = query.after.max(only.and_then(previous_xid));
    let is_candidate = |status: &TransactionStatus| {
        !(status.is_saga && sagas.is_some())
            && wanted.resource.as_ref().is_none_or(|name| status.branches.iter().any(|it| it.resource == *name))
    };
    let mut lists_sagas = wanted.needs_status();
    loop {
        let page = cluster.list(query.clone()).await?;
        searched += page.transactions.len();
        (query.after, query.limit) = (page.transactions.last().map(|last| last.xid), 1_000);
        for status in page.transactions {
            if !is_candidate(&status) {
                continue;
            }
            if wanted.list.waits_for.as_ref().is_some_and(|resource| waits_elsewhere(&status, resource)) {
                has_later_undos = true;
                continue;
            }
            let xid = status.xid;
            let transaction = view(status);
            if transaction.saga && lists_sagas && find_listed(&listed, xid).is_none() {
                let after_xid = previous_xid(xid).map(Xid::to_wire).unwrap_or_default();
                let reply = cluster.list_sagas(ListSagasRequest { after_xid, ..ListSagasRequest::default() }).await;
                lists_sagas = reply.is_ok();
                listed = reply.unwrap_or_default().sagas;
            }
            let row = match find_listed(&listed, xid) {
                Some(saga) => Row { log_index: transaction.log_index, ..Row::of_saga(xid, saga) },
                None => Row::of_open(&transaction),
            };
            rows.extend(wanted.matches(&row).then_some((xid, row)));
        }
        let next = query.after.filter(|_| page.more && only.is_none());
        let is_past_sagas = sagas.is_some_and(|sagas| sagas.next.is_some() && sagas.next <= next);
        if next.is_none() || is_past_sagas || rows.len() >= wanted.list.limit as usize || searched >= SEARCHED {
            return Ok(Found { rows, next, has_later_undos });
        }
    }
}

/// The cluster also lists a decided saga that will call the resource only after others.
fn waits_elsewhere(status: &TransactionStatus, resource: &ResourceName) -> bool {
    let mut steps = status.branches.iter().filter(|step| step.resource == *resource);
    status.is_saga && !steps.any(|step| step.called || step.error_kind == ErrorKind::Parked)
}

fn find_listed(sagas: &[ListedSaga], xid: Xid) -> Option<&ListedSaga> {
    sagas.iter().find(|saga| saga.xid[..] == xid.as_bytes()[..])
}

/// The cursor with which a list begins at this xid. None in the rare case that it is not a valid xid.
fn previous_xid(xid: Xid) -> Option<Xid> {
    Xid::from_slice(&(u128::from_be_bytes(*xid.as_bytes()) - 1).to_be_bytes()).ok()
}
