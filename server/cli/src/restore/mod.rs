//! `verdict restore`: creates a node from a backup, and takes its cluster through the stages of the restore.

mod findings;
mod finish;

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, lchown},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use rand::{TryRng as _, rngs::SysRng};
use serde::Serialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use verdict_admin::{
    connect::{ClientError, Target},
    restore::RestoreView,
};
use verdict_client::{
    CallError, Connector,
    wire::{ToWire as _, millis},
    with_causes,
};
use verdict_engine::{backup::restore_node, settings::parse_duration};
use verdict_node::{config::Config, former_nodes};
use verdict_proto::v1::{AdvanceRestoreRequest, restore_status::Stage};
use verdict_protocol::{Backup, BackupEnd, Ledger, LogTime, OperatorNote, RestorePlan, Secret};
use verdict_raft_log::files::{Disk, RealDisk};
use verdict_support::output::print;

use super::{
    backup::{BackupFailure, BackupView, cannot, format_time},
    client::ClientArgs,
    settings::NoteArgs,
};

/// A following backup that ends longer before `--stopped-at` may have failed unnoticed, and counts as a file does.
const RECENT_BACKUP_MS: u64 = 3_600_000;

/// Create the first node of a lost cluster from a backup.
///
/// Stop all old nodes for good first. What they may have decided after the backup stays frozen until
/// `verdict restore finish` settles it. See docs/backup.md.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Restore {
    #[command(subcommand)]
    step: Option<Step>,
    /// File or folder that `verdict backup` wrote, or - for standard input.
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Only verify the file, and show what it contains.
    #[arg(long, conflicts_with_all = ["config", "stopped_at", "skew", "drill"])]
    check: bool,
    /// Configuration of the new node: a number that the cluster has never used, `join`, and an empty data folder.
    #[arg(long, value_name = "FILE", required_unless_present = "check")]
    config: Option<PathBuf>,
    /// Last moment at which the old cluster could decide, such as 2026-03-01T14:30:00Z. Too early is unsafe. Default: now.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    stopped_at: Option<LogTime>,
    /// The old cluster's retention.skew, if it was raised after the backup.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    skew: Option<Duration>,
    /// Practise a restore: the new node does not stop the backup's nodes. It still needs its own databases and participants.
    #[arg(long)]
    drill: bool,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
enum Step {
    Finish(finish::Finish),
    /// Show how far the restore has come, and the next step.
    Status,
    /// Confirm the restored settings and the clock, and let the cluster call its participants.
    Resume {
        #[command(flatten)]
        note: NoteArgs,
    },
    /// Admit new idempotency keys and sessions again.
    Release {
        /// Accept that work whose key committed after the backup can run a second time.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        note: NoteArgs,
    },
    /// End the restore, so that the cluster and its participants forget old transactions again.
    Close {
        /// Close although this resource does not reply.
        #[arg(long, value_name = "RESOURCE", value_delimiter = ',')]
        write_off: Vec<String>,
        #[command(flatten)]
        note: NoteArgs,
    },
}

#[derive(Debug, Serialize)]
struct CreatedView {
    incarnation: u64,
    clock: String,
    frozen_before: String,
    backup_end: String,
}

