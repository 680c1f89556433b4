//! Sagas that the cluster has accepted: finding them, waiting for them, and signals.

use bytes::Bytes;
use verdict_proto::v1::{
    self, saga_lists_client::SagaListsClient, sagas_client::SagasClient, web_steps_client::WebStepsClient,
};
use verdict_types::{BranchNumber, Outcome, Xid};

use super::{
    CallError, Decision, RefusalCode, Saga, SagaOutcome, StepDetails, TransactionStatus, Verdict, call::NoAnswer,
};
use crate::wire::{FromWire as _, ToWire as _};

/// The handle that [`Saga::start`] returns. The saga goes on if it is dropped.
#[derive(Clone, Debug)]
pub struct StartedSaga {
    pub(super) verdict: Verdict,
    pub(super) xid: Xid,
    /// The request that is repeated to wait for the outcome.
    pub(super) waiting: Saga,
}

/// The answer to a step whose resource is a signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Approves the step. The bytes are its result, and may be empty.
    Approve(Vec<u8>),
    /// Aborts the saga with this reason, even after an approval.
    Reject(String),
}

/// A saga with its key and the inputs of its steps.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SagaStatus {
    pub transaction: TransactionStatus,
    /// Set while the saga is open, and with details.
    pub key: Option<String>,
    /// Empty after the saga has ended, and for callers with the role `reader`.
    pub inputs: Vec<(BranchNumber, Bytes)>,
    /// The saga has ended, and its results were too long to keep.
    pub results_dropped: bool,
    /// Only from [`Verdict::saga_details`] and [`Verdict::find_saga_details`]. Empty if the leader's history lacks the saga.
    pub steps: Vec<StepDetails>,
}

impl SagaStatus {
    /// Whether this status matches a signal: the saga is aborted after a rejection, and not aborted after an approval.
    #[must_use]
    pub fn agrees_with(&self, approval: bool) -> bool {
        self.transaction.decision.as_ref().is_some_and(|decision| decision.outcome == Outcome::Aborted) != approval
    }
}

impl StartedSaga {
    /// The saga's xid. If an earlier saga holds the key, this is the xid of that saga.
    #[must_use]
    pub fn xid(&self) -> Xid {
        self.xid
    }

    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn status(&self) -> Result<SagaStatus, CallError> {
        match self.verdict.saga_status(self.xid).await {
            // A key is kept longer than an outcome.
            Err(error) if error.code() == Some(RefusalCode::Expired) && self.waiting.xid() != self.xid => {
                self.verdict.find_saga(self.waiting.key()).await
            }
            status => status,
        }
    }

    /// Waits for the outcome.
    ///
    /// # Errors
    /// Those of [`Saga::run`].
    pub async fn outcome(&self) -> Result<SagaOutcome, CallError> {
        self.waiting.run().await
    }

    /// Waits until every step is undone, or every retriable step is done.
    ///
    /// # Errors
    /// Those of [`Saga::run`].
    pub async fn end(&self) -> Result<SagaOutcome, CallError> {
        self.waiting.run_to_end().await
    }

    /// Returns the outcome, which is COMMITTED if it is too late.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn cancel(&self, reason: impl Into<String>) -> Result<Decision, CallError> {
        self.verdict.rollback(self.xid, true, reason.into()).await
    }
}

