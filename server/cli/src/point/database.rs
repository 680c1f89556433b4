//! The databases that a command line names, each with its connection string and its flags.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use clap::Args;
use verdict_connect::Secret;
use verdict_participant::{mysql, postgres, xa::XaDatabase};
use verdict_protocol::ResourceName;

use super::error::{Result, invalid};

/// The value of a flag for one resource.
pub(super) type Named<T> = (ResourceName, T);

pub(super) fn parse_resource(text: &str) -> std::result::Result<ResourceName, String> {
    ResourceName::try_from(text).map_err(|error| error.to_string())
}

pub(super) fn parse_named<T: From<String>>(text: &str) -> std::result::Result<Named<T>, String> {
    let (name, value) = text
        .split_once('=')
        .filter(|(name, value)| !name.starts_with('-') && !value.is_empty())
        .ok_or("write RESOURCE=VALUE")?;
    Ok((parse_resource(name)?, value.to_owned().into()))
}

/// The last value for this resource.
pub(super) fn value_for<'a, T>(name: &ResourceName, values: &'a [Named<T>]) -> Option<&'a T> {
    values.iter().rev().find(|(its, _)| its == name).map(|(_, value)| value)
}

/// Refuses a flag that would have no effect.
pub(super) fn check_names<T>(flag: &str, values: &[Named<T>], resources: &[ResourceName]) -> Result<()> {
    match values.iter().find(|(name, _)| !resources.contains(name)) {
        Some((name, _)) => Err(invalid(format!("{flag} names {name}, which is not among the resources {resources:?}"))),
        None => Ok(()),
    }
}

#[derive(Debug, Default, Args)]
pub(super) struct ProgramArgs {
    /// An option for the program that dumps or loads a resource, such as bank=--no-owner. May be repeated.
    #[arg(long = "option", value_name = "RESOURCE=OPTION", value_parser = parse_named::<String>)]
    options: Vec<Named<String>>,
    /// The folder with the client programs for a resource. Default: PATH.
    #[arg(long, value_name = "RESOURCE=FOLDER", value_parser = parse_named::<PathBuf>)]
    programs: Vec<Named<PathBuf>>,
}

#[derive(Clone, Debug)]
pub(super) enum Connector {
    Postgres(postgres::Connector),
    Mysql(mysql::Connector),
}

#[derive(Clone, Debug)]
pub(super) struct Database {
    pub(super) name: ResourceName,
    pub(super) connector: Connector,
    /// Reads identities and prepared branches as the nodes do.
    pub(super) agent: Arc<dyn XaDatabase>,
    pub(super) options: Vec<String>,
    pub(super) programs: Option<PathBuf>,
}

impl Database {
    /// Does not connect yet. `dsn_files` replace the `configured` connection strings.
    pub(super) fn open_all(
        resources: &[ResourceName],
        configured: &BTreeMap<String, Secret>,
        dsn_files: &[Named<PathBuf>],
        flags: &ProgramArgs,
    ) -> Result<Vec<Self>> {
        check_names("--dsn-file", dsn_files, resources)?;
        check_names("--option", &flags.options, resources)?;
        check_names("--programs", &flags.programs, resources)?;
        let open = |(at, name): (usize, &ResourceName)| {
            if resources[..at].contains(name) {
                return Err(invalid(format!("{name} is named twice")));
            }
            let file = value_for(name, dsn_files);
            if file.is_some_and(|file| !file.exists() && file.to_string_lossy().contains([':', '='])) {
                return Err(invalid(format!("{name}: --dsn-file takes the name of a file with the connection string")));
            }
            let dsn = file.cloned().map(Secret::File).or(configured.get(name.as_str()).cloned());
            let dsn =
                dsn.ok_or_else(|| invalid(format!("{name} has no connection string: add --dsn-file {name}=FILE")))?;
            Self::open(name, &dsn, flags).map_err(|error| error.at(name))
        };
        resources.iter().enumerate().map(open).collect()
    }

    fn open(name: &ResourceName, dsn: &Secret, flags: &ProgramArgs) -> Result<Self> {
        // Read once: the file may be a pipe, and all connections must lead to one database.
        let text = dsn.read().map_err(invalid)?;
        let is_mysql = ["mysql://", "mariadb://"].iter().any(|it| text.trim().to_ascii_lowercase().starts_with(it));
        let (connector, agent): (_, Arc<dyn XaDatabase>) = if is_mysql {
            let connector = mysql::Connector::new(text).map_err(invalid)?;
            let pool = mysql::pool_with(connector.clone(), 1).map_err(invalid)?;
            (Connector::Mysql(connector), Arc::new(mysql::Database::with_pool(name.clone(), pool)))
        } else {
            let connector = postgres::Connector::new(text).map_err(invalid)?;
            let pool = postgres::pool_with(connector.clone(), 1).map_err(invalid)?;
            (Connector::Postgres(connector), Arc::new(postgres::Database::new(name.clone(), pool)))
        };
        let options = flags.options.iter().filter(|(its, _)| its == name).map(|(_, option)| option.clone()).collect();
        Ok(Self { name: name.clone(), connector, agent, options, programs: value_for(name, &flags.programs).cloned() })
    }

    /// Refuses options that would change where a program reads or writes, or from which snapshot.
    pub(super) fn refuse_options(&self, refused: &[&str]) -> Result<()> {
        for option in &self.options {
            let name = option.split('=').next().unwrap_or_default().replace('_', "-");
            let is_meant = |it: &&&str| if it.starts_with("--") { name == **it } else { name.starts_with(**it) };
            if let Some(name) = refused.iter().find(is_meant) {
                return Err(invalid(format!(
                    "leave out the option {name}: this command chooses the connection, the file and the snapshot, and \
                     the manifest has the log's position"
                )));
            }
        }
        Ok(())
    }
}
