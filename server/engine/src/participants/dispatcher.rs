//! Starts calls to participants, and knows which participants reply.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use verdict_protocol::{CallFailure, Event, ResourceName};

use super::{
    call::{Call, IdleCalls},
    contacts::{Failure, MAX_CALLS},
    directory::{Directory, Participant},
    message::Message,
    services::ServiceChecks,
    traces::Traces,
};
use crate::{group::Group, panics::catch_in_driver, tasks::Tasks};

/// The time for a participant to show that this node reaches it.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// It delays a handover.
const SECOND_PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Calls to participants. Each is a task of its own, which returns an event for every attempt.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    pub(crate) directory: Directory,
    pub(super) idle: IdleCalls,
    pub(crate) traces: Mutex<Traces>,
    pub(super) services: ServiceChecks,
    pub(super) tasks: Tasks,
}

impl Dispatcher {
    pub(crate) fn new(directory: Directory, tasks: Tasks) -> Self {
        Self {
            directory,
            idle: IdleCalls::default(),
            traces: Mutex::default(),
            services: ServiceChecks::default(),
            tasks,
        }
    }

    /// Starts an attempt. The caller holds the group's lock.
    pub(crate) fn send(&self, group: &Arc<Group>, message: Message) {
        if let Some(message) = self.idle.resume(message) {
            self.tasks.spawn(Call::run(Arc::clone(group), message));
        }
    }

    pub(crate) fn ask_for_round_of_services(&self) {
        self.services.round_asked.notify_one();
    }

    /// The participants whose calls fail without a reply.
    pub(crate) fn silent(&self) -> Vec<ResourceName> {
        self.directory.all().into_iter().filter(|(_, it)| it.contact.is_silent()).map(|(name, _)| name).collect()
    }

    /// Whether new work for a participant would only lengthen its queue.
    pub(crate) fn is_congested(&self, resource: &ResourceName, now: Instant) -> bool {
        self.directory.get(resource).is_some_and(|participant| participant.contact.is_congested(now))
    }

    /// Whether a participant replies, or its last error. None if it was not called yet.
    pub(crate) fn contact_status(&self, resource: &ResourceName) -> Option<Result<(), CallFailure>> {
        let participant = self.directory.get(resource)?;
        match self.directory.manager(&participant) {
            Ok(_) => participant
                .contact
                .status()
                .map(|status| status.and(self.directory.check_attached(&participant).map_err(CallFailure::other))),
            Err(problem) => Some(Err(CallFailure::other(problem))),
        }
    }

    /// Calls these participants if they have an endpoint, and returns those that reply.
    pub(crate) async fn reached_endpoints(&self, is_selected: impl Fn(&ResourceName) -> bool) -> Vec<ResourceName> {
        let participants =
            self.directory.all().into_iter().filter(|(name, it)| it.kind().has_endpoint() && is_selected(name));
        let probes =
            participants.map(|(name, participant)| async move { self.probe(&participant).await.then_some(name) });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns those of these participants that have an endpoint, and reply at once.
    pub(crate) async fn probe_again(&self, names: BTreeSet<&String>) -> Vec<ResourceName> {
        let participants = self.directory.all().into_iter();
        let named = participants.filter(|(name, it)| it.kind().has_endpoint() && names.contains(&name.to_string()));
        let probes = named.map(|(name, participant)| async move {
            timeout(SECOND_PROBE_TIMEOUT, self.probe(&participant)).await.ok()?.then_some(name)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Finds out whether a participant is alive if all that it has to do are slow steps.
    pub(super) fn probe_if_quiet(&self, group: &Arc<Group>, participant: &Arc<Participant>, term: u64) {
        if !participant.contact.begin_probe() {
            return;
        }
        let group = Arc::clone(group);
        let participant = Arc::clone(participant);
        self.tasks.spawn(async move {
            if group.dispatcher.probe(&participant).await {
                group.report(term, |coordinator| {
                    coordinator?.record_sign_of_life(&participant.contact.resource);
                    Some(Event::TimerFired)
                });
            }
        });
    }

    async fn probe(&self, participant: &Participant) -> bool {
        let Ok(manager) = self.directory.manager(participant) else { return false };
        let result = match timeout(PROBE_TIMEOUT, catch_in_driver(manager.recover(1))).await {
            Ok(reply) => participant.contact.record(reply, None),
            Err(_) => Err(participant.contact.record_timeout("reply", PROBE_TIMEOUT)),
        };
        !matches!(result, Err(Failure::Unreached(_)))
    }

    /// Returns the participant, or why it cannot be called.
    pub(super) fn participant(&self, resource: &ResourceName) -> Result<Arc<Participant>, String> {
        match self.directory.get(resource) {
            Some(participant) if participant.contact.is_full() => {
                Err(format!("{MAX_CALLS} calls to {resource} wait for their replies already"))
            }
            Some(participant) => Ok(participant),
            None => Err(format!(
                "resource {resource} is not in the settings of the cluster: add it with `verdict resource add`"
            )),
        }
    }
}
