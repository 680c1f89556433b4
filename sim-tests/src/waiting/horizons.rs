//! Sagas wait for several times the retention, beside short ones. The participants know one horizon, as released ones do.

use std::time::Duration;

use rand::rngs::StdRng;
use tokio::time::sleep;
use verdict_client::{SagaOutcome, Signal, StartedSaga};

use super::{HORIZON_AFTER, World, step};
use crate::history::now;

const WEEK: Duration = Duration::from_secs(7 * 86_400);
/// Too short for a postdated xid, like that of a released client.
const HALF_AN_HOUR: Duration = Duration::from_secs(1_800);
const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn scenario(mut random: StdRng) {
    let world = World::start(&mut random, true).await;
    let start = async |resource: &str, limit: Duration, payload: &'static str| -> StartedSaga {
        let mut saga = world.verdict.saga(payload).time_limit(limit);
        for step in [step(resource, payload), step("approval", ""), step(resource, "after the approval")] {
            saga.step(step).expect("the step is valid");
        }
        saga.start().await.expect("the cluster runs")
    };
    let mut waiting = Vec::new();
    for (service, resource, limit, [rejected, approved]) in
        [(&world.seats, "seats", WEEK, ["a", "b"]), (&world.wallet, "wallet", HALF_AN_HOUR, ["c", "d"])]
    {
        waiting.push((service, rejected, start(resource, limit, rejected).await, false));
        waiting.push((service, approved, start(resource, limit, approved).await, true));
    }

    let until = now() + 3 * HORIZON_AFTER;
    let short_sagas = async {
        while now() < until {
            let mut saga = world.verdict.saga("");
            for resource in ["seats", "wallet"] {
                saga.step(step(resource, "short")).expect("the step is valid");
            }
            assert!(matches!(saga.run().await, Ok(SagaOutcome::Committed(_))), "a short saga has failed");
            sleep(PAUSE).await;
        }
    };
    let faults = async {
        while now() + HORIZON_AFTER < until {
            world.pass_time(&mut random).await;
        }
    };
    tokio::join!(short_sagas, faults);
    let (records, most) = (world.seats.memory.len(), (HORIZON_AFTER + Duration::from_secs(1)).div_duration_f64(PAUSE));
    let is_bounded = u32::try_from(records).is_ok_and(|records| f64::from(records) <= most + 2.0);
    assert!(is_bounded, "{records} records are kept, and {most} short sagas began within the retention");

    for (service, payload, saga, is_approved) in waiting {
        let signal = if is_approved { Signal::Approve(Vec::new()) } else { Signal::Reject("no".to_owned()) };
        world.verdict.signal(saga.xid(), None, signal).await.expect("the saga waits");
        let has_committed = matches!(saga.end().await.expect("the cluster runs"), SagaOutcome::Committed(_));
        assert_eq!(has_committed, is_approved, "saga {payload}");
        assert_eq!(service.runs(payload), (1, u32::from(!is_approved)), "the runs and undos of saga {payload}");
    }
    assert_eq!([&world.seats, &world.wallet].map(|service| service.runs("after the approval")), [(1, 0); 2]);
}