impl Restore {
    pub(crate) async fn run(self) -> Result<ExitCode, BackupFailure> {
        if let Some(step) = self.step {
            return Ok(step.run(&self.client).await?);
        }
        let file = self.file.expect("it is required without a step");
        // First, because the folder may grow meanwhile.
        let followed_until = read_followed_until(&file);
        let backup = super::backup::open(&file).map_err(cannot("use the backup", &file))?;
        let Some(path) = self.config else {
            let next = format!("stop all its nodes, and run `verdict restore {} --config FILE`", file.display());
            let text = |view: &BackupView| {
                format!("the backup is whole\n{}\nNext, if the cluster is lost: {next}", view.text())
            };
            print(self.client.output, &BackupView::of(&backup), text).map_err(ClientError::from)?;
            return Ok(ExitCode::SUCCESS);
        };
        let config = Config::load(&path).map_err(|error| ClientError::Settings(with_causes(&error)))?;
        if config.membership.join.is_empty() {
            let text = format!(
                "{} has no `join`: add it, or the node would form a new cluster if it lost its data",
                path.display()
            );
            return Err(ClientError::Settings(text).into());
        }
        let connector = config.tls.clone().map(Connector::without_certificate);
        check_stopped(&backup, &Target { connector, token: None, ..self.client.target()? }, self.drill).await?;

        let now_us = u64::try_from(OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000).unwrap_or(0);
        let mut secret = Secret([0; 32]);
        SysRng.try_fill_bytes(&mut secret.0).map_err(io::Error::other).map_err(cannot("restore into", &config.data))?;
        let mut plan = RestorePlan::new(now_us, secret, self.note.into());
        plan.stopped_at = self.stopped_at.unwrap_or(plan.stopped_at);
        plan.skew_ms = self.skew.map_or(0, millis);
        let end = find_end(&backup.ledger, followed_until, plan.stopped_at);
        plan.backup_end = Some(end);
        let ledger = create(&config, backup, &plan, self.drill).map_err(cannot("restore into", &config.data))?;
        let view = CreatedView {
            incarnation: ledger.incarnation(),
            clock: format_time(LogTime::from_millis(now_us / 1_000)),
            frozen_before: format_time(ledger.frozen_before()),
            backup_end: format_time(end.at),
        };
        print(self.client.output, &view, |view| created_text(view, &path)).map_err(ClientError::from)?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Step {
    async fn run(self, client: &ClientArgs) -> Result<ExitCode, ClientError> {
        let cluster = client.target()?.connect_patiently()?;
        let advance = |stage: Stage, force, write_off, note: NoteArgs| {
            let note = Some(OperatorNote::from(note).to_wire());
            cluster.advance_restore(AdvanceRestoreRequest { stage: stage.into(), force, write_off, note })
        };
        let status = match self {
            Self::Finish(finish) => return finish.run(&cluster, client.output).await,
            Self::Status => cluster.restore_status().await,
            Self::Resume { note } => advance(Stage::Resumed, false, Vec::new(), note).await,
            Self::Release { force, note } => advance(Stage::Released, force, Vec::new(), note).await,
            Self::Close { write_off, note } => advance(Stage::Closed, false, write_off, note).await,
        };
        print(client.output, &RestoreView::from(status?), RestoreView::text)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// When a following backup last lacked nothing. The last entry of an idle cluster is older.
fn read_followed_until(folder: &Path) -> Option<LogTime> {
    let index_and_time = fs::read_to_string(folder.join("current")).ok()?;
    index_and_time.split_whitespace().nth(1)?.parse().ok().map(LogTime::from_millis)
}

fn find_end(backup: &Ledger, followed_until: Option<LogTime>, stopped_at: LogTime) -> BackupEnd {
    let last_entry = LogTime::from_millis(backup.at().as_millis().saturating_add_signed(backup.clock_offset_ms()));
    let at = last_entry.max(followed_until.unwrap_or_default()).min(stopped_at);
    // What an earlier restore has left frozen is as old as the backup of that restore.
    let is_current = followed_until.is_some() && backup.frozen().next().is_none();
    BackupEnd { at, is_recent: is_current && stopped_at.since(at) <= RECENT_BACKUP_MS }
}

/// An old majority would go on deciding until the resources are fenced. Any reply counts:
/// a node without a leader may get one, and a node with TLS refuses this call.
async fn check_stopped(backup: &Backup, target: &Target, is_drill: bool) -> Result<(), BackupFailure> {
    let advice = if is_drill {
        "run the drill in a network that reaches neither the cluster nor its databases and participants"
    } else {
        "stop all old nodes for good first"
    };
    let probes = backup.nodes.iter().map(|(node, address)| async move {
        match target.connect_to(address)?.cluster_status().await {
            Err(CallError::Unknown { .. }) => Ok(()),
            Ok(_) | Err(CallError::Refused { .. }) => Err(BackupFailure::Refused(format!(
                "a node still runs at {address}, the address of node {node}: {advice}"
            ))),
        }
    });
    join_all(probes).await.into_iter().collect()
}

fn create(config: &Config, backup: Backup, plan: &RestorePlan, is_drill: bool) -> io::Result<Ledger> {
    // The disk's own check overlooks folders, such as the history of an earlier node.
    for entry in fs::read_dir(&config.data).into_iter().flatten() {
        let name = entry?.file_name();
        if name != "lock" && name != "lost+found" {
            return Err(io::Error::other(format!("it is not empty, but has {name:?}: choose a new folder")));
        }
    }
    let node = config.options.node;
    let address =
        config.options.nodes.get(&node).ok_or_else(|| io::Error::other("[nodes] lacks this node's address"))?;
    let data = std::path::absolute(&config.data)?;
    let missing: Vec<_> = data.ancestors().take_while(|path| !path.exists()).map(Path::to_owned).collect();
    let owner = fs::metadata(data.ancestors().nth(missing.len()).unwrap_or(&data))?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&data)?);
    let former = backup.nodes.clone();
    let ledger = restore_node(&disk, node, address, backup, plan)?;
    former_nodes::write(&data, former.values().map(String::as_str).filter(|it| !is_drill && it != address))?;
    if rustix::process::geteuid().is_root() {
        let files = disk
            .list()?
            .into_iter()
            .chain(["lock", former_nodes::PENDING].map(str::to_owned))
            .map(|name| data.join(name));
        files.chain(missing).try_for_each(|path| lchown(path, Some(owner.uid()), Some(owner.gid())))?;
        if owner.uid() == 0 {
            super::backup::report(&format!(
                "{} belongs to root: if the node runs as another user, run chown -R",
                data.display()
            ));
        }
    }
    Ok(ledger)
}

fn created_text(CreatedView { incarnation, clock, frozen_before, backup_end }: &CreatedView, config: &Path) -> String {
    format!(
        "restored the cluster as incarnation {incarnation}; its tokens are deleted\n\
         the backup ends at {backup_end}: what the cluster did after that is lost\n\
         transactions without an outcome are frozen if they began before {frozen_before}\n\
         this machine's clock shows {clock}: if that is wrong, correct it and restore again into a new folder\n\
         Next: run `verdict serve --config {}`, then `verdict restore finish`",
        config.display()
    )
}

pub(crate) fn parse_time(text: &str) -> Result<LogTime, String> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok();
    let since_epoch = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    since_epoch
        .map(LogTime::from_millis)
        .ok_or_else(|| "write a time with its zone, such as 2026-03-01T14:30:00Z".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_that_followed_until_lately_is_recent() {
        let minute = |count: u64| LogTime::from_millis(count * 60_000);
        let end = |followed: Option<u64>, stopped| find_end(&Ledger::new(), followed.map(minute), minute(stopped));
        assert_eq!(end(Some(100), 130), BackupEnd { at: minute(100), is_recent: true });
        assert!(!end(Some(100), 161).is_recent && !end(None, 1).is_recent);
    }
}
