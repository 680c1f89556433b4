//! Approves, cancels or retries the sagas that are selected in the list.

use std::collections::BTreeMap;

use axum::extract::RawQuery;
use futures_util::{StreamExt as _, stream};
use maud::{Html, html};
use serde::Deserialize;
use verdict_admin::interventions::{self, Effect, Obstacle};
use verdict_client::{Verdict, Xid};
use verdict_support::format::format_count;

use super::{
    layout::{TRANSACTIONS, link, show as show_page},
    page::{Form, HtmlResult, Page},
    resolve::check_role,
    saga::check_reason,
};
use crate::common::{problem::Problem, requests::parse_xid};

const CALLS_AT_ONCE: usize = 16;
/// Those of one page.
const ROWS: usize = 100;

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Action {
    Approve,
    Cancel,
    Retry,
}

#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    r#do: Action,
    reason: String,
    /// Of an approval.
    #[serde(default)]
    result: String,
    /// By xid, the signals that the page has shown. An approval must not reach one whose turn has come since.
    #[serde(flatten)]
    sagas: BTreeMap<String, String>,
}

pub(super) fn buttons() -> Html {
    html! {
        div.filters.selection {
            // Enter in a checkbox presses the first button.
            button disabled hidden {}
            label { "For the selected sagas, reason " input name="reason" maxlength="256" size="18"; }
            label { "Result of an approval " input name="result" maxlength="256" size="10"; }
            button name="do" value="approve" { "Approve" }
            button name="do" value="retry" { "Retry" }
            button.danger name="do" value="cancel" { "Cancel" }
        }
    }
}

/// What the action has done to one saga.
struct Report {
    xid: Xid,
    /// Looked up only if the action was not done.
    key: Option<String>,
    result: Result<Effect, Problem>,
}

impl Selection {
    async fn report(&self, cluster: &Verdict, xid: Xid, signals: &str) -> Report {
        let result = self.apply_to(cluster, xid, signals).await;
        let key = match &result {
            Ok(Effect::Done) => None,
            // The cluster does not reply, and a lookup would wait as long again.
            Err(problem) if problem.status().is_server_error() => None,
            Ok(Effect::Unchanged(_)) | Err(_) => cluster.saga_details(xid).await.ok().and_then(|saga| saga.key),
        };
        Report { xid, key, result }
    }

    async fn apply_to(&self, cluster: &Verdict, xid: Xid, signals: &str) -> Result<Effect, Problem> {
        let reason = self.reason.trim();
        Ok(match self.r#do {
            Action::Approve => {
                let unclear = |_| Problem::invalid("it waits for no approval, or for several: use its page");
                interventions::approve(cluster, xid, signals.parse().map_err(unclear)?, self.result.trim(), reason)
                    .await?
            }
            Action::Cancel => interventions::cancel(cluster, xid, reason).await?,
            Action::Retry => interventions::retry(cluster, xid, reason).await?,
        })
    }
}

impl Report {
    /// Empty if the action was done.
    fn draw(&self) -> Html {
        let xid = self.xid.to_string();
        let name = html! { @if let Some(key) = &self.key { a href={ "/transactions/" (xid) } { (key) } } @else { (link(&xid)) } };
        html! {
            @match &self.result {
                Ok(Effect::Done) => {}
                Ok(Effect::Unchanged(obstacle @ Obstacle::PivotIsDeciding)) => { p.notice.warn { (name) ": " (obstacle) } }
                Ok(Effect::Unchanged(obstacle)) => { p.notice.bad { (name) ": " (obstacle) } }
                Err(problem) => { p.notice.bad { (name) ": " (problem.detail) } }
            }
        }
    }
}

pub(super) async fn apply(page: Page, RawQuery(filter): RawQuery, Form(selection): Form<Selection>) -> HtmlResult {
    check_role(&page)?;
    let action = selection.r#do;
    let cluster = &page.visitor.cluster;
    if !(1..=ROWS).contains(&selection.sagas.len()) {
        return Err(Problem::invalid(format!("select 1 to {ROWS} sagas")).into());
    }
    if action == Action::Cancel {
        check_reason(selection.reason.trim())?;
    }
    let mut calls = Vec::new();
    for (name, signals) in &selection.sagas {
        calls.push(selection.report(cluster, parse_xid(name)?, signals));
    }
    let reports: Vec<_> = stream::iter(calls).buffered(CALLS_AT_ONCE).collect().await;
    let done = reports.iter().filter(|report| matches!(report.result, Ok(Effect::Done))).count() as u64;
    let verb = match action {
        Action::Approve => "approved",
        Action::Cancel => "cancelled",
        Action::Retry => "retried",
    };
    let body = html! {
        h1 { (TRANSACTIONS) }
        p.notice.good[done > 0] { (format_count(done, "saga was", "sagas were")) " " (verb) "." }
        @for report in &reports { (report.draw()) }
        p { a href={ "/transactions?" (filter.unwrap_or_default()) } { "Back to the list" } }
    };
    Ok(show_page(TRANSACTIONS, &page, &body))
}
