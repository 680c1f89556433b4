//! The forms for sagas: the search by key, signals, and the cancel.

use axum::{extract::Path, http::StatusCode, response::Redirect};
use maud::{Html, html};
use serde::Deserialize;
use verdict_admin::{
    interventions::{self, Effect, Obstacle},
    views::{states::PIVOT_IS_DECIDING, transaction::TransactionView},
};
use verdict_client::{Outcome, SagaStatus, State};
use verdict_protocol::ResourceKind;

use super::{
    page::{Failure, Form, Page, Query},
    resolve::{ReasonForm, check_role},
};
use crate::common::{problem::Problem, requests::parse_xid};

#[derive(Debug, Deserialize)]
pub(super) struct FindQuery {
    key: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct SignalForm {
    step: u32,
    approve: bool,
    #[serde(default)]
    reason: String,
    /// Of an approval.
    #[serde(default)]
    result: String,
}

pub(super) async fn find(page: Page, Query(query): Query<FindQuery>) -> Result<Redirect, Failure> {
    let saga = page.visitor.cluster.find_saga_details(query.key).await?;
    Ok(Redirect::to(&format!("/transactions/{}", saga.transaction.xid)))
}

/// A form for each signal that has no answer yet.
pub(super) async fn signal_forms(page: &Page, saga: &SagaStatus) -> Result<Html, Failure> {
    if saga.transaction.state != State::Voting || !page.summary.may_operate() {
        return Ok(html! {});
    }
    let settings = page.visitor.cluster.settings().await?.toml.parse::<toml::Table>().unwrap_or_default();
    let address = |resource: &str| settings.get("resources")?.get(resource)?.as_str();
    let is_signal = |resource: &str| address(resource).is_some_and(|it| ResourceKind::parse(it).takes_signals());
    let steps = saga.transaction.branches.iter();
    Ok(html! {
        @for step in steps.filter(|step| step.vote.is_none() && is_signal(step.resource.as_str())) {
            form.filters.signal method="post" action={ "/transactions/" (saga.transaction.xid) "/signal" } {
                input type="hidden" name="step" value=(step.number);
                strong { "Step " (step.number) " (" (step.resource.as_str()) ")" }
                // In an `input`, Enter would press the first button.
                label { "Reason " textarea name="reason" rows="1" maxlength="256" data-keep={ "reason " (step.number) } {} }
                label { "Result for later steps " textarea name="result" rows="1" data-keep={ "result " (step.number) } {} }
                button name="approve" value="true" { "Approve" }
                button.danger name="approve" value="false" { "Reject" }
            }
        }
    })
}

pub(super) async fn signal(
    page: Page,
    Path(xid): Path<String>,
    Form(SignalForm { step, approve, reason, result }): Form<SignalForm>,
) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let xid = parse_xid(&xid)?;
    let cluster = &page.visitor.cluster;
    let effect = if approve {
        interventions::approve(cluster, xid, step, result.trim(), reason.trim()).await?
    } else {
        interventions::reject(cluster, xid, step, reason.trim()).await?
    };
    match effect {
        Effect::Done => Ok(Redirect::to(&format!("/transactions/{xid}"))),
        Effect::Unchanged(obstacle) => Err(too_late("signal", obstacle)),
    }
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
    match interventions::cancel(&page.visitor.cluster, xid, reason).await? {
        Effect::Unchanged(obstacle @ Obstacle::Decided(Outcome::Aborted)) => Err(too_late("cancel", obstacle)),
        // The saga's page explains the other obstacles, and follows a pivot to its end.
        Effect::Done | Effect::Unchanged(_) => Ok(Redirect::to(&format!("/transactions/{xid}?cancel=true"))),
    }
}

fn too_late(action: &str, obstacle: Obstacle) -> Failure {
    Problem::new(StatusCode::CONFLICT, "CLOSED", format!("the {action} came too late: {obstacle}")).into()
}

pub(super) fn cancel_form(saga: &TransactionView) -> Html {
    html! {
        form.actions method="post" action={ "/transactions/" (saga.xid) "/cancel" } {
            input name="reason" required maxlength="256" aria-label="Reason to cancel" placeholder="Reason to cancel" data-keep="cancel";
            button.danger title="Abort the saga, and undo its steps" { "Cancel" }
        }
    }
}

/// Why a cancel or the deadline has not aborted the saga. Empty if it has.
pub(super) fn explain_no_abort(saga: &TransactionView) -> Html {
    html! {
        @if saga.state == "DELEGATED" {
            p.notice.warn { "The saga is not aborted, because " (PIVOT_IS_DECIDING) "." }
        } @else if saga.outcome == Some("COMMITTED") {
            p.notice.warn { "The cancel came too late: the saga has committed." }
        }
    }
}
