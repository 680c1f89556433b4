//! The table of the list. Open sagas, other open transactions and ended ones share its columns.

use maud::{Html, html};
use verdict_admin::views::{
    history::EndedView,
    states::{FAILING, stage_name, state_words},
    transaction::{TransactionView, reason_text, waiting_for},
};
use verdict_client::Xid;
use verdict_proto::v1::ListedSaga;

use crate::console::{
    errors,
    layout::{ago, badge, deadline, now_ms},
};

#[derive(Default)]
pub(super) struct Row {
    pub(super) xid: String,
    /// Empty if it has none, or if the cluster does not list it.
    pub(super) key: String,
    pub(super) tenant: String,
    pub(super) state: &'static str,
    pub(super) is_failing: bool,
    pub(super) is_saga: bool,
    pub(super) has_ended: bool,
    /// When it ended, or else when it began.
    pub(super) at_ms: u64,
    pub(super) left_ms: Option<u64>,
    /// Of its decision.
    pub(super) log_index: Option<u64>,
    /// Its current step or its resources, with errors or the reason of its abort.
    pub(super) details: Html,
    /// For a saga that can be selected: the numbers of the signals that it waits for.
    pub(super) signals: Option<String>,
}

impl Row {
    pub(super) fn of_saga(xid: Xid, saga: &ListedSaga) -> Self {
        let signals: Vec<_> =
            saga.current.iter().filter(|step| step.is_signal).map(|step| step.number.to_string()).collect();
        let details = html! {
            @if let Some((step, others)) = saga.current.split_first() {
                (step.resource) " " span.note { (step.number) " of " (saga.step_count) }
                @if !others.is_empty() { " and " (others.len()) " more" }
            }
            @if !saga.error.is_empty() { div.note { (errors::show(&xid.to_string(), &saga.error)) } }
        };
        Self {
            xid: xid.to_string(),
            key: saga.key.clone(),
            tenant: saga.tenant.clone(),
            state: stage_name(saga.stage()),
            is_failing: !saga.error.is_empty(),
            is_saga: true,
            at_ms: now_ms().saturating_sub(saga.age_ms),
            left_ms: saga.left_ms,
            details,
            signals: Some(signals.join(",")),
            ..Self::default()
        }
    }

    pub(super) fn of_open(transaction: &TransactionView) -> Self {
        let names: Vec<_> = transaction.branches.iter().map(|branch| branch.resource.as_str()).collect();
        let details = html! {
            (names.join(", "))
            @for error in transaction.branches.iter().filter_map(waiting_for) {
                div.note { (errors::show(&transaction.xid, &error)) }
            }
        };
        Self {
            xid: transaction.xid.clone(),
            state: state_words(transaction),
            is_failing: errors::is_failing(transaction),
            is_saga: transaction.saga,
            at_ms: now_ms().saturating_sub(transaction.age_ms),
            log_index: transaction.log_index,
            details,
            ..Self::default()
        }
    }

    pub(super) fn of_ended(ended: &EndedView) -> Self {
        let details = html! {
            (ended.resources.join(", "))
            @if let Some(reason) = &ended.reason { div.note { (errors::show(&ended.xid, &reason_text(reason))) } }
        };
        Self {
            xid: ended.xid.clone(),
            key: ended.key.clone().unwrap_or_default(),
            state: ended.outcome,
            is_saga: ended.saga,
            has_ended: true,
            at_ms: ended.ended_ms,
            details,
            ..Self::default()
        }
    }

    fn draw(&self, has_boxes: bool) -> Html {
        let name = if self.key.is_empty() { &self.xid } else { &self.key };
        html! {
            tr {
                @if has_boxes {
                    td {
                        @if let Some(signals) = &self.signals {
                            input type="checkbox" name=(self.xid) value=(signals) aria-label={ "Select " (name) };
                        }
                    }
                }
                td.name {
                    a.xid[self.key.is_empty()] href={ "/transactions/" (self.xid) } { (name) }
                    @if self.is_saga { " " span.note { "saga" } }
                    @if !self.tenant.is_empty() { " " span.note { "of " (self.tenant) } }
                }
                td.tight { (badge(self.state)) @if self.is_failing { " " (badge(FAILING)) } }
                td.values { (self.details) }
                td.right.tight { span.note { (if self.has_ended { "ended " } else { "begun " }) } (ago(self.at_ms)) }
                td.right.tight data-label="Deadline" { @if let Some(left_ms) = self.left_ms { (deadline(left_ms)) } @else { "–" } }
            }
        }
    }
}

pub(super) fn table(rows: &[Row], may_select: bool) -> Html {
    let has_boxes = may_select && rows.iter().any(|row| row.signals.is_some());
    html! {
        div.scroll tabindex="0" {
            table.dense.cards {
                thead {
                    tr {
                        @if has_boxes { td { input type="checkbox" data-select-all="" aria-label="Select all open sagas on this page"; } }
                        th { "Key or id" } th { "State" } th { "Current step or resources" } th.right { "Time" } th.right { "Deadline" }
                    }
                }
                tbody { @for row in rows { (row.draw(has_boxes)) } }
            }
        }
    }
}
