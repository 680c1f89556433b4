//! How transactions are printed.

use std::time::Duration;

use verdict_admin::{
    preview::PreviewView,
    views::transaction::{BlockerView, BranchView, TransactionView, reason_text, state_name},
};
use verdict_client::{ErrorKind, State};
use verdict_support::{
    escape::one_line,
    format::format_duration,
    output::{Table, new_table, wrap_columns_after},
};

fn state_text(view: &TransactionView) -> &'static str {
    if view.is_frozen { "FROZEN" } else { view.state }
}

pub(crate) fn show_text(view: &TransactionView) -> String {
    let mut text = format!("transaction  {}\nstate        {}\n", view.xid, state_text(view));
    if let Some(outcome) = view.outcome {
        let index = view.log_index.map(|index| format!(", at log index {index}")).unwrap_or_default();
        text.push_str(&format!("outcome      {outcome}{index}\n"));
    }
    if let Some(reason) = &view.reason {
        text.push_str(&format!("reason       {}\n", reason_text(reason)));
    }
    if view.state != state_name(State::Ended) {
        text.push_str(&format!("age          {}\n", format_duration(Duration::from_millis(view.age_ms))));
    }
    for note in &view.operator_notes {
        text.push_str(&format!("operator     {}: {}\n", one_line(&note.who), one_line(&note.why)));
    }
    if view.state == state_name(State::Ended) {
        text.push_str(&format!("steps        `verdict tx watch {}` prints them\n", view.xid));
    }
    if view.results_dropped {
        text.push_str("results      dropped: they were too long to keep\n");
    }
    if view.branches.is_empty() {
        for (number, result) in &view.results {
            text.push_str(&format!("result       step {number}: {}\n", one_line(&brief(result))));
        }
        return text;
    }
    if view.saga {
        return format!("{text}\n{}", steps_table(view));
    }
    let mut branches = new_table(&["BRANCH", "RESOURCE", "VOTE", "SETTLED", "NOTE"]);
    wrap_columns_after(&mut branches, 4);
    for branch in &view.branches {
        let note = branch.reason.as_ref().map(reason_text).or_else(|| blocker_text(branch)).unwrap_or_default();
        branches.add_row([
            branch.number.to_string(),
            branch.resource.clone(),
            branch.vote.unwrap_or("-").to_owned(),
            branch.settlement.unwrap_or("-").to_owned(),
            note,
        ]);
    }
    format!("{text}\n{branches}")
}

pub(crate) fn preview_text(view: &PreviewView) -> String {
    if let Some(problem) = &view.refused {
        return format!("not possible: {problem}");
    }
    let mut branches = new_table(&["BRANCH", "RESOURCE", "NOW", "AFTERWARDS", "NOTE"]);
    wrap_columns_after(&mut branches, 2);
    for branch in &view.branches {
        let note = if branch.may_differ { "may contradict the outcome" } else { "" };
        branches.add_row([
            branch.number.to_string().as_str(),
            branch.resource.as_str(),
            branch.now.as_str(),
            branch.after.as_str(),
            note,
        ]);
    }
    let force = if view.needs_force { " --force" } else { "" };
    format!("{branches}\n\nto decide, replace --dry-run with: --state {}{force}", view.state)
}

/// The beginning of a long input or result.
pub(super) fn brief(value: &str) -> String {
    match value.char_indices().nth(200) {
        Some((cut, _)) => format!("{}… (more with -o json)", &value[..cut]),
        None => value.to_owned(),
    }
}

fn steps_table(view: &TransactionView) -> Table {
    let mut steps = new_table(&["STEP", "RESOURCE", "STATE", "RESULT", "NOTE"]);
    wrap_columns_after(&mut steps, 3);
    for branch in &view.branches {
        let note = branch.reason.as_ref().map(reason_text).or_else(|| blocker_text(branch)).unwrap_or_default();
        steps.add_row([
            branch.number.to_string(),
            branch.resource.clone(),
            branch.step.unwrap_or("").to_owned(),
            view.results.get(&branch.number).map(|result| brief(result)).unwrap_or_default(),
            note,
        ]);
    }
    steps
}

fn blocker_text(branch: &BranchView) -> Option<String> {
    let BlockerView { last_error, kind, failed_attempts, next_attempt_ms } =
        branch.blocker.as_ref().filter(|_| branch.settlement != Some("DONE"))?;
    if matches!(kind, ErrorKind::StillRunning | ErrorKind::Parked) {
        return Some(format!("{}: {last_error}", branch.resource));
    }
    let next = match next_attempt_ms {
        0 => "now".to_owned(),
        ms => format!("in {}", format_duration(Duration::from_millis(*ms))),
    };
    Some(format!("{}: {last_error} (failed attempts: {failed_attempts}, next {next})", branch.resource))
}
