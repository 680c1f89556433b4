//! What operators and admins have done.

use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::AuditRecord;

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "AuditRecord")]
pub(crate) struct AuditView {
    pub(crate) index: u64,
    pub(crate) at_ms: u64,
    pub(crate) who: String,
    pub(crate) why: String,
    pub(crate) action: String,
}

pub(crate) fn audit_view(record: AuditRecord) -> AuditView {
    AuditView {
        index: record.index,
        at_ms: record.at.as_millis(),
        who: record.note.who,
        why: record.note.why,
        action: record.action,
    }
}
