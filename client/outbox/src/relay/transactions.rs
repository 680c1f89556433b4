//! [`Transactions`]: for events that wait until all databases of their transaction are changed.

use std::{
    collections::BTreeSet,
    fmt::Debug,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use tokio::time::{Instant, sleep, timeout};
use verdict_types::Xid;

use super::Shared;
use crate::Error;

/// How long a batch waits for the end of its transactions. Most end within milliseconds.
const PATIENCE: Duration = Duration::from_millis(200);
/// How soon the cluster is asked about a transaction again.
const ASK_AGAIN: Duration = Duration::from_millis(20);
/// Calls at the same time.
const CONCURRENT: usize = 64;
/// How often failed calls are logged.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Knows which transactions have ended: a cluster.
pub trait Transactions: Debug + Send + Sync {
    /// Whether all branches of the transaction are settled.
    fn has_ended(&self, xid: Xid) -> BoxFuture<'_, Result<bool, Error>>;
}

#[cfg(feature = "cluster")]
impl Transactions for verdict_client::Verdict {
    fn has_ended(&self, xid: Xid) -> BoxFuture<'_, Result<bool, Error>> {
        use verdict_client::State;
        // The event has committed. So if the cluster does not know its transaction, that had no other writing branch.
        Box::pin(
            async move { Ok(matches!(self.get(xid).await?.state, State::Ended | State::Expired | State::Unknown)) },
        )
    }
}

impl Shared {
    fn warn_of(&self, xid: Xid, error: &Error) {
        let mut warned_at = self.warned_at.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned_at = Some(Instant::now());
            let error: &dyn std::error::Error = &**error;
            tracing::warn!(%xid, error, "cannot ask the cluster whether a transaction has ended: its events wait");
        }
    }

    /// Waits a moment for the end of these transactions. Returns those that are still open.
    pub(super) async fn wait_for_end(&self, xids: BTreeSet<Xid>) -> BTreeSet<Xid> {
        let began = Instant::now();
        let mut open = self.find_open(xids).await;
        while !open.is_empty() && began.elapsed() < PATIENCE {
            sleep(ASK_AGAIN).await;
            open = self.find_open(open).await;
        }
        open
    }

    /// Returns those of these transactions that are not known to have ended. Empty if events don't wait for that. If the cluster
    /// does not answer, it is not asked about the others: thousands of them would delay the events that wait for nothing.
    pub(super) async fn find_open(&self, xids: BTreeSet<Xid>) -> BTreeSet<Xid> {
        let Some(transactions) = &self.settings.options.after_end else { return BTreeSet::new() };
        let is_silent = &AtomicBool::new(false);
        let ask = |xid| async move {
            if is_silent.load(Relaxed) {
                return Some(xid);
            }
            let answer = timeout(PATIENCE, transactions.has_ended(xid)).await;
            is_silent.fetch_or(answer.is_err(), Relaxed);
            match &answer {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => self.warn_of(xid, error),
                Err(_) => {
                    self.warn_of(xid, &"no answer in time: check the nodes, and the credentials if they use TLS".into())
                }
            }
            (!matches!(answer, Ok(Ok(true)))).then_some(xid)
        };
        stream::iter(xids).map(ask).buffer_unordered(CONCURRENT).filter_map(async |open| open).collect().await
    }
}
