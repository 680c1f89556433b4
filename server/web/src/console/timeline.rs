//! A transaction as a picture: a lane for each branch, and one line for the decision.

use std::collections::BTreeSet;

use maud::{Html, html};
use verdict_admin::views::{
    event::{EventView, TransitionView},
    transaction::TransactionView,
};

use super::layout::{now_ms, span, timestamp};

/// In pixels, as the line height of `.lanes`.
const ROW: f64 = 24.0;
/// Space for the outcome, as the padding of `.names`.
const TOP: f64 = 30.0;
/// Space for the times.
const BOTTOM: f64 = 26.0;

#[allow(clippy::cast_precision_loss, reason = "spans are far below 2^52 ms")]
pub(super) fn draw(transaction: &TransactionView, events: &[EventView]) -> Html {
    let steps: Vec<&TransitionView> = events.iter().filter_map(EventView::transition).collect();
    let (Some(&first), Some(&last)) = (steps.first(), steps.last()) else {
        return html! { p.notice { "This node has no time line of the transaction any more." } };
    };
    let has_gap = events.iter().any(|event| matches!(event, EventView::Gap { .. })) && first.step != "BEGUN";
    let lanes = lanes(transaction, &steps);
    let waits = transaction.state != "ENDED" && lanes.iter().any(|lane| lane.settled.is_none());
    let length = if waits { now_ms().max(last.at_ms) } else { last.at_ms }.saturating_sub(first.at_ms);
    let percent = |at_ms: u64| at_ms.saturating_sub(first.at_ms) as f64 / length.max(1) as f64 * 100.0;
    let place = |at_ms: u64| format!("{:.1}%", percent(at_ms));
    let foot = TOP + ROW * lanes.len() as f64;
    let decision = steps.iter().copied().find(|step| step.step == "DECIDED");
    let has_refusals = lanes.iter().any(|lane| lane.refused.is_some());
    let elections = steps.windows(2).filter(|pair| pair[0].term != pair[1].term);
    let elections: Vec<_> = elections.map(|pair| place(pair[0].at_ms.midpoint(pair[1].at_ms))).collect();
    let title =
        |step: &TransitionView, what: &str| format!("{what}, {}, log index {}", timestamp(step.at_ms), step.index);
    html! {
        figure.timeline {
            // Without a view box, the texts keep their size on a narrow screen.
            div.lanes {
                div.names { @for lane in &lanes { div { (lane.name) } } }
                svg height=(foot + BOTTOM) role="img" aria-label="Time line of the transaction" {
                    @for after_ms in ticks(length) {
                        @let x = place(first.at_ms + after_ms);
                        line.tick x1=(x) y1=(TOP) x2=(x) y2=(foot + 6.0) {}
                        text.time.middle[0 < after_ms && after_ms < length] x=(x) y=(foot + 20.0) text-anchor=(if after_ms == 0 { "start" } else { "end" }) {
                            (span(after_ms)) @if waits && after_ms == length { " (now)" }
                        }
                    }
                    @for x in &elections {
                        line.leader x1=(x) y1=(TOP) x2=(x) y2=(foot) { title { "a leader was elected" } }
                    }
                    @for (row, lane) in lanes.iter().enumerate() {
                        @let y = TOP + ROW * row as f64 + ROW / 2.0;
                        @let settled = lane.refused.or(lane.settled).or(decision.filter(|_| !waits)).unwrap_or(last);
                        line.lane x1=(place(lane.begun.at_ms)) y1=(y) x2=(place(settled.at_ms)) y2=(y) {}
                        circle.begun cx=(place(lane.begun.at_ms)) cy=(y) r="4" { title { (title(lane.begun, "asked")) } }
                        @if let Some(step) = lane.refused {
                            @let reason = step.reason.as_ref().map_or(String::new(), |reason| format!(": {}", reason.text));
                            circle.refused cx=(place(step.at_ms)) cy=(y) r="5" { title { (title(step, &format!("refused{reason}"))) } }
                        } @else if let Some(step) = lane.settled {
                            @let settlement = step.settlement.unwrap_or(step.step);
                            circle class={ "settled " (settlement) } cx=(place(step.at_ms)) cy=(y) r="5" {
                                title { (title(step, settlement)) }
                            }
                        } @else if waits {
                            line.waits x1=(place(last.at_ms)) y1=(y) x2="100%" y2=(y) { title { "not settled yet" } }
                        }
                    }
                    @if let Some(decision) = decision {
                        @let (x, outcome) = (place(decision.at_ms), decision.outcome.unwrap_or_default());
                        g class={ "decision " (outcome) } {
                            title { (title(decision, outcome)) }
                            line x1=(x) y1="20" x2=(x) y2=(foot) {}
                            text x=(x) y="14" text-anchor=(if percent(decision.at_ms) > 50.0 { "end" } else { "start" }) { (outcome) }
                        }
                    }
                }
            }
            figcaption {
                span.key.begun {} "asked " span.key.settled {} "settled as decided " span.key.differs {} "otherwise"
                @if has_refusals { " " span.key.refused {} "refused" }
                @if waits { " " span.key.waits {} "still waits" }
                @if !elections.is_empty() { " " span.key.leader {} "election" }
                @if has_gap { ". Earlier steps are not kept any more" }
            }
        }
    }
}

