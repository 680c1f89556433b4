//! The main run loses all nodes amid its faults, and an admin restores a backup.
//!
//! The other invariants are checked up to the loss. Afterwards nothing frozen may move before its thaw, no effect may
//! contradict the lost log, and no branch may stay prepared.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use rand::RngExt as _;
use tokio::time::{sleep, timeout};
use verdict_client::{
    Clock as _, Verdict,
    wire::{FromWire as _, ToWire as _},
};
use verdict_engine::backup::restore_node;
use verdict_proto::v1::{AdvanceRestoreRequest, ListFrozenRequest, ThawRequest, restore_status::Stage};
use verdict_protocol::{Backup, BranchId, Ledger, Outcome, RestorePlan, Secret, State, Vote, Xid};
use verdict_raft_log::{
    NodeId,
    files::{Disk, testing::SimDisk},
};

use super::{close, note, pause, settle_proven};
use crate::{
    addresses::node_address,
    faults::heal_all,
    history::{Effect, EventKind, now},
    oracle::Oracle,
    plan::Host,
    randomness::stream,
    shared::Shared,
    situations,
    world::World,
};

pub(crate) const NODE_AFTER_LOSS: u64 = 9;
const MACHINE: Host = Host::Node(1);
/// By then the last messages of the lost cluster have arrived, and participants have done what they asked for.
const QUIET_AFTER: Duration = Duration::from_secs(12);
const THAWS_WITHIN: Duration = Duration::from_secs(60);

pub(crate) async fn take_backups(shared: Arc<Shared>) {
    let (mut random, admin) = (stream(shared.plan.seed, "backups"), shared.verdict(Host::Admin));
    while !shared.registry.is_closing() {
        pause(&mut random, 4_000).await;
        if let Ok(file) = admin.backup().await {
            *shared.backup.lock() = Some(file);
        }
    }
}

/// Returns the first violation.
pub(crate) async fn lose_and_restore(world: &Arc<World>, file: &[u8]) -> Result<(), String> {
    let shared = &world.shared;
    let disk = shared.restored.get_or_init(SimDisk::new);
    let lost = shared.plan.all_nodes().map(Host::Node).chain((0..shared.plan.clients).map(Host::Client));
    lost.chain([Host::Admin]).for_each(|host| world.kill(host, false));
    shared.log_observer.record_loss();
    world.hosts().for_each(|host| world.resume(host));
    sleep(QUIET_AFTER).await;

    let ledger = restore(shared, disk, file)?;
    let (since, standing, lost) = (now(), shared.web.standing(), LostCluster::read(shared)?);
    shared.web.expect_restore();
    heal_all(world);
    world.restart(Host::Admin);
    on_admin(world, |admin| async move { advance(&admin, Stage::Resumed).await }).await?;
    sleep(shared.plan.timeouts.grace * 2).await;
    let web_steps = &standing ^ &shared.web.standing();
    let mut moved = effects(shared, since).into_iter().map(|(branch, _)| branch).chain(web_steps);
    if let Some(branch) = moved.find(|branch| ledger.is_frozen(branch.xid)) {
        return Err(format!("{branch} moved without a thaw"));
    }

    let (own, committed) = (Arc::clone(shared), lost.committed.clone());
    let thawing = on_admin(world, |admin| async move { thaw_all(&own, &admin, &committed).await });
    let (thawed, ()) = tokio::join!(thawing, async {
        let mut random = stream(shared.plan.seed, "thaw");
        pause(&mut random, 200).await;
        world.kill(MACHINE, false);
        disk.crash(&mut random);
        world.restart(MACHINE);
    });
    thawed?;
    let undone = (&standing - &shared.web.standing()).into_iter().map(|step| (step, Effect::Undone));
    let wrong =
        effects(shared, since).into_iter().chain(undone).find(|(branch, effect)| lost.contradicts(*branch, *effect));
    wrong.map_or(Ok(()), |(branch, effect)| Err(format!("{effect:?} of {branch} contradicts the lost cluster")))
}

fn restore(shared: &Shared, disk: &SimDisk, file: &[u8]) -> Result<Ledger, String> {
    // A restore needs a clock that is not behind any time that the lost cluster has seen.
    let offsets = shared.history.events().into_iter().filter_map(|event| match event.kind {
        EventKind::AllClocksSet { offset_ms } => Some(offset_ms),
        _ => None,
    });
    shared.common_jump_ms.store(offsets.fold(0, i64::max), Relaxed);
    let now_us = shared.clock(Host::Admin).now().as_millis() * 1_000;
    let plan = RestorePlan::new(now_us, Secret(shared.random.lock().random()), note());
    let backup = Backup::decode(file).map_err(|error| format!("the backup cannot be read: {error}"))?;
    check_outcomes(shared, &backup.ledger)?;
    let mount: Arc<dyn Disk> = Arc::new(disk.mount());
    restore_node(&mount, NodeId(NODE_AFTER_LOSS), &node_address(1), backup, &plan).map_err(|error| error.to_string())
}

