//! Pages about transactions: the resources that they wait for, and a single one.

use axum::{extract::Path, http::StatusCode};
use maud::{Html, html};
use serde::Deserialize;
use verdict_admin::views::{
    event::{EventView, TransitionView, clock_time, describe},
    history::{self, EndedView},
    losses::describe_loss,
    saga_calls::calls,
    states::{FAILING, listed_saga, stage_name, state_words},
    transaction::{BranchView, TransactionView, reason_text, view, waiting_for},
};
use verdict_client::{HistoryQuery, State, WatchQuery, Xid, wire::ToWire as _};
use verdict_proto::v1::{ListUndosRequest, ListedSaga, UndoRequest};
use verdict_support::format::format_count;

use super::{
    errors,
    layout::{TRANSACTIONS, ago, badge, deadline, nothing, number, show as show_page, show_within, span, timestamp},
    list,
    overview::lock_waits,
    page::{HtmlResult, Page, Query},
    saga, saga_calls, timeline,
};
use crate::common::{
    operations::{find_xid, past_events},
    problem::Problem,
    requests::parse_resource,
};

/// What transactions wait for, a line for each.
pub(super) async fn in_doubt(page: Page) -> HtmlResult {
    let mut blocked: Vec<_> = page.summary.blocked().collect();
    blocked.sort_by_key(|resource| std::cmp::Reverse(resource.oldest_ms));
    let body = html! {
        div data-refresh="2" {
            h1 { "Waits by resource" }
            @if blocked.is_empty() {
                (nothing(&page, &html! { "No transaction waits for a resource." }))
            } @else {
                ul.attention {
                    @for resource in blocked {
                        li.notice.warn {
                            a href={ "/in-doubt/" (resource.resource) } { strong { (resource.resource) } }
                            ": " (format_count(resource.unsettled, "branch waits", "branches wait")) ", the oldest for " (span(resource.oldest_ms))
                            @if resource.next_attempt_ms > 0 { ". Next attempt in " (span(resource.next_attempt_ms)) }
                            @if let Some(error) = &resource.error { div { (errors::show(&resource.resource, error)) } }
                        }
                    }
                }
            }
            p {
                (format_count(page.summary.status.in_doubt, "transaction has", "transactions have"))
                " a branch that is prepared and not settled. "
                a href="/transactions?in_doubt=true" { "List them" }
            }
        }
    };
    Ok(show_page(TRANSACTIONS, &page, &body))
}

/// The form for a lost database fetches all transactions that wait. With more branches than this, it is shown on request only.
const MAX_COUNTED: u64 = 1_000;

#[derive(Debug, Deserialize)]
pub(super) struct WaitingQuery {
    /// Whether the visitor has asked for the form for a lost database.
    #[serde(default)]
    lost: bool,
}

/// The transactions that wait for one resource.
pub(super) async fn waiting(page: Page, Path(name): Path<String>, Query(asked): Query<WaitingQuery>) -> HtmlResult {
    let resource = parse_resource(name)?;
    let waiting = list::waiting_for(&page, &resource).await?;
    let state = page.summary.resources.iter().find(|it| it.resource == resource.as_str());
    let body = html! {
        h1 { "Waiting for " (resource.as_str()) }
        @if let Some(error) = state.and_then(|state| state.error.as_ref()) { div.notice.warn { (errors::show("resource", error)) } }
        @if let Some(table) = &waiting.table { (table) } @else { p.notice { "There are none." } }
        @if page.summary.may_operate() && waiting.has_any {
            @if asked.lost || state.is_some_and(|state| state.unsettled <= MAX_COUNTED) {
                (super::resolve::settle_all_form(&page, &resource, asked.lost).await?)
            } @else {
                @let name = resource.as_str();
                p { a href={ "/in-doubt/" (name) "?lost=true#lost" } { "The database of " (name) " is lost for ever" } }
            }
        }
    };
    Ok(show_page(TRANSACTIONS, &page, &body))
}

/// What has just been done to the transaction.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Done {
    /// The participants that it waits for were called.
    called: bool,
    /// The visitor has asked to cancel the saga.
    cancel: bool,
}

