//! The commands that take a point: `dump`, `create` and `run`.

use std::{
    convert::Infallible,
    ffi::OsString,
    io::IsTerminal as _,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, value_parser};
use futures_util::future::try_join_all;
use tokio::{process::Command, time::sleep};
use verdict_admin::connect::ClientError;
use verdict_client::{OperatorNote, with_causes};
use verdict_engine::settings::parse_duration;
use verdict_node::config::load_connection_strings;
use verdict_proto::v1::{RecordPointRequest, record_point_request::Kind};
use verdict_protocol::ResourceName;
use verdict_support::{
    format::{format_count, format_number},
    output::{new_table, print},
};

use super::{
    database::{Connector, Database, Named, ProgramArgs, parse_named, parse_resource},
    error::{Context as _, Result, invalid},
    folder::{NewFolder, size_of},
    manifest::{DumpFile, Entry, Manifest, Product},
    mysql,
    pause::{Member, Pauser, Source},
    postgres, report,
};
use crate::{client::ClientArgs, settings::NoteArgs};

#[derive(Debug, Args)]
pub(crate) struct Dump {
    /// The new folder for the dumps and their manifest.
    #[arg(long, value_name = "FOLDER")]
    to: PathBuf,
    #[command(flatten)]
    programs: ProgramArgs,
    #[command(flatten)]
    point: PointArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The new folder for the manifest.
    #[arg(long, value_name = "FOLDER")]
    to: PathBuf,
    #[command(flatten)]
    point: PointArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    point: PointArgs,
    /// The program and its arguments.
    #[arg(last = true, required = true)]
    program: Vec<OsString>,
}

#[derive(Debug, Args)]
struct PointArgs {
    /// The databases, by the names of their resources.
    #[arg(required = true, value_parser = parse_resource)]
    resources: Vec<ResourceName>,
    /// Configuration file of a node, for its connection strings.
    #[arg(long, value_name = "FILE", env = "VERDICT_CONFIG")]
    config: Option<PathBuf>,
    /// A file with the connection string of a resource, in the place of the configured one. May be repeated.
    #[arg(long, value_name = "RESOURCE=FILE", value_parser = parse_named::<PathBuf>)]
    dsn_file: Vec<Named<PathBuf>>,
    /// The longest time for which commits wait, up to 5s.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1s")]
    max_pause: Duration,
    /// How often to try. Commits go on between the attempts.
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..), default_value_t = 10)]
    attempts: u32,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// What a point is taken for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose<'a> {
    Dumps { folder: &'a Path },
    Logs,
    Snapshots,
}

impl Dump {
    pub(super) async fn run(self) -> Result<()> {
        let folder = NewFolder::create(&self.to)?;
        let taken = self.point.take(Purpose::Dumps { folder: folder.partial() }, &self.programs).await?;
        self.point.keep(taken, folder, Kind::Dumps).await
    }
}

impl Create {
    pub(super) async fn run(self) -> Result<()> {
        let folder = NewFolder::create(&self.to)?;
        let taken = self.point.take(Purpose::Logs, &ProgramArgs::default()).await?;
        self.point.keep(taken, folder, Kind::Logs).await
    }
}

impl Run {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (program, arguments) = self.program.split_first().expect("it is required");
        let path = std::env::var_os("PATH").unwrap_or_default();
        if !Path::new(program).is_file() && !std::env::split_paths(&path).any(|it| it.join(program).is_file()) {
            return Err(invalid(format!("there is no program {}", program.display())));
        }
        let taken = self.point.take(Purpose::Snapshots, &ProgramArgs::default()).await?;
        let variables = taken.members.iter().filter_map(|Member { database, source }| {
            let name = database.name.as_str().to_ascii_uppercase().replace(|it: char| !it.is_ascii_alphanumeric(), "_");
            Some((format!("SNAPSHOT_{name}"), source.snapshot()?))
        });
        taken.record(Kind::Snapshots, self.point.note.into()).await;
        let status = Command::new(program).args(arguments).envs(variables).kill_on_drop(true).status().await;
        let code = status.context(format!("cannot run {}", program.display()))?.code();
        Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
    }
}

/// A valid point. Its members keep their snapshots open.
struct Taken {
    pauser: Pauser,
    members: Vec<Member>,
    manifest: Manifest,
}

impl PointArgs {
    async fn take(&self, purpose: Purpose<'_>, programs: &ProgramArgs) -> Result<Taken> {
        let pauser = Pauser {
            cluster: self.client.target()?.connect_patiently()?,
            resources: self.resources.iter().map(ToString::to_string).collect(),
            limit: self.max_pause,
            attempts: self.attempts,
        };
        pauser.check().await?;
        let configured = self.config.as_deref().map(load_connection_strings).transpose().map_err(invalid)?;
        let databases = Database::open_all(&self.resources, &configured.unwrap_or_default(), &self.dsn_file, programs)?;
        let join = async |database: Database| -> Result<Member> {
            let source = tokio::select! {
                opened = open_source(&database, purpose) => opened.map_err(|error| error.at(&database.name))?,
                never = explain_wait(&database.name) => match never {},
            };
            Ok(Member { database, source })
        };
        let mut members = try_join_all(databases.into_iter().map(join)).await?;
        let manifest = pauser.take_point(&mut members).await?;
        report(&format!("took the point {}; commits waited for up to {} ms", manifest.name, manifest.paused_ms));
        Ok(Taken { pauser, members, manifest })
    }

