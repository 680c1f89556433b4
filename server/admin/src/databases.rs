//! Findings about databases. The ledger does not show them: it may not know the transaction of a prepared branch.

use std::time::Duration;

use verdict_client::ErrorKind;
use verdict_support::format::format_duration;

use super::{
    summary::Finding,
    views::{
        locks::LocksView,
        losses::{DatabaseView, LossesView},
        resource::{PreparedView, ResourceView},
    },
};

/// A branch that has been prepared for this long is worth a look.
const PREPARED_LONG_MS: u64 = 10_000;
const WAITS_LONG_MS: u64 = 10_000;

pub(super) fn findings(resource: &ResourceView, losses: &LossesView) -> impl Iterator<Item = Finding> + use<> {
    let has_identity = losses.unconfirmed.contains(&resource.resource);
    let losses = losses.databases.iter().find(|it| it.resource == resource.resource);
    [
        losses.map(|losses| find_losses(losses, has_identity)),
        find_problem(resource, losses.is_some()),
        find_old_branch(resource),
    ]
    .into_iter()
    .flatten()
}

/// The finding about the identity of a database has the command that confirms it.
fn find_losses(losses: &DatabaseView, has_identity: bool) -> Finding {
    let name = &losses.resource;
    let mut advice = format!(
        "`verdict resource losses {name}` lists the transactions, and `verdict resource repair {name} -- PROGRAM` repairs them"
    );
    if !has_identity {
        advice += &format!(". After a repair by hand, run `verdict resource confirm {name}`");
    }
    Finding { is_urgent: true, what: losses.to_string(), advice, page: "/losses".to_owned() }
}

fn find_problem(resource: &ResourceView, has_losses: bool) -> Option<Finding> {
    let name = &resource.resource;
    let error = resource.error.as_deref()?;
    let identity = &resource.unconfirmed_identity;
    let waits_for_admin = resource.prepared.iter().any(|it| it.outcome.is_none() && it.held_ms >= PREPARED_LONG_MS);
    let is_urgent = waits_for_admin || resource.error_kind != ErrorKind::UnconfirmedIdentity;
    let advice = match resource.error_kind {
        ErrorKind::NoConnectionString => format!(
            "branches of a dead application would keep their locks: add {name} to [resources] and [databases] in the \
             configuration of each node, and restart the nodes one by one"
        ),
        ErrorKind::UnconfirmedIdentity if has_losses => {
            format!("work goes on. After a repair by hand, run `verdict resource confirm {name} {identity}`")
        }
        ErrorKind::UnconfirmedIdentity if resource.prepared.iter().any(PreparedView::awaits_confirmation) => {
            format!(
                "work goes on, but `verdict resource losses {name}` shows branches without an outcome, which keep their locks. \
             Commit by hand those that have committed elsewhere. To roll back the others, run `verdict resource confirm {name} {identity}`"
            )
        }
        ErrorKind::UnconfirmedIdentity => format!(
            "work goes on, but branches of expired transactions would keep their locks. If it is the right server and has \
             lost no commits, run `verdict resource confirm {name} {identity}`"
        ),
        ErrorKind::Unreadable => {
            format!("make it reachable: `verdict resource check {name} --config FILE` on a node tests the connection")
        }
        _ => return None,
    };
    let page = if has_losses { "/losses" } else { "/cluster" }.to_owned();
    Some(Finding { is_urgent, what: format!("{name}: {error}"), advice, page })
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
