//! Looks up the earlier steps of a slow saga before it goes on. A restore may have undone them since the last round.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use verdict_protocol::{Ledger, Phase, ResourceKind, ResourceName, RestoreStage, Xid, known_service, losses};

use super::{
    review::Trace,
    table,
    work::{Part, Transaction},
};
use crate::group::Group;

/// No database fails over in less time, so younger sagas are spared the calls.
const SLOW_AFTER_MS: u64 = 1_000;
const REPLY_WITHIN: Duration = Duration::from_secs(1);
const LISTED_WITHIN: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EarlierSteps {
    /// Nothing is known against them.
    Trusted,
    Lost,
    /// This service does not reply, while other resources are known to have gone back.
    Unread(ResourceName),
}

/// Whether the saga has steps to look up. Each call of a step asks this, so it is quick.
pub(crate) fn needs_check(group: &Group, xid: Xid) -> bool {
    if group.dispatcher.services.is_running.get().is_none() {
        return false;
    }
    let now = group.now();
    group.read(|ledger, _| {
        if ledger.awaits_stage(RestoreStage::Closed) {
            return false;
        }
        let Some(open) = ledger.transaction(xid) else { return false };
        let is_undecided = !matches!(open.phase, Phase::Decided { .. });
        let is_slow = now.since(open.began_at) >= SLOW_AFTER_MS;
        ledger.has_lost_step(xid) || is_undecided && is_slow && open.branches.values().any(|it| it.vote.is_some())
    })
}

/// With only the steps whose services may list their records.
fn read_saga(group: &Group, xid: Xid) -> Option<Transaction> {
    let unlisted = group.dispatcher.services.unlisted.lock().clone();
    group.read(|ledger, _| {
        let mut saga = Transaction::of_open(ledger, xid, ledger.transaction(xid)?)?;
        saga.parts.retain(|Part { resource, .. }| {
            let kind = ResourceKind::of(resource, ledger.settings());
            kind.is_some_and(ResourceKind::may_have_table) && !unlisted.contains(resource)
        });
        Some(saga)
    })
}

/// A service that is down does not hold up the saga by itself. Its losses are listed when it is back.
pub(crate) async fn check_earlier_steps(group: &Group, xid: Xid) -> EarlierSteps {
    if group.read(|ledger, _| ledger.has_lost_step(xid)) {
        return EarlierSteps::Lost;
    }
    let Some(saga) = read_saga(group, xid) else { return EarlierSteps::Trusted };
    let services: BTreeSet<&ResourceName> = saga.parts.iter().map(|part| &part.resource).collect();
    if services.is_empty() {
        return EarlierSteps::Trusted;
    }
    // All sagas that waited for a restored service go on at once, and each may have lost a step.
    let turn = timeout(REPLY_WITHIN, group.dispatcher.services.gate_turns.acquire()).await;
    let mut found = if turn.is_ok() {
        let lookups: Vec<_> = services.into_iter().map(|service| check_service(group, &saga, service)).collect();
        join_all(lookups).await
    } else {
        services.into_iter().map(|service| EarlierSteps::Unread(service.clone())).collect()
    };
    if found.contains(&EarlierSteps::Lost) {
        return EarlierSteps::Lost;
    }
    found.retain(|it| *it != EarlierSteps::Trusted);
    found.pop().filter(|_| is_after_restore(group)).unwrap_or(EarlierSteps::Trusted)
}

fn is_after_restore(group: &Group) -> bool {
    let is_being_listed = group.dispatcher.services.missed_at.lock().is_some_and(|at| at.elapsed() < LISTED_WITHIN);
    is_being_listed || group.read(|ledger, _| losses(ledger).values().any(|it| it.await_confirmation()))
}

async fn check_service(group: &Group, saga: &Transaction, service: &ResourceName) -> EarlierSteps {
    let read = async { table(group, service)?.read_transactions(&[saga.xid].into()).await.ok() };
    let Ok(Some(page)) = timeout(REPLY_WITHIN, read).await else {
        let has_listed = group.read(|ledger, _| known_service(ledger, service).is_some());
        return if has_listed { EarlierSteps::Unread(service.clone()) } else { EarlierSteps::Trusted };
    };
    if saga.work_at(service).all(|work| Trace::of(work, &page) != Trace::Missing) {
        return EarlierSteps::Trusted;
    }
    let checks = &group.dispatcher.services;
    checks.suspects.lock().insert(service.clone());
    *checks.missed_at.lock() = Some(Instant::now());
    checks.round_asked.notify_one();
    EarlierSteps::Lost
}

/// For a signal, which may be the saga's last vote. Returns false if a step is or may be lost, and the ledger does not know that.
pub(crate) async fn await_check_of_steps(group: &Group, xid: Xid) -> bool {
    if !needs_check(group, xid) {
        return true;
    }
    match check_earlier_steps(group, xid).await {
        EarlierSteps::Trusted => return true,
        EarlierSteps::Unread(_) => return false,
        EarlierSteps::Lost => {}
    }
    let is_safe = |ledger: &Ledger, _: &_| ledger.has_lost_step(xid) || ledger.outcome(xid).is_some();
    let listed = async {
        while !group.read(is_safe) {
            sleep(LOOK_EVERY).await;
        }
    };
    timeout(LISTED_WITHIN, listed).await.is_ok()
}
