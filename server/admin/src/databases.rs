//! Findings about databases. The ledger does not show them: it may not know the transaction of a prepared branch.

use std::time::Duration;

use verdict_engine::DatabaseProblem;
use verdict_support::format::format_duration;

use super::{
    summary::Finding,
    views::{locks::LocksView, resource::ResourceView},
};

/// A branch that has been prepared for this long is worth a look.
const PREPARED_LONG_MS: u64 = 10_000;
const WAITS_LONG_MS: u64 = 10_000;

pub(super) fn findings(resource: &ResourceView) -> impl Iterator<Item = Finding> {
    [find_problem(resource), find_old_branch(resource)].into_iter().flatten()
}

fn find_problem(resource: &ResourceView) -> Option<Finding> {
    let name = &resource.resource;
    let error = resource.error.as_deref()?;
    let problem = DatabaseProblem::parse(error)?;
    let waits_for_admin = resource.prepared.iter().any(|it| it.outcome.is_none() && it.held_ms >= PREPARED_LONG_MS);
    let is_urgent = waits_for_admin || !matches!(problem, DatabaseProblem::Unconfirmed(_));
    let advice = match problem {
        DatabaseProblem::NoConnectionString => format!(
            "branches of a dead application would keep their locks: add {name} to [resources] and [databases] in the \
             configuration of each node, and restart the nodes one by one"
        ),
        DatabaseProblem::Unconfirmed(identity) => format!(
            "work goes on, but branches of expired transactions would keep their locks. If it is the right server and has \
             lost no commits, run `verdict resource confirm {name} {identity}`"
        ),
        _ => format!("make it reachable: `verdict resource check {name} --config FILE` on a node tests the connection"),
    };
    Some(Finding { is_urgent, what: format!("{name}: {error}"), advice, page: "/cluster".to_owned() })
}

fn find_old_branch(resource: &ResourceView) -> Option<Finding> {
    let oldest = resource.prepared.iter().max_by_key(|it| it.held_ms).filter(|it| it.held_ms >= PREPARED_LONG_MS)?;
    let held = format_duration(Duration::from_millis(oldest.held_ms));
    Some(Finding {
        is_urgent: false,
        what: format!(
            "{}: a branch has held its locks for {held}, and waits for {}",
            resource.resource, oldest.waits_for
        ),
        advice: "`verdict resource list` shows the prepared branches".to_owned(),
        page: "/cluster".to_owned(),
    })
}

pub(super) fn find_long_wait(locks: &LocksView) -> Option<Finding> {
    let wait = locks.waits.first().filter(|wait| wait.waited_ms >= WAITS_LONG_MS)?;
    let waited = format_duration(Duration::from_millis(wait.waited_ms));
    Some(Finding {
        is_urgent: false,
        what: format!("{}: a statement has waited {waited} for a lock of {}", wait.resource, wait.holder),
        advice: "`verdict tx waits` shows the lock waits, and `verdict tx cancel XID` frees a transaction's locks"
            .to_owned(),
        page: "/#lock-waits".to_owned(),
    })
}
