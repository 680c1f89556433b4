//! Approves, cancels or retries the sagas that are selected in the list.

use std::collections::BTreeMap;

use axum::extract::RawQuery;
use futures_util::{StreamExt as _, stream};
use maud::{Markup, html};
use serde::Deserialize;
use verdict_admin::views::states::PIVOT_IS_DECIDING;
use verdict_client::{Signal, Verdict, Xid};
use verdict_support::format::format_count;

use super::{
    layout::{TRANSACTIONS, link, show as show_page},
    page::{Form, Html, Page},
    resolve::check_role,
    saga::check_reason,
};
use crate::common::{operations::cancel_saga, problem::Problem, requests::parse_xid};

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
    text: String,
    /// By xid, the signals that the page has shown. An approval must not reach one whose turn has come since.
    #[serde(flatten)]
    sagas: BTreeMap<String, String>,
}

pub(super) fn buttons() -> Markup {
    html! {
        div.filters.selection {
            // Enter in a checkbox presses the first button.
            button disabled hidden {}
            label { "For the selected sagas, result or reason " input name="text" maxlength="256" size="18"; }
            button name="do" value="approve" { "Approve" }
            button name="do" value="retry" { "Retry" }
            button.danger name="do" value="cancel" { "Cancel" }
        }
    }
}

impl Action {
    async fn apply(self, cluster: &Verdict, xid: Xid, signals: &str, text: &str) -> Result<(), String> {
        let is_in_time = match self {
            Self::Approve => {
                let step = signals.parse().map_err(|_| "it waits for no approval, or for several: use its page")?;
                cluster.signal(xid, Some(step), Signal::Approve(text.into())).await.map(|it| it.agrees_with(true))
            }
            Self::Cancel => {
                let saga = cancel_saga(cluster, xid, text).await.map_err(|problem| problem.detail)?;
                Ok(saga.ok_or(PIVOT_IS_DECIDING)?.agrees_with(false))
            }
            Self::Retry => cluster.retry(xid).await.map(|_| true),
        };
        let outcome = if self == Self::Approve { "aborted" } else { "committed" };
        is_in_time.map_err(|error| error.to_string())?.then_some(()).ok_or_else(|| format!("it is {outcome} already"))
    }
}

pub(super) async fn apply(page: Page, RawQuery(filter): RawQuery, Form(selection): Form<Selection>) -> Html {
    check_role(&page)?;
    let action = selection.r#do;
    let text = selection.text.trim();
    let cluster = &page.visitor.cluster;
    if !(1..=ROWS).contains(&selection.sagas.len()) {
        return Err(Problem::invalid(format!("select 1 to {ROWS} sagas")).into());
    }
    if action == Action::Cancel {
        check_reason(text)?;
    }
    let mut calls = Vec::new();
    for (name, signals) in &selection.sagas {
        calls.push(action.apply(cluster, parse_xid(name)?, signals, text));
    }
    let results: Vec<_> = stream::iter(calls).buffered(CALLS_AT_ONCE).collect().await;
    let done = results.iter().flatten().count() as u64;
    let verb = match action {
        Action::Approve => "approved",
        Action::Cancel => "cancelled",
        Action::Retry => "retried",
    };
    let body = html! {
        h1 { (TRANSACTIONS) }
        p.notice.good[done > 0] { (format_count(done, "saga was", "sagas were")) " " (verb) "." }
        @for (xid, result) in selection.sagas.keys().zip(&results) {
            @if let Err(problem) = result {
                p class={ "notice " (if problem == PIVOT_IS_DECIDING { "warn" } else { "bad" }) } { (link(xid)) ": " (problem) }
            }
        }
        p { a href={ "/transactions?" (filter.unwrap_or_default()) } { "Back to the list" } }
    };
    Ok(show_page(TRANSACTIONS, &page, &body))
}
