//! The forms for sagas: the search by key, signals, and the cancel.

use axum::{extract::Path, response::Redirect};
use maud::{Markup, html};
use serde::Deserialize;
use verdict_admin::views::{states::PIVOT_IS_DECIDING, transaction::TransactionView};
use verdict_client::{SagaStatus, Signal, State};
use verdict_protocol::ResourceKind;

use super::{
    page::{Failure, Form, Page, Query},
    resolve::{ReasonForm, check_role},
};
use crate::common::{operations::cancel_saga, problem::Problem, requests::parse_xid};

#[derive(Debug, Deserialize)]
pub(super) struct FindQuery {
    key: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct SignalForm {
    step: u32,
    approve: bool,
    /// The result of an approval, or the reason of a rejection.
    text: String,
}

pub(super) async fn find(page: Page, Query(query): Query<FindQuery>) -> Result<Redirect, Failure> {
    let saga = page.visitor.cluster.find_saga_details(query.key).await?;
    Ok(Redirect::to(&format!("/transactions/{}", saga.transaction.xid)))
}

/// A form for each signal that has no answer yet.
pub(super) async fn signal_forms(page: &Page, saga: &SagaStatus) -> Result<Markup, Failure> {
    if saga.transaction.state != State::Voting || !page.summary.may_operate() {
        return Ok(html! {});
    }
    let settings = page.visitor.cluster.settings().await?.toml.parse::<toml::Table>().unwrap_or_default();
    let address = |resource: &str| settings.get("resources")?.get(resource)?.as_str();
    let is_signal = |resource: &str| address(resource).is_some_and(|it| ResourceKind::parse(it).takes_signals());
    let steps = saga.transaction.branches.iter();
    Ok(html! {
        @for step in steps.filter(|step| step.vote.is_none() && is_signal(step.resource.as_str())) {
            form.filters method="post" action={ "/transactions/" (saga.transaction.xid) "/signal" } {
                input type="hidden" name="step" value=(step.number);
                // In an `input`, Enter would press the first button.
                label { "Step " (step.number) " (" (step.resource.as_str()) "), result or reason " textarea name="text" rows="1" {} }
                button name="approve" value="true" { "Approve" }
                button.danger name="approve" value="false" { "Reject" }
            }
        }
    })
}

pub(super) async fn signal(
    page: Page,
    Path(xid): Path<String>,
    Form(SignalForm { step, approve, text }): Form<SignalForm>,
) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    let text = text.trim().to_owned();
    let signal = if approve { Signal::Approve(text.into()) } else { Signal::Reject(text) };
    if !page.visitor.cluster.signal(xid, Some(step), signal).await?.agrees_with(approve) {
        let text = "the signal came too late: the saga's page shows its outcome";
        return Err(Problem::new(axum::http::StatusCode::CONFLICT, "CLOSED", text).into());
    }
    Ok(Redirect::to(&format!("/transactions/{xid}")))
}

pub(super) fn check_reason(reason: &str) -> Result<(), Problem> {
    if reason.is_empty() { Err(Problem::invalid("a cancel needs a reason: go back, and give one")) } else { Ok(()) }
}

pub(super) async fn cancel(
    page: Page,
    Path(xid): Path<String>,
    Form(form): Form<ReasonForm>,
) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    let reason = form.reason.trim();
    check_reason(reason)?;
    cancel_saga(&page.visitor.cluster, xid, reason).await?;
    Ok(Redirect::to(&format!("/transactions/{xid}?cancel=true")))
}

/// Why a cancel or the deadline has not aborted the saga. Empty if it has.
pub(super) fn explain_no_abort(saga: &TransactionView) -> Markup {
    html! {
        @if saga.state == "DELEGATED" {
            p.notice.warn { "The saga is not aborted, because " (PIVOT_IS_DECIDING) "." }
        } @else if saga.outcome == Some("COMMITTED") {
            p.notice.warn { "The cancel came too late: the saga has committed." }
        }
    }
}
