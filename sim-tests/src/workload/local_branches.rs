//! Clients that prepare their branches themselves, as an application does in the sessions that did the work, and send
//! the votes to the cluster.

use std::{sync::Arc, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_client::{Branch, CallError, Enlisted, LocalBranch, State, Transaction};
use verdict_participant::{NotAnswered, Prepare, ResourceManager as _, Settle, Settled, Voted};
use verdict_protocol::{BranchId, Outcome, Vote, Xid};

use super::{
    Worker,
    calls::{decided, failed},
};
use crate::{
    addresses::{participant_of, resource_name},
    flaws::Flaw,
    history::{Answer, EventKind, Request},
    participant::Operation,
};

/// The number of a branch that is prepared and not listed.
const UNLISTED: u32 = 99;
/// How long a client waits for a participant.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The deadline of clients that repeat Commit early.
const SHORT_DEADLINE: Duration = Duration::from_millis(100);
/// After this many attempts they take the usual deadline. The links of a slow leader may never meet the short one.
const SHORT_ATTEMPTS: u32 = 30;

impl Worker {
    /// Registers the branches. Leaves some of those that were registered out of Commit's list, which is allowed.
    pub(super) async fn enlist_and_leave_out(&self, transaction: &Transaction) -> Transaction {
        let xid = transaction.xid();
        let mut listing = self.verdict.resume(xid);
        let mut listed = Vec::new();
        self.shared.registry.withhold(xid);
        for branch in self.shared.registry.branches(xid) {
            let done = self.enlist_one(&mut self.verdict.resume(xid), &branch).await;
            if !(done.is_some() && self.with_probability(0.5)) {
                listing.add_branch(branch.clone()).expect("the numbers differ");
                listed.push(branch);
            }
        }
        self.shared.registry.set_listed(xid, listed);
        listing
    }

    /// Prepares the branches at the participants and leaves the rest to the cluster. The votes are sent with Commit,
    /// or before it.
    pub(super) async fn prepare_first(&self) {
        let xid = self.add_branches(self.verdict.transaction()).xid();
        let branches = self.shared.registry.branches(xid);
        let votes_early = self.with_probability(0.3);
        let impatient = self.with_probability(0.4).then(|| self.verdict.with_deadline(SHORT_DEADLINE));
        let mut transaction = impatient.as_ref().unwrap_or(&self.verdict).resume(xid);
        let mut patient = self.verdict.resume(xid);
        let mut prepared = Vec::new();
        for mut branch in branches {
            let voted = self.prepare(xid, &branch).await;
            if voted.as_ref().is_some_and(|voted| voted.vote == Vote::Prepared) {
                prepared.push(branch.clone());
            }
            if votes_early {
                let enlisted = self.enlist_one(&mut self.verdict.resume(xid), &branch).await;
                if let (Some(enlisted), Some(voted)) = (enlisted, voted) {
                    self.forge_vote(enlisted).await;
                    // Whether the vote is accepted does not matter.
                    drop(self.verdict.vote(enlisted, voted).await);
                }
            } else {
                branch.vote = voted;
            }
            patient.add_branch(branch.clone()).expect("the numbers differ");
            transaction.add_branch(branch).expect("the numbers differ");
        }
        if self.with_probability(0.15) {
            let participant = self.random().random_range(0..self.shared.plan.participants);
            let (resource, payload) = (resource_name(participant), Operation::Append { list: 0 }.payload(0).into());
            let unlisted = Branch { number: UNLISTED, resource, payload, vote: None };
            drop(self.prepare(xid, &unlisted).await);
            self.shared.registry.add_unlisted(participant, BranchId { xid, number: UNLISTED });
        }
        if self.with_probability(0.1) {
            return;
        }
        let pause = {
            let random = &mut *self.random();
            match random.random_range(0..10) {
                // About when the cluster presumes the unknown transaction aborted, because its branches have
                // inquired.
                0 | 1 => random.random_range(5_900..7_600),
                2..5 => random.random_range(0..2_500),
                _ => 0,
            }
        };
        self.pause(pause).await;
        for attempt in 0.. {
            let call = self.record_request(xid, Request::Commit);
            let done = if attempt < SHORT_ATTEMPTS { &transaction } else { &patient }.commit().await;
            let unknown = matches!(done, Err(CallError::Unknown { .. }));
            if self.record_decision(call, xid, Request::Commit, done) {
                return;
            }
            if unknown && self.shared.plan.flaw == Some(Flaw::ClientRollsBack) {
                for branch in &prepared {
                    self.roll_back_early(xid, branch).await;
                }
            }
        }
    }

    /// Sometimes votes for another branch with its own credential.
    async fn forge_vote(&self, own: Enlisted) {
        let before = own.branch.number - 1;
        if before > 0 && self.with_probability(0.3) {
            let branch = BranchId { number: before, ..own.branch };
            let accepted = self.verdict.vote(Enlisted { branch, ..own }, Voted::PREPARED).await.is_ok();
            self.history().record(self.host, EventKind::ForgedVote { branch, accepted });
        }
    }

    /// Lets the client library prepare the branches, send the votes and settle the branches.
    pub(super) async fn drive_locally(&self) {
        let xid = self.add_branches(self.verdict.transaction()).xid();
        let mut transaction = self.verdict.resume(xid);
        for branch in self.shared.registry.branches(xid) {
            if self.with_probability(0.3) {
                self.enlist_one(&mut transaction, &branch).await;
            } else {
                transaction.add_branch(branch.clone()).expect("the numbers differ");
            }
            self.drive_branch(&mut transaction, &branch);
        }
        if self.with_probability(0.1) {
            return self.rollback(&transaction).await;
        }
        self.commit(&transaction).await;
    }

    /// Lets the client library drive a branch, in a session with its participant.
    pub(super) fn drive_branch(&self, transaction: &mut Transaction, branch: &Branch) {
        let session = ParticipantSession { worker: self.clone(), branch: branch.clone() };
        transaction.drive_locally(branch.number, Arc::new(session)).expect("it was just added");
    }

    /// Sends the first request when the transaction's id is almost too old.
    pub(super) async fn commit_late(&self) {
        let transaction = self.add_branches(self.verdict.transaction());
        self.shared.registry.withhold(transaction.xid());
        let rules = &self.shared.plan.rules;
        let old = rules.retention_ms + rules.max_lifetime_ms;
        let pause = self.random().random_range(old - 1_000..old + 1_000);
        self.pause(pause).await;
        self.commit(&transaction).await;
    }

    /// Waits, but only while new transactions may begin.
    pub(super) async fn pause(&self, ms: u64) {
        const STEP_MS: u64 = 50;
        for _ in 0..ms / STEP_MS {
            if self.shared.registry.is_closing() {
                return;
            }
            sleep(Duration::from_millis(STEP_MS)).await;
        }
        sleep(Duration::from_millis(ms % STEP_MS)).await;
    }

    async fn prepare(&self, xid: Xid, branch: &Branch) -> Option<Voted> {
        let (server, stamp) = self.shared.participant_server(participant_of(&branch.resource))?;
        let (resource, payload) = (branch.resource.clone(), branch.payload.clone());
        let id = BranchId { xid, number: branch.number };
        let request = Prepare {
            stamp,
            branch: id,
            resource,
            payload,
            vote_timeout: Duration::ZERO,
            credential: None,
            step: None,
        };
        // A participant that dies does not reply.
        timeout(REPLY_TIMEOUT, server.prepare(request)).await.ok()?.ok()
    }

    /// Sends a branch its outcome.
    async fn settle(&self, id: BranchId, branch: &Branch, outcome: Outcome) -> Result<Settled, NotAnswered> {
        let unavailable = || NotAnswered::unavailable("participant away");
        let (server, stamp) =
            self.shared.participant_server(participant_of(&branch.resource)).ok_or_else(unavailable)?;
        let (resource, payload) = (branch.resource.clone(), branch.payload.clone());
        let request = Settle { stamp, branch: id, resource, payload };
        let settling = async {
            match outcome {
                Outcome::Committed => server.commit(request).await,
                Outcome::Aborted => server.rollback(request).await,
            }
        };
        timeout(REPLY_TIMEOUT, settling).await.map_err(|_| unavailable())?
    }

    /// The seeded bug [`Flaw::ClientRollsBack`].
    async fn roll_back_early(&self, xid: Xid, branch: &Branch) {
        let Some((server, stamp)) = self.shared.participant_server(participant_of(&branch.resource)) else { return };
        let (resource, payload) = (branch.resource.clone(), branch.payload.clone());
        drop(
            server.rollback(Settle { stamp, branch: BranchId { xid, number: branch.number }, resource, payload }).await,
        );
    }

    /// Reads the status a moment later, from one node.
    pub(super) fn read_from_one_node(&self, xid: Xid) {
        let mut random = StdRng::seed_from_u64(self.random().random());
        let max_ms = [1, 20, 300, 1_500][random.random_range(0..4)];
        let pause = Duration::from_micros(random.random_range(1..max_ms * 1_000));
        let verdict = self.shared.client_of_node(self.host, random.random_range(1..=self.shared.plan.nodes));
        let worker = self.clone();
        drop(tokio::spawn(async move {
            sleep(pause).await;
            let call = worker.record_request(xid, Request::Get);
            let answer = match verdict.get(xid).await {
                Ok(status) => {
                    if status.state == State::Ended {
                        worker.history().record(worker.host, EventKind::EndReported { xid });
                    }
                    status.decision.map_or(Answer::Undecided(status.state), decided)
                }
                Err(error) => failed(&error),
            };
            worker.record_answer(call, xid, Request::Get, answer);
        }));
    }
}

/// A client's own session with a participant, for one branch.
#[derive(Debug)]
struct ParticipantSession {
    worker: Worker,
    branch: Branch,
}

#[tonic::async_trait]
impl LocalBranch for ParticipantSession {
    async fn prepare(&self, branch: BranchId) -> Result<Voted, NotAnswered> {
        let voted = self.worker.prepare(branch.xid, &self.branch).await;
        voted.ok_or_else(|| NotAnswered::unavailable("participant away"))
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        let settled = self.worker.settle(branch, &self.branch, outcome).await;
        if settled.is_ok() {
            self.worker.history().record(self.worker.host, EventKind::SettledByClient { branch });
        }
        settled
    }
}
