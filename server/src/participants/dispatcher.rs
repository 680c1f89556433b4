//! Sends prepare, commit and rollback to participants. Each call is a task of its own, which always returns an event.

use std::{sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use tokio::time::timeout;
use verdict_participant::{NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Voted};
use verdict_protocol::{Conclusion, Event, Outcome, Recorded, ResourceName, Settlement};

use super::directory::{Directory, Participant};
use crate::{group::Group, tasks::Tasks};

/// The time for one attempt. After it the coordinator decides when to try again. Prepare may have more time.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A message without a reply is sent a second time after this pause, a third time after twice the pause, and so on: a
/// lost message costs only this much. Participants are idempotent, so a slow one may reply to both.
const RESEND_AFTER: Duration = Duration::from_millis(500);
/// The time for a participant to show that this node reaches it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls to participants.
///
/// Their number is limited by the branches of open transactions: one message for each, repeated twice within two
/// seconds, and once more each time that this span doubles. Messages to a slow participant are not repeated.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    pub(crate) directory: Directory,
    tasks: Tasks,
}

impl Dispatcher {
    pub(crate) fn new(directory: Directory, tasks: Tasks) -> Self {
        Self { directory, tasks }
    }

    /// Whether calls fail, and no participant has replied lately.
    pub(crate) fn reaches_nobody(&self) -> bool {
        let participants = self.directory.all();
        participants.iter().any(|(_, participant)| participant.contact.is_lost())
            && !participants.iter().any(|(_, participant)| participant.contact.has_replied_lately())
    }

    /// Whether a participant replies, or its last error. None if it was not called yet.
    pub(crate) fn contact_status(&self, resource: &ResourceName) -> Option<Result<(), String>> {
        let participant = self.directory.get(resource)?;
        match &participant.manager {
            Ok(_) => participant.contact.status(),
            Err(problem) => Some(Err(problem.clone())),
        }
    }

