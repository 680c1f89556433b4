//! The result of each case, and the text that the check prints.

use serde::Serialize;
use verdict_admin::connect::ClientError;
use verdict_client::with_causes;
use verdict_support::escape::one_line;

use super::recorder::Exchange;

/// What all further cases need after the first has failed.
pub(super) const FIRST_CASE: &str = "CommitAndRollback to pass";

#[derive(Debug, Serialize)]
pub(super) struct CaseView {
    pub(super) case: String,
    rule: &'static str,
    pub(super) passed: bool,
    pub(super) problem: Option<String>,
    /// Why the case was not checked.
    pub(super) skipped: Option<&'static str>,
    /// Empty unless the case has failed.
    calls: Vec<Exchange>,
}

impl CaseView {
    pub(super) fn checked(case: &str, rule: &'static str, problem: Option<String>, calls: Vec<Exchange>) -> Self {
        let passed = problem.is_none();
        let calls = if passed { Vec::new() } else { calls };
        Self { case: case.to_owned(), rule, passed, problem, skipped: None, calls }
    }

    pub(super) fn skipped(case: &str, rule: &'static str, missing: &'static str) -> Self {
        Self { case: case.to_owned(), rule, passed: false, problem: None, skipped: Some(missing), calls: Vec::new() }
    }

    pub(super) fn not_started(case: &str, rule: &'static str, error: &ClientError) -> Self {
        Self::checked(case, rule, Some(with_causes(error)), Vec::new())
    }

    fn last_reply(&self) -> Option<&str> {
        self.calls.last().map(|call| call.reply.as_str())
    }
}

/// The text for the case that has ended last. None if only the summary counts it.
pub(super) fn last_case(views: &[CaseView]) -> Option<String> {
    let (view, earlier) = views.split_last()?;
    match (&view.problem, view.skipped) {
        (None, None) => Some(format!("ok       {}", view.case)),
        (None, Some(FIRST_CASE)) => None,
        (None, Some(missing)) => Some(format!("skipped  {}: it needs {missing}", view.case)),
        (Some(problem), _) => Some(describe_failure(view, problem, earlier).join("\n")),
    }
}

pub(super) fn summary(views: &[CaseView]) -> String {
    let blocked = views.iter().filter(|view| view.skipped == Some(FIRST_CASE)).count();
    let others = if blocked > 0 {
        format!("skipped  the other {blocked} cases: they need {FIRST_CASE}\n")
    } else {
        String::new()
    };
    let failed = views.iter().filter(|view| view.problem.is_some()).count();
    let skipped = views.iter().filter(|view| view.skipped.is_some()).count();
    format!("{others}\n{} cases, {failed} failed, {skipped} skipped", views.len())
}

fn describe_failure(view: &CaseView, problem: &str, earlier: &[CaseView]) -> Vec<String> {
    let mut lines =
        vec![format!("FAILED   {}: {}", view.case, one_line(problem)), format!("         The rule: {}", view.rule)];
    let same = earlier.iter().find(|other| other.problem == view.problem && other.last_reply() == view.last_reply());
    if let Some(first) = same {
        lines.push(format!("         {} failed in the same way: correct that first.", first.case));
        return lines;
    }
    for equal in view.calls.chunk_by(|one, next| one == next) {
        let times = if equal.len() > 1 { format!(" ({} times)", equal.len()) } else { String::new() };
        lines.push(format!("         > {}{times}", one_line(&equal[0].sent)));
        lines.push(format!("         < {}", one_line(&equal[0].reply)));
    }
    lines
}
