//! `verdict resource losses`: the commits that databases have lost in a failover or restore.

mod dump;

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use verdict_admin::{
    connect::ClientError,
    views::{
        losses::{LossesView, resources, view},
        resource::{PreparedView, resource_view},
    },
};
use verdict_client::{LogTime, ResourceName, Verdict};
use verdict_proto::v1::ListLossesRequest;
use verdict_support::{
    escape::one_line,
    format::format_time,
    output::{new_table, print},
};

use self::dump::{LoadedDump, MARGIN_OF_DUMP_MS};
use crate::{client::ClientArgs, point, restore::parse_time};

#[derive(Debug, Args)]
pub(crate) struct Losses {
    /// Name of the database. Without it, all databases are shown.
    name: Option<String>,
    /// Also show the losses that an admin has confirmed within the last seven days.
    #[arg(long)]
    all: bool,
    /// After you have loaded a dump into the same PostgreSQL server: when the dump began, such as 2026-03-01T14:30:00Z.
    /// The commits since then are listed from the history.
    #[arg(long, value_parser = parse_time, value_name = "TIME", group = "backup")]
    #[arg(requires_all = ["name", "restored_at"], conflicts_with = "all")]
    dumped_at: Option<LogTime>,
    /// After `verdict point restore` of all databases of a point: its folder. The commits since then are listed from the
    /// history.
    #[arg(long, value_name = "FOLDER", group = "backup", conflicts_with_all = ["name", "all"])]
    point: Option<PathBuf>,
    /// When the restore had finished, before the applications began again. With --point, the default is now.
    #[arg(long, value_parser = parse_time, value_name = "TIME", requires = "backup")]
    restored_at: Option<LogTime>,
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
        let Self { name, all, dumped_at, point, restored_at, client } = self;
        let cluster = client.connect()?;
        let resource = name.clone().unwrap_or_default();
        // This also refuses a name that is no database.
        let mut losses = list_recorded(&cluster, resource.clone(), all).await?;
        let restored_at = restored_at.unwrap_or(LogTime::from_millis(u64::MAX));
        if let Some(dumped_at) = dumped_at {
            let resources = vec![ResourceName::try_from(resource)?];
            let dump = LoadedDump { resources, dumped_at, margin_ms: MARGIN_OF_DUMP_MS, restored_at };
            losses = dump.list_losses(&cluster, losses).await?;
        } else if let Some(folder) = point {
            let (resources, dumped_at) =
                point::read_databases_and_time(&folder).map_err(|error| ClientError::Settings(error.to_string()))?;
            let dump = LoadedDump { resources, dumped_at, margin_ms: 0, restored_at };
            losses = dump.list_losses(&cluster, losses).await?;
        }
        let mut waiting_branches = Vec::new();
        let databases = cluster.list_resources().await?.into_iter().map(resource_view);
        for database in databases.filter(|it| name.as_ref().is_none_or(|name| *name == it.resource)) {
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

async fn list_recorded(cluster: &Verdict, resource: String, with_confirmed: bool) -> Result<LossesView, ClientError> {
    let mut request = ListLossesRequest { resource, with_confirmed, limit: 1_000, ..Default::default() };
    let mut found = cluster.list_losses(request.clone()).await?;
    while let Some(last) = found.transactions.last().filter(|_| found.more) {
        request.after_xid = last.xid.clone();
        let page = cluster.list_losses(request.clone()).await?;
        found.transactions.extend(page.transactions);
        (found.databases, found.more) = (page.databases, page.more);
    }
    Ok(view(found))
}

fn text(Report { losses, waiting_branches }: &Report) -> String {
    let mut table = new_table(&["XID", "KEY", "COMMITTED AT", "LOST IN", "UNCLEAR IN", "KEPT IN", "CONFIRMED"]);
    for it in &losses.transactions {
        let [lost, unclear, kept] = [&it.lost, &it.unclear, &it.kept].map(|branches| resources(branches));
        let key = one_line(it.key.as_deref().unwrap_or_default());
        let confirmed = if it.confirmed { "yes" } else { "no" }.to_owned();
        table.add_row([it.xid.clone(), key, format_time(it.decided_ms), lost, unclear, kept, confirmed]);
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
    if lines.is_empty() { "no lost commits are known".to_owned() } else { lines.join("\n") }
}
