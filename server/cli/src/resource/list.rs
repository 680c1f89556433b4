//! `verdict resource list`: lists resources and the branches that they hold prepared.

use std::time::Duration;

use verdict_admin::{
    connect::ClientError,
    views::resource::{ResourceView, resource_view},
};
use verdict_support::{
    format::format_duration,
    output::{new_table, print},
};

use crate::client::ClientArgs;

pub(crate) async fn list(client: &ClientArgs) -> Result<(), ClientError> {
    let cluster = client.connect()?;
    let mut views: Vec<_> = cluster.list_resources().await?.into_iter().map(resource_view).collect();
    for branch in
        views.iter_mut().flat_map(|view| &mut view.prepared).filter(|it| ["VOTING", "EXPIRED"].contains(&it.state))
    {
        let status =
            verdict_admin::views::transaction::view(cluster.get(verdict_client::Xid::parse(&branch.xid)?).await?);
        if status.is_frozen {
            "an admin; the transaction is FROZEN, see `verdict restore finish`".clone_into(&mut branch.waits_for);
        }
    }
    Ok(print(client.output, &views, |views| text(views))?)
}

fn text(views: &[ResourceView]) -> String {
    if views.is_empty() {
        return "no resources are configured".to_owned();
    }
    let mut resources = new_table(&["RESOURCE", "REACHED", "PREPARED", "ERROR"]);
    let mut prepared = new_table(&["RESOURCE", "XID", "BRANCH", "PREPARED FOR", "WAITING FOR"]);
    for view in views {
        let reached = match (view.reached, &view.error) {
            (true, _) => "yes",
            (false, Some(_)) => "no",
            (false, None) => "not called yet",
        };
        let error = view.error.clone().unwrap_or_default();
        let prepared_count = Some(view.prepared_count).filter(|count| *count > 0).map(|count| count.to_string());
        resources.add_row([view.resource.clone(), reached.to_owned(), prepared_count.unwrap_or_default(), error]);
        for branch in &view.prepared {
            prepared.add_row([
                view.resource.clone(),
                branch.xid.clone(),
                branch.branch.to_string(),
                format_duration(Duration::from_millis(branch.held_ms)),
                branch.waits_for.clone(),
            ]);
        }
    }
    if prepared.is_empty() { resources.to_string() } else { format!("{resources}\n\n{prepared}") }
}
