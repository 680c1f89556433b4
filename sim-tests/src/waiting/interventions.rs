//! Steps that people settle by hand, and steps and messages whose effect depends on another transaction.

use std::time::Duration;

use rand::rngs::StdRng;
use tokio::time::sleep;
use verdict_client::{BranchId, Instruction, OperatorNote, Resolution, Settlement, StartedSaga, State};

use super::{World, step};

/// Longer than any pause between attempts.
const SETTLES_WITHIN: Duration = Duration::from_secs(8);

impl World {
    /// A saga that waits for an approval after one step.
    async fn start_saga(&self, resource: &str, payload: &'static str) -> StartedSaga {
        let mut saga = self.verdict.saga(payload).time_limit(Duration::from_secs(600));
        for step in [step(resource, payload), step("approval", "")] {
            saga.step(step).expect("the step is valid");
        }
        saga.start().await.expect("the cluster runs")
    }

    async fn undo_by_hand(&self, saga: &StartedSaga, random: &mut StdRng) {
        _ = saga.cancel("the customer left").await.expect("the cluster runs");
        self.pass_time(random).await;
        let note = OperatorNote { who: "operator".to_owned(), why: "refunded by phone".to_owned() };
        let done = Resolution::Settle { number: 1, settlement: Settlement::Done };
        self.verdict.resolve(saga.xid(), done, note, false).await.expect("the step is not settled yet");
        self.pass_time(random).await;
    }
}

pub(super) async fn by_hand(mut random: StdRng) {
    let world = World::start(&mut random, false).await;
    let wallet = &world.wallet;

    // The service is down while people refund its charge.
    let saga = world.start_saga("wallet", "refunded").await;
    world.pass_time(&mut random).await;
    wallet.set_down(true);
    world.undo_by_hand(&saga, &mut random).await;
    wallet.set_down(false);
    sleep(SETTLES_WITHIN).await;
    assert_eq!(wallet.runs("refunded"), (1, 0), "the runs and undos of a step that people undid");

    // The step's call arrives after the end of its saga.
    wallet.hold("prepare");
    let saga = world.start_saga("wallet", "late").await;
    sleep(Duration::from_millis(100)).await;
    wallet.set_down(true);
    world.undo_by_hand(&saga, &mut random).await;
    wallet.set_down(false);
    sleep(SETTLES_WITHIN).await;
    wallet.release("prepare");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(wallet.runs("late"), (0, 0), "the runs and undos of a step whose call came late");

    // The undo is on its way already.
    let saga = world.start_saga("wallet", "twice").await;
    world.pass_time(&mut random).await;
    wallet.hold("rollback");
    wallet.hold("one phase");
    world.undo_by_hand(&saga, &mut random).await;
    wallet.release("rollback");
    sleep(Duration::from_millis(100)).await;
    wallet.release("one phase");
    sleep(SETTLES_WITHIN).await;
    let status = world.verdict.get(saga.xid()).await.expect("the cluster runs");
    let settlement = status.branches.first().and_then(|step| step.settlement);
    assert_eq!((wallet.runs("twice"), settlement), ((1, 1), Some(Settlement::HeuristicMixed)));
}

pub(super) async fn own_transactions(mut random: StdRng) {
    let world = World::start(&mut random, false).await;
    let (seats, wallet) = (&world.seats, &world.wallet);

    // The saga is cancelled while the branch of its step's transaction has not voted.
    wallet.hold("prepare");
    let saga = world.start_saga("moves", "move").await;
    sleep(Duration::from_millis(100)).await;
    _ = saga.cancel("the customer left").await.expect("the cluster runs");
    world.pass_time(&mut random).await;
    wallet.release("prepare");
    sleep(SETTLES_WITHIN).await;
    assert_eq!(world.verdict.get(saga.xid()).await.expect("the cluster runs").state, State::Ended);
    assert_eq!(wallet.runs("work").0, wallet.runs("work back").0, "the moves, and the moves back");

    // The sender of a message dies right after its local commit.
    let mut message = world.verdict.message("hello", "wallet").expect("the name is valid");
    message = message.time_limit(Duration::from_secs(1));
    message.to("seats", &7).expect("the step is valid");
    message.prepare().await.expect("the cluster runs");
    assert!(wallet.memory.record_message(message.branch()));
    world.pass_time(&mut random).await;
    sleep(SETTLES_WITHIN).await;
    assert_eq!(seats.runs("7"), (1, 0), "the deliveries of a message whose sender has committed");
}

/// A step that waits rarely inquires, so the main run seldom meets this.
pub(super) async fn inquiry_out_of_turn(mut random: StdRng) {
    let world = World::start(&mut random, false).await;
    let mut saga = world.verdict.saga("");
    for step in [step("seats", "work"), step("wallet", "charge"), step("approval", "")] {
        saga.step(step).expect("the step is valid");
    }
    let saga = saga.start().await.expect("the cluster runs");
    world.pass_time(&mut random).await;
    world.wallet.hold("rollback");
    _ = saga.cancel("the customer left").await.expect("the cluster runs");
    world.pass_time(&mut random).await;
    let answer = world.verdict.inquire(BranchId { xid: saga.xid(), number: 1 }, Duration::ZERO).await;
    assert!(matches!(answer, Ok(Instruction::Wait { .. })), "before the undo of step 2, step 1 is told: {answer:?}");
}
