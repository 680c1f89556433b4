//! What a transaction's calls to services have brought, and whether it can still commit.

use std::collections::BTreeMap;

use verdict_types::BranchNumber;

use super::votes::{Failure, FailureKind, Prepared};

#[derive(Debug, Default)]
pub(in crate::client) struct Calls {
    /// How many numbers were given out.
    pub(in crate::client) count: u32,
    /// The target of each call without a reply.
    running: BTreeMap<BranchNumber, String>,
    /// Why a request could not connect, until a repeat of it counts.
    unsent: Vec<(u64, Failure)>,
    pub(in crate::client) prepared: Prepared,
    failure: Option<Failure>,
    is_closed: bool,
}

impl Calls {
    /// Keeps the first failure, unless a later one is worse than a rollback.
    pub(in crate::client) fn fail(&mut self, failure: Failure) {
        if self.failure.is_none() || failure.kind == FailureKind::Mixed {
            self.failure = Some(failure);
        }
    }

    pub(in crate::client) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Refuses work that could not be part of the commit.
    pub(in crate::client) fn admit(&self) -> Result<(), Failure> {
        if self.is_closed {
            return Err(Failure::refused("the transaction has ended, or its request has been answered"));
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    pub(super) fn begin(&mut self, path: BranchNumber, target: &str) {
        self.running.insert(path, target.to_owned());
    }

    /// The list of a commit never changes, so a reply that comes after [`Self::close`] is ignored.
    pub(super) fn succeed(&mut self, path: BranchNumber, request: Option<u64>, prepared: Prepared) {
        if self.running.remove(&path).is_some() {
            self.unsent.retain(|(unsent, _)| Some(*unsent) != request);
            self.prepared.branches.extend(prepared.branches);
            self.prepared.receipts.extend(prepared.receipts);
        }
    }

    /// `unsent` identifies the request, if it has not left this process.
    pub(super) fn end_without_votes(&mut self, path: BranchNumber, unsent: Option<u64>, failure: Failure) {
        match (self.running.remove(&path), unsent) {
            (None, _) => {}
            (Some(_), Some(request)) => self.unsent.push((request, failure)),
            (Some(_), None) => self.fail(failure),
        }
    }

    /// Ends the work. Returns why it cannot commit, if so.
    pub(in crate::client) fn close(&mut self) -> Option<Failure> {
        self.is_closed = true;
        for target in std::mem::take(&mut self.running).into_values() {
            self.fail(Failure::refused(format!("the call to {target} had no reply yet")));
        }
        for (_, failure) in std::mem::take(&mut self.unsent) {
            self.fail(failure);
        }
        self.failure.clone()
    }
}