/// A backup has every decision up to its index that has not expired.
fn check_outcomes(shared: &Shared, backup: &Ledger) -> Result<(), String> {
    for (index, xid, outcome) in Oracle::replay(&shared.log_observer.applied_log().0)?.decided {
        let is_due = index <= backup.index() && backup.status(xid).state != State::Expired;
        if is_due && backup.outcome(xid).map(|found| found.value()) != Some(outcome) {
            return Err(format!("the backup does not show {xid} as {outcome}"));
        }
    }
    Ok(())
}

struct LostCluster {
    oracle: Oracle,
    /// By its log, or by a branch that had the decision.
    committed: BTreeSet<Xid>,
}

impl LostCluster {
    fn read(shared: &Shared) -> Result<Self, String> {
        let oracle = Oracle::replay(&shared.log_observer.applied_log().0)?;
        let logged =
            oracle.decided.iter().filter(|(_, _, outcome)| *outcome == Outcome::Committed).map(|(_, xid, _)| *xid);
        let done = effects(shared, Duration::ZERO)
            .into_iter()
            .filter(|(_, it)| matches!(it, Effect::Confirmed | Effect::Done));
        let decides = |it: &BranchId| {
            oracle.transactions.get(&it.xid).is_some_and(|open| open.delegated && open.delegate == Some(it.number))
        };
        let deciders = done.map(|(branch, _)| branch).chain(shared.web.standing()).filter(decides);
        Ok(Self { committed: logged.chain(deciders.map(|branch| branch.xid)).collect(), oracle })
    }

    fn contradicts(&self, BranchId { xid, number }: BranchId, effect: Effect) -> bool {
        // Its pivot may be asked again, and decide only now.
        let open =
            self.oracle.transactions.get(&xid).filter(|it| it.decision.is_none() && !self.committed.contains(&xid));
        if open.is_some_and(|it| it.delegated && it.saga.is_some()) {
            return false;
        }
        let vote = self.oracle.transactions.get(&xid).and_then(|it| it.branches.get(&number)?.1);
        match effect {
            Effect::Reserved | Effect::Confirmed | Effect::Done => !self.committed.contains(&xid),
            Effect::Cancelled | Effect::Undone => self.committed.contains(&xid) && vote == Some(Vote::Prepared),
        }
    }
}

fn effects(shared: &Shared, since: Duration) -> Vec<(BranchId, Effect)> {
    let effects = shared.history.events().into_iter().filter_map(|event| match event.kind {
        EventKind::Effect { branch, effect } if event.at >= since => Some((branch, effect)),
        _ => None,
    });
    effects.collect()
}

async fn on_admin<F>(world: &World, work: impl FnOnce(Verdict) -> F + Send + 'static) -> Result<(), String>
where
    F: Future<Output = Result<(), String>> + Send,
{
    let shared = Arc::clone(&world.shared);
    let machine = madsim::runtime::Handle::current().get_node(world.admin().id()).expect("the machine exists");
    let work =
        machine.spawn(async move { work(shared.client_of_node(Host::Admin, 1).with_deadline(THAWS_WITHIN)).await });
    let ended = timeout(THAWS_WITHIN, work).await;
    let left = |_| format!("{} branches are prepared after {THAWS_WITHIN:?}", world.shared.branches_in_doubt());
    ended.map_err(left)?.map_err(|error| error.to_string())?
}

async fn advance(admin: &Verdict, stage: Stage) -> Result<(), String> {
    let request =
        AdvanceRestoreRequest { stage: stage.into(), force: true, write_off: Vec::new(), note: Some(note().to_wire()) };
    admin.advance_restore(request).await.map(drop).map_err(|error| format!("{stage:?}: {error}"))
}

/// The admin finds out each true outcome, and tries again while a resource does not reply.
async fn thaw_all(shared: &Shared, admin: &Verdict, committed: &BTreeSet<Xid>) -> Result<(), String> {
    advance(admin, Stage::Released).await?;
    settle_proven(admin).await.map_err(|error| error.to_string())?;
    let outcome_of = |xid| if committed.contains(&xid) { Outcome::Committed } else { Outcome::Aborted };
    loop {
        let page = admin.list_frozen(ListFrozenRequest::default()).await.map_err(|error| error.to_string())?;
        for frozen in page.transactions {
            let xid = Xid::from_slice(&frozen.xid).expect("the xid is valid");
            let outcome = outcome_of(xid);
            if frozen.proven.iter().any(|proven| Outcome::from_wire(*proven).ok() != Some(outcome)) {
                return Err(format!("{xid} is {outcome}, and the cluster proves the opposite"));
            }
            let (outcome, note) = (outcome.to_wire().into(), Some(note().to_wire()));
            let event = match admin
                .thaw(ThawRequest { xid: frozen.xid, outcome, note, force: true, ..Default::default() })
                .await
            {
                Ok(_) => EventKind::Reached(situations::THAWED),
                Err(error) => EventKind::Note(format!("cannot thaw {xid}: {error}")),
            };
            shared.history.record(Host::Admin, event);
        }
        sleep(Duration::from_secs(1)).await;
        if shared.branches_in_doubt() == 0 {
            match close(admin, outcome_of).await {
                Ok(true) => return Ok(()),
                other => shared.history.record(Host::Admin, EventKind::Note(format!("not closed: {other:?}"))),
            }
        }
    }
}
