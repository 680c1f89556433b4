//! Writes the configuration files of the nodes.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use toml::{Table, Value};
use verdict_client::ResourceName;
use verdict_protocol::ResourceKind;
use verdict_testkit::database_server::write_private_file;

use super::processes::ProcessError;

/// A resource in the configuration of every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResourceConfig {
    pub(super) name: String,
    /// The value in `[resources]`: an endpoint, or the kind of a database.
    pub(super) value: String,
    /// The connection string of a database.
    pub(super) dsn: Option<String>,
    /// The table `[web.NAME]` of a web service, as text.
    pub(super) web: Option<String>,
}

/// The file of `verdict dev --web`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct WebFile {
    web: BTreeMap<String, Table>,
}

impl ResourceConfig {
    /// Parses `name=http://host:port`, `name=stream`, or a database: `name=postgres://…`, `name=mysql://…`. The nodes
    /// check the rest.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once('=').ok_or("write a name, = and an address")?;
        let name = check_name(name)?;
        if ResourceKind::parse(address).calls_web_service() {
            return Err(format!("a web service needs its URLs: write [web.{name}] into a file, and use --web FILE"));
        }
        let database = match address.split_once("://") {
            Some(("postgres" | "postgresql", _)) => Some("postgres"),
            Some(("mysql" | "mariadb", _)) => Some("mysql"),
            _ => None,
        };
        Ok(match database {
            Some(dbms) => Self { name, value: dbms.to_owned(), dsn: Some(address.to_owned()), web: None },
            None => Self { name, value: address.to_owned(), dsn: None, web: None },
        })
    }

    /// Reads a file with tables `[web.NAME]`. The nodes check their keys.
    pub(super) fn read_web_services(file: &Path) -> Result<Vec<Self>, String> {
        let text = verdict_types::read_text(file).map_err(|error| error.to_string())?;
        let WebFile { web } = verdict_support::toml_file::parse(&text)?;
        let folder = std::path::absolute(file).map_err(|error| error.to_string())?.with_file_name("");
        let read = |(name, mut table): (String, Table)| {
            let name = check_name(&name)?;
            make_paths_absolute(&mut table, &folder);
            let web = toml::to_string(&WebFile { web: [(name.clone(), table)].into() }).map_err(|it| it.to_string())?;
            Ok(Self { name, value: ResourceKind::Web.name().to_owned(), dsn: None, web: Some(web) })
        };
        web.into_iter().map(read).collect()
    }

    /// The name, and the value in the settings of the cluster.
    pub(super) fn setting(&self) -> (String, String) {
        let value = if self.dsn.is_some() { ResourceKind::DATABASE.name() } else { &self.value };
        (self.name.clone(), value.to_owned())
    }
}

fn check_name(name: &str) -> Result<String, String> {
    ResourceName::try_from(name).map(String::from).map_err(|error| error.to_string())
}

/// A node would look for the files beside its own configuration.
fn make_paths_absolute(service: &mut Table, folder: &Path) {
    let paths = service.iter_mut().flat_map(|(key, value)| match (key.as_str(), value) {
        ("ca" | "cert" | "key", path) => vec![path],
        ("header_files", Value::Table(files)) => files.iter_mut().map(|(_, path)| path).collect(),
        _ => Vec::new(),
    });
    for path in paths {
        if let Value::String(path) = path {
            *path = folder.join(&*path).display().to_string();
        }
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
    common.extend(resources.iter().filter_map(|resource| resource.web.as_deref()));
    let files = (1..).zip(http).map(|(number, http)| {
        let path = dir.join(format!("node-{number}.toml"));
        let text = format!("cluster = \"demo\"\nnode = {number}\ndata = \"node-{number}\"\nhttp = {http:?}\n{common}");
        // The headers of a web service may have secrets.
        write_private_file(&path, &text)?;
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
