//! The details of a saga's steps: from the ledger while it is open, and from the history after its end.

use std::time::Duration;

use prost::Message as _;
use tokio::time::sleep;
use verdict_client::wire::ToWire as _;
use verdict_proto::v1::{self, SagaStatus};
use verdict_protocol::{ClusterVersion, EndedTransaction, Key, Reason, ResourceKind, ResourceName, Xid, name_refusal};

use super::{call::Call, error::ApiError};
use crate::{
    HistoryEntry,
    saga_details::{self, KeptSaga},
};

/// How long the history takes to write a saga that has just ended, if the node is not overloaded.
const HISTORY_LAG: Duration = Duration::from_millis(100);

impl Call<'_> {
    /// `status` is the reply without details. If the ledger has forgotten the saga, the history may still have it.
    pub(super) async fn add_details(
        &self,
        xid: Option<Xid>,
        key: Option<Key>,
        status: Result<SagaStatus, ApiError>,
    ) -> Result<SagaStatus, ApiError> {
        let open = xid.and_then(|xid| self.group.saga_record(xid));
        let is_open = |status: &SagaStatus| status.transaction.as_ref().is_some_and(|it| !it.branches.is_empty());
        Ok(match (status, open) {
            (Ok(status), Some(open)) => SagaStatus { steps: saga_details::steps(&open), ..status },
            (Ok(status), None) if is_open(&status) && status.transaction.as_ref().is_some_and(|it| !it.saga) => status,
            (Err(error), Some(_)) => return Err(error),
            (status, None) => match self.find_ended(xid, key).await? {
                Some((ended, kept)) => SagaStatus {
                    key: ended.key.as_ref().map(Key::to_string).unwrap_or_default(),
                    steps: kept.steps,
                    ..status.unwrap_or_else(|_| status_of(ended))
                },
                None => status?,
            },
        })
    }

    /// The transaction with this xid, or else the latest saga with this key. A client finds only its tenant's sagas.
    async fn find_ended(
        &self,
        xid: Option<Xid>,
        key: Option<Key>,
    ) -> Result<Option<(EndedTransaction, KeptSaga)>, ApiError> {
        let tenant = self.is_client().then(|| self.tenant.as_ref().map(ToString::to_string).unwrap_or_default());
        let name = key.as_ref().map_or("", Key::as_str);
        let key = key.as_ref().map(Key::to_string);
        let wanted = move |ended: &EndedTransaction, kept: &[u8]| {
            let has_key = || ended.is_saga && ended.key.as_ref().map(Key::to_string) == key;
            let is_of = |tenant: &String| {
                ended.is_saga && !kept.is_empty() && KeptSaga::decode(kept).is_ok_and(|it| it.tenant == *tenant)
            };
            xid.map_or_else(has_key, |xid| ended.xid == xid) && tenant.as_ref().is_none_or(is_of)
        };
        let found = self.search_ended(xid, name, wanted).await?;
        let Some((mut ended, kept)) = found else { return Ok(None) };
        let kept = KeptSaga::read(&kept);
        if let Some(reason) = &mut ended.reason
            && let Some((named, own)) = kept.steps.iter().find_map(|step| self.refusal_of_participant(step))
        {
            reason.text = reason.text.replacen(&named, own, 1);
        }
        Ok(Some((ended, kept)))
    }

    /// The text with the step's name, as the history has it, and the participant's own, which its clients get.
    fn refusal_of_participant<'a>(&self, step: &'a v1::StepDetails) -> Option<(String, &'a str)> {
        let own = step.refusal.as_ref()?.text.as_str();
        let resource = ResourceName::try_from(&*step.resource).ok()?;
        let named = name_refusal(step.number, &resource, Reason::refused(own, "", false), ClusterVersion::V7);
        (ResourceKind::of(&resource, &self.settings()) != Some(ResourceKind::Web)).then_some((named.text, own))
    }

    /// The transaction of any tenant. Do not show it to the caller.
    pub(super) async fn find_in_history(&self, xid: Xid) -> Result<Option<EndedTransaction>, ApiError> {
        Ok(self.search_ended(Some(xid), "", move |ended, _| ended.xid == xid).await?.map(|(ended, _)| ended))
    }

    async fn search_ended(
        &self,
        xid: Option<Xid>,
        key: &str,
        wanted: impl Fn(&EndedTransaction, &[u8]) -> bool + Clone + Send + Sync + 'static,
    ) -> Result<Option<HistoryEntry>, ApiError> {
        let Some(history) = &self.history else { return Ok(None) };
        let _permit = self.calls.try_acquire().map_err(|_| self.too_many_calls())?;
        // The client's clock may have been ahead.
        let since = xid.map(|xid| xid.begun_at().minus(self.settings().rules.max_skew_ms)).unwrap_or_default();
        let name = xid.as_ref().map_or(key.as_bytes(), |xid| xid.as_bytes());
        let find = async || {
            let found = history.find_named(since, name.to_vec(), Box::new(wanted.clone())).await;
            found.map_err(|reason| ApiError::NoHistory { reason })
        };
        let mut found = find().await?;
        if found.is_none() {
            sleep(HISTORY_LAG).await;
            found = find().await?;
        }
        Ok(found)
    }
}

fn status_of(ended: EndedTransaction) -> SagaStatus {
    let v1::EndedTransaction { xid, outcome, reason, saga, .. } = ended.to_wire();
    let state = v1::State::Ended.into();
    let transaction = v1::TransactionStatus { xid, state, outcome, reason, saga, ..v1::TransactionStatus::default() };
    SagaStatus { transaction: Some(transaction), ..SagaStatus::default() }
}
