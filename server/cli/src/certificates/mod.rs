//! `verdict init` and `verdict certs`: the files of a new cluster, and certificates.
//!
//! ```text
//!   shop/
//!     ca.pem, ca.key       the authority. The key stays with the admin: with it, any certificate can be made
//!     node-1/ …            node.toml, ca.pem, node.pem and node.key, to copy to each machine
//!     admin.pem, admin.key, admin.env      for the command line
//! ```

mod authority;
mod hosts;

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Subcommand};
use thiserror::Error;
use verdict_client::{Caller, Role, tls::Identity};
use verdict_engine::address::{is_loopback, parse_address};
use verdict_engine::settings::parse_duration;
use verdict_support::private_file::{self, with_ending};

use self::authority::Authority;

/// The port of a node, unless its address names one.
const DEFAULT_PORT: u16 = 7401;
const HTTP_PORT: u16 = 7480;
/// How long certificates are valid.
const VALID: Duration = Duration::from_secs(365 * 24 * 3_600);

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// Name of the cluster: letters, digits and hyphens.
    #[arg(long)]
    cluster: String,
    /// Addresses of the nodes, separated by commas: HOST or HOST:PORT.
    #[arg(long, value_delimiter = ',', required = true, value_name = "HOST")]
    nodes: Vec<String>,
    /// Folder for the files. It must not exist.
    #[arg(long, value_name = "FOLDER")]
    out: PathBuf,
    /// Configure each node for a machine of its own: data in /var/lib/verdict, and HTTPS at port 7480.
    #[arg(long)]
    production: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Certs {
    /// Make a certificate, or renew one: programs notice new files within 10 seconds.
    Create {
        /// What the owner is: client, participant, reader, operator, admin or node.
        #[arg(value_parser = parse_role)]
        role: Role,
        /// Name of the owner. For a participant its resource, for a node its number.
        name: String,
        /// Folder that `verdict init` made, with the authority.
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        folder: PathBuf,
        /// Path of the new files, without their endings .pem and .key. Default: the name, in the folder; for a node, its files
        /// from `verdict init`.
        #[arg(long, value_name = "PATH")]
        out: Option<PathBuf>,
        /// How long it is valid, such as 90d.
        #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "365d")]
        valid: Duration,
        /// Host names or IP addresses at which browsers and Prometheus reach the owner, separated by commas. Default: those
        /// of the certificate that it replaces.
        #[arg(long = "host", value_delimiter = ',', value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Renew the certificate of the authority, and keep its key. Copy the new ca.pem to all machines.
    RenewAuthority {
        /// Folder that `verdict init` made, with the authority.
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        folder: PathBuf,
    },
    /// Show the owner of a certificate.
    Show {
        /// PEM file.
        file: PathBuf,
    },
}

#[derive(Debug, Error)]
pub(crate) enum CertificateError {
    #[error("{0}")]
    Invalid(String),
    #[error("{}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot make a certificate")]
    Certificate(#[from] rcgen::Error),
}

pub(crate) fn parse_role(text: &str) -> Result<Role, String> {
    let names = || Role::ALL.map(Role::name).join(", ");
    Role::from_name(text).ok_or_else(|| format!("write one of {}", names()))
}

impl Init {
    pub(crate) fn run(self) -> Result<ExitCode, CertificateError> {
        let Self { cluster, nodes, out, production } = self;
        let addresses =
            nodes.iter().map(|node| if node.contains(':') { node.clone() } else { format!("{node}:{DEFAULT_PORT}") });
        let addresses: Vec<_> = addresses.collect();
        if nodes.len() % 2 == 0 {
            return Err(CertificateError::Invalid(format!(
                "--nodes: a cluster has an odd number of nodes, usually 3, but these are {}",
                nodes.len()
            )));
        }
        if addresses.iter().collect::<BTreeSet<_>>().len() < addresses.len() {
            return Err(CertificateError::Invalid("--nodes: two nodes have the same address".to_owned()));
        }
        if production && addresses.iter().map(|it| hosts::in_address(it)).collect::<BTreeSet<_>>().len() < nodes.len() {
            return Err(CertificateError::Invalid("--production: each node needs a host of its own".to_owned()));
        }
        if out.exists() {
            return Err(CertificateError::Invalid(format!("--out: {} exists: name another folder", out.display())));
        }
        let authority = Authority::new(&cluster)?;
        create_folder(&out)?;
        write_private(&out.join("ca.pem"), authority.certificate())?;
        write_private(&out.join("ca.key"), &authority.key())?;

        let table: String =
            (1..).zip(&addresses).map(|(number, address)| format!("{number} = \"{address}\"\n")).collect();
        for (number, address) in (1..).zip(&addresses) {
            let folder = out.join(format!("node-{number}"));
            create_folder(&folder)?;
            authority.issue(
                &owner(&cluster, Role::Node, number.to_string()),
                &[hosts::in_address(address)],
                &folder.join("node"),
                VALID,
            )?;
            write_private(&folder.join("ca.pem"), authority.certificate())?;
            let keys = if production {
                let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
                format!(
                    "data = \"/var/lib/verdict/data\"\n# Console, HTTP API, probes and metrics.\nhttp = \"{host}:{HTTP_PORT}\"\n\
                     # Without data, this node forms a cluster only after `verdict bootstrap`.\njoin = {addresses:?}"
                )
            } else {
                "data = \"data\"\n# Console, HTTP API, probes and metrics.\n# http = \"127.0.0.1:7480\"".to_owned()
            };
            let config = format!(
                "cluster = \"{cluster}\"\nnode = {number}\n{keys}\n\n[tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \
                 \"node.key\"\n\n[nodes]\n{table}\n"
            );
            write_private(&folder.join("node.toml"), &config)?;
        }
        authority.issue(&owner(&cluster, Role::Admin, "admin".to_owned()), &[], &out.join("admin"), VALID)?;
        let folder = fs::canonicalize(&out).map_err(|source| file_error(&out, source))?;
        let folder = folder.display();
        let variables = format!(
            "export VERDICT_NODES=\"{}\"\nexport VERDICT_CA=\"{folder}/ca.pem\"\nexport VERDICT_CERT=\"{folder}/admin.pem\"\n\
             export VERDICT_KEY=\"{folder}/admin.key\"\n# For clients in other languages than Rust.\n\
             export VERDICT_SERVER_NAME=\"nodes.{cluster}\"\n",
            addresses.join(",")
        );
        write_private(&out.join("admin.env"), &variables)?;

        let out = out.display();
        println!("Copy {out}/node-1 to the first machine, node-2 to the second, and so on. Start each node there:");
        if production || !addresses.iter().all(|address| parse_address(address).is_ok_and(is_loopback)) {
            println!("  verdict bootstrap --config node.toml    # only before the first start");
        }
        println!("  verdict serve --config node.toml");
        println!(
            "On this machine: source {out}/admin.env && verdict context add {cluster}, then verdict cluster status"
        );
        println!("Add each participant that connects to the cluster: verdict resource add NAME stream");
        println!("Keep {out}/ca.key secret: it can make a certificate for anybody.");
        Ok(ExitCode::SUCCESS)
    }
}

impl Certs {
    pub(crate) fn run(self) -> Result<ExitCode, CertificateError> {
        let (role, name, folder, out, valid, hosts) = match self {
            Self::Create { role, name, folder, out, valid, hosts } => (role, name, folder, out, valid, hosts),
            Self::RenewAuthority { folder } => {
                let path = folder.join("ca.pem");
                write_private(&path, &Authority::load(&folder)?.renew()?)?;
                println!("{}: copy it to the folder of each node and client", path.display());
                return Ok(ExitCode::SUCCESS);
            }
            Self::Show { file } => {
                let owner = Identity::read(&file).ok_or_else(|| {
                    CertificateError::Invalid(format!(
                        "{}: this certificate names no owner in a cluster",
                        file.display()
                    ))
                })?;
                println!("{owner}");
                return Ok(ExitCode::SUCCESS);
            }
        };
        let authority = Authority::load(&folder)?;
        let owner = owner(authority.cluster(), role, name);
        if role == Role::Node && owner.host_names().is_empty() {
            return Err(CertificateError::Invalid("a node's name is its number".to_owned()));
        }
        let name = &owner.caller.name;
        let is_valid = |char: char| char.is_ascii_alphanumeric() || "-_.".contains(char);
        if name.is_empty() || name.starts_with('.') || !name.chars().all(is_valid) {
            return Err(CertificateError::Invalid(format!(
                "{name:?}: a name has letters, digits, hyphens, dots and _"
            )));
        }
        let of_node = folder.join(format!("node-{name}"));
        let path = match out {
            Some(path) => path,
            None if role == Role::Node && of_node.exists() => of_node.join("node"),
            None => folder.join(name),
        };
        let existing = with_ending(&path, ".pem");
        if existing.exists() && Identity::read(&existing).as_ref() != Some(&owner) {
            let problem = format!("{} belongs to somebody else: name another file with --out", existing.display());
            return Err(CertificateError::Invalid(problem));
        }
        if let Some(host) = hosts.iter().find(|host| !hosts::is_allowed(host, authority.cluster())) {
            return Err(CertificateError::Invalid(format!(
                "--host: {host:?} must be a host name or an IP address, without a port, and outside nodes.{0} and participants.{0}",
                authority.cluster()
            )));
        }
        let hosts = if hosts.is_empty() { hosts::in_certificate(&existing).unwrap_or_default() } else { hosts };
        authority.issue(&owner, &hosts, &path, valid)?;
        println!("{owner}: {0}.pem and {0}.key", path.display());
        Ok(ExitCode::SUCCESS)
    }
}

fn owner(cluster: &str, role: Role, name: String) -> Identity {
    Identity { cluster: cluster.to_owned(), caller: Caller { role, name } }
}

fn file_error(path: &Path, source: io::Error) -> CertificateError {
    CertificateError::File { path: path.to_owned(), source }
}

/// Creates a folder that only its owner can read.
fn create_folder(path: &Path) -> Result<(), CertificateError> {
    use std::os::unix::fs::DirBuilderExt as _;
    let created = fs::DirBuilder::new().mode(0o700).recursive(true).create(path);
    created.map_err(|source| file_error(path, source))
}

fn write_private(path: &Path, text: &str) -> Result<(), CertificateError> {
    private_file::write(path, text).map_err(|source| file_error(path, source))
}
