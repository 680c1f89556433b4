//! Decisions of operators: each shows what it will do before it does it.

use axum::{
    extract::Path,
    http::Uri,
    response::{IntoResponse, Redirect, Response},
};
use maud::{Html, html};
use serde::Deserialize;
use verdict_admin::{
    choices::EndedArg,
    preview::{PreviewView, SettledAllView},
};
use verdict_client::{OperatorNote, Outcome, ResourceName, State, TransactionStatus};
use verdict_support::format::format_count;

use super::{
    layout::{TRANSACTIONS, badge, link, number, show as show_page},
    page::{Failure, Form, HtmlResult, Page, Query},
};
use crate::common::{
    operations::{self, preview},
    problem::Problem,
    requests::{Note, Preview, Resolve, parse_resource, parse_xid},
};

/// How many characters of the xid a person types before a decision that can break atomicity.
const TYPED: usize = 4;

/// How a branch may have ended, as a person says it.
const ENDINGS: [(&str, &str); 5] = [
    ("DONE", "as decided"),
    ("COMMITTED", "committed"),
    ("ROLLED_BACK", "rolled back"),
    ("MIXED", "partly committed"),
    ("UNKNOWN", "it cannot be found out"),
];

#[derive(Debug, Deserialize)]
pub(super) struct DecisionForm {
    state: String,
    reason: String,
    #[serde(default)]
    typed: String,
}

pub(super) async fn show(page: Page, Path(xid): Path<String>, Query(what): Query<Preview>, uri: Uri) -> HtmlResult {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    let address = format!("/transactions/{xid}/resolve");
    let body = if what.outcome.is_none() && what.branch.is_none() {
        let status = page.visitor.cluster.get(xid).await?;
        html! {
            h1 { "Resolve " (link(&xid.to_string())) }
            (choices(&status, &address))
        }
    } else {
        let preview = preview(&page.visitor, xid, what).await?;
        html! {
            h1 { "Resolve " (link(&preview.xid)) }
            (comparison(&preview))
            @if let Some(problem) = &preview.refused {
                p.notice.warn { "Not possible: " (problem) }
            } @else {
                (form(&preview, &uri))
            }
            p { a href=(address) { "Other decisions" } }
        }
    };
    Ok(show_page(TRANSACTIONS, &page, &body))
}

/// The decisions that are possible now.
fn choices(status: &TransactionStatus, address: &str) -> Html {
    let as_decided = match status.decision.as_ref().map(|decision| decision.outcome) {
        Some(Outcome::Committed) => "COMMITTED",
        Some(Outcome::Aborted) => "ROLLED_BACK",
        None => "",
    };
    let unsettled = || status.branches.iter().filter(|branch| branch.awaits_settling());
    html! {
        @match status.state {
            State::Active | State::Voting => {
                p { "The transaction has no outcome yet." }
                p { a.button href={ (address) "?outcome=ABORTED" } { "Preview: abort it" } }
            }
            State::Delegated => {
                p { "One branch decides the transaction, and may have done so. Look into its database first." }
                p {
                    a.button href={ (address) "?outcome=COMMITTED" } { "Preview: it has committed" } " "
                    a.button href={ (address) "?outcome=ABORTED" } { "Preview: it has not" }
                }
            }
            State::Decided => {
                p { "The outcome never changes. If a participant will never answer, record how its branch ended." }
                @for branch in unsettled() {
                    h2 { "Branch " (branch.number) ", " (branch.resource.as_str()) }
                    p.filters {
                        @for (value, text) in ENDINGS.into_iter().filter(|(value, _)| *value != as_decided) {
                            a href={ (address) "?branch=" (branch.number) "&ended=" (value) } { (text) }
                        }
                    }
                }
                @if unsettled().next().is_none() {
                    form.decision method="post" action={ "/transactions/" (status.xid.to_string()) "/forget" } {
                        p { "Everything is settled. A branch ended against the decision: when its data are right, remove the transaction." }
                        label { "Reason " input name="reason" required maxlength="256"; }
                        button { "Remove it from the list" }
                    }
                }
            }
            State::Ended | State::Expired | State::Unknown => { p.notice { "There is nothing to decide." } }
        }
    }
}

/// Left what is so now, right what will be.
fn comparison(preview: &PreviewView) -> Html {
    html! {
        div.scroll tabindex="0" {
            table.comparison {
                thead { tr { th { "Branch" } th { "Resource" } th { "Now" } th { "Afterwards" } } }
                tbody {
                    @for branch in &preview.branches {
                        tr class=[branch.may_differ.then_some("differs")] {
                            th scope="row" { (branch.number) }
                            td { (branch.resource) }
                            td { (branch.now) }
                            td { (branch.after) @if branch.may_differ { " " (badge("may contradict the outcome")) } }
                        }
                    }
                }
            }
        }
    }
}

/// `address` is that of the page. It contains the decision.
fn form(preview: &PreviewView, address: &Uri) -> Html {
    html! {
        form.decision method="post" action=(address) {
            input type="hidden" name="state" value=(preview.state);
            label { "Reason " input name="reason" required maxlength="256"; }
            @if preview.needs_force {
                p.notice.bad { "This can break atomicity: the data of the databases may then contradict each other." }
                label {
                    "Type the last " (TYPED) " characters of the transaction id "
                    input name="typed" required autocomplete="off" size=(TYPED) pattern=(preview.xid[preview.xid.len() - TYPED..])
                        title={ "the last " (TYPED) " characters" };
                }
            }
            button.danger { "Decide" }
        }
    }
}

