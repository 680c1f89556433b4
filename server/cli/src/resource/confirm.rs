//! `verdict resource confirm`: stores the identity of a database in the settings of the cluster, or accepts the losses
//! of a service.

use clap::Args;
use toml::{Table, Value};
use verdict_admin::{
    connect::ClientError,
    settings::change_table,
    views::losses::list_losses,
    views::resource::{PreparedView, ResourceView, resource_view},
};
use verdict_client::{ErrorKind, OperatorNote, wire::ToWire as _};
use verdict_engine::settings::database_address;
use verdict_proto::v1::RecordRepairRequest;
use verdict_support::{format::format_count, output::print};

use crate::{
    client::ClientArgs,
    settings::{NoteArgs, print_change},
};

#[derive(Debug, Args)]
pub(crate) struct Confirm {
    /// Name of the resource.
    name: String,
    /// The new identity of a database, as `verdict doctor` shows it. A service has none.
    #[arg(allow_hyphen_values = true)]
    identity: Option<String>,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Confirm {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let Self { name, identity, note, client } = self;
        let Some(identity) = identity else { return confirm_service(&client, name, note.into()).await };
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

async fn confirm_service(client: &ClientArgs, name: String, note: OperatorNote) -> Result<(), ClientError> {
    let verdict = client.connect()?;
    let request = RecordRepairRequest { service: name.clone(), note: Some(note.to_wire()), ..Default::default() };
    verdict.record_repair(request).await?;
    let waiting = list_losses(&verdict, &name, false).await?.transactions.len() as u64;
    let text = |_: &_| match waiting {
        0 => format!("confirmed {name}"),
        _ => {
            let sagas = format_count(waiting, "saga still waits", "sagas still wait");
            format!("confirmed {name}; {sagas} for `verdict resource repair` or `verdict tx cancel`")
        }
    };
    Ok(print(client.output, &serde_json::json!({ "resource": name, "waiting_sagas": waiting }), text)?)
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
