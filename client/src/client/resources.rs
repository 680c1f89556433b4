//! The state of participants, and the branches that are prepared in databases.

use std::time::Duration;

use verdict_proto::v1::{self, operator_client::OperatorClient};
use verdict_types::{BranchId, ErrorKind, Outcome, ResourceName, State};

use super::{CallError, Verdict};
use crate::wire::FromWire as _;

/// The state of a participant, as seen by the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceStatus {
    /// The participant's name.
    pub resource: ResourceName,
    /// Whether the participant answered the leader's last call.
    pub reached: bool,
    /// Why it is not reached. Empty if this leader has not called it yet.
    pub error: String,
    /// If there is an error: what it means.
    pub error_kind: ErrorKind,
    /// With [`ErrorKind::UnconfirmedIdentity`]: the identity that the database has now.
    pub unconfirmed_identity: String,
    /// For a database: how many branches were prepared at the leader's last check.
    pub prepared_count: u64,
    /// The oldest prepared branches, at most 100.
    pub prepared: Vec<PreparedBranch>,
    /// How many of its branches have not voted, or not acknowledged the outcome.
    pub unsettled: u64,
    /// The longest wait of such a branch: since its transaction began, or since the turn of a step came.
    pub oldest: Duration,
    /// After an error: the time until that branch is called again. Zero if a call is in progress.
    pub next_attempt: Duration,
}

/// A branch that is prepared in a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreparedBranch {
    /// The branch.
    pub branch: BranchId,
    /// For how long the leader has seen it prepared.
    pub held: Duration,
    /// The state of its transaction.
    pub state: State,
    /// The outcome that the branch has to apply, if it is known.
    pub outcome: Option<Outcome>,
    /// If the transaction is unknown: the time until it is presumed aborted and the branch rolled back. `None` if that
    /// never happens, because this is not the database that the cluster was configured with.
    pub presumed_in: Option<Duration>,
}

impl Verdict {
    /// Lists the participants, with the branches that are prepared in databases.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn list_resources(&self) -> Result<Vec<ResourceStatus>, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::ListResourcesRequest {},
                |channel, request| async move { OperatorClient::new(channel).list_resources(request).await },
                |reply| Ok(reply.resources.into_iter().map(ResourceStatus::from_wire).collect::<Result<_, _>>()?),
            )
            .await
    }
}
