//! [`TransactionStep`]: a step of a saga that runs a two-phase commit of its own.

use std::{fmt, time::Duration};

use verdict_client::{BeginOnce, CallError, Decision, NotAnswered, Settled, Transaction, Verdict, Voted};
use verdict_types::{BranchId, Conclusion, Outcome, Reason, StepOutput, Xid};

use crate::{OnePhase, Prepare, ResourceManager, Settle};

/// What a [`TransactionStep`] does, and how it is undone.
pub trait TransactionHandler: fmt::Debug + Send + Sync + 'static {
    /// Adds the branches of the step's transaction. `payload` is the step's.
    ///
    /// # Errors
    /// Those of [`Transaction::add`]. The step is then refused.
    fn run(&self, transaction: &mut Transaction, payload: &[u8]) -> Result<(), CallError>;

    /// Adds the branches of the transaction that compensates the step's. It is repeated until it commits.
    ///
    /// # Errors
    /// Those of [`Transaction::add`].
    fn undo(&self, transaction: &mut Transaction, payload: &[u8]) -> Result<(), CallError>;
}

/// A participant whose steps are transactions: databases that support two-phase commit take part in a saga through it.
///
/// It needs no database. The id of the transaction follows from the step's, so a repeated call finds the same transaction,
/// and the cluster has its outcome. Undo first rolls this transaction back. If it had committed, a second one compensates it.
#[derive(Debug)]
pub struct TransactionStep<H> {
    verdict: Verdict,
    handler: H,
}

const DONE: StepOutput = StepOutput { result: Vec::new(), no_confirm: true };

impl<H: TransactionHandler> TransactionStep<H> {
    pub fn new(verdict: Verdict, handler: H) -> Self {
        Self { verdict, handler }
    }

    fn transaction(&self, step: BranchId) -> Transaction {
        self.verdict.resume(derived_xid(step))
    }

    async fn commit(&self, step: BranchId, payload: &[u8], within: Duration) -> Result<Decision, NotAnswered> {
        let mut transaction = self.transaction(step);
        if !within.is_zero() {
            transaction.set_vote_timeout(within.min(MAX_VOTE));
        }
        match self.handler.run(&mut transaction, payload) {
            Ok(()) => transaction.commit().await.map_err(unavailable),
            // Recorded, so that a repeated call is refused too.
            Err(invalid) => transaction.rollback(invalid.to_string()).await.map_err(unavailable),
        }
    }

    /// Commits a transaction under this key, unless one has. If it is aborted, the next call tries another one.
    async fn commit_in_the_end(
        &self,
        key: String,
        add: impl FnOnce(&mut Transaction) -> Result<(), CallError> + Send,
    ) -> Result<(), NotAnswered> {
        let decision = match self.verdict.begin_once(key, MAX_VOTE * 3).await.map_err(unavailable)? {
            BeginOnce::Started(mut transaction) => {
                add(&mut transaction).map_err(unavailable)?;
                Some(transaction.commit().await.map_err(unavailable)?)
            }
            BeginOnce::Existing(status) => status.decision,
        };
        match decision {
            Some(Decision { outcome: Outcome::Committed, .. }) => Ok(()),
            other => {
                let why =
                    other.and_then(|decision| decision.reason).map_or("it is under way".to_owned(), |why| why.text);
                Err(NotAnswered::unavailable(format!("the step's transaction has not committed: {why}")))
            }
        }
    }

    /// Makes sure that the step's transaction never commits. Returns whether it had committed.
    async fn had_committed(&self, step: BranchId) -> Result<bool, NotAnswered> {
        let decision = self.transaction(step).rollback("the step was undone").await.map_err(unavailable)?;
        Ok(decision.outcome == Outcome::Committed)
    }
}

impl<H: TransactionHandler> TransactionStep<H> {
    /// A retriable step tries one transaction after the other, under its key.
    async fn retriable_had_committed(&self, step: BranchId) -> Result<bool, NotAnswered> {
        match self.verdict.begin_once(key(step), MAX_VOTE).await.map_err(unavailable)? {
            BeginOnce::Started(transaction) => {
                _ = transaction.rollback("the step was done by hand").await.map_err(unavailable)?;
                Ok(false)
            }
            BeginOnce::Existing(status) if status.decision.is_some() => Ok(true),
            BeginOnce::Existing(_) => Err(NotAnswered::unavailable("the step's transaction is under way")),
        }
    }
}

/// How long the branches of a transaction may take to vote.
const MAX_VOTE: Duration = Duration::from_secs(10);

/// The same for every call of a step, and different for each step of a saga.
fn derived_xid(step: BranchId) -> Xid {
    let random = step.xid.as_bytes()[8..].iter().fold(0_u64, |value, byte| value << 8 | u64::from(*byte));
    let spread = (u64::from(step.number) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    // The mark of a postdated xid ends before its last five bytes.
    let spread = if step.xid.is_postdated() { spread >> 24 } else { spread };
    Xid::new(step.xid.created_at(), step.xid.group(), random ^ spread)
}

fn key(step: BranchId) -> String {
    format!("{}/{}", step.xid, step.number)
}

fn unavailable(error: CallError) -> NotAnswered {
    NotAnswered::Unavailable {
        what: "the step's transaction has no outcome yet".to_owned(),
        source: Some(error.into()),
    }
}

fn reason(decision: Decision) -> Reason {
    decision.reason.unwrap_or_else(|| Reason::refused("the step's transaction was aborted", "", false))
}

#[tonic::async_trait]
impl<H: TransactionHandler> ResourceManager for TransactionStep<H> {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        if request.step.is_none() {
            let text = "it commits at once, so it can only be a step of a saga";
            return Ok(Voted::refused(Reason::refused(text, "NO_SAGA", false)));
        }
        let decision = self.commit(request.branch, &request.payload, request.vote_timeout).await?;
        Ok(match decision.outcome {
            Outcome::Committed => Voted { output: DONE, ..Voted::PREPARED },
            Outcome::Aborted => Voted::refused(reason(decision)),
        })
    }

    async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let Settle { branch, payload, .. } = request;
        if self.had_committed(branch).await? {
            let undo = |transaction: &mut Transaction| self.handler.undo(transaction, &payload);
            self.commit_in_the_end(key(branch) + "/undo", undo).await?;
        }
        Ok(Settled::DONE)
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let OnePhase { branch, payload, fence, step, .. } = request;
        let step = step.unwrap_or_default();
        if branch.xid == crate::records::reserved_xid() {
            return Ok(Conclusion::Fenced(None));
        }
        if fence {
            let has_run =
                self.had_committed(branch).await? || step.by_hand && self.retriable_had_committed(branch).await?;
            return Ok(if has_run { Conclusion::COMMITTED } else { Conclusion::Fenced(None) });
        }
        if step.retriable {
            let is_by_hand = self.verdict.get(derived_xid(branch)).await.map_err(unavailable)?.decision.is_some();
            if is_by_hand {
                return Err(NotAnswered::unavailable("people have done this step"));
            }
            let run = |transaction: &mut Transaction| self.handler.run(transaction, &payload);
            self.commit_in_the_end(key(branch), run).await?;
            return Ok(Conclusion::COMMITTED);
        }
        let decision = self.commit(branch, &payload, Duration::ZERO).await?;
        Ok(match decision.outcome {
            Outcome::Committed => Conclusion::COMMITTED,
            Outcome::Aborted => Conclusion::Fenced(Some(reason(decision))),
        })
    }

    async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
        Ok(Vec::new())
    }
}
