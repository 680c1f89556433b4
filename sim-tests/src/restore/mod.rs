//! The loss of all nodes, in a small cluster with interrupted restores and a survivor's folder. See also [`main_run`].
//!
//! ```text
//!   work ─▶ backup ─▶ work, a participant fails ─▶ all nodes die ─▶ restore ─▶ nothing may move ─▶ thaw ─▶ all must agree
//! ```

mod machines;
mod main_run;

use std::{sync::Arc, time::Duration};

use madsim::runtime::Handle;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{
    CallError, Clock as _, Instruction, Stamp, Verdict,
    wire::{FromWire as _, ToWire as _},
};
use verdict_engine::backup::{read_survivor, restore_node};
use verdict_participant::{ResourceManager as _, Settle, memory::Memory};
use verdict_proto::v1::{
    AdvanceRestoreRequest, CloseRestoreRequest, ListFrozenRequest, ReviewRequest, ScanRecordsRequest, ThawRequest,
    restore_status::Stage,
};
use verdict_protocol::{Backup, BranchId, Digester, Ledger, LogTime, OperatorNote, Outcome, RestorePlan, Secret, Xid};
use verdict_raft_log::{
    NodeId,
    files::{Disk, testing::SimDisk},
};

use self::machines::{Answers, Bookings, GRACE_MS, RESTORED, SKEW_MS, book};
pub(crate) use self::main_run::{NODE_AFTER_LOSS, lose_and_restore, take_backups};
use crate::{
    addresses::resource_name,
    randomness::stream,
    script_nodes::{AheadClock, connect, node_address},
    scripts::Script,
    settling::SETTLES_WITHIN,
};

pub(crate) const INVARIANT: &str = "I32 a restored cluster contradicts no outcome of the lost one";

pub(crate) const SCRIPT: Script = Script {
    name: "! a cluster was restored from a backup",
    invariant: INVARIANT,
    play: |random, _| Box::pin(scenario(random)),
};

/// What outlives the cluster.
struct Witnesses {
    memories: [Memory<Bookings>; 2],
    answers: Answers,
}

impl Witnesses {
    fn xids(&self) -> Vec<Xid> {
        self.answers.lock().keys().copied().collect()
    }

    /// At each participant: none if it reserved nothing, or else how that ended.
    fn branches(&self, xid: Xid) -> [Option<Option<Outcome>>; 2] {
        self.memories.each_ref().map(|memory| memory.service().0.get(&xid).copied())
    }

    /// What a careful admin concludes from the client's and the participants' data.
    fn outcome(&self, xid: Xid) -> Outcome {
        let answer = self.answers.lock()[&xid];
        answer.or_else(|| self.branches(xid).into_iter().find_map(Option::flatten)).unwrap_or(Outcome::Aborted)
    }
}

fn note() -> OperatorNote {
    OperatorNote { who: "admin".to_owned(), why: "all nodes are lost".to_owned() }
}

async fn pause(random: &mut StdRng, most_ms: u64) {
    sleep(Duration::from_millis(random.random_range(0..most_ms))).await;
}

