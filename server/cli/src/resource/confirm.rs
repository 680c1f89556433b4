//! `verdict resource confirm`: stores the identity of a database in the settings of the cluster.

use clap::Args;
use toml::{Table, Value};
use verdict_admin::{
    connect::ClientError,
    settings::change_table,
    views::resource::{PreparedView, ResourceView, resource_view},
};
use verdict_client::ErrorKind;
use verdict_engine::settings::database_address;

use crate::{
    client::ClientArgs,
    settings::{NoteArgs, print_change},
};

#[derive(Debug, Args)]
pub(crate) struct Confirm {
    /// Name of the resource.
    name: String,
    /// The new identity, as `verdict doctor` shows it.
    #[arg(allow_hyphen_values = true)]
    identity: String,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Confirm {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let Self { name, identity, note, client } = self;
        let verdict = client.connect()?;
        let resources = verdict.list_resources().await?;
        let status = resources.into_iter().find(|status| status.resource.as_str() == name);
        let status =
            resource_view(status.ok_or_else(|| ClientError::Settings(format!("there is no resource {name}")))?);
        let error = status.error.as_deref().unwrap_or_default();
        let address = Value::String(database_address(&identity));
        let change = |table: &mut Table| {
            let is_repeated = table.insert(name.clone(), address.clone()).as_ref() == Some(&address);
            match status.error_kind {
                ErrorKind::UnconfirmedIdentity if status.unconfirmed_identity == identity => Ok(()),
                _ if !error.is_empty() => {
                    Err(ClientError::Settings(format!("{name}: cannot confirm {identity:?}: {error}")))
                }
                _ if is_repeated => Ok(()),
                _ => Err(ClientError::Settings(format!("{name} has no identity that waits for a confirmation"))),
            }
        };
        print_change(&client, change_table(&verdict, "resources", note.into(), change).await?)?;
        print_rollbacks(&status);
        Ok(())
    }
}

/// To the standard error, so that the output stays one JSON document.
fn print_rollbacks(ResourceView { resource, prepared, prepared_count, .. }: &ResourceView) {
    for branch in prepared.iter().filter(|branch| branch.awaits_confirmation()) {
        eprintln!("rolls back branch {} of {} in {resource}, which has no outcome", branch.branch, branch.xid);
    }
    if prepared.last().is_some_and(PreparedView::awaits_confirmation) && *prepared_count > prepared.len() as u64 {
        eprintln!("and up to {} more; the leader's log names each", prepared_count - prepared.len() as u64);
    }
}
