//! Calls for operators: the state of the cluster, and transactions that need help.

use verdict_proto::v1::{self, cluster_client::ClusterClient, operator_client::OperatorClient};
use verdict_types::{OperatorNote, Resolution, Xid};

use super::{CallError, ClusterStatus, TransactionStatus, Verdict, call::NoAnswer};
use crate::wire::{FromWire, ToWire};

impl Verdict {
    /// Reads the state of the cluster, as seen by the node that answers.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::ClusterStatusRequest {},
                |channel, request| async move { OperatorClient::new(channel).cluster_status(request).await },
                |reply| Ok(ClusterStatus::from_wire(reply)?),
            )
            .await
    }

    /// Transfers leadership to node `to`, or to a node that the leader chooses. Returns the id of the new leader.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::TransferLeaderRequest { to: to.unwrap_or(0), from: 0 },
                |channel, request| async move { OperatorClient::new(channel).transfer_leader(request).await },
                |reply| match reply.leader {
                    0 => Err(NoAnswer::Retry("there is no new leader yet".to_owned())),
                    leader => Ok(leader),
                },
            )
            .await
    }

    /// Resolves a transaction or a branch by hand, when its participant cannot. `note` is recorded with the
    /// transaction.
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::NeedsForce`](crate::RefusalCode::NeedsForce) if this can break atomicity and `force` is not
    /// set.
    pub async fn resolve(
        &self,
        xid: Xid,
        resolution: Resolution,
        note: OperatorNote,
        force: bool,
    ) -> Result<TransactionStatus, CallError> {
        let request = resolve_request(xid, resolution, note, force);
        self.caller
            .call(
                self.deadline,
                request,
                |channel, request| async move { OperatorClient::new(channel).resolve(request).await },
                |reply| Ok(TransactionStatus::from_wire(reply)?),
            )
            .await
    }

    /// As [`Self::resolve`], if the transaction is still in the state `seen`, the `state` of a preview. The cluster compares
    /// and decides in one step.
    ///
    /// # Errors
    /// As [`Self::resolve`], or [`RefusalCode::Outdated`](crate::RefusalCode::Outdated) if the transaction has changed.
    pub async fn resolve_unchanged(
        &self,
        xid: Xid,
        resolution: Resolution,
        note: OperatorNote,
        force: bool,
        seen: u64,
    ) -> Result<TransactionStatus, CallError> {
        let request =
            v1::ResolveUnchangedRequest { decision: Some(resolve_request(xid, resolution, note, force)), seen };
        let send = |channel, request| async move { ClusterClient::new(channel).resolve_unchanged(request).await };
        self.caller.call(self.deadline, request, send, |reply| Ok(TransactionStatus::from_wire(reply)?)).await
    }

    /// Makes the cluster call the participants that a transaction waits for now, instead of at their next scheduled attempt.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn retry(&self, xid: Xid) -> Result<TransactionStatus, CallError> {
        self.retry_with_reason(xid, String::new()).await
    }

    /// For the console: as [`Self::retry`], with a reason for the audit.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn retry_with_reason(&self, xid: Xid, reason: String) -> Result<TransactionStatus, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::RetryRequest { xid: xid.to_wire(), reason },
                |channel, request| async move { OperatorClient::new(channel).retry(request).await },
                |reply| Ok(TransactionStatus::from_wire(reply)?),
            )
            .await
    }

    /// Ends a transaction that the cluster still shows because a branch did not end as decided. `note` is recorded with
    /// it.
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::NeedsForce`](crate::RefusalCode::NeedsForce) if a branch has not acknowledged the outcome and
    /// `force` is not set.
    pub async fn forget(&self, xid: Xid, note: OperatorNote, force: bool) -> Result<TransactionStatus, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::ForgetRequest { xid: xid.to_wire(), word: Some(note.to_wire()), force },
                |channel, request| async move { OperatorClient::new(channel).forget(request).await },
                |reply| Ok(TransactionStatus::from_wire(reply)?),
            )
            .await
    }
}

fn resolve_request(xid: Xid, resolution: Resolution, note: OperatorNote, force: bool) -> v1::ResolveRequest {
    use v1::resolve_request::Resolution as Wire;
    let resolution = Some(match resolution {
        Resolution::Decide(outcome) => Wire::Outcome(outcome.to_wire().into()),
        Resolution::Settle { number, settlement } => {
            Wire::Branch(v1::BranchSettlement { number, settlement: settlement.to_wire().into() })
        }
    });
    v1::ResolveRequest { xid: xid.to_wire(), word: Some(note.to_wire()), force, resolution }
}
