//! The history of ended transactions, which each node keeps for itself.

use verdict_proto::v1::operator_client::OperatorClient;
use verdict_types::{EndedTransaction, LogTime, Outcome, ResourceName, SessionName, Xid};

use super::{CallError, Verdict};
use crate::wire::{FromWire as _, ToWire as _};

/// Which ended transactions to list: those that match all filters that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryQuery {
    /// The maximum number of transactions to return, up to 1000. 0 means 100.
    pub limit: u32,
    /// To get the next page: `ended_at` and `xid` of the last transaction of the previous page.
    pub before: Option<(LogTime, Xid)>,
    /// Only transactions with a branch at this resource.
    pub resource: Option<ResourceName>,
    /// Only transactions of this session.
    pub session: Option<SessionName>,
    /// Only transactions with this outcome.
    pub outcome: Option<Outcome>,
    /// Only transactions that ended at this time or later.
    pub since: Option<LogTime>,
    /// Only transactions that ended before this time.
    pub until: Option<LogTime>,
    /// Only transactions whose id, idempotency key or reason contains this text, in any case.
    pub text: Option<String>,
    /// Only sagas.
    pub sagas: bool,
    /// Set by the node for a reader: `text` is not looked for in the texts of reasons.
    #[doc(hidden)]
    pub skips_reason_texts: bool,
}

/// A page of ended transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPage {
    /// The transactions, the latest first.
    pub transactions: Vec<EndedTransaction>,
    /// Whether there are more: set [`HistoryQuery::before`] to get the next page.
    pub more: bool,
    /// Periods for which transactions may be missing, each with its first and last moment.
    pub gaps: Vec<(LogTime, LogTime)>,
    /// The node that answered.
    pub node: u64,
}

impl Verdict {
    /// Lists ended transactions from the history of the node that answers. A history may lag behind and may have gaps:
    /// to find out whether a transaction committed, use [`Verdict::get`].
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn history(&self, query: HistoryQuery) -> Result<HistoryPage, CallError> {
        self.caller
            .call(
                self.deadline,
                query.to_wire(),
                |channel, request| async move { OperatorClient::new(channel).list_history(request).await },
                |reply| Ok(HistoryPage::from_wire(reply)?),
            )
            .await
    }
}
