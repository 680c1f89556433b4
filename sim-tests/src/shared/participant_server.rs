//! The server of a participant. It records all requests, and misbehaves as the plan says. Some seeded bugs make it
//! break the protocol.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::wire::millis;
use verdict_participant::{
    NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Stamp, Voted,
    memory::{Memory, MemoryManager},
    rules::Record,
};
use verdict_protocol::{BranchId, Conclusion, Outcome, Reason, StepContext, StepResult};

use super::{Shared, Subject};
use crate::{
    flaws::Flaw,
    history::{EventKind, History, now},
    participant::Participant,
    plan::{Host, ParticipantFaults},
    trouble::{SLOW_STEP, Trouble},
};

#[derive(Clone, Debug)]
pub(crate) struct SimParticipant {
    pub shared: Arc<Shared>,
    pub random: Arc<Mutex<StdRng>>,
    pub host: Host,
    pub history: History,
    pub flaw: Option<Flaw>,
    pub memory: Memory<Participant>,
    pub manager: Arc<MemoryManager<Participant>>,
    /// The last stamp that any participant received.
    pub last_stamp: Arc<Mutex<Option<Stamp>>>,
}

impl SimParticipant {
    fn record(&self, event: EventKind) {
        self.history.record(self.host, event);
    }

    fn record_step_call(&self, branch: BranchId, step: Option<&StepContext>) {
        if let Some(StepContext { results, .. }) = step {
            let text = |result: &StepResult| (result.number, String::from_utf8_lossy(&result.value).into_owned());
            self.record(EventKind::StepCalled { branch, results: results.iter().map(text).collect() });
        }
    }

    async fn settle(&self, request: Settle, outcome: Outcome) -> Result<Settled, NotAnswered> {
        let branch = request.branch;
        self.record(EventKind::OutcomeReceived { branch, outcome, term: request.stamp.term });
        let recorded = self.memory.record(branch);
        let answer = match (outcome, self.flaw, recorded) {
            (Outcome::Committed, Some(Flaw::CommitTwice), Some(Record::Committed)) => {
                self.memory.service().apply(branch, &request.payload);
                Ok(Settled::DONE)
            }
            (Outcome::Aborted, Some(Flaw::NoTombstone), None) => Ok(Settled::DONE),
            (Outcome::Committed, _, _) => self.manager.commit(request).await,
            (Outcome::Aborted, _, _) => self.manager.rollback(request).await,
        };
        self.record(match &answer {
            Ok(settled) => EventKind::Settled { branch, outcome, settlement: settled.settlement },
            Err(error) => EventKind::NotAnswered { branch, error: error.to_string() },
        });
        answer
    }
}

/// How the server misbehaves at one request.
#[derive(Debug, Default)]
struct Misbehavior {
    refuses: bool,
    stalls: Duration,
    /// Whether it stalls before it votes, not after.
    stalls_first: bool,
    dies: Option<Duration>,
}

/// The longest time between a vote and the death of the process.
const DIES_WITHIN_MS: u64 = 60;

impl SimParticipant {
    /// Refuses with a tombstone: the branch must never be prepared later.
    async fn refuse(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let Prepare { stamp, branch, resource, .. } = request;
        self.manager.rollback(Settle { stamp, branch, resource, payload: Bytes::new() }).await?;
        Ok(Voted::refused(Reason::refused("not today", "MOOD", true)))
    }

    fn draw_misbehavior(&self) -> Misbehavior {
        if self.shared.faults_over.load(Ordering::Relaxed) {
            return Misbehavior::default();
        }
        let ParticipantFaults { refuses, stalls, dies_voting, dies_in_doubt } = self.shared.plan.participant_faults;
        let random = &mut *self.random.lock();
        let stall = Duration::from_millis(random.random_range(1..=millis(self.shared.plan.timeouts.longest_stall())));
        let soon = Duration::from_millis(random.random_range(1..=DIES_WITHIN_MS));
        Misbehavior {
            refuses: random.random_bool(refuses),
            stalls: if random.random_bool(stalls) { stall } else { Duration::ZERO },
            stalls_first: random.random_bool(0.5),
            dies: match (random.random_bool(dies_voting), random.random_bool(dies_in_doubt)) {
                (true, _) => Some(Duration::ZERO),
                (false, true) => Some(soon),
                (false, false) => None,
            },
        }
    }
}

impl SimParticipant {
    /// Replies, unless the process must die before. It may also die soon after.
    async fn reply_or_die<T>(&self, dies: Option<Duration>, answer: T) -> T {
        // A stall may outlast the faults. Then nothing kills the process.
        match dies.filter(|_| !self.shared.faults_over.load(Ordering::Relaxed)) {
            Some(after) if after.is_zero() => {
                // The vote is durable, and no reply was sent.
                self.shared.request_kill(self.host);
                std::future::pending().await
            }
            Some(after) => {
                let (shared, host) = (Arc::clone(&self.shared), self.host);
                drop(tokio::spawn(async move {
                    sleep(after).await;
                    shared.request_kill(host);
                }));
                answer
            }
            None => answer,
        }
    }
}

#[tonic::async_trait]
impl ResourceManager for SimParticipant {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let branch = request.branch;
        self.record(EventKind::PrepareReceived { branch, term: request.stamp.term });
        self.record_step_call(branch, request.step.as_ref());
        *self.last_stamp.lock() = Some(request.stamp);
        match Trouble::of(&request.payload) {
            Some(Trouble::Fails) => return Err(NotAnswered::unavailable("one provider is down")),
            Some(Trouble::Hangs) => return std::future::pending().await,
            Some(Trouble::IsSlow) => sleep(SLOW_STEP).await,
            None => {}
        }
        let Misbehavior { refuses, stalls, stalls_first, dies } = self.draw_misbehavior();
        if stalls_first {
            sleep(stalls).await;
        }
        let answer = match self.memory.record(branch) {
            None if refuses => self.refuse(request).await,
            _ => self.manager.prepare(request).await,
        };
        self.record(match &answer {
            Ok(voted) => EventKind::Voted { branch, vote: voted.vote },
            Err(error) => EventKind::NotAnswered { branch, error: error.to_string() },
        });
        if !stalls_first && !stalls.is_zero() {
            sleep(stalls).await;
        }
        self.reply_or_die(dies, answer).await
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle(request, Outcome::Committed).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle(request, Outcome::Aborted).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let branch = request.branch;
        if branch.xid == verdict_participant::records::reserved_xid() {
            return self.manager.commit_one_phase(request).await;
        }
        let Misbehavior { refuses, stalls, stalls_first, dies } = self.draw_misbehavior();
        if stalls_first {
            if !stalls.is_zero() {
                self.shared.timeline.record_slow_reply(self.host, (now(), now() + stalls), Subject::Branch(branch));
            }
            sleep(stalls).await;
        }
        if !request.fence {
            self.record_step_call(branch, request.step.as_ref());
        }
        // A retriable step cannot refuse.
        let fence = request.fence || refuses && !request.step.as_ref().is_some_and(|step| step.retriable);
        let answer = self.manager.commit_one_phase(OnePhase { fence, ..request }).await;
        self.record(match &answer {
            Ok(conclusion) => {
                EventKind::Concluded { branch, fence, committed: matches!(conclusion, Conclusion::Committed(_)) }
            }
            Err(error) => EventKind::NotAnswered { branch, error: error.to_string() },
        });
        if !stalls_first && !stalls.is_zero() {
            sleep(stalls).await;
        }
        self.reply_or_die(dies, answer).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.manager.recover(limit).await
    }
}
