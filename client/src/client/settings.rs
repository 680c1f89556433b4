//! The settings of the whole cluster, and what operators and admins have done.

use verdict_proto::v1::{self, operator_client::OperatorClient};
use verdict_types::{AuditRecord, OperatorNote};

use super::{CallError, Verdict};
use crate::wire::{FromWire as _, ToWire as _};

/// The settings in force on all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// It grows with each change.
    pub version: u64,
    /// A TOML document.
    pub toml: String,
}

/// The result of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsChange {
    pub settings: ClusterSettings,
    /// One line for each change.
    pub changes: Vec<String>,
}

/// A page of audit records, the latest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditPage {
    pub records: Vec<AuditRecord>,
    /// Whether there is another page.
    pub more: bool,
}

impl AuditPage {
    /// Takes the first `limit` records, and the rest of those with the last index: the next page begins before it.
    pub fn take(records: impl Iterator<Item = AuditRecord>, limit: usize) -> Self {
        let mut page = Self::default();
        for record in records {
            if page.records.len() >= limit && page.records.last().is_none_or(|last| last.index != record.index) {
                page.more = true;
                break;
            }
            page.records.push(record);
        }
        page
    }
}

impl From<v1::ClusterSettings> for ClusterSettings {
    fn from(wire: v1::ClusterSettings) -> Self {
        Self { version: wire.version, toml: wire.toml }
    }
}

impl Verdict {
    /// Reads the settings of the cluster.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn settings(&self) -> Result<ClusterSettings, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::GetSettingsRequest {},
                |channel, request| async move { OperatorClient::new(channel).get_settings(request).await },
                |reply| Ok(reply.into()),
            )
            .await
    }

    /// Changes settings on all nodes. `wanted` has the version that the change is based on, and a TOML document. Tables that
    /// it does not have stay as they are, and so do limits and times that it does not name. With `dry_run` the document is
    /// checked, and nothing changes.
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::Outdated`](crate::RefusalCode::Outdated) if the settings have
    /// changed since that version; [`RefusalCode::Invalid`](crate::RefusalCode::Invalid) if the document is invalid.
    pub async fn change_settings(
        &self,
        wanted: ClusterSettings,
        note: OperatorNote,
        dry_run: bool,
    ) -> Result<SettingsChange, CallError> {
        let ClusterSettings { version, toml } = wanted;
        self.caller
            .call(
                self.deadline,
                v1::ChangeSettingsRequest { version, toml, note: Some(note.to_wire()), dry_run },
                |channel, request| async move { OperatorClient::new(channel).change_settings(request).await },
                |reply| {
                    let settings = reply.settings.unwrap_or_default().into();
                    Ok(SettingsChange { settings, changes: reply.changes })
                },
            )
            .await
    }

    /// Lists what operators and admins have done, the latest first: at most `limit` records, before the log index `before`.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn audit(&self, limit: u32, before: Option<u64>) -> Result<AuditPage, CallError> {
        let read = |reply: v1::ListAuditResponse| {
            let records = reply.records.into_iter().map(AuditRecord::from_wire).collect::<Result<_, _>>()?;
            Ok(AuditPage { records, more: reply.more })
        };
        let send = |channel, request| async move { OperatorClient::new(channel).list_audit(request).await };
        self.caller
            .call(self.deadline, v1::ListAuditRequest { limit, before_index: before.unwrap_or(0) }, send, read)
            .await
    }

    /// Like [`Verdict::audit`], with the marks on changes of the settings.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_audit(&self, request: v1::ListAuditRequest) -> Result<v1::ListAuditResponse, CallError> {
        let send = |channel, request| async move { OperatorClient::new(channel).list_audit(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }
}
