//! The calls of a saga's steps, as a picture and as a table.

use std::collections::BTreeSet;

use maud::{Html, html};
use verdict_admin::views::{event::clock_time, saga_calls::CallView, transaction::TransactionView};
use verdict_proto::v1::UndoRequest;

use super::{
    errors, json,
    layout::{badge, now_ms, span, timestamp},
};

/// In pixels, as the line height of `.lanes`.
const ROW: usize = 24;
const TO_UNDO: &str = "to undo";
/// A longer input or result is folded, in characters.
const SHOWN: usize = 300;
const SHOWN_LINES: usize = 12;
/// The characters that a folded value shows.
const PREVIEW: usize = 40;

/// Adds the undos whose turn has not come, last step first.
pub(super) fn add_waiting_undos(calls: &mut Vec<CallView>, saga: &TransactionView) {
    for step in saga.branches.iter().rev().filter(|branch| branch.step == Some(TO_UNDO)) {
        let own: Vec<_> = calls.iter().filter(|call| call.step == step.number).collect();
        if matches!(own[..], [CallView { state: "done" | "given up", .. }]) {
            let undo = CallView {
                step: step.number,
                resource: step.resource.clone(),
                action: "undo",
                state: TO_UNDO,
                started_ms: None,
                ended_ms: None,
                attempts: 0,
                input: None,
                result: None,
                error: None,
            };
            calls.insert(calls.iter().position(|call| call.state == "not started").unwrap_or(calls.len()), undo);
        }
    }
}

/// A bar for each call that has started. `is_open`: whether a call without an end may still end.
pub(super) fn draw(calls: &[CallView], is_open: bool) -> Html {
    let started: Vec<(&CallView, u64)> = calls.iter().filter_map(|call| Some((call, call.started_ms?))).collect();
    let Some(&(_, first)) = started.first() else { return html! {} };
    let ends = started.iter().map(|(call, at)| call.ended_ms.unwrap_or(*at));
    let length = ends.chain(is_open.then(now_ms)).max().unwrap_or(first).saturating_sub(first);
    let place = |at: u64| {
        let permille = at.saturating_sub(first) * 1_000 / length.max(1);
        format!("{}.{}%", permille / 10, permille % 10)
    };
    let foot = ROW * started.len();
    // A call that got no reply ended when its undo began. Without an undo it ended with the abort, as the first undo began.
    let undos = || calls.iter().filter(|it| ["undo", "prevent"].contains(&it.action));
    let given_up = |call: &CallView| {
        let own = undos().find(|it| it.step == call.step).and_then(|it| it.started_ms);
        own.or_else(|| undos().filter_map(|it| it.started_ms).min()).max(call.started_ms)
    };
    let is_pending = |call: &CallView| {
        is_open && call.ended_ms.is_none() && ["running", "waiting", "failing", "parked"].contains(&call.state)
    };
    let pending: BTreeSet<_> = calls.iter().filter(|call| is_pending(call)).map(|call| call.state).collect();
    html! {
        figure.timeline {
            // Without a view box, the texts keep their size on a narrow screen.
            div.lanes {
                div { @for (call, _) in &started { div { (name(call)) } } }
                svg height=(foot + ROW) role="img" aria-label="Time line of the saga" {
                    @for (after_ms, anchor) in [(0, "start"), (length, "end")].into_iter().take(if length == 0 { 1 } else { 2 }) {
                        @let x = place(first + after_ms);
                        line.tick x1=(x) y1="0" x2=(x) y2=(foot + 4) {}
                        text.time x=(x) y=(foot + 18) text-anchor=(anchor) { (span(after_ms)) @if is_open && after_ms > 0 { " (now)" } }
                    }
                    @for (row, (call, at)) in started.iter().enumerate() {
                        @let y = ROW * row + ROW / 2;
                        @let end = call.ended_ms.or_else(|| given_up(call).filter(|_| !is_pending(call))).unwrap_or(first + length);
                        line class=(if is_pending(call) { format!("waits {}", call.state) } else { format!("call {}", color(call)) })
                            x1=(place(*at)) y1=(y) x2=(place(end)) y2=(y) {
                            title { (call.state) ", started " (timestamp(*at)) }
                        }
                    }
                }
            }
            figcaption {
                span.key.settled {} "done " span.key.undone {} "undone " span.key.differs {} "refused or given up"
                @for state in &pending { " " span class={ "key waits " (state) } {} (state) }
            }
        }
    }
}

fn name(call: &CallView) -> String {
    let CallView { step, resource, action, .. } = call;
    if *action == "run" { format!("{step} {resource}") } else { format!("{action} {step} {resource}") }
}

fn color(call: &CallView) -> &'static str {
    match (call.state, call.action) {
        ("done" | "by hand", "undo" | "prevent") => "undone",
        ("done" | "by hand", _) => "done",
        _ => "failed",
    }
}

pub(super) fn table(calls: &[CallView], undos: &[UndoRequest]) -> Html {
    let time = |label: &str, at: Option<u64>| html! { td.tight data-label=(label) title=[at.map(timestamp)] { (at.map(clock_time).unwrap_or_default()) } };
    html! {
        div.scroll tabindex="0" {
            table.calls.cards {
                thead {
                    tr {
                        th { "Step" } th { "State" } th { "Started (UTC)" } th { "Ended" } th.right { "Took" }
                        th.right { "Attempts" } th { "Details" }
                    }
                }
                tbody {
                    @for call in calls {
                        @let took = call.ended_ms.zip(call.started_ms).map(|(end, start)| span(end.saturating_sub(start)));
                        tr {
                            th.tight scope="row" { (name(call)) }
                            td { (badge(call.state)) }
                            (time("Started", call.started_ms)) (time("Ended", call.ended_ms))
                            td.right.tight data-label="Took" { (took.unwrap_or_default()) }
                            td.right data-label="Attempts" { @if call.attempts > 0 { (call.attempts) } }
                            td.values {
                                @if call.state == TO_UNDO { div.note { "It waits for the undos of later steps." } }
                                @if let Some(undo) = undos.iter().find(|undo| undo.step == call.step && call.action == "undo") {
                                    (value(call, "Request", Some(&undo.target)))
                                    (value(call, "Body", Some(undo.body.as_str()).filter(|body| !body.is_empty())))
                                }
                                (value(call, "Input", call.input.as_deref()))
                                (value(call, "Result", call.result.as_deref()))
                                @if let Some(error) = &call.error {
                                    div {
                                        span.note { (if call.state == "refused" { "Reason " } else { "Last error " }) }
                                        (errors::show(&name(call), error))
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn value(call: &CallView, label: &str, text: Option<&str>) -> Html {
    let Some(text) = text else { return html! {} };
    let indented = json::indent(text);
    let shown = indented.as_deref().unwrap_or(text);
    let lines = shown.lines().count();
    html! {
        @if lines > SHOWN_LINES || shown.chars().count() > SHOWN {
            details data-keep={ (name(call)) " " (label) } {
                summary { span.note { (label) " " } code { (text.chars().take(PREVIEW).collect::<String>()) "…" } }
                pre { (shown) }
            }
        } @else {
            div { span.note { (label) " " } @if lines > 1 { pre { (shown) } } @else { code { (shown) } } }
        }
    }
}
