//! Writes the configuration files of the nodes.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
};

use verdict_client::ResourceName;
use verdict_protocol::internal::ResourceKind;
use verdict_testkit::database_server::write_private_file;

use super::{processes::ProcessError, services::Kind};

/// A resource in the configuration of every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResourceConfig {
    pub(super) name: String,
    /// The value in `[resources]`: an endpoint, or the kind of a database.
    pub(super) value: String,
    /// The connection string of a database.
    pub(super) dsn: Option<String>,
}

impl ResourceConfig {
    /// Parses `name=http://host:port`, `name=stream`, or a database: `name=postgres://…`, `name=mysql://…`. The nodes
    /// check the rest.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once('=').ok_or("write a name, = and an address")?;
        let name = ResourceName::try_from(name).map_err(|error| error.to_string())?;
        let name = String::from(name);
        if Kind::ALL.iter().any(|kind| kind.name() == name) {
            return Err(format!("{name} is there already: choose another name"));
        }
        let database = ["postgres", "mysql"].into_iter().find(|dbms| address.starts_with(&format!("{dbms}://")));
        Ok(match database {
            Some(dbms) => Self { name, value: dbms.to_owned(), dsn: Some(address.to_owned()) },
            None => Self { name, value: address.to_owned(), dsn: None },
        })
    }
}

impl ResourceConfig {
    /// The name, and the value in the settings of the cluster.
    pub(super) fn setting(&self) -> (String, String) {
        let value = if self.dsn.is_some() { ResourceKind::DATABASE.name() } else { &self.value };
        (self.name.clone(), value.to_owned())
    }
}

/// Writes the file of each node, and those with the connection strings. Returns the nodes' files, node 1 first.
pub(super) fn write(
    dir: &Path,
    nodes: &[String],
    http: &[String],
    resources: &[ResourceConfig],
) -> Result<Vec<PathBuf>, ProcessError> {
    // Writing to a string does not fail.
    let mut common = "\n[nodes]\n".to_owned();
    for (number, address) in (1..).zip(nodes) {
        let _ = writeln!(common, "{number} = {address:?}");
    }
    common.push_str("\n[resources]\n");
    for ResourceConfig { name, value, .. } in resources {
        let _ = writeln!(common, "{name:?} = {value:?}");
    }
    for ResourceConfig { name, dsn, .. } in resources {
        let Some(dsn) = dsn else { continue };
        let _ = write!(common, "\n[databases.{name:?}]\ndsn_file = \"{name}.dsn\"\n");
        write_private_file(&dir.join(format!("{name}.dsn")), dsn)?;
    }
    let files = (1..).zip(http).map(|(number, http)| {
        let path = dir.join(format!("node-{number}.toml"));
        let text = format!("cluster = \"demo\"\nnode = {number}\ndata = \"node-{number}\"\nhttp = {http:?}\n{common}");
        std::fs::write(&path, text).map_err(|source| ProcessError::Write { path: path.clone(), source })?;
        Ok(path)
    });
    files.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_string_makes_a_resource_a_database() {
        let parse =
            |text: &str| ResourceConfig::parse(text).map(|resource| (resource.name, resource.value, resource.dsn));
        let resource = |value: &str, dsn: Option<&str>| Ok(("a".to_owned(), value.to_owned(), dsn.map(str::to_owned)));
        assert_eq!(parse("a=http://127.0.0.1:1"), resource("http://127.0.0.1:1", None));
        assert_eq!(parse("a=postgres://b@c/d?e=f"), resource("postgres", Some("postgres://b@c/d?e=f")));
        assert_eq!(parse("a=mysql://b@c/d"), resource("mysql", Some("mysql://b@c/d")));
        assert!(parse("a").is_err() && parse("A!=stream").is_err());
    }
}
