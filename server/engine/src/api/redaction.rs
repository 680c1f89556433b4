//! Removes the texts that may quote the data of a business, for callers who must not see that.
//!
//! A service may echo a card number in its refusal or error, and an application may give an exception as its reason.
//! The codes stay, so that a reader still sees what has gone wrong, and where.

use verdict_client::wire::error_kind;
use verdict_proto::v1;
use verdict_protocol::{ErrorKind, ResourceKind, ResourceName, Settings, Skip};

const HIDDEN: &str = "(only operators and admins see this text)";

pub(super) trait Redact {
    fn redact(&mut self, settings: &Settings);
}

impl Redact for v1::Reason {
    fn redact(&mut self, _: &Settings) {
        // A deadline's reason has the last error of the call that was late.
        if ["REFUSED", "ROLLBACK", "DEADLINE"].contains(&self.code.as_str()) {
            HIDDEN.clone_into(&mut self.text);
        }
    }
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self, settings: &Settings) {
        self.iter_mut().for_each(|inner| inner.redact(settings));
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self, settings: &Settings) {
        self.iter_mut().for_each(|inner| inner.redact(settings));
    }
}

/// The error of a web service has the start of its reply.
fn redact_error(error: &mut String, kind: ErrorKind, resource: &str, settings: &Settings) {
    let resource = ResourceName::try_from(resource).ok().and_then(|name| ResourceKind::of(&name, settings));
    // A resource that has been removed may have been a web service.
    if error.is_empty() || resource.is_some_and(|resource| !resource.calls_web_service()) {
        return;
    }
    if Skip::from_error_kind(kind).is_some() {
        return;
    }
    *error = match kind {
        ErrorKind::Parked => format!("parked: {HIDDEN}"),
        ErrorKind::StillRunning => format!("still running {HIDDEN}"),
        _ => HIDDEN.to_owned(),
    };
}

impl Redact for v1::TransactionStatus {
    fn redact(&mut self, settings: &Settings) {
        self.results.clear();
        self.reason.redact(settings);
        for branch in &mut self.branches {
            branch.reason.redact(settings);
            redact_error(&mut branch.last_error, error_kind(branch.error_kind), &branch.resource, settings);
        }
    }
}

impl Redact for v1::StepDetails {
    fn redact(&mut self, settings: &Settings) {
        self.input.clear();
        self.result.clear();
        self.refusal.redact(settings);
        for call in self.run.iter_mut().chain(&mut self.settle) {
            redact_error(&mut call.last_error, error_kind(call.error_kind), &self.resource, settings);
        }
    }
}

impl Redact for v1::SagaStatus {
    fn redact(&mut self, settings: &Settings) {
        self.inputs.clear();
        self.transaction.redact(settings);
        self.steps.redact(settings);
    }
}

impl Redact for v1::ListedSaga {
    fn redact(&mut self, settings: &Settings) {
        // The error may be that of any of its steps.
        redact_error(&mut self.error, ErrorKind::Other, "", settings);
    }
}

impl Redact for v1::ListParkedResponse {
    fn redact(&mut self, settings: &Settings) {
        for step in &mut self.steps {
            redact_error(&mut step.reason, ErrorKind::Other, &step.resource, settings);
        }
        for problems in &mut self.resources {
            redact_error(&mut problems.reason, ErrorKind::Other, &problems.resource, settings);
        }
    }
}

impl Redact for v1::ResourceStatus {
    fn redact(&mut self, settings: &Settings) {
        redact_error(&mut self.error, error_kind(self.error_kind), &self.resource, settings);
    }
}

impl Redact for v1::EndedTransaction {
    fn redact(&mut self, settings: &Settings) {
        self.reason.redact(settings);
    }
}
