//! `verdict point restore`: checks all databases, and then brings each one to a point.

use std::{collections::BTreeMap, path::PathBuf};

use clap::Args;
use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use verdict_admin::connect::ClientError;
use verdict_protocol::ResourceName;
use verdict_support::output::{Format, new_table, print};

use super::{
    database::{Connector, Database, Named, ProgramArgs, check_names, parse_named, parse_resource, value_for},
    error::{Result, invalid},
    manifest::{Entry, Manifest, Product},
    mysql::{self, ReplayRequest},
    postgres, report,
    take::describe_sagas,
};

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The resources to restore. Default: all that the point has.
    #[arg(value_parser = parse_resource)]
    resources: Vec<ResourceName>,
    /// The folder that `point dump` or `point create` has written.
    #[arg(long, value_name = "FOLDER")]
    from: PathBuf,
    /// A file with the connection string of the database that receives a resource. One for each resource.
    #[arg(long, value_name = "RESOURCE=FILE", value_parser = parse_named::<PathBuf>, required = true)]
    dsn_file: Vec<Named<PathBuf>>,
    /// For a point without dumps: the folder of earlier dumps, from which MariaDB and MySQL start.
    #[arg(long, value_name = "FOLDER", requires = "binary_logs", conflicts_with = "to_end")]
    base: Option<PathBuf>,
    /// The folder with the binary logs of a resource, for --base or --to-end.
    #[arg(long, value_name = "RESOURCE=FOLDER", value_parser = parse_named::<PathBuf>)]
    binary_logs: Vec<Named<PathBuf>>,
    /// After the dump, replay the binary logs to their end. The cluster settles the branches that are then prepared.
    #[arg(long, requires = "binary_logs")]
    to_end: bool,
    /// A resource whose binary log you have replayed up to the point yourself, as after a physical backup.
    #[arg(long, value_name = "RESOURCE", value_parser = parse_resource, conflicts_with = "to_end")]
    replayed: Vec<ResourceName>,
    /// Replay the binary logs even if that might give other rows than the original had. Warnings name the changes.
    #[arg(long, requires = "binary_logs")]
    allow_differences: bool,
    #[command(flatten)]
    programs: ProgramArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// The branches that were prepared at the end of one database's restore.
#[derive(Debug, Default, Serialize)]
pub(super) struct Branches {
    pub(super) rolled_back: usize,
    pub(super) left_prepared: usize,
}

/// What changes a database, after the checks.
pub(super) type Work<'a> = LocalBoxFuture<'a, Result<Branches>>;

impl Restore {
    pub(super) async fn run(mut self) -> Result<()> {
        let point = Manifest::read(&self.from)?;
        if self.resources.is_empty() {
            self.resources = point.databases.keys().cloned().collect();
        }
        check_names("--binary-logs", &self.binary_logs, &self.resources)?;
        let replayed: Vec<_> = self.replayed.iter().map(|name| (name.clone(), ())).collect();
        check_names("--replayed", &replayed, &self.resources)?;
        let databases = Database::open_all(&self.resources, &BTreeMap::new(), &self.dsn_file, &self.programs)?;
        let mut works = Vec::new();
        for database in &databases {
            works.push(self.plan(database, &point).await.map_err(|error| error.at(&database.name))?);
        }
        // One after the other: databases of one server share its recovery, and the names of the branches in its log.
        let mut results = BTreeMap::new();
        for (Database { name, .. }, work) in databases.iter().zip(works) {
            report(&format!("{name}: restoring"));
            let unusable = format!("{name} is not restored, so do not use it");
            results.insert(name.clone(), work.await.map_err(|error| error.at(unusable))?);
        }
        Ok(print(self.output, &results, |results| self.describe(&point, results)).map_err(ClientError::from)?)
    }

    async fn plan<'a>(&self, database: &'a Database, point: &'a Manifest) -> Result<Work<'a>> {
        let (name, entry) = (&database.name, point.entry(&database.name)?);
        let has_binary_log_flag =
            self.to_end || self.replayed.contains(name) || value_for(name, &self.binary_logs).is_some();
        match (&database.connector, &entry.product) {
            (Connector::Postgres(_), Product::Postgres { .. }) if has_binary_log_flag => Err(invalid(
                "--to-end, --binary-logs and --replayed are only for MariaDB and MySQL: name the resources to restore",
            )),
            (Connector::Postgres(connector), Product::Postgres { restore_point: None, .. }) => {
                postgres::plan_load(database, connector, point, entry.find_dump(&self.from)?).await
            }
            (Connector::Postgres(connector), Product::Postgres { .. }) => {
                postgres::plan_recovery(connector, point, entry).await
            }
            (Connector::Mysql(connector), Product::Mariadb { .. } | Product::Mysql { .. }) => {
                self.plan_mysql(mysql::Server::connect(database, connector).await?, point, entry).await
            }
            _ => Err(invalid("the connection string is for another product than the point has")),
        }
    }

    async fn plan_mysql<'a>(&self, server: mysql::Server, point: &'a Manifest, entry: &Entry) -> Result<Work<'a>> {
        let name = &server.database.name.clone();
        let is_replayed = self.replayed.contains(name);
        let (cluster, allows_differences) = (point.cluster_id()?, self.allow_differences);
        match (entry.dump.is_some(), value_for(name, &self.binary_logs), &self.base) {
            (true, None, None) if !self.to_end && !is_replayed => {
                mysql::plan_load(server, entry, &self.from, None).await
            }
            (true, Some(logs), None) if self.to_end => {
                let request = ReplayRequest {
                    cluster,
                    logs,
                    base: entry,
                    base_folder: &self.from,
                    point: None,
                    allows_differences,
                };
                let replay = mysql::Replay::plan(&server, request).await?;
                mysql::plan_load(server, entry, &self.from, Some(replay)).await
            }
            (false, Some(logs), Some(folder)) if !is_replayed => {
                let base = Manifest::read(folder)?;
                let dumped = base.entry(name)?;
                let request = ReplayRequest {
                    cluster,
                    logs,
                    base: dumped,
                    base_folder: folder,
                    point: Some(entry),
                    allows_differences,
                };
                let replay = mysql::Replay::plan(&server, request).await?;
                mysql::plan_load(server, dumped, folder, Some(replay)).await
            }
            (false, None, _) if is_replayed => mysql::plan_rollback(server, point).await,
            (true, ..) => Err(invalid(format!(
                "this point has a dump: load it without further flags, or add --to-end and --binary-logs {name}=FOLDER"
            ))),
            (false, ..) => Err(invalid(format!(
                "this point has no dump: add either --base FOLDER and --binary-logs {name}=FOLDER, or --replayed {name}"
            ))),
        }
    }

    fn describe(&self, point: &Manifest, results: &BTreeMap<ResourceName, Branches>) -> String {
        let mut table = new_table(&["RESOURCE", "BRANCHES ROLLED BACK", "LEFT FOR THE CLUSTER"]);
        for (name, Branches { rolled_back, left_prepared }) in results {
            table.add_row([name.to_string(), rolled_back.to_string(), left_prepared.to_string()]);
        }
        if self.to_end {
            return format!("{table}\n\nThese databases are at the end of the binary logs in the folders.");
        }
        format!(
            "{table}\n\nThese databases are at the point {} of {}.{}",
            point.name,
            point.time,
            describe_sagas(point)
        )
    }
}
