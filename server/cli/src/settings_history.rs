//! `verdict settings history` and `diff`. The version of the settings is the index of their record in the audit.

use std::{ops::RangeInclusive, time::Duration};

use clap::Args;
use serde::Serialize;
use verdict_admin::connect::ClientError;
use verdict_client::{AuditRecord, Clock as _, SystemClock, Verdict, wire::FromWire as _};
use verdict_proto::v1::ListAuditRequest;
use verdict_support::{
    format::format_duration,
    output::{new_table, print, wrap_columns_after},
};

use super::client::ClientArgs;

/// Records of the audit in one request.
const PAGE: u32 = 1_000;

/// List the versions of the settings, latest first.
#[derive(Debug, Args)]
pub(crate) struct History {
    /// Maximum number of versions to list.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    #[command(flatten)]
    client: ClientArgs,
}

/// Show the changes from one version of the settings to another, oldest first.
///
/// To compare a file with the cluster: verdict apply --dry-run -f FILE
#[derive(Debug, Args)]
pub(crate) struct Diff {
    /// The earlier version.
    from: u64,
    /// The later version. Default: the current one.
    to: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Serialize)]
struct VersionView {
    version: u64,
    at_ms: u64,
    who: String,
    why: String,
    changes: String,
}

impl History {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let views = read_versions(&self.client.connect()?, 0..=u64::MAX, self.limit as usize).await?;
        Ok(print(self.client.output, &views, |views| text(views))?)
    }
}

impl Diff {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let cluster = self.client.connect()?;
        let current = cluster.settings().await?.version;
        let to = self.to.unwrap_or(current);
        if self.from > to || to > current {
            let problem = format!("name the earlier version first, and none above {current}, the current one");
            return Err(ClientError::Settings(problem));
        }
        let mut views = read_versions(&cluster, self.from + 1..=to, usize::MAX).await?;
        views.reverse();
        Ok(print(self.client.output, &views, |views| text(views))?)
    }
}

/// The latest first.
async fn read_versions(
    cluster: &Verdict,
    versions: RangeInclusive<u64>,
    limit: usize,
) -> Result<Vec<VersionView>, ClientError> {
    let mut views = Vec::new();
    let mut before = versions.end().checked_add(1);
    loop {
        let page = cluster.list_audit(ListAuditRequest { limit: PAGE, before_index: before.unwrap_or(0) }).await?;
        before = page.records.last().map(|record| record.index);
        for record in page.records.into_iter().filter(|record| versions.contains(&record.index)) {
            let too_old = || {
                ClientError::Settings(
                    "the leader runs a release before 0.2.0: use the command of that release".to_owned(),
                )
            };
            if record.changes_settings.ok_or_else(too_old)? {
                views.push(view(
                    AuditRecord::from_wire(record).map_err(|error| ClientError::Settings(error.to_string()))?,
                ));
            }
        }
        if !page.more || views.len() >= limit || before.is_none_or(|index| index <= *versions.start()) {
            views.truncate(limit);
            return Ok(views);
        }
    }
}

/// The text of a change does not list hashes.
fn view(AuditRecord { index, at, note, action }: AuditRecord) -> VersionView {
    let changes = if action.is_empty() { "tokens: a hash is replaced".to_owned() } else { action };
    VersionView { version: index, at_ms: at.as_millis(), who: note.who, why: note.why, changes }
}

fn text(views: &[VersionView]) -> String {
    let now = SystemClock.now().as_millis();
    let mut table = new_table(&["VERSION", "AGO", "WHO", "CHANGES", "REASON"]);
    wrap_columns_after(&mut table, 3);
    for view in views {
        let ago = format_duration(Duration::from_millis(now.saturating_sub(view.at_ms)));
        table.add_row([&view.version.to_string(), &ago, &view.who, &view.changes, &view.why]);
    }
    if table.is_empty() { "the audit has no such changes".to_owned() } else { table.to_string() }
}