    async fn keep(self, mut taken: Taken, folder: NewFolder, kind: Kind) -> Result<()> {
        taken.finish().await?;
        folder.complete(&taken.manifest)?;
        taken.record(kind, self.note.into()).await;
        Ok(print(self.client.output, &taken.manifest, describe).map_err(ClientError::from)?)
    }
}

/// Checks programs, options and privileges.
async fn open_source(database: &Database, purpose: Purpose<'_>) -> Result<Box<dyn Source>> {
    Ok(match &database.connector {
        Connector::Postgres(connector) => Box::new(postgres::Capture::open(database, connector, purpose).await?),
        Connector::Mysql(connector) => Box::new(mysql::Capture::open(database, connector, purpose).await?),
    })
}

/// A dump program waits for locks without a word, also in the dump that has no rows.
async fn explain_wait(resource: &ResourceName) -> Infallible {
    let mut interval = Duration::from_secs(10);
    loop {
        sleep(interval).await;
        interval = Duration::from_secs(60);
        report(&format!(
            "{resource}: still checking, and nothing is paused. An open or prepared change of the schema may hold a lock"
        ));
    }
}

impl Taken {
    async fn finish(&mut self) -> Result<()> {
        // The order of the manifest's entries.
        self.members.sort_by(|one, other| one.database.name.cmp(&other.database.name));
        let files =
            self.members.iter().filter_map(|it| Some((it.database.name.clone(), it.source.dump_file()?.into())));
        let progress = show_progress(files.collect());
        let finish = async |(member, entry): (&mut Member, &mut Entry)| {
            finish_entry(member, entry).await.map_err(|error| error.at(&member.database.name))
        };
        tokio::select! {
            result = try_join_all(self.members.iter_mut().zip(self.manifest.databases.values_mut()).map(finish)) => result.map(drop),
            never = progress => match never {},
        }
    }

    /// A backup is not given up because the cluster is away at its end.
    async fn record(&self, kind: Kind, OperatorNote { who, why }: OperatorNote) {
        let (name, resources) = (self.manifest.name.clone(), self.pauser.resources.clone());
        let request = RecordPointRequest { name, resources, kind: kind.into(), who, why };
        if let Err(error) = self.pauser.cluster.record_point(request).await {
            report(&format!("warning: the audit log and the metrics may lack this point: {}", with_causes(&error)));
        }
    }
}

async fn finish_entry(Member { database, source }: &mut Member, entry: &mut Entry) -> Result<()> {
    source.finish(&mut entry.product).await?;
    source.discard();
    if let Some(path) = source.dump_file() {
        let bytes = size_of(path).context("cannot read the dump")?;
        entry.dump = Some(DumpFile { file: path.file_name().unwrap_or_default().into(), bytes });
        report(&format!("{}: dumped {} bytes", database.name, format_number(bytes)));
    }
    Ok(())
}

async fn show_progress(files: Vec<Named<PathBuf>>) -> Infallible {
    let longest_interval = Duration::from_secs(if std::io::stderr().is_terminal() { 4 } else { 60 });
    let mut interval = Duration::from_secs(1);
    loop {
        sleep(interval).await;
        interval = (interval * 2).min(longest_interval);
        let megabytes = |path| size_of(path).unwrap_or_default() as f64 / 1e6;
        let sizes: Vec<String> = files.iter().map(|(name, path)| format!("{name} {:.1} MB", megabytes(path))).collect();
        if !sizes.is_empty() {
            report(&format!("written so far: {}", sizes.join(", ")));
        }
    }
}

fn describe(manifest: &Manifest) -> String {
    let mut table = new_table(&["RESOURCE", "IDENTITY", "LOG POSITION", "DUMP"]);
    for (name, entry) in &manifest.databases {
        let position = match &entry.product {
            Product::Postgres { lsn, .. } => lsn.clone(),
            Product::Mariadb { .. } | Product::Mysql { .. } => entry.binary_log().map(|log| log.at.to_string()),
        };
        let dump = entry.dump.as_ref().map(|dump| dump.file.display().to_string());
        table.add_row([
            name.to_string(),
            entry.identity.clone(),
            position.unwrap_or_default(),
            dump.unwrap_or_default(),
        ]);
    }
    format!("{table}\n\nThe point {} is at {}.{}", manifest.name, manifest.time, describe_sagas(manifest))
}

/// Empty, or a sentence with a space before it.
pub(super) fn describe_sagas(manifest: &Manifest) -> String {
    match manifest.open_sagas.len() as u64 {
        0 => String::new(),
        count => format!(" Its manifest lists {} that may be half done there.", format_count(count, "saga", "sagas")),
    }
}
