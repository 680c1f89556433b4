//! The settings of the cluster, and what operators and admins have done.

use tracing::info;
use verdict_client::{AuditPage, wire::ToWire as _};
use verdict_proto::v1::{
    ChangeSettingsRequest, ChangeSettingsResponse, ClusterSettings, GetSettingsRequest, ListAuditRequest,
    ListAuditResponse,
};
use verdict_protocol::{self as protocol, AuditRecord, Reply, ResourceKind};

use super::{
    call::{Call, page_size},
    context::ApiContext,
    error::ApiError,
    routing::LeaderCall,
};
use crate::settings;

impl LeaderCall for GetSettingsRequest {
    const KIND: u32 = 18;
    const METHOD: &'static str = "Operator/GetSettings";
    type Reply = ClusterSettings;

    async fn serve(self, api: &Call<'_>) -> Result<ClusterSettings, ApiError> {
        api.read_barrier().await?;
        Ok(api.cluster_settings())
    }
}

impl LeaderCall for ChangeSettingsRequest {
    const KIND: u32 = 19;
    const METHOD: &'static str = "Operator/ChangeSettings";
    type Reply = ChangeSettingsResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ChangeSettingsResponse, ApiError> {
        let note = api.note(self.note)?;
        api.read_barrier().await?;
        let (current, version) = api.group.read(|ledger, _| (ledger.settings().clone(), ledger.settings_version()));
        let wanted = settings::from_toml(&self.toml, &current).map_err(ApiError::Invalid)?;
        let is_new = |(name, address): &(&_, &String)| current.resources.get(*name) != Some(*address);
        for (name, address) in wanted.resources.iter().filter(is_new) {
            let kind = ResourceKind::parse(address);
            let former = ResourceKind::of(name, &current).filter(|former| !kind.can_replace(*former));
            let branches = api.group.read(|ledger, _| ledger.unsettled_at(name));
            if let Some(former) = former.filter(|_| branches > 0) {
                return Err(ApiError::Invalid(format!(
                    "resources.{name}: it cannot change from {} to {} while branches are unsettled there ({branches}): wait \
                     until they have ended, or add a resource with another name",
                    former.name(),
                    kind.name()
                )));
            }
            settings::check_address(address, api.options.has_tls, api.options.allow_plaintext)
                .map_err(|problem| ApiError::Invalid(format!("resources.{name}: {problem}")))?;
        }
        if api.would_block_itself(&wanted) {
            return Err(ApiError::Invalid("blocked: you would lose your own rights".to_owned()));
        }
        let changes = settings::changes(&current, &wanted);
        if self.dry_run {
            return Ok(ChangeSettingsResponse {
                settings: Some(ClusterSettings { version, toml: settings::to_toml(&wanted) }),
                changes,
            });
        }
        let summary = changes.join("; ");
        let request = protocol::Request::ChangeSettings {
            based_on: self.version,
            settings: Box::new(wanted),
            note: note.clone(),
            summary: summary.clone(),
        };
        if api.request(request).await? != Reply::Recorded {
            return Err(ApiError::Interrupted);
        }
        info!(%note, "changed the settings of the cluster: {summary}");
        Ok(ChangeSettingsResponse { settings: Some(api.cluster_settings()), changes })
    }
}

impl LeaderCall for ListAuditRequest {
    const KIND: u32 = 20;
    const METHOD: &'static str = "Operator/ListAudit";
    type Reply = ListAuditResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListAuditResponse, ApiError> {
        api.read_barrier().await?;
        let limit = page_size(self.limit) as usize;
        let before = if self.before_index == 0 { u64::MAX } else { self.before_index };
        let mut page = api
            .group
            .read(|ledger, _| AuditPage::take(ledger.audit().filter(|record| record.index < before).cloned(), limit));
        // The ledger has the latest records only.
        if let Some(history) = api.history.as_ref().filter(|_| !page.more && page.records.len() < limit) {
            let before = page.records.last().map_or(before, |last| last.index);
            let older = history.audit(before, limit - page.records.len()).await;
            match older {
                Ok(older) => {
                    page.records.extend(older.records);
                    page.more = older.more;
                }
                Err(reason) if page.records.is_empty() => {
                    let text = format!(
                        "the leader cannot read its history: {reason}. After `verdict cluster transfer-leader` another node reads its own"
                    );
                    return Err(ApiError::Invalid(text));
                }
                // The next page has the reason.
                Err(_) => page.more = true,
            }
        }
        let records = api.group.read(|ledger, _| {
            let facts = ledger.facts();
            let to_wire = |record: AuditRecord| {
                let changes_settings = Some(facts.is_settings_change(&record));
                verdict_proto::v1::AuditRecord { changes_settings, ..record.to_wire() }
            };
            page.records.into_iter().map(to_wire).collect()
        });
        Ok(ListAuditResponse { records, more: page.more })
    }
}

impl ApiContext {
    fn cluster_settings(&self) -> ClusterSettings {
        let (current, version) = self.group.read(|ledger, _| (ledger.settings().clone(), ledger.settings_version()));
        ClusterSettings { version, toml: settings::to_toml(&current) }
    }
}
