//! Changes the members of a cluster.

use std::{collections::BTreeMap, time::Duration};

use verdict_proto::v1::{self, cluster_client::ClusterClient};
use verdict_types::OperatorNote;

use super::{CallError, Verdict};
use crate::wire::ToWire as _;

/// In one step the leader may wait for other nodes to reply.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// A change of the members. Its additions and removals take effect together.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct MemberChange(v1::ChangeMembersRequest);

impl MemberChange {
    /// Adds a voter. It must run at `address`, and have a number that the cluster has never used.
    pub fn add_node(mut self, node: u64, address: impl Into<String>) -> Self {
        self.0.add.push(v1::NodeAddress { node, address: address.into() });
        self
    }

    /// Removes a member, and retires its number.
    pub fn remove_node(mut self, node: u64) -> Self {
        self.0.remove.push(node);
        self
    }

    /// Records the address at which a member runs now.
    pub fn move_node(mut self, node: u64, address: impl Into<String>) -> Self {
        self.0.moved.push(v1::NodeAddress { node, address: address.into() });
        self
    }
}

/// The result of [`Verdict::change_members`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberProgress {
    /// What the change waits for. None when it is complete.
    pub waiting: Option<String>,
    /// The addresses of the present voters.
    pub voters: BTreeMap<u64, String>,
}

impl Verdict {
    /// Takes the next step of a change of the members. Repeat the call, after a pause, until the change is complete.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or the change is not possible.
    pub async fn change_members(&self, change: &MemberChange, note: OperatorNote) -> Result<MemberProgress, CallError> {
        let send = |channel, request| async move { ClusterClient::new(channel).change_members(request).await };
        let request = v1::ChangeMembersRequest { note: Some(note.to_wire()), ..change.0.clone() };
        let reply = self.caller.with_attempt_timeout(STEP_TIMEOUT).call(self.deadline, request, send, Ok).await?;
        let voters = reply.voters.into_iter().map(|voter| (voter.node, voter.address)).collect();
        Ok(MemberProgress { waiting: (!reply.done).then_some(reply.waiting), voters })
    }
}