pub(super) async fn show(page: Page, Path(xid): Path<String>, Query(done): Query<Done>) -> HtmlResult {
    let xid = find_named(&page, &xid).await?;
    let status = page.visitor.cluster.get(xid).await?;
    let is_open = !matches!(status.state, State::Ended | State::Expired);
    let events =
        past_events(&page.visitor, WatchQuery { after: Some(0), xid: Some(xid), ..WatchQuery::default() }).await?;
    let steps: Vec<_> = events.events.iter().filter_map(EventView::transition).collect();
    let transaction = view(status);
    let details = if transaction.state == "UNKNOWN" { None } else { page.visitor.cluster.saga_details(xid).await.ok() };
    let mut calls = details.as_ref().map(calls).unwrap_or_default();
    let is_saga = transaction.saga || !calls.is_empty() || steps.iter().any(|step| step.saga);
    // The history keeps a saga longer than the ledger does.
    let transaction = match &details {
        Some(saga) if transaction.state == "EXPIRED" => view(saga.transaction.clone()),
        _ => transaction,
    };
    saga_calls::add_waiting_undos(&mut calls, &transaction);
    let is_undoing = is_open && calls.iter().any(|call| call.action == "undo");
    let undos = if is_undoing { undo_requests(&page, xid).await } else { Vec::new() };
    let ended = if is_open { None } else { find_ended(&page, xid).await };
    let key = details.as_ref().and_then(|saga| saga.key.clone()).or_else(|| ended.as_ref()?.key.clone());
    let kind = if is_saga { "Saga" } else { "Transaction" };
    let title = format!("{kind} {}", key.as_ref().unwrap_or(&transaction.xid));
    let signal_forms = match details.filter(|_| is_open && is_saga) {
        Some(open) => saga::signal_forms(&page, &open).await?,
        None => html! {},
    };
    let may_act = page.summary.may_operate() && is_open && transaction.state != "UNKNOWN";
    // Only the history names the branch that has refused. A saga has its table of calls for that.
    let kept_reason = ended.as_ref().filter(|_| !is_saga).and_then(|ended| ended.reason.as_ref());
    let reason = transaction.reason.as_ref().map(|own| kept_reason.unwrap_or(own));
    let listed = if transaction.saga { listed_saga(&page.visitor.cluster, xid).await } else { None };
    let loss = describe_loss(&page.visitor.cluster, xid).await?;
    let is_overdue = listed.as_ref().is_some_and(|saga| saga.left_ms == Some(0));
    let body = html! {
        div data-refresh=[is_open.then_some("2")] {
            @if key.is_some() {
                div.heading { h1 { (title) } span.xid { (transaction.xid) } }
            } @else {
                h1 { (kind) " " span.xid { (transaction.xid) } }
            }
            (state_line(&transaction, listed.as_ref(), is_open))
            @if let Some(reason) = reason { div.notice { (errors::show("reason", &reason_text(reason))) } }
            @if let Some(saga) = listed.as_ref().filter(|saga| !saga.error.is_empty()) {
                div.notice.bad { "A step is failing: " (errors::show("saga", &saga.error)) }
            }
            @if is_saga && (done.cancel || is_overdue) { (saga::explain_no_abort(&transaction)) }
            @if let Some(loss) = &loss { p.notice.bad { a href="/losses" { "Lost commit" } ": " (loss) "." } }
            (explain(transaction.state))
            @if let Some(ended) = &ended { (recorded(ended)) }
            (signal_forms)
            @if may_act { (actions(&transaction)) }
            @if done.called && is_open { p.notice { "The participants that it waits for were called. The page shows their replies." } }
            @if calls.is_empty() {
                @if transaction.state != "UNKNOWN" { (timeline::draw(&transaction, &events.events)) }
                @if !transaction.branches.is_empty() { (branches(&transaction)) }
            } @else {
                (saga_calls::draw(&calls, is_open))
                (saga_calls::table(&calls, &undos))
                @for branch in transaction.branches.iter().filter(|it| it.settlement.is_some_and(|how| how != "DONE")) {
                    p.notice.bad { "Step " (branch.number) " ended as " (badge(branch.settlement.unwrap_or_default())) }
                }
            }
            @if is_open { (lock_waits(&page.summary.locks, Some(transaction.xid.as_str()))) }
            @for note in &transaction.operator_notes {
                p.notice { strong { (note.who) } ", " (ago(note.at_ms)) ": " (note.why) }
            }
            @if !steps.is_empty() { (steps_table(&steps, transaction.outcome, !is_open && calls.is_empty())) }
            @if may_act && transaction.saga && transaction.outcome.is_none() { (saga::cancel_form(&transaction)) }
            p { "The same on the command line: " code { (if is_open { "verdict tx show " } else { "verdict tx watch " }) (transaction.xid) } }
        }
    };
    Ok(show_within(TRANSACTIONS, &title, &page, &body))
}

/// `name` is an xid or a key.
async fn find_named(page: &Page, name: &str) -> Result<Xid, Problem> {
    let cluster = &page.visitor.cluster;
    match find_xid(cluster, name).await {
        Err(problem) if problem.status() == StatusCode::NOT_FOUND => history::find_by_key(cluster, name).await.ok_or_else(|| {
            let text = format!(
                "no transaction holds the key {name:?}, and the history has none with it. An aborted one gets there when \
                 all its branches are settled"
            );
            Problem::new(StatusCode::NOT_FOUND, "NOT_FOUND", text)
        }),
        found => found,
    }
}