impl Verdict {
    /// For the console.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_sagas(&self, request: v1::ListSagasRequest) -> Result<v1::ListSagasResponse, CallError> {
        let send = |channel, request| async move { SagaListsClient::new(channel).list(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// For the command line.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_parked(&self, request: v1::ListParkedRequest) -> Result<v1::ListParkedResponse, CallError> {
        let send = |channel, request| async move { WebStepsClient::new(channel).list_parked(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// As [`Verdict::retry`], but also for a parked step whose idempotency key has expired. It may then take effect twice.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn force_retry(&self, xid: Xid) -> Result<TransactionStatus, CallError> {
        let send = |channel, request| async move { WebStepsClient::new(channel).force_retry(request).await };
        let read = |reply| Ok(TransactionStatus::from_wire(reply)?);
        self.caller.call(self.deadline, v1::ForceRetryRequest { xid: xid.to_wire() }, send, read).await
    }

    /// # Errors
    /// [`CallError`] if the call failed, or the saga is unknown or expired.
    pub async fn saga_status(&self, xid: Xid) -> Result<SagaStatus, CallError> {
        self.find(v1::FindSagaRequest { xid: xid.to_wire(), key: String::new(), details: false }).await
    }

    /// Finds the latest saga with this key. If none holds it, the leader searches its history.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or there is no such saga.
    pub async fn find_saga(&self, key: impl Into<String>) -> Result<SagaStatus, CallError> {
        self.find(v1::FindSagaRequest { xid: Bytes::new(), key: key.into(), details: false }).await
    }

    /// As [`Verdict::saga_status`], with the details of each step. It also finds a saga that only the history still has.
    ///
    /// # Errors
    /// Those of [`Verdict::saga_status`].
    pub async fn saga_details(&self, xid: Xid) -> Result<SagaStatus, CallError> {
        self.find(v1::FindSagaRequest { xid: xid.to_wire(), key: String::new(), details: true }).await
    }

    /// As [`Verdict::saga_details`], for the latest saga with this key, whatever its outcome.
    ///
    /// # Errors
    /// Those of [`Verdict::find_saga`].
    pub async fn find_saga_details(&self, key: impl Into<String>) -> Result<SagaStatus, CallError> {
        self.find(v1::FindSagaRequest { xid: Bytes::new(), key: key.into(), details: true }).await
    }

    /// Approves or rejects a signal, also before its turn. `step` is optional if the saga has one signal. Once the pivot
    /// runs or the saga is decided, this changes nothing: the status shows that.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, the saga is unknown, or the step is not a signal.
    pub async fn signal(&self, xid: Xid, step: Option<BranchNumber>, signal: Signal) -> Result<SagaStatus, CallError> {
        self.send_signal(xid, step, signal, None).await
    }

    /// For the console and the command line: a signal that the audit records with this reason.
    ///
    /// # Errors
    /// Those of [`Verdict::signal`].
    #[doc(hidden)]
    pub async fn signal_by_hand(
        &self,
        xid: Xid,
        step: Option<BranchNumber>,
        signal: Signal,
        reason: String,
    ) -> Result<SagaStatus, CallError> {
        self.send_signal(xid, step, signal, Some(reason)).await
    }

    async fn send_signal(
        &self,
        xid: Xid,
        step: Option<BranchNumber>,
        signal: Signal,
        audit_reason: Option<String>,
    ) -> Result<SagaStatus, CallError> {
        let (vote, result, reason) = match signal {
            Signal::Approve(result) => (v1::Vote::Prepared, result.into(), String::new()),
            Signal::Reject(reason) => (v1::Vote::Refused, Bytes::new(), reason),
        };
        let request = v1::SignalRequest { xid: xid.to_wire(), step, vote: vote.into(), reason, result, audit_reason };
        let send = |channel, request| async move { SagasClient::new(channel).signal(request).await };
        self.caller.call(self.deadline, request, send, read_status).await
    }

    async fn find(&self, request: v1::FindSagaRequest) -> Result<SagaStatus, CallError> {
        let send = |channel, request| async move { SagasClient::new(channel).find(request).await };
        self.caller.call(self.deadline, request, send, read_status).await
    }
}

fn read_status(v1::SagaStatus { transaction, key, inputs, steps }: v1::SagaStatus) -> Result<SagaStatus, NoAnswer> {
    let transaction = transaction.unwrap_or_default();
    Ok(SagaStatus {
        results_dropped: transaction.results_dropped,
        transaction: TransactionStatus::from_wire(transaction)?,
        key: Some(key).filter(|key| !key.is_empty()),
        inputs: inputs.into_iter().map(|input| (input.number, input.value)).collect(),
        steps: steps.into_iter().map(StepDetails::from_wire).collect::<Result<_, _>>()?,
    })
}
