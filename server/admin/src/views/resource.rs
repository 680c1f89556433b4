//! Resources, and the branches that they hold prepared.

use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{ErrorKind, Outcome, PreparedBranch, ResourceStatus, State, wire::millis};
use verdict_support::format::format_duration;

use super::transaction::state_name;

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Resource")]
pub struct ResourceView {
    pub resource: String,
    pub reached: bool,
    pub error: Option<String>,
    #[serde(skip)]
    pub error_kind: ErrorKind,
    #[serde(skip)]
    pub unconfirmed_identity: String,
    pub prepared_count: u64,
    pub prepared: Vec<PreparedView>,
    /// Branches that have not voted, or not acknowledged the outcome. A step of a saga counts only while it is called or parked.
    pub unsettled: u64,
    /// The longest wait for the participant: since the transaction began, or since the turn of a step came. 0 if nothing waits.
    pub oldest_ms: u64,
    /// After an error: the time until that branch is called again.
    pub next_attempt_ms: u64,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PreparedBranch")]
pub struct PreparedView {
    pub xid: String,
    pub branch: u32,
    pub held_ms: u64,
    pub state: &'static str,
    pub outcome: Option<&'static str>,
    pub(crate) presumed_aborted_in_ms: Option<u64>,
    #[serde(skip)]
    pub waits_for: String,
}

impl PreparedView {
    /// Whether it has no outcome, and is rolled back when an admin confirms the identity of its database.
    #[must_use]
    pub fn awaits_confirmation(&self) -> bool {
        let is_forgotten = [State::Unknown, State::Expired].map(state_name).contains(&self.state);
        is_forgotten && self.outcome.is_none() && self.presumed_aborted_in_ms.is_none()
    }
}

pub fn resource_view(status: ResourceStatus) -> ResourceView {
    ResourceView {
        resource: status.resource.to_string(),
        reached: status.reached,
        error: Some(status.error).filter(|error| !error.is_empty()),
        error_kind: status.error_kind,
        unconfirmed_identity: status.unconfirmed_identity,
        prepared_count: status.prepared_count,
        prepared: status.prepared.iter().map(prepared_view).collect(),
        unsettled: status.unsettled,
        oldest_ms: millis(status.oldest),
        next_attempt_ms: millis(status.next_attempt),
    }
}

fn prepared_view(prepared: &PreparedBranch) -> PreparedView {
    PreparedView {
        xid: prepared.branch.xid.to_string(),
        branch: prepared.branch.number,
        held_ms: millis(prepared.held),
        state: state_name(prepared.state),
        outcome: prepared.outcome.map(Outcome::name),
        presumed_aborted_in_ms: prepared.presumed_in.map(millis),
        waits_for: waits_for(prepared),
    }
}

fn waits_for(prepared: &PreparedBranch) -> String {
    match (prepared.outcome, prepared.state, prepared.presumed_in) {
        (Some(Outcome::Committed), ..) => "commit, decided".to_owned(),
        (Some(Outcome::Aborted), ..) => "rollback, decided".to_owned(),
        (None, State::Unknown, Some(left)) => {
            format!("the application to commit; presumed aborted in {}", format_duration(left))
        }
        (None, State::Unknown, None) => {
            "an operator: it may have committed on the former server, see `verdict doctor`".to_owned()
        }
        (None, State::Expired, _) => "an operator: the cluster has no outcome for it, see `verdict doctor`".to_owned(),
        (None, state, _) => format!("the decision; the transaction is {}", state_name(state)),
    }
}
