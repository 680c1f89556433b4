//! Aborts at moments that random faults seldom meet. Each saga runs alone, and no operator is watching.

use std::time::Duration;

use madsim::runtime::{Handle, NodeHandle};
use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use verdict_client::{SagaOutcome, Signal, StartedSaga, Verdict};
use verdict_protocol::BranchId;
use verdict_raft_log::files::testing::SimDisk;

use super::{
    pause,
    plan::{Kind, LONG_LIMIT, Outage, SagaPlan},
    services::{Effect, LONGEST_DELAY, Services},
    start_saga,
};
use crate::history::now;

pub(super) struct Aborts<'a> {
    pub(super) nodes: &'a [(NodeHandle, SimDisk); 3],
    pub(super) verdict: &'a Verdict,
    pub(super) services: &'a Services,
}

impl Aborts<'_> {
    pub(super) async fn run(&self, mut random: StdRng) {
        self.cancel_parked(Kind::Card, random.random()).await;
        self.cancel_parked(Kind::Stock, true).await;
        for most_ms in [30, 30, 30, 30, 500] {
            self.kill_at_the_first_undo(&mut random, most_ms).await;
        }
    }

    /// The service works again, so a repeat would take effect.
    async fn cancel_parked(&self, kind: Kind, is_external: bool) {
        let (verdict, outage) = (self.verdict, Some((1, Outage::StoredError, LONG_LIMIT)));
        let plan = SagaPlan { outage, is_external, ..SagaPlan::undisturbed(vec![kind]) };
        let saga = start_saga(verdict, self.services, &plan).await;
        self.wait_until_parked().await;
        if is_external {
            sleep(LONGEST_DELAY).await;
        }
        self.end_outage(&saga);
        _ = saga.cancel("it is parked").await.expect("the cluster runs");
        sleep(Duration::from_secs(1)).await;
        let step = BranchId { xid: saga.xid(), number: 1 };
        assert!(!self.services.state.lock().effects.contains_key(&step), "the abort has repeated parked step {step}");
        self.services.state.lock().requests.forced.insert(step.xid);
        let retry = async {
            loop {
                self.wait_until_parked().await;
                assert_eq!(kind, Kind::Card, "the safe undo of {step} waits for an operator");
                drop(verdict.force_retry(step.xid).await);
            }
        };
        tokio::select! {
            biased;
            () = self.check_end(&saga) => {}
            () = retry => {}
        }
    }

    /// The cancel comes up to `most_ms` after the turn of a web step that gets no connection. The next leader gets one.
    async fn kill_at_the_first_undo(&self, random: &mut StdRng, most_ms: u64) {
        let (verdict, outage) = (self.verdict, Some((3, Outage::NoConnection, LONG_LIMIT)));
        let plan = SagaPlan { outage, ..SagaPlan::undisturbed(vec![Kind::Table, Kind::Signal, Kind::Web]) };
        let saga = start_saga(verdict, self.services, &plan).await;
        sleep(Duration::from_millis(200)).await;
        let (machine, disk) = self.leader().await;
        let ((listener, undo), xid) = (oneshot::channel(), saga.xid());
        self.services.state.lock().undo_listener = Some(listener);
        self.services.state.lock().effects.insert(BranchId { xid, number: 2 }, Effect { at: now(), stands: true });
        // Behind other appends, the approval and the cancel may share an entry.
        for turn in 0..25 {
            let verdict = verdict.clone();
            drop(tokio::spawn(async move {
                sleep(Duration::from_millis(2) * turn).await;
                verdict.resume(verdict.new_xid()).rollback(String::new()).await
            }));
        }
        let cancel = async {
            pause(random, most_ms).await;
            _ = saga.cancel("the customer left").await.expect("the cluster comes back");
        };
        let kill = async {
            // After an election the step counts as sent, and its repeat comes before the undo.
            drop(timeout(LONGEST_DELAY, undo).await);
            Handle::current().kill(machine.id());
            self.end_outage(&saga);
        };
        drop(tokio::join!(verdict.signal(xid, Some(2), Signal::Approve(Vec::new())), cancel, kill));
        self.check_end(&saga).await;
        disk.crash(random);
        Handle::current().restart(machine.id());
    }

    pub(super) async fn leader(&self) -> &(NodeHandle, SimDisk) {
        let leader = self.verdict.cluster_status().await.ok().and_then(|status| status.leader).unwrap_or(1);
        &self.nodes[usize::try_from(leader - 1).expect("there are three")]
    }

    async fn wait_until_parked(&self) {
        while !self.verdict.list_parked(Default::default()).await.is_ok_and(|list| !list.steps.is_empty()) {
            sleep(Duration::from_millis(100)).await;
        }
    }

    pub(super) fn end_outage(&self, saga: &StartedSaga) {
        self.services.state.lock().plans.entry(saga.xid()).and_modify(|plan| plan.outage = None);
    }

    pub(super) async fn check_end(&self, saga: &StartedSaga) {
        let has_committed = matches!(saga.end().await.expect("the saga ends"), SagaOutcome::Committed(_));
        assert_eq!(self.services.state.lock().contradiction(saga.xid(), has_committed), None);
    }
}
