//! Steps that no service has processed, and sagas that are submitted twice. No message is lost, so each has one right end.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::StatusCode;
use madsim::{net::NetSim, runtime::Handle};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_client::{RefusalCode, SagaStep, StartedSaga};
use verdict_protocol::BranchId;

use super::{
    ENDS_WITHIN,
    aborts::Aborts,
    pause,
    plan::{Interference, Kind, LONG_LIMIT, Outage, SagaPlan},
    services::{Services, State},
    start_node, start_saga,
};
use crate::{randomness::stream, script_nodes::connect};

const SECOND: Duration = Duration::from_secs(1);

pub(super) async fn scenario(mut random: StdRng) {
    let mut state = State::new(stream(random.random(), "services"));
    state.is_healed = true;
    let services = Services { state: Arc::new(state.into()), machine: Handle::current().create_node().build() };
    let nodes = [1, 2, 3].map(|node| start_node(node, &services));
    let verdict = connect(1..=3, random.random(), 0).with_deadline(ENDS_WITHIN);
    verdict.limits().await.expect("the cluster forms");
    let run = Aborts { nodes: &nodes, verdict: &verdict, services: &services };

    let hidden = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT].map(Outage::TurnedAwayAfter);
    let mut cases = Vec::new();
    for outage in [Outage::NoConnection, Outage::TurnedAway].into_iter().chain(hidden) {
        for kind in [Kind::Web, Kind::Pivot] {
            let cancels_after = [None, Some(random.random_range(SECOND..SECOND * 2))];
            cases.extend(cancels_after.map(|after| run.abort_during(outage, kind, after)));
        }
    }
    join_all(cases).await;
    run.depose_during_fences(hidden[1], &mut random).await;
    run.repeat_with_other_json(&mut random).await;
}

impl Aborts<'_> {
    async fn start_during(&self, outage: Outage, kind: Kind, interference: Interference) -> StartedSaga {
        let (outage, steps) = (Some((2, outage, LONG_LIMIT)), vec![Kind::Table, kind]);
        start_saga(self.verdict, self.services, &SagaPlan { outage, interference, ..SagaPlan::undisturbed(steps) })
            .await
    }

    /// Without a cancel, the time limit aborts it.
    async fn abort_during(&self, outage: Outage, kind: Kind, cancels_after: Option<Duration>) {
        let interference = cancels_after.map_or(Interference::Leave, |_| Interference::Cancel);
        let saga = self.start_during(outage, kind, interference).await;
        let abort = async {
            if let Some(after) = cancels_after {
                sleep(after).await;
                drop(saga.cancel("the customer left").await);
            }
            saga.end().await
        };
        let has_ended = timeout(SECOND * 9, abort).await.is_ok();
        self.end_outage(&saga);
        self.check_end(&saga).await;
        sleep(SECOND).await;
        let has_run = self.services.state.lock().effects.contains_key(&BranchId { xid: saga.xid(), number: 2 });
        let is_hidden = matches!(outage, Outage::TurnedAwayAfter(_));
        assert!(is_hidden || has_ended && !has_run, "a {kind:?} step outlasted its abort during {outage:?}");
    }

    /// The next leader may send the pivot that this one has fenced, and must not fence the one that this one has sent.
    async fn depose_during_fences(&self, hidden: Outage, random: &mut StdRng) {
        let unsent = self.start_during(Outage::NoConnection, Kind::Pivot, Interference::Cancel).await;
        let sent = self.start_during(hidden, Kind::Pivot, Interference::Cancel).await;
        sleep(SECOND).await;
        let leader = self.leader().await.0.id();
        let depose = async {
            pause(random, 20).await;
            NetSim::current().clog_node(leader);
            self.end_outage(&unsent);
            sleep(SECOND * 2).await;
            NetSim::current().unclog_node(leader);
            drop(timeout(SECOND * 2, sent.cancel("the customer left")).await);
            self.end_outage(&sent);
        };
        drop(tokio::join!(unsent.cancel("the customer left"), depose));
        self.check_end(&unsent).await;
        self.check_end(&sent).await;
    }

    async fn repeat_with_other_json(&self, random: &mut StdRng) {
        let start = async |payload: &'static str| {
            let mut saga = self.verdict.saga("order");
            saga.step(SagaStep::raw("table", payload.into())).expect("the step is valid");
            self.services.state.lock().plans.insert(saga.xid(), SagaPlan::undisturbed(vec![Kind::Table]));
            saga.start().await.map(|started| started.xid())
        };
        let first = start(r#"{"cents": 1, "to": "a b"}"#).await.expect("the key is free");
        pause(random, 200).await;
        Handle::current().kill(self.leader().await.0.id());
        assert_eq!(start(r#"{"to":"\u0061 b","cents":1}"#).await.ok(), Some(first), "equal JSON is no repeat");
        let refused = start(r#"{"cents": 1, "to": "ab"}"#).await.expect_err("other JSON is a repeat");
        assert!(refused.code() == Some(RefusalCode::Mismatch) && refused.to_string().contains(&first.to_string()));
    }
}
