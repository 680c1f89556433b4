//! The reason for a saga's abort names the step that has refused. The step itself keeps its own words.

use crate::{
    BranchNumber, ClusterVersion, Ledger, OpenTransaction, Reason, ReasonCode, ResourceKind, ResourceName, Xid,
};

/// The source code of an abort whose pivot was fenced before any request.
pub const NEVER_SENT: &str = "NEVER_SENT";

#[must_use]
pub fn name_refusal(number: BranchNumber, resource: &ResourceName, reason: Reason, version: ClusterVersion) -> Reason {
    let is_named = reason.text.starts_with(&format!("branch {number} ({resource})"));
    if version < ClusterVersion::V7 || reason.code != ReasonCode::Refused || is_named {
        return reason;
    }
    let text = format!("step {number} ({resource}) refused: {}", reason.text);
    Reason::refused(text, reason.source_code, reason.retryable)
}

/// The step of a saga whose own words these are.
fn author<'a>(open: &'a OpenTransaction, reason: &Reason) -> Option<(BranchNumber, &'a ResourceName)> {
    let (number, step) = open.saga.as_ref().and_then(|_| open.first_refused())?;
    (step.reason.as_ref() == Some(reason)).then_some((number, &step.resource))
}

/// The votes of a two-phase commit are gone once it has ended. So its reason in the history names the branch that refused.
fn name_refusing_branch(open: &OpenTransaction, reason: Reason) -> Reason {
    let author = open.first_refused().filter(|(_, branch)| branch.reason.as_ref() == Some(&reason));
    let Some((number, branch)) = author else { return reason };
    let name = format!("branch {number} ({})", branch.resource);
    if reason.code != ReasonCode::Refused || reason.text.starts_with(&name) {
        return reason;
    }
    Reason::refused(format!("{name} refused: {}", reason.text), reason.source_code, reason.retryable)
}

impl Ledger {
    /// A participant writes its text for its clients, which may compare it. So only that of a web service is changed.
    pub(crate) fn reason_for_clients(&self, xid: Xid, reason: Reason) -> Reason {
        match self.transaction(xid).and_then(|open| author(open, &reason)) {
            Some((number, resource)) if ResourceKind::of(resource, self.settings()) == Some(ResourceKind::Web) => {
                name_refusal(number, resource, reason, self.version)
            }
            Some(_) | None => reason,
        }
    }

    pub(super) fn reason_for_history(&self, open: &OpenTransaction, reason: Reason) -> Reason {
        if open.saga.is_none() && self.version >= ClusterVersion::V9 {
            return name_refusing_branch(open, reason);
        }
        let Some((number, resource)) = author(open, &reason) else { return reason };
        name_refusal(number, resource, reason, self.version)
    }
}
