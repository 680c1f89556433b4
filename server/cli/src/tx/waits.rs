//! `verdict tx waits`: the lock waits in the databases.

use std::{process::ExitCode, time::Duration};

use tokio::time::sleep;
use verdict_admin::{
    connect::ClientError,
    views::locks::{LocksView, view},
};
use verdict_client::{Verdict, Xid};
use verdict_support::{
    escape::one_line,
    format::format_duration,
    output::{new_table, print},
};

use crate::client::ClientArgs;

pub(super) async fn list(client: &ClientArgs) -> Result<ExitCode, ClientError> {
    print(client.output, &view(client.connect()?.list_lock_waits().await?), text)?;
    Ok(ExitCode::SUCCESS)
}

fn text(view: &LocksView) -> String {
    let mut table = new_table(&["DATABASE", "WAITING", "FOR A LOCK OF", "WAITED"]);
    for wait in &view.waits {
        let waited = format_duration(Duration::from_millis(wait.waited_ms));
        table.add_row([wait.resource.clone(), wait.waiter.to_string(), wait.holder.to_string(), waited]);
    }
    let mut lines =
        vec![if table.is_empty() { "the leader sees no waits for locks".to_owned() } else { table.to_string() }];
    lines.extend(
        view.unread.iter().map(|(name, why)| format!("{name} is missing, see `verdict doctor`: {}", one_line(why))),
    );
    lines.join("\n")
}

/// Whether a database has an unprepared branch of the transaction. The leader needs up to two seconds to see a new one.
pub(super) async fn is_open(verdict: &Verdict, xid: Xid) -> bool {
    for _ in 0..10 {
        let databases = verdict.list_lock_waits().await.unwrap_or_default();
        if databases.is_empty() {
            break;
        }
        if databases.iter().flat_map(|it| &it.open_xids).any(|open| open[..] == xid.as_bytes()[..]) {
            return true;
        }
        sleep(Duration::from_millis(250)).await;
    }
    false
}