async fn scenario(mut random: StdRng) {
    let memories = [(); 2].map(|()| Memory::new(Bookings::default()));
    let witnesses = Witnesses { memories, answers: Answers::default() };
    let file = lose_cluster(&witnesses, &mut random).await;
    let mut damaged = file.clone();
    damaged[random.random_range(0..file.len())] ^= 1;
    assert!(Backup::decode(&damaged).is_err(), "a damaged backup was accepted");
    let backup = Backup::decode(&file).expect("the backup is whole");
    let (old, disk) = (backup.ledger.clone(), SimDisk::new());
    let plan = RestorePlan::new(AheadClock(0).now().as_millis() * 1_000, Secret(random.random()), note());
    interrupt_restore(backup.clone(), &plan, &mut random);
    let mount: Arc<dyn Disk> = Arc::new(disk.mount());
    let new = restore_node(&mount, NodeId(RESTORED), &node_address(RESTORED).to_string(), backup, &plan)
        .expect("the disk is empty");
    disk.crash(&mut random);
    let unseen = BranchId { xid: Xid::new(old.at(), 0, 1), number: 1 };
    assert_eq!(new.horizon(), old.horizon(), "evidence expires");
    assert_ne!(new.credential(unseen), old.credential(unseen), "old credentials are valid");

    let node = machines::start_node(RESTORED, &disk);
    let admin = connect(RESTORED..=RESTORED, random.random(), 0).with_deadline(SETTLES_WITHIN);
    resume(&admin, &old, &witnesses).await;
    Handle::current().kill(node.id());
    disk.crash(&mut random);
    Handle::current().restart(node.id());
    if random.random_bool(0.5) {
        settle_proven(&admin).await.expect("the cluster has resumed");
    }
    thaw_all(&admin, &witnesses).await;
    advance(&admin, Stage::Released).await;
    while !close(&admin, |xid| witnesses.outcome(xid)).await.expect("nothing is prepared") {}
    let instruction = admin.inquire(unseen, Duration::from_secs(86_400)).await;
    assert!(matches!(instruction, Ok(Instruction::Wait { .. })), "a late branch got {instruction:?}");
    let outcome = book(admin, true, "yes", Arc::clone(&witnesses.answers)).await;
    assert!(matches!(outcome, Ok(Outcome::Committed)), "new work got {outcome:?}");

    sleep(SETTLES_WITHIN).await;
    for xid in witnesses.xids() {
        let (outcome, branches) = (witnesses.outcome(xid), witnesses.branches(xid));
        let agree = branches.iter().all(|branch| branch.unwrap_or(Some(Outcome::Aborted)) == Some(outcome));
        assert!(agree, "{xid} is {outcome}, and its branches are {branches:?}");
    }
    let cluster = old.cluster().expect("a backup has a cluster");
    let stamp = Stamp { cluster, incarnation: old.incarnation(), term: 1_000, horizon: LogTime::default() };
    let late = Settle { stamp, branch: unseen, resource: resource_name(0), payload: bytes::Bytes::new() };
    assert!(witnesses.memories[0].open().rollback(late).await.is_err(), "the lost cluster is not fenced");
}

/// Returns a backup of the running cluster, or of one node after the loss.
async fn lose_cluster(witnesses: &Witnesses, random: &mut StdRng) -> Vec<u8> {
    let disks = [1, 2, 3].map(|node| (node, SimDisk::new()));
    let nodes = disks.each_ref().map(|(node, disk)| machines::start_node(*node, disk));
    let participants = [0, 1].map(|number| machines::start_participant(number, &witnesses.memories[number]));
    let admin = connect(1..=3, random.random(), 0).with_deadline(SETTLES_WITHIN);
    admin.limits().await.expect("the cluster forms");
    let clients = Handle::current().create_node().ip([10, 3, 2, 1].into()).build();
    for _ in 0..3 {
        drop(clients.spawn(machines::run_client(stream(random.random(), "client"), Arc::clone(&witnesses.answers))));
    }
    pause(random, 1_500).await;
    let live = admin.backup().await.expect("the cluster runs");
    pause(random, 1_500).await;
    let failed = participants[random.random_range(0..2)].id();
    for machine in [failed].into_iter().chain(nodes.iter().map(|node| node.id())) {
        Handle::current().kill(machine);
        pause(random, if machine == failed { 2_500 } else { 500 }).await;
    }
    Handle::current().kill(clients.id());
    Handle::current().restart(failed);
    // The last messages of the nodes arrive.
    sleep(Duration::from_millis(500)).await;
    if random.random_bool(0.5) {
        return live;
    }
    let (node, disk) = &disks[random.random_range(0..3)];
    disk.crash(random);
    let mount: Arc<dyn Disk> = Arc::new(disk.mount());
    read_survivor(&mount, NodeId(*node)).expect("the survivor is readable").0.encode()
}

/// A restore that loses power leaves a folder that is refused, or a whole one.
fn interrupt_restore(backup: Backup, plan: &RestorePlan, random: &mut StdRng) {
    let (disk, node) = (SimDisk::new(), NodeId(RESTORED));
    let mount = || Arc::new(disk.mount()) as Arc<dyn Disk>;
    let whole = backup.ledger.clone().into_restored(plan).expect("the plan fits");
    disk.die_after(Some(random.random_range(0..80)));
    drop(restore_node(&mount(), node, &node_address(RESTORED).to_string(), backup, plan));
    disk.crash(random);
    disk.die_after(None);
    if let Ok((left, _)) = read_survivor(&mount(), node) {
        let digest = |ledger: &Ledger| Digester::default().digest(ledger.snapshot());
        assert_eq!(digest(&left.ledger), digest(&whole), "half a restore is readable");
    }
}

