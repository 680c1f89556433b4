//! Clients that use participants and single nodes directly, not through the cluster.

use verdict_client::{Verdict, wire::millis};
use verdict_participant::{Prepare, ResourceManager as _, Settle, Stamp};
use verdict_protocol::{BranchId, ClusterId, LogTime, Settlement, Vote, Xid};

use super::{BEGINNING_MS, Shared, participant_server::SimParticipant};
use crate::{addresses::resource_name, history::now, participant::Operation, plan::Host};

impl Shared {
    /// The server of a participant, and the newest stamp that any participant has received. `None` until there is
    /// one.
    pub(crate) fn participant_server(&self, participant: usize) -> Option<(SimParticipant, Stamp)> {
        // A horizon holds for one participant only: another one would delete records that it still needs.
        let stamp = Stamp { horizon: LogTime::default(), ..(*self.last_stamp.lock())? };
        Some((self.servers.lock().get(&participant)?.clone(), stamp))
    }

    /// The cluster's id, once a participant has received it.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.last_stamp.lock().map(|stamp| stamp.cluster)
    }

    /// A client on `host` that sends its requests to one node only.
    pub(crate) fn client_of_node(&self, host: Host, node: u64) -> Verdict {
        self.verdict_at(host, node..=node).with_deadline(std::time::Duration::from_millis(2_500))
    }

    /// Tells each participant to commit a branch that it does not know, and to prepare one that it has rolled back.
    /// Returns wrong answers.
    pub(crate) async fn probe_unknown_branches(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        let born = BEGINNING_MS.unsigned_abs() + millis(now());
        for participant in 0..self.memories.len() {
            let Some((server, stamp)) = self.participant_server(participant) else { continue };
            let (unique, resource) = (participant as u64, resource_name(participant));
            let of = |number| BranchId { xid: Xid::new(LogTime::from_millis(born), 0, unique), number };
            let settle = |number| {
                let resource = resource.clone();
                Settle { stamp, branch: of(number), resource, payload: bytes::Bytes::new() }
            };
            // This is not sent by the cluster, so it must not be recorded as such: it bypasses [`SimParticipant`].
            let committed = server.manager.commit(settle(1)).await;
            if committed.is_ok_and(|settled| settled.settlement == Settlement::Done) {
                wrong.push(format!("participant {participant} committed an unknown branch"));
            }
            drop(server.manager.rollback(settle(2)).await);
            let (branch, payload) = (of(2), Operation::Append { list: 0 }.payload(0).into());
            let vote_timeout = std::time::Duration::ZERO;
            let request = Prepare {
                stamp,
                branch,
                resource: resource.clone(),
                payload,
                vote_timeout,
                credential: None,
                step: None,
            };
            let voted = server.manager.prepare(request).await;
            if voted.is_ok_and(|voted| voted.vote != Vote::Refused) {
                wrong.push(format!("participant {participant} prepared a branch that it had rolled back"));
            }
        }
        // The servers hold [`Shared`], which holds them.
        self.servers.lock().clear();
        wrong
    }
}
