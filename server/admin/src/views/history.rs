//! Pages of ended transactions.

use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{EndedTransaction, HistoryPage, HistoryQuery, LogTime, Verdict, Xid};

use super::transaction::{ReasonView, reason_view};

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "History")]
pub struct PageView {
    pub transactions: Vec<EndedView>,
    pub more: bool,
    pub gaps: Vec<GapView>,
    pub node: u64,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "EndedTransaction")]
pub struct EndedView {
    pub xid: String,
    pub outcome: &'static str,
    pub reason: Option<ReasonView>,
    pub began_ms: Option<u64>,
    pub decided_ms: u64,
    pub ended_ms: u64,
    pub resources: Vec<String>,
    pub session: Option<String>,
    pub key: Option<String>,
    pub saga: bool,
}

/// Transactions that ended in this span may be missing.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Gap")]
pub struct GapView {
    pub first_ms: u64,
    pub last_ms: u64,
}

pub fn parse_cursor(text: &str) -> Result<(LogTime, Xid), String> {
    let invalid = || "write ENDED_MS/XID, as printed after the previous page".to_owned();
    let (at, xid) = text.split_once('/').ok_or_else(invalid)?;
    Ok((LogTime::from_millis(at.parse().map_err(|_| invalid())?), Xid::parse(xid).map_err(|error| error.to_string())?))
}

/// The latest ended transaction with this key. An abort frees the key, so only the history has it then. None also if the
/// caller may not search the history.
pub async fn find_by_key(cluster: &Verdict, key: &str) -> Option<Xid> {
    let query = HistoryQuery { text: Some(key.to_owned()), limit: 1_000, ..HistoryQuery::default() };
    // The search also finds longer keys, and reasons.
    let has_key = |ended: &EndedTransaction| ended.key.clone().is_some_and(|its| String::from(its) == key);
    cluster.history(query).await.ok()?.transactions.into_iter().find(has_key).map(|ended| ended.xid)
}

pub fn view(page: HistoryPage) -> PageView {
    let ended = |transaction: EndedTransaction| EndedView {
        xid: transaction.xid.to_string(),
        outcome: transaction.outcome.name(),
        reason: transaction.reason.map(reason_view),
        began_ms: transaction.began_at.map(LogTime::as_millis),
        decided_ms: transaction.decided_at.as_millis(),
        ended_ms: transaction.ended_at.as_millis(),
        resources: transaction.resources.iter().cloned().map(String::from).collect(),
        session: transaction.session.map(String::from),
        key: transaction.key.map(String::from),
        saga: transaction.is_saga,
    };
    let gap = |(first, last): (LogTime, LogTime)| GapView { first_ms: first.as_millis(), last_ms: last.as_millis() };
    PageView {
        transactions: page.transactions.into_iter().map(ended).collect(),
        more: page.more,
        gaps: page.gaps.into_iter().map(gap).collect(),
        node: page.node,
    }
}
