//! The first page: whether anything needs attention.

use maud::{Html, html};
use verdict_admin::{
    summary::Summary,
    views::{
        cluster::StatusView,
        locks::{LocksView, PartyView},
    },
};
use verdict_telemetry::metrics::{Metrics, Sample};

use super::{
    chart::curve,
    layout::{badge, link, number, show as show_page, span},
    page::{HtmlResult, Page},
};

pub(super) async fn show(page: Page) -> HtmlResult {
    let summary = &page.summary;
    let samples = page.metrics.as_ref().map(Metrics::samples).unwrap_or_default();
    let body = html! {
        div data-refresh="2" {
            h1 { "Overview" }
            (attention(summary))
            (figures(summary, &samples))
            (lock_waits(&summary.locks, None))
            h2 { "Nodes" }
            (nodes(&summary.status))
        }
    };
    Ok(show_page("Overview", &page, &body))
}

fn attention(summary: &Summary) -> Html {
    let findings = summary.findings();
    html! {
        @if findings.is_empty() {
            p.notice.good { "Nothing needs attention." }
        } @else {
            ul.attention {
                @for group in findings.chunk_by(|one, other| (one.is_urgent, &one.advice) == (other.is_urgent, &other.advice)) {
                    li class={ "notice " (if group[0].is_urgent { "bad" } else { "warn" }) } {
                        @for finding in group {
                            div.finding { a href=(finding.page) { (finding.what) } }
                        }
                        p.note { (advice(&group[0].advice)) }
                    }
                }
            }
        }
    }
}

/// Advice is written for a terminal, with commands between backticks.
fn advice(text: &str) -> Html {
    // Backticks in SQL must stay.
    if !text.split('`').skip(1).step_by(2).all(|part| part.starts_with("verdict ")) {
        return html! { (text) };
    }
    html! { @for (place, part) in text.split('`').enumerate() { @if place % 2 == 1 { code { (part) } } @else { (part) } } }
}

#[allow(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn figures(summary: &Summary, samples: &[Sample]) -> Html {
    let status = &summary.status;
    let oldest = summary.blocked().map(|resource| resource.oldest_ms).max();
    let values = |value: fn(&Sample) -> Option<f64>| samples.iter().map(value).collect::<Vec<_>>();
    let last = samples.last();
    let latency = last.and_then(|sample| sample.latency);
    let seconds = |time: std::time::Duration| span(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let figure = |name: &str, value: &str, note: &str, curve_of: Vec<Option<f64>>| {
        html! {
            section.figure {
                h2 { (name) }
                p.value { (value) }
                p.note { (note) }
                @if curve_of.len() > 1 { (curve(&format!("{name} in the last minutes"), &curve_of)) }
            }
        }
    };
    let waits = oldest.map_or_else(String::new, |ms| format!("one has waited for {}", span(ms)));
    html! {
        div.figures {
            (figure("In doubt", &number(status.in_doubt), "prepared and not settled", values(|it| Some(it.in_doubt as f64))))
            (figure("Open", &number(status.open_transactions), &waits, values(|it| Some(it.open as f64))))
            @if let Some(last) = last {
                (figure("Ended per second", &format!("{:.1}", last.ended), "", values(|it| Some(it.ended))))
                (figure(
                    "Commit",
                    &latency.map_or_else(|| "–".to_owned(), |latency| seconds(latency.p50)),
                    &latency.map_or_else(
                        || "none through this node lately".to_owned(),
                        |latency| format!("99 % within {}", seconds(latency.p99)),
                    ),
                    values(|it| it.latency.map(|latency| latency.p99.as_secs_f64())),
                ))
            }
        }
    }
}

/// All waits, or those of one transaction. Short waits are normal, and would only make the page jump.
pub(super) fn lock_waits(locks: &LocksView, xid: Option<&str>) -> Html {
    let is_wanted = |party: &PartyView| xid.is_none() || party.xid.as_deref() == xid;
    let long = locks.waits.iter().filter(|wait| wait.waited_ms >= 1_000);
    let waits: Vec<_> = long.filter(|wait| is_wanted(&wait.waiter) || is_wanted(&wait.holder)).collect();
    html! {
        @if !waits.is_empty() {
            h2 id="lock-waits" { "Lock waits" }
            div.scroll tabindex="0" {
                table {
                    thead { tr { th { "Database" } th { "Waiting" } th { "For a lock of" } th.right { "Waited" } } }
                    tbody {
                        @for wait in waits {
                            tr {
                                th scope="row" { (wait.resource) }
                                td.tight { (party(&wait.waiter)) }
                                td.tight { (party(&wait.holder)) }
                                td.right.tight { (span(wait.waited_ms)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn party(party: &PartyView) -> Html {
    let Some(xid) = &party.xid else { return html! { (party) } };
    html! { (link(xid)) " " span.note { @if let Some(session) = party.session { "session " (session) } @else { "prepared" } } }
}

pub(super) fn nodes(status: &StatusView) -> Html {
    html! {
        div.scroll tabindex="0" {
            table {
                thead { tr { th { "Node" } th { "Address" } th { "Role" } th { "State" } th.right { "Applied index" } th.right { "Behind" } } }
                tbody {
                    @for node in &status.nodes {
                        tr {
                            th scope="row" { (node.node) }
                            td { (node.address) }
                            td { @if node.role == "leader" { (badge("leader")) } @else { (node.role) } }
                            td { (badge(node.state)) @if let Some(problem) = &node.problem { " " (problem) } }
                            td.right { (node.applied_index.map_or_else(|| "?".to_owned(), number)) }
                            td.right {
                                @if let Some(applied) = node.applied_index {
                                    (number(status.applied_index.saturating_sub(applied)))
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}
