//! What the commands that call a cluster share: their flags.

use std::time::Duration;

use clap::Args;
use verdict_admin::connect::{ClientError, Target};
use verdict_client::Verdict;
use verdict_engine::settings::parse_duration;
use verdict_support::output::Format;

use super::access::{self, Access};

const DEFAULT_NODE: &str = "127.0.0.1:7401";

#[derive(Clone, Debug, Args)]
pub(crate) struct ClientArgs {
    /// Name of a cluster that `verdict context` remembers, in the place of --node and its variable. Default: VERDICT_CONTEXT,
    /// or the one in use.
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
    #[command(flatten)]
    access: Access,
    /// How long to retry before the command fails, such as 500ms, 5s or 2m.
    #[arg(long, value_parser = parse_duration, default_value = "5s", global = true)]
    timeout: Duration,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Text, global = true)]
    pub(crate) output: Format,
}

impl ClientArgs {
    pub(crate) fn connect(&self) -> Result<Verdict, ClientError> {
        self.target()?.connect()
    }

    pub(crate) fn target(&self) -> Result<Target, ClientError> {
        self.target_of(self.access()?)
    }

    pub(super) fn access(&self) -> Result<Access, ClientError> {
        let is_context_wanted = self.context.is_some() || self.access.nodes.is_empty();
        let remembered = if is_context_wanted { access::find(self.context.clone())? } else { None };
        Ok(remembered.unwrap_or_else(|| self.access.clone()))
    }

    fn target_of(&self, access: Access) -> Result<Target, ClientError> {
        let connector = access.connector()?;
        let token = access.token;
        let nodes = if access.nodes.is_empty() { vec![DEFAULT_NODE.to_owned()] } else { access.nodes };
        Ok(Target { nodes, connector, token, timeout: self.timeout })
    }

    /// The access in the flags and variables, to be remembered.
    pub(crate) fn given_access(&self) -> Result<Access, ClientError> {
        if self.access.nodes.is_empty() {
            return Err(ClientError::Settings("name the nodes: --node HOST:PORT, or VERDICT_NODES".to_owned()));
        }
        // Commands may run in another folder later.
        let mut access = self.access.clone();
        for path in [&mut access.ca, &mut access.cert, &mut access.key].into_iter().flatten() {
            *path = std::path::absolute(&*path)?;
        }
        // Checks the files and the addresses. It calls no node.
        self.target_of(access.clone())?.connect()?;
        Ok(access)
    }
}
