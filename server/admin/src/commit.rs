//! Commits a transaction whose vote timeout only the cluster may know.

use verdict_client::{CallError, Decision, State, Transaction, TransactionStatus, Verdict};

/// Waits beyond the client's deadline for as long as the cluster collects votes.
pub async fn commit_and_wait(cluster: &Verdict, transaction: &Transaction) -> Result<Decision, CallError> {
    loop {
        let result = transaction.commit().await;
        // A frozen transaction shows as VOTING until an admin thaws it.
        let is_unanswered = matches!(result, Err(CallError::Unknown { .. }));
        if !is_unanswered || result.as_ref().is_err_and(CallError::is_frozen) {
            return result;
        }
        match cluster.get(transaction.xid()).await {
            Ok(TransactionStatus { state: State::Voting, .. }) => {}
            // The cluster answers again. Only a commit tells whether an outcome is that of these branches.
            Ok(_) => return transaction.commit().await,
            Err(_) => return result,
        }
    }
}
