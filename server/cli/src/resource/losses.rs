//! `verdict resource losses`: the transactions of which a database or a service has lost a part.

use clap::Args;
use serde::Serialize;
use verdict_admin::{
    connect::ClientError,
    views::{
        losses::{BranchView, LossesView, StageView, list_losses, resources},
        resource::{PreparedView, resource_view},
    },
};
use verdict_support::{
    escape::one_line,
    format::format_time,
    output::{new_table, print},
};

use crate::client::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct Losses {
    /// Name of the database or service. Without it, all are shown.
    name: Option<String>,
    /// Also show the losses that were repaired or confirmed within the last seven days.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Serialize)]
struct Report {
    #[serde(flatten)]
    losses: LossesView,
    /// The prepared branches that a confirmation rolls back.
    waiting_branches: Vec<WaitingBranch>,
}

#[derive(Debug, Serialize)]
struct WaitingBranch {
    resource: String,
    xid: String,
    branch: u32,
}

impl Losses {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let Self { name, all, client } = self;
        let cluster = client.connect()?;
        let mut losses = list_losses(&cluster, name.as_deref().unwrap_or_default(), all).await?;
        let is_meant = |resource: &String| name.as_ref().is_none_or(|name| name == resource);
        let unchecked = losses.unchecked.iter().filter(|it| is_meant(it) || losses.involves(it));
        losses.unchecked = unchecked.cloned().collect();
        losses.unconfirmed.retain(is_meant);
        let mut waiting_branches = Vec::new();
        let databases = cluster.list_resources().await?.into_iter().map(resource_view);
        for database in databases.filter(|it| is_meant(&it.resource)) {
            let waiting = database.prepared.into_iter().filter(PreparedView::awaits_confirmation);
            let resource = &database.resource;
            waiting_branches.extend(waiting.map(|it| WaitingBranch {
                resource: resource.clone(),
                xid: it.xid,
                branch: it.branch,
            }));
        }
        Ok(print(client.output, &Report { losses, waiting_branches }, text)?)
    }
}

/// Only sagas have another stage than committed.
fn name_branches(stage: StageView, branches: &[BranchView]) -> String {
    if stage == StageView::Committed {
        return resources(branches);
    }
    branches.iter().map(|it| format!("{} (step {})", it.resource, it.branch)).collect::<Vec<_>>().join(", ")
}

fn text(Report { losses, waiting_branches }: &Report) -> String {
    let mut table = new_table(&["XID", "KEY", "STAGE", "TIME", "LOST IN", "UNCLEAR IN", "KEPT IN", "CONFIRMED"]);
    for it in &losses.transactions {
        let [lost, unclear, kept] = [&it.lost, &it.unclear, &it.kept].map(|branches| name_branches(it.stage, branches));
        let key = one_line(it.key.as_deref().unwrap_or_default());
        let confirmed = if it.confirmed { "yes" } else { "no" }.to_owned();
        table.add_row([
            it.xid.clone(),
            key,
            it.stage.name().to_owned(),
            format_time(it.decided_ms),
            lost,
            unclear,
            kept,
            confirmed,
        ]);
    }
    let mut lines = Vec::from_iter((!table.is_empty()).then(|| format!("{table}\n")));
    for database in &losses.databases {
        lines.push(database.to_string());
        lines.extend(database.unclear_periods.iter().map(|period| format!("  {}", one_line(&period.to_string()))));
    }
    lines.extend(waiting_branches.iter().map(|WaitingBranch { resource, xid, branch }| {
        format!(
            "{resource} holds branch {branch} of {xid} prepared. It has no outcome, and a confirmation rolls it back"
        )
    }));
    let unchecked = losses.unchecked.iter();
    lines
        .extend(unchecked.map(|name| format!("{name} does not reply or is being reviewed, so its losses are unclear")));
    if lines.is_empty() { "no lost commits are known".to_owned() } else { lines.join("\n") }
}
