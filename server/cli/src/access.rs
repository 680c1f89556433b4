//! How to reach a cluster, and the file of contexts that remembers it.

use std::{
    collections::BTreeMap,
    env, fs, io,
    path::{Path, PathBuf},
};

use clap::Args;
use serde::{Deserialize, Serialize};
use verdict_admin::connect::ClientError;
use verdict_client::{
    Connector,
    tls::{Tls, Trust},
};
use verdict_support::private_file;

/// How to reach a cluster. `verdict context` keeps it.
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Access {
    /// Address of a node; any node can answer. Repeat the flag or separate addresses with commas. Default: the nodes of the
    /// context in use, or 127.0.0.1:7401.
    #[arg(long = "node", env = "VERDICT_NODES", value_delimiter = ',', value_name = "HOST:PORT", global = true)]
    pub(crate) nodes: Vec<String>,
    /// Certificates of the authorities to trust. Needed if the cluster uses TLS, with --cert and --key.
    #[arg(long, env = "VERDICT_CA", value_name = "FILE", global = true)]
    pub(super) ca: Option<PathBuf>,
    /// Your certificate.
    #[arg(long, env = "VERDICT_CERT", value_name = "FILE", global = true)]
    pub(super) cert: Option<PathBuf>,
    /// The key of your certificate.
    #[arg(long, env = "VERDICT_KEY", value_name = "FILE", global = true)]
    pub(super) key: Option<PathBuf>,
    /// Token of the caller, in the place of --cert and --key. `verdict token create` makes one.
    #[arg(long, env = "VERDICT_TOKEN", value_name = "TOKEN", hide_env_values = true, global = true)]
    pub(super) token: Option<String>,
    /// The name that all nodes have in their certificates, nodes.CLUSTER. Needed with --token.
    #[arg(long, env = "VERDICT_SERVER_NAME", value_name = "NAME", global = true)]
    server_name: Option<String>,
}

impl Access {
    /// None without a usable certificate.
    pub(super) fn certificate_ends_ms(&self) -> Option<u64> {
        Some(Tls::load(self.ca.as_ref()?, self.cert.as_ref()?, self.key.as_ref()?).ok()?.ends_ms())
    }

    /// None without TLS.
    pub(super) fn connector(&self) -> Result<Option<Connector>, ClientError> {
        match (&self.ca, &self.cert, &self.key) {
            (Some(ca), Some(cert), Some(key)) => Ok(Some(Tls::load(ca, cert, key)?.into())),
            (Some(ca), None, None) if self.token.is_some() => {
                let cluster = self.server_name.as_ref().and_then(|name| name.strip_prefix("nodes."));
                Ok(Some(Trust::load(ca, cluster.ok_or(ClientError::ServerName)?)?.into()))
            }
            (None, None, None) => Ok(None),
            _ => Err(ClientError::TlsFiles),
        }
    }
}

/// The file with all contexts.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    pub(super) current: Option<String>,
    pub(super) contexts: BTreeMap<String, Access>,
}

/// The context with this name, or the one in VERDICT_CONTEXT, or the current one, if any.
pub(crate) fn find(name: Option<String>) -> Result<Option<Access>, ClientError> {
    let Ok(path) = path() else { return Ok(None) };
    let all = Contexts::read(&path)?;
    match name.or_else(|| env::var("VERDICT_CONTEXT").ok()).or_else(|| all.current.clone()) {
        Some(name) => all.get(&name).cloned().map(Some),
        None => Ok(None),
    }
}

pub(crate) fn path() -> Result<PathBuf, ClientError> {
    let folder = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let folder = folder.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".config")));
    let problem = || ClientError::Settings("contexts are kept in your home folder, but HOME is not set".to_owned());
    Ok(folder.ok_or_else(problem)?.join("verdict/contexts.toml"))
}

impl Contexts {
    pub(super) fn read(path: &Path) -> Result<Self, ClientError> {
        let text = match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            text => text?,
        };
        verdict_support::toml_file::parse(&text)
            .map_err(|error| ClientError::Settings(format!("{}: {error}", path.display())))
    }

    pub(super) fn get(&self, name: &str) -> Result<&Access, ClientError> {
        let problem =
            || ClientError::Settings(format!("there is no context {name}: `verdict context list` shows them"));
        self.contexts.get(name).ok_or_else(problem)
    }

    pub(super) fn write(&self, path: &Path) -> Result<(), ClientError> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        // A context may have a token.
        private_file::write(path, &text).map_err(|error| ClientError::Settings(format!("{}: {error}", path.display())))
    }
}