/// Empty for a reader.
async fn undo_requests(page: &Page, xid: Xid) -> Vec<UndoRequest> {
    if !page.summary.may_operate() {
        return Vec::new();
    }
    page.visitor.cluster.list_undos(ListUndosRequest { xid: xid.to_wire() }).await.unwrap_or_default().undos
}

fn state_line(transaction: &TransactionView, listed: Option<&ListedSaga>, is_open: bool) -> Html {
    let (state, is_failing) = match listed {
        Some(saga) => (stage_name(saga.stage()), !saga.error.is_empty()),
        None => (state_words(transaction), errors::is_failing(transaction)),
    };
    html! {
        p.state {
            span {
                (badge(state))
                @if is_failing { " " (badge(FAILING)) }
                @if let Some(outcome) = transaction.outcome.filter(|outcome| *outcome != state) { " " (badge(outcome)) }
                @if let Some(index) = transaction.log_index { " at log index " (number(index)) }
            }
            @if is_open && transaction.state != "UNKNOWN" { " " span { "Begun " (span(transaction.age_ms)) " ago" } }
            @if let Some(left_ms) = listed.and_then(|saga| saga.left_ms) { " " span { "Deadline " (deadline(left_ms)) } }
        }
    }
}

fn actions(transaction: &TransactionView) -> Html {
    let address = format!("/transactions/{}", transaction.xid);
    html! {
        div.actions {
            form method="post" action={ (address) "/retry" } { button title="Call the participants that it waits for now" { "Retry" } }
            a.button href={ (address) "/resolve" } { "Resolve by hand" }
        }
    }
}

/// What the history has about an ended transaction.
async fn find_ended(page: &Page, xid: Xid) -> Option<EndedView> {
    let query =
        HistoryQuery { text: Some(xid.to_string()), since: Some(xid.begun_at()), limit: 1, ..HistoryQuery::default() };
    // The history is not needed for anything else on the page.
    history::view(page.visitor.cluster.history(query).await.ok()?).transactions.pop()
}

fn recorded(ended: &EndedView) -> Html {
    html! {
        p {
            "Ended " (ago(ended.ended_ms)) ". Resources: " (ended.resources.join(", "))
            @if let Some(session) = &ended.session { ". Session: " (session) }
        }
    }
}

fn steps_table(steps: &[&TransitionView], outcome: Option<&str>, is_open: bool) -> Html {
    html! {
        details open[is_open] data-keep="steps" {
            summary { "Steps" }
            div.scroll tabindex="0" {
                table.cards {
                    thead { tr { th { "Time" } th { "Step" } th { "Details" } th.right { "Log index" } } }
                    tbody {
                        @for step in steps {
                            @let (what, details) = describe(step, outcome);
                            tr {
                                td.tight title=(timestamp(step.at_ms)) { (clock_time(step.at_ms)) }
                                td { (badge(what)) }
                                td { (details) }
                                td.right data-label="Log index" { (number(step.index)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn explain(state: &str) -> Html {
    let text = match state {
        "UNKNOWN" => {
            "The cluster does not know this transaction yet. It learns of most transactions only when they ask to commit."
        }
        "EXPIRED" => "The transaction has expired: it cannot commit any more, and its outcome is no longer kept.",
        _ => return html! {},
    };
    html! { p.notice { (text) } }
}

fn branches(transaction: &TransactionView) -> Html {
    let note = |branch: &BranchView| branch.reason.as_ref().map(reason_text).or_else(|| waiting_for(branch));
    html! {
        div.scroll tabindex="0" {
            table.cards {
                thead {
                    tr {
                        th { "Branch" } th { "Resource" }
                        @if transaction.saga { th { "Step" } th { "Result" } } @else { th { "Vote" } th { "Settled" } }
                        th { "Note" }
                    }
                }
                tbody {
                    @for branch in &transaction.branches {
                        tr {
                            th scope="row" { (branch.number) }
                            td { (branch.resource) }
                            @if transaction.saga {
                                td { (badge(branch.step.unwrap_or_default())) }
                                td { (transaction.results.get(&branch.number).map_or("", String::as_str)) }
                            } @else {
                                td data-label="Vote" { (branch.vote.unwrap_or("–")) }
                                td data-label="Settled" { @if let Some(settlement) = branch.settlement { (badge(settlement)) } @else { "–" } }
                            }
                            td { @if let Some(note) = note(branch) { (errors::show(&branch.number.to_string(), &note)) } }
                        }
                    }
                }
            }
        }
    }
}