/// The times to write at the foot, after the first step.
fn ticks(length: u64) -> Vec<u64> {
    match length {
        0 => vec![0],
        1..4 => vec![0, length],
        _ => vec![0, length / 2, length],
    }
}

struct Lane<'a> {
    name: String,
    begun: &'a TransitionView,
    refused: Option<&'a TransitionView>,
    settled: Option<&'a TransitionView>,
}

/// The branches of an open transaction, or those that the steps of an ended one name.
fn lanes<'a>(transaction: &TransactionView, steps: &[&'a TransitionView]) -> Vec<Lane<'a>> {
    let refused = |number| steps.iter().copied().find(|step| step.branch == Some(number) && step.step == "REFUSED");
    let settled = |number| steps.iter().copied().find(|step| step.branch == Some(number) && step.settlement.is_some());
    let begun = |resource: &str| {
        let names =
            |step: &&&TransitionView| step.branch.is_none() && step.resources.iter().any(|name| name == resource);
        steps.iter().find(names).or(steps.first()).copied()
    };
    let mut branches: Vec<(Option<u32>, &str)> =
        transaction.branches.iter().map(|branch| (Some(branch.number), branch.resource.as_str())).collect();
    if branches.is_empty() {
        let named = steps.iter().filter(|step| step.settlement.is_some() || step.step == "REFUSED");
        branches.extend(named.filter_map(|step| Some((Some(step.branch?), step.resources.first()?.as_str()))));
        branches.sort_unstable();
        branches.dedup();
        // A branch that only read has nothing to settle.
        let named: BTreeSet<&str> = branches.iter().map(|(_, resource)| *resource).collect();
        let all: BTreeSet<&str> = steps.iter().flat_map(|step| &step.resources).map(String::as_str).collect();
        branches.extend(all.difference(&named).map(|resource| (None, *resource)));
    }
    let lane = |(number, resource): (Option<u32>, &str)| {
        let name = number.map_or_else(|| resource.to_owned(), |number| format!("{number} {resource}"));
        Some(Lane {
            begun: begun(resource)?,
            refused: number.and_then(refused),
            settled: number.and_then(settled),
            name,
        })
    };
    branches.into_iter().filter_map(lane).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(at_ms: u64, step: &'static str, branch: Option<u32>, resources: &[String]) -> EventView {
        EventView::Transition(TransitionView {
            index: at_ms,
            number: 1,
            at_ms,
            xid: String::new(),
            term: 1,
            saga: false,
            step,
            branch,
            outcome: (step == "DECIDED").then_some("COMMITTED"),
            reason: None,
            settlement: branch.map(|_| "DONE"),
            resources: resources.to_vec(),
        })
    }

    #[test]
    fn as_many_branches_as_a_transaction_can_have_are_in_one_picture() {
        let names: Vec<String> = (1..=256).map(|number| format!("r{number}")).collect();
        let mut events = vec![step(1_000, "VOTING", None, &names), step(1_007, "DECIDED", None, &names)];
        events.extend(
            (1..=256)
                .zip(&names)
                .map(|(number, name)| step(1_010, "SETTLED", Some(number), std::slice::from_ref(name))),
        );
        let transaction = TransactionView {
            xid: String::new(),
            state: "ENDED",
            outcome: Some("COMMITTED"),
            reason: None,
            log_index: Some(5),
            age_ms: 0,
            saga: false,
            branches: Vec::new(),
            results: Default::default(),
            operator_notes: Vec::new(),
            is_frozen: false,
            results_dropped: false,
        };
        let picture = draw(&transaction, &events).into_string();
        assert_eq!(picture.matches("class=\"settled DONE\"").count(), 256);
        assert_eq!(picture.matches("class=\"decision COMMITTED\"").count(), 1);
        assert!(picture.contains("height=\"6200\""), "{}", &picture[..200]);
        assert!(draw(&transaction, &[]).into_string().contains("no time line"));
    }
}
