//! The list of transactions: the open ones in the order of their xids, and then the ended ones, latest first.

mod filter;
mod open;
mod rows;

use axum::{
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use maud::{Html, html};
use verdict_admin::views::history::{self, PageView};
use verdict_client::ResourceName;

use self::{filter::Filter, open::OpenPage, rows::Row};
use super::{
    layout::{TRANSACTIONS, alert, show as show_page, timestamp},
    page::{Failure, HtmlResult, Page, Query},
    resolve::forget_all_form,
    saga_actions,
};

pub(super) async fn show(page: Page, uri: Uri, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    let (filter, query) = filter.complete(&uri);
    let (status, results) = match results(&page, &filter, &query).await {
        Ok(results) => (StatusCode::OK, results),
        // The form stays, so that a mistyped filter can be corrected.
        Err(Failure(problem)) if problem.status() == StatusCode::BAD_REQUEST => {
            (problem.status(), alert(&problem.detail))
        }
        Err(failure) => return Err(failure),
    };
    let body = html! {
        div.heading {
            h1 { (TRANSACTIONS) }
            a href="/in-doubt" { "Waits by resource" }
            a href="/live" { "Follow live" }
        }
        (filter.form())
        (results)
    };
    Ok((status, show_page(TRANSACTIONS, &page, &body)).into_response())
}

async fn results(page: &Page, filter: &Filter, query: &str) -> HtmlResult {
    let search = filter.search()?;
    let cluster = &page.visitor.cluster;
    let may_operate = page.summary.may_operate();
    let open = match &search.open {
        None => OpenPage::default(),
        Some(wanted) => match open::find(cluster, wanted).await {
            // Each node has a history of its own.
            Err(error) if search.ended.is_some() => {
                OpenPage { warning: Some(format!("Open transactions are missing: {error}")), ..OpenPage::default() }
            }
            found => found?,
        },
    };
    let ended = match search.ended.filter(|_| open.next.is_none()) {
        Some(wanted) => Some(cluster.history(wanted).await.map(history::view)),
        None => None,
    };
    let OpenPage { mut rows, next, mut warning, .. } = open;
    let ended = match ended {
        Some(Err(error)) if search.open.is_some() && warning.is_none() => {
            warning = Some(format!("Ended transactions are missing: {error}"));
            None
        }
        ended => ended.transpose()?,
    };
    let last_decision = rows.iter().filter_map(|row| row.log_index).max();
    rows.extend(ended.iter().flat_map(|ended| &ended.transactions).map(Row::of_ended));
    let last_ended = ended.as_ref().filter(|ended| ended.more).and_then(|ended| ended.transactions.last());
    let next = next.map(|xid| format!("after={xid}"));
    let next = next.or_else(|| last_ended.map(|last| format!("before={}/{}", last.ended_ms, last.xid)));
    let is_heuristic = search.open.as_ref().is_some_and(|open| open.list.heuristic);
    // A search of the history is costly, and "Remove them all" must mean the rows that are shown.
    let refreshes = search.open.is_some() && !is_heuristic;
    let list = html! {
        div data-refresh=[refreshes.then_some("5")] {
            @if let Some(warning) = &warning { p.notice.warn { (warning) } }
            @if !rows.is_empty() {
                (rows::table(&rows, may_operate))
            } @else if warning.is_none() {
                p.notice { "No transaction matches." }
            }
            @if let Some(ended) = &ended { (gaps(ended)) }
            @if let Some(next) = &next { p { a href={ "/transactions?" (query) (next) } { "Next page" } } }
        }
    };
    Ok(html! {
        @if may_operate {
            form method="post" action={ "/sagas?" (query) } { (saga_actions::buttons()) (list) }
            @if is_heuristic && !filter.narrows_state() { (forget_all_form(last_decision)) }
        } @else {
            (list)
        }
    })
}

/// The first page of the transactions that wait for a resource.
pub(super) struct Waiting {
    /// None if nothing waits for it now.
    pub(super) table: Option<Html>,
    /// Also true for an undo whose turn has not come.
    pub(super) has_any: bool,
}

pub(super) async fn waiting_for(page: &Page, resource: &ResourceName) -> Result<Waiting, Failure> {
    let found = open::find(&page.visitor.cluster, &open::Wanted::waiting_for(resource)).await?;
    let OpenPage { rows, next, has_later_undos, .. } = found;
    let table = (!rows.is_empty() || next.is_some()).then(|| {
        html! {
            (rows::table(&rows, false))
            @if let Some(last) = next {
                p { a href={ "/transactions?waits_for=" (resource.as_str()) "&after=" (last) } { "Next page" } }
            }
        }
    });
    Ok(Waiting { has_any: table.is_some() || has_later_undos, table })
}

fn gaps(ended: &PageView) -> Html {
    html! {
        @for gap in &ended.gaps {
            p.notice.warn {
                "Node " (ended.node) " may lack transactions that ended between " (timestamp(gap.first_ms)) " and "
                (timestamp(gap.last_ms)) ": ask another node."
            }
        }
    }
}