    /// Calls all participants that have an endpoint, and returns those that reply.
    pub(crate) async fn reached_endpoints(&self) -> Vec<ResourceName> {
        let participants = self.directory.all().into_iter().filter(|(_, participant)| participant.has_endpoint());
        let probes = participants.map(|(name, participant)| async move {
            let reply = timeout(PROBE_TIMEOUT, participant.manager.as_ref().ok()?.recover(1)).await.ok();
            participant.contact.record(reply, "reply", PROBE_TIMEOUT).is_ok().then_some(name)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Asks a branch to prepare.
    pub(crate) fn prepare(&self, group: Arc<Group>, request: Prepare) {
        let (branch, vote_timeout) = (request.branch, request.vote_timeout);
        // A third of the time that is left: if a reply gets lost, there is time to ask again. The time limit of a saga
        // does not tell how long one of its steps may take.
        let longest = if request.step.is_some() { CALL_TIMEOUT } else { CALL_TIMEOUT.max(vote_timeout / 3) };
        let reply =
            send_until_reply(self.participant(&request.resource), "vote", vote_timeout.min(longest), move |manager| {
                let request = request.clone();
                async move { manager.prepare(request).await }.boxed()
            });
        self.tasks.spawn(async move {
            group.handle(match reply.await {
                Ok(Voted { vote, reason, output }) => Event::Voted { branch, vote, reason, output },
                Err(error) => Event::PrepareFailed { branch, error },
            });
        });
    }

    /// Asks the last resource to commit, which decides the transaction.
    pub(crate) fn commit_one_phase(&self, group: Arc<Group>, request: OnePhase) {
        let (branch, reply) = (request.branch, self.call_one_phase("decision", request));
        self.tasks.spawn(async move {
            group.handle(match reply.await {
                Ok(conclusion) => Event::Concluded { branch, conclusion },
                Err(error) => Event::PrepareFailed { branch, error },
            });
        });
    }

    /// Runs a retriable step of a committed saga, or tells the participant of a step that it was settled by hand.
    pub(crate) fn settle_step(&self, group: Arc<Group>, request: OnePhase) {
        let is_by_hand = request.step.as_ref().is_some_and(|step| step.by_hand);
        let (branch, reply) = (request.branch, self.call_one_phase("reply", request));
        self.tasks.spawn(async move {
            group.handle(match (reply.await, is_by_hand) {
                (Ok(Conclusion::Committed(_)), false) | (Ok(Conclusion::Fenced(_)), true) => {
                    Event::Acknowledged { branch, settlement: Settlement::Done }
                }
                // The service had done or undone it as well.
                (Ok(Conclusion::Committed(_)), true) => {
                    Event::Acknowledged { branch, settlement: Settlement::HeuristicMixed }
                }
                (Ok(Conclusion::Fenced(reason)), false) => {
                    let why = reason.map_or_else(|| "no reason given".to_owned(), |reason| reason.text);
                    let error = format!("it refused a retriable step, which must succeed in the end: {why}");
                    Event::OutcomeNotDelivered { branch, error }
                }
                (Err(error), _) => Event::OutcomeNotDelivered { branch, error },
            });
        });
    }

    /// Sends a branch its outcome: commit or rollback.
    pub(crate) fn settle(&self, group: Arc<Group>, request: Settle, outcome: Recorded<Outcome>) {
        let branch = request.branch;
        let reply =
            send_until_reply(self.participant(&request.resource), "acknowledgement", CALL_TIMEOUT, move |manager| {
                let request = request.clone();
                async move {
                    match outcome.value() {
                        Outcome::Committed => manager.commit(request).await,
                        Outcome::Aborted => manager.rollback(request).await,
                    }
                }
                .boxed()
            });
        self.tasks.spawn(async move {
            group.handle(match reply.await {
                Ok(settled) => Event::Acknowledged { branch, settlement: settled.settlement },
                Err(error) => Event::OutcomeNotDelivered { branch, error },
            });
        });
    }

    fn call_one_phase(
        &self,
        expected: &'static str,
        request: OnePhase,
    ) -> impl Future<Output = Result<Conclusion, String>> + use<> {
        send_until_reply(self.participant(&request.resource), expected, CALL_TIMEOUT, move |manager| {
            let request = request.clone();
            async move { manager.commit_one_phase(request).await }.boxed()
        })
    }

    /// Returns the participant, or why it cannot be called.
    fn participant(&self, resource: &ResourceName) -> Result<Arc<Participant>, String> {
        self.directory.get(resource).ok_or_else(|| {
            format!("resource {resource} is not in the settings of the cluster: add it with `verdict resource add`")
        })
    }
}

/// Sends a message, and sends it again while there is no reply, until `max_wait` has passed. To a slow participant it is
/// not sent again, because more messages would make it slower. The first reply counts; an error counts only if no other
/// message is under way. `expected` names the reply in the error.
async fn send_until_reply<T>(
    participant: Result<Arc<Participant>, String>,
    expected: &str,
    max_wait: Duration,
    send: impl Fn(Arc<dyn ResourceManager>) -> BoxFuture<'static, Result<T, NotAnswered>>,
) -> Result<T, String> {
    let participant = participant?;
    let (manager, contact) = (participant.manager.clone()?, &participant.contact);
    let send = || send(Arc::clone(&manager));
    let mut under_way = FuturesUnordered::new();
    under_way.push(send());
    let until_reply = async {
        let mut pause = RESEND_AFTER;
        loop {
            match timeout(pause, under_way.next()).await {
                Ok(Some(Ok(reply))) => return Ok(reply),
                Ok(Some(Err(error))) if under_way.is_empty() => return Err(error),
                Ok(Some(Err(_))) => {}
                Err(_) if contact.is_slow() => {}
                Ok(None) | Err(_) => {
                    under_way.push(send());
                    pause *= 2;
                }
            }
        }
    };
    let reply = contact.count(timeout(max_wait, until_reply)).await.ok();
    contact.record(reply, expected, max_wait)
}
