//! What is not done while a database may have lost commits, and after it has left a server.

use verdict_protocol::{
    BranchId, Instruction, Ledger, ListedBranch, Origin, Outcome, ResourceName, ServerMark, State, known_identity,
    known_server,
};

use crate::{History, commit_details::Commit, group::Group, participants::Agents};

/// Whether a branch without a recorded outcome may belong to a commit that the server has lost. `found` is the server that
/// has listed it.
pub(crate) fn must_wait(
    ledger: &Ledger,
    resource: &ResourceName,
    found: Option<&ServerMark>,
    branch: BranchId,
) -> bool {
    let Some(server) = known_server(ledger, resource) else { return false };
    let is_unrecorded = is_unrecorded(ledger, resource, found);
    let is_unreviewed = server.change.as_ref().is_some_and(|change| change.reviewed_at.is_none());
    if !is_unrecorded && !is_unreviewed && !known_identity(ledger, resource).is_some_and(|known| known.is_doubted) {
        return false;
    }
    match ledger.status(branch.xid).state {
        State::Expired => ledger.instruction(branch) == Instruction::RollbackUnlisted,
        // Java commits a transaction's only writing branch without the cluster.
        State::Unknown => {
            is_unrecorded || server.change.as_ref().is_some_and(|change| change.carried.binary_search(&branch).is_ok())
        }
        State::Active | State::Voting | State::Delegated | State::Decided | State::Ended => false,
    }
}

/// Whether `found` is another server than the one in the ledger.
pub(crate) fn is_unrecorded(ledger: &Ledger, resource: &ResourceName, found: Option<&ServerMark>) -> bool {
    let known = known_server(ledger, resource);
    found.zip(known).is_some_and(|(found, known)| !found.is_same_server(&known.present.last.mark))
}

/// How a branch of an expired transaction has to end, if the history still has that transaction.
pub(crate) async fn recall(
    history: &dyn History,
    group: &Group,
    resource: &ResourceName,
    BranchId { xid, number }: BranchId,
) -> Result<Option<Outcome>, String> {
    // The client's clock may have been ahead.
    let since = xid.begun_at().minus(group.read(|ledger, _| ledger.rules().max_skew_ms));
    let found = history.find_named(since, xid.as_bytes().to_vec(), Box::new(move |ended, _| ended.xid == xid)).await?;
    Ok(found.map(|(ended, details)| {
        let branches = Commit::of_ended(ended, &details).map(|commit| commit.branches).unwrap_or_default();
        let has_promised = branches.iter().any(|it| it.resource == *resource && [number, 0].contains(&it.number));
        if has_promised { Outcome::Committed } else { Outcome::Aborted }
    }))
}

impl Agents {
    /// The servers on which the branches were prepared, as far as their payloads name them.
    pub(crate) fn origins(&self, branches: &[ListedBranch]) -> Vec<Origin> {
        let origin = |ListedBranch { branch, .. }: &ListedBranch| {
            let server = self.get(&branch.resource)?.database().failovers()?.server_of(&branch.payload)?;
            Some(Origin { number: branch.number, resource: branch.resource.clone(), server })
        };
        branches.iter().filter_map(origin).collect()
    }
}
