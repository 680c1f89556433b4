//! The calls of a saga's steps, as a picture and as a table.

use std::collections::BTreeSet;

use maud::{Markup, html};
use verdict_admin::views::{event::clock_time, saga_calls::CallView};

use super::{
    errors, json,
    layout::{badge, span, timestamp},
};

const WIDTH: u64 = 800;
const NAMES: u64 = 190;
const ROW: usize = 24;
/// Space at the right end for calls without an end.
const OPEN: u64 = 60;
/// A longer input or result is folded, in characters.
const SHOWN: usize = 300;
const SHOWN_LINES: usize = 12;
/// The characters that a folded value shows.
const PREVIEW: usize = 40;

/// A bar for each call that has started. `is_open`: whether a call without an end may still end.
pub(super) fn draw(calls: &[CallView], is_open: bool) -> Markup {
    let started: Vec<(&CallView, u64)> = calls.iter().filter_map(|call| Some((call, call.started_ms?))).collect();
    let Some(&(_, first)) = started.first() else { return html! {} };
    let length =
        started.iter().map(|(call, at)| call.ended_ms.unwrap_or(*at)).max().unwrap_or(first).saturating_sub(first);
    let place = |at: u64| NAMES + at.saturating_sub(first) * (WIDTH - NAMES - OPEN) / length.max(1);
    let foot = ROW * started.len();
    // A call that got no reply ended when its undo began.
    let given_up = |call: &CallView| calls.iter().find(|it| it.step == call.step && it.action == "undo")?.started_ms;
    let is_pending = |call: &CallView| {
        is_open && call.ended_ms.is_none() && ["running", "waiting", "failing", "parked"].contains(&call.state)
    };
    let pending: BTreeSet<_> = calls.iter().filter(|call| is_pending(call)).map(|call| call.state).collect();
    html! {
        figure.timeline tabindex="0" {
            svg viewBox={ "0 0 " (WIDTH) " " (foot + ROW) } role="img" aria-label="Time line of the saga" {
                @for (after_ms, anchor) in [(0, "start"), (length, "end")].into_iter().take(if length == 0 { 1 } else { 2 }) {
                    @let x = place(first + after_ms);
                    line.tick x1=(x) y1="0" x2=(x) y2=(foot + 4) {}
                    text.time x=(x) y=(foot + 18) text-anchor=(anchor) { (span(after_ms)) }
                }
                @for (row, (call, at)) in started.iter().enumerate() {
                    @let y = ROW * row + ROW / 2;
                    @let end = call.ended_ms.or_else(|| given_up(call)).unwrap_or(first + length);
                    text x="0" y=(y + 4) { (name(call)) }
                    line class=(if is_pending(call) { format!("waits {}", call.state) } else { format!("call {}", color(call)) })
                        x1=(place(*at)) y1=(y) x2=(if is_pending(call) { WIDTH - 8 } else { place(end) }) y2=(y) {
                        title { (call.state) ", started " (timestamp(*at)) }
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

pub(super) fn table(calls: &[CallView]) -> Markup {
    let time =
        |at: Option<u64>| html! { td.tight title=[at.map(timestamp)] { (at.map(clock_time).unwrap_or_default()) } };
    html! {
        div.scroll tabindex="0" {
            table.calls {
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
                            (time(call.started_ms)) (time(call.ended_ms))
                            td.right.tight { (took.unwrap_or_default()) }
                            td.right { @if call.attempts > 0 { (call.attempts) } }
                            td.values {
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

fn value(call: &CallView, label: &str, text: Option<&str>) -> Markup {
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