pub(super) async fn decide(
    page: Page,
    Path(xid): Path<String>,
    Query(what): Query<Preview>,
    Form(form): Form<DecisionForm>,
) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    let needs_force = preview(&page.visitor, xid, what).await?.needs_force;
    let typed = form.typed.trim();
    if needs_force && (typed.len() < TYPED || !xid.to_string().ends_with(typed)) {
        return Err(Problem::invalid(format!("type the last {TYPED} characters of the transaction id")).into());
    }
    let note = Note::new(form.reason);
    operations::decide(&page.visitor, xid, Resolve { what, state: Some(form.state), force: needs_force, note }).await?;
    Ok(Redirect::to(&format!("/transactions/{xid}")))
}

#[derive(Debug, Deserialize)]
pub(super) struct ReasonForm {
    pub(super) reason: String,
}

pub(super) async fn forget(
    page: Page,
    Path(xid): Path<String>,
    Form(form): Form<ReasonForm>,
) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    page.visitor.cluster.forget(xid, OperatorNote::from(Note::new(form.reason)), false).await?;
    Ok(Redirect::to(&format!("/transactions/{xid}")))
}

/// Removes the settled transactions that are kept for an operator, up to the decision at the log index `last`.
pub(super) fn forget_all_form(last: Option<u64>) -> Html {
    html! {
        @if let Some(last) = last {
            form.decision method="post" action="/transactions" {
                input type="hidden" name="last" value=(last);
                p { "When the data of all of them are right, remove them from this list." }
                label { "Reason " input name="reason" required maxlength="256"; }
                button { "Remove them all" }
            }
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct ForgetAllForm {
    last: u64,
    reason: String,
}

pub(super) async fn forget_all(page: Page, Form(form): Form<ForgetAllForm>) -> Result<Response, Failure> {
    check_role(&page)?;
    let note = OperatorNote::from(Note::new(form.reason));
    let done = verdict_admin::preview::forget_all(&page.visitor.cluster, form.last, &note).await?;
    let body = html! {
        h1 { (TRANSACTIONS) }
        p.notice.good { (format_count(done.settled, "transaction was", "transactions were")) " removed from the list." }
        (failed(&done))
    };
    Ok(show_page(TRANSACTIONS, &page, &body).into_response())
}

fn failed(done: &SettledAllView) -> Html {
    html! { @for (reason, count) in &done.failed { p.notice.bad { (number(*count)) " are not: " (reason) } } }
}

pub(super) async fn retry(page: Page, Path(xid): Path<String>) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    page.visitor.cluster.retry(xid).await?;
    Ok(Redirect::to(&format!("/transactions/{xid}?called=true")))
}

/// Settles everything that waits for a participant which is lost for ever.
pub(super) async fn settle_all_form(page: &Page, resource: &ResourceName, is_open: bool) -> Result<Html, Failure> {
    let backlog = verdict_admin::preview::backlog(&page.visitor.cluster, resource).await?;
    let decided: u64 = backlog.decided.values().sum();
    let Some(last) = backlog.last.filter(|_| decided > 0) else { return Ok(html! {}) };
    let counts = backlog.decided.iter().map(|(outcome, count)| format!("{} {outcome}", number(*count)));
    Ok(html! {
        details id="lost" open[is_open] {
            summary { "The database of " (resource.as_str()) " is lost for ever" }
            p {
                "One decision for " (counts.collect::<Vec<_>>().join(" and ")) " transactions. Each is recorded with your reason."
                @if backlog.undecided > 0 {
                    " " (number(backlog.undecided)) " others have no outcome yet, and are left alone."
                }
            }
            form.decision method="post" action={ "/in-doubt/" (resource.as_str()) } {
                input type="hidden" name="last" value=(last);
                label {
                    "Their branches ended "
                    select name="ended" { @for (value, text) in ENDINGS.iter().rev() { option value=(value) { (text) } } }
                }
                label { "Reason " input name="reason" required maxlength="256"; }
                label {
                    "Type the name of the resource "
                    input name="typed" required autocomplete="off" pattern=(resource.as_str().replace('.', "\\.")) title="its name";
                }
                button.danger { "Settle them all" }
            }
        }
    })
}

#[derive(Debug, Deserialize)]
pub(super) struct SettleAllForm {
    last: u64,
    ended: EndedArg,
    reason: String,
    typed: String,
}

pub(super) async fn settle_all(
    page: Page,
    Path(name): Path<String>,
    Form(form): Form<SettleAllForm>,
) -> Result<Response, Failure> {
    check_role(&page)?;
    let resource = parse_resource(name)?;
    if form.typed.trim() != resource.as_str() {
        return Err(Problem::invalid(format!("type the name of the resource, {resource}")).into());
    }
    let note = OperatorNote::from(Note::new(form.reason));
    let done =
        verdict_admin::preview::settle_all(&page.visitor.cluster, &resource, form.ended.into(), form.last, &note, true)
            .await?;
    Ok(show_page(TRANSACTIONS, &page, &result(&resource, &done)).into_response())
}

fn result(resource: &ResourceName, done: &SettledAllView) -> Html {
    html! {
        h1 { "Waiting for " (resource.as_str()) }
        p.notice.good { (format_count(done.settled, "branch is", "branches are")) " recorded as settled." }
        (failed(done))
        p { a href="/in-doubt" { "In doubt" } }
    }
}

/// The cluster checks this too. But nobody should fill in a form in vain.
pub(super) fn check_role(page: &Page) -> Result<(), Failure> {
    if page.summary.may_operate() {
        return Ok(());
    }
    let text = "your role only allows you to look: an operator or admin can decide";
    Err(Problem::new(axum::http::StatusCode::FORBIDDEN, "FORBIDDEN", text).into())
}