async fn advance(admin: &Verdict, stage: Stage) {
    let request =
        AdvanceRestoreRequest { stage: stage.into(), force: true, write_off: Vec::new(), note: Some(note().to_wire()) };
    admin.advance_restore(request).await.expect("the next stage is open");
}

/// What the cluster settles by itself must contradict no outcome of the lost one.
async fn settle_proven(admin: &Verdict) -> Result<(), CallError> {
    admin.review_frozen(ReviewRequest { note: Some(note().to_wire()), ..ReviewRequest::default() }).await.map(drop)
}

/// Thaws what the branch tables show as unfinished, and closes. Returns false while they are being read.
async fn close(admin: &Verdict, outcome_of: impl Fn(Xid) -> Outcome) -> Result<bool, CallError> {
    let (scan, note) = (admin.scan_records(ScanRecordsRequest {}).await?, || Some(note().to_wire()));
    for group in &scan.groups {
        for xid in &group.xids {
            let outcome = outcome_of(Xid::from_slice(xid).expect("the xid is valid"));
            if outcome == Outcome::Aborted || !group.may_be_complete {
                let (xid, outcome) = (xid.clone(), outcome.to_wire().into());
                admin.thaw(ThawRequest { xid, outcome, note: note(), force: true, ..ThawRequest::default() }).await?;
            }
        }
    }
    if scan.done {
        let complete = scan.groups.into_iter().map(|group| group.pattern).collect();
        let write_off = scan.unread.into_iter().map(|unread| unread.resource).collect();
        admin.close_restore(CloseRestoreRequest { complete, write_off, note: note() }).await?;
    }
    Ok(scan.done)
}

/// Resumes the cluster. No timer, inquiry or rollback may move what the backup has not decided, or an open saga.
async fn resume(admin: &Verdict, backup: &Ledger, witnesses: &Witnesses) {
    let frozen = witnesses.xids().into_iter().filter(|xid| backup.outcome(*xid).is_none() || backup.is_saga(*xid));
    let frozen: Vec<_> = frozen.map(|xid| (xid, witnesses.branches(xid))).collect();
    advance(admin, Stage::Resumed).await;
    sleep(Duration::from_millis(SKEW_MS + GRACE_MS)).await;
    let hasty = admin.with_deadline(Duration::from_millis(100));
    for (xid, before) in frozen {
        assert_eq!(witnesses.branches(xid), before, "the branches of {xid} moved without a thaw");
        let reply = hasty.resume(xid).rollback("the client gave up").await;
        assert!(reply.is_err(), "the rollback of {xid} got {reply:?}");
    }
    assert!(hasty.begin_once("lost", Duration::from_secs(1)).await.is_err(), "an unknown key was admitted");
}

async fn thaw_all(admin: &Verdict, witnesses: &Witnesses) {
    loop {
        let page = admin.list_frozen(ListFrozenRequest::default()).await.expect("the cluster has resumed");
        for frozen in page.transactions {
            let xid = Xid::from_slice(&frozen.xid).expect("the xid is valid");
            let proven = frozen.proven.first().and_then(|outcome| Outcome::from_wire(*outcome).ok());
            let outcome = proven.unwrap_or_else(|| witnesses.outcome(xid)).to_wire().into();
            let request =
                ThawRequest { xid: frozen.xid, outcome, note: Some(note().to_wire()), ..ThawRequest::default() };
            let is_safe = proven.is_some_and(|proven| frozen.has_list || proven == Outcome::Aborted);
            assert_eq!(admin.thaw(request.clone()).await.is_ok(), is_safe, "{xid} without force");
            admin.thaw(ThawRequest { force: true, ..request }).await.expect("the true outcome can be forced");
        }
        if !page.more && page.unread.is_empty() {
            return;
        }
    }
}
