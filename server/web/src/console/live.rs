//! Transitions as they happen. The script asks for those after the last one that the page has.

use axum::{
    http::{HeaderName, StatusCode},
    response::IntoResponse,
};
use maud::{Html, html};
use serde::Deserialize;
use verdict_admin::views::{
    event::{EventView, clock_time},
    transaction::reason_text,
};
use verdict_client::{ResourceName, WatchQuery};

use super::{
    layout::{TRANSACTIONS, alert, badge, link, number, show as show_page, timestamp},
    page::{Failure, Page, Query},
};
use crate::common::{operations::past_events, problem::Problem, requests::parse_resource};

/// How many entries of the log the page goes back at first.
const PAST_ENTRIES: u64 = 30;
/// Rows that one request returns. If more has happened, the page shows a gap.
const MAX_ROWS: usize = 200;
/// The header with the place in the log that the rows go up to.
const INDEX: HeaderName = HeaderName::from_static("verdict-index");

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    resource: String,
    after: Option<u64>,
    /// The cluster that the page shows.
    cluster: String,
}

impl Filter {
    fn resource(&self) -> Result<Option<ResourceName>, Problem> {
        Some(self.resource.trim().to_owned()).filter(|name| !name.is_empty()).map(parse_resource).transpose()
    }
}

pub(super) async fn show(page: Page, Query(filter): Query<Filter>) -> impl IntoResponse {
    let problem = filter.resource().err();
    let cluster = page.summary.status.cluster.as_deref().unwrap_or_default();
    let after = page.summary.status.applied_index.saturating_sub(PAST_ENTRIES);
    let body = html! {
        h1 { "Live" }
        form.filters method="get" {
            label { "Resource " input name="resource" value=(filter.resource); }
            button { "Filter" }
            @if problem.is_none() { button type="button" data-pause="" { "Pause" } }
        }
        @if let Some(problem) = &problem {
            (alert(&problem.detail))
        } @else {
            div.scroll tabindex="0" {
                table {
                    thead { tr { th { "Log index" } th { "Time" } th { "Transaction" } th { "What happened" } th { "Resources" } } }
                    tbody data-live={ "/live/rows?resource=" (filter.resource.trim()) "&cluster=" (cluster) } data-after=(after) {}
                }
            }
        }
        noscript { p.notice { "This page needs its script. On the command line: " code { "verdict tx watch" } } }
    };
    (problem.map_or(StatusCode::OK, |problem| problem.status()), show_page(TRANSACTIONS, &page, &body))
}

pub(super) async fn rows(page: Page, Query(filter): Query<Filter>) -> Result<impl IntoResponse, Failure> {
    if page.summary.status.cluster.as_ref().is_some_and(|cluster| *cluster != filter.cluster) {
        let text = "there is another cluster at this address now: load the page again";
        return Err(Problem::new(StatusCode::CONFLICT, "OTHER_CLUSTER", text).into());
    }
    let resource = filter.resource()?;
    let events =
        past_events(&page.visitor, WatchQuery { after: filter.after, resource, ..WatchQuery::default() }).await?;
    let skipped = events.events.len().saturating_sub(MAX_ROWS);
    let rows = html! {
        @for event in events.events.iter().skip(skipped).rev() { (row(event)) }
        @if skipped > 0 { tr.gap { td colspan="5" { (number(skipped as u64)) " more transitions are not shown" } } }
    };
    Ok(([(INDEX, events.index.to_string())], rows.into_string()))
}

fn row(event: &EventView) -> Html {
    let step = match event {
        EventView::Transition(step) => step,
        EventView::Gap { first, last } => {
            return html! {
                tr.gap { td colspan="5" { "Transitions from index " (first) " to " (last) " are not kept any more" } }
            };
        }
        EventView::Mark { .. } => return html! {},
    };
    html! {
        tr {
            td { (step.index) }
            td.tight { time datetime=(timestamp(step.at_ms)) title=(timestamp(step.at_ms)) { (clock_time(step.at_ms)) } }
            td { (link(&step.xid)) }
            td {
                (badge(step.outcome.or(step.settlement).unwrap_or(step.step)))
                @if let Some(branch) = step.branch { " branch " (branch) }
                @if let Some(reason) = &step.reason { " " (reason_text(reason)) }
            }
            td { (step.resources.join(", ")) }
        }
    }
}
