//! `verdict tx watch`: prints a line for each state change of transactions.

use std::{
    io::{self, Write as _},
    process::ExitCode,
};

use clap::Args;
use verdict_admin::{
    choices::OutcomeArg,
    connect::ClientError,
    views::{
        event::{EventView, TransitionView, clock_time, describe, event_view},
        transaction::reason_text,
    },
};
use verdict_client::{ResourceName, WatchQuery, Xid};
use verdict_support::{
    escape::{one_line, printable_json},
    output::Format,
};

use crate::client::ClientArgs;

/// Print a line for each state change, until interrupted.
///
/// With an xid: the changes of that transaction so far, as long as they are kept, and then new ones until it has ended.
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Only the transaction with this id or idempotency key.
    xid: Option<String>,
    /// Start after this index of the log; 0 starts with the oldest change that is kept. Default: new changes only.
    #[arg(long, value_name = "INDEX")]
    after: Option<u64>,
    /// Only transactions with a branch at this resource, without their other branches.
    #[arg(long, value_name = "NAME")]
    resource: Option<String>,
    /// Only decisions with this outcome.
    #[arg(long, value_enum)]
    outcome: Option<OutcomeArg>,
    #[command(flatten)]
    client: ClientArgs,
}

impl Watch {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let resource = self.resource.map(ResourceName::try_from).transpose()?;
        let cluster = self.client.connect()?;
        let name = self.xid.as_deref();
        let xid = match super::find_optional_xid(&cluster, name).await {
            // Unlike the look-up, watching an xid needs no leader.
            Err(error @ ClientError::Call(_)) => Some(name.and_then(|name| Xid::parse(name).ok()).ok_or(error)?),
            found => found?,
        };
        let after = self.after.or(xid.map(|_| 0));
        let query = WatchQuery { after, xid, resource, outcome: self.outcome.map(Into::into) };
        let mut watch = cluster.watch(query);
        let mut outcome = None;
        loop {
            let event = event_view(watch.next().await?);
            let line = match (self.client.output, &event) {
                (Format::Json, event) => printable_json(&serde_json::to_string(event).map_err(io::Error::other)?),
                // A mark only tells a program where to resume.
                (_, EventView::Mark { .. }) => continue,
                // Before the transaction, unless nothing is kept of it.
                (_, EventView::Gap { .. }) if xid.is_some() && self.after.is_none() => continue,
                (_, EventView::Transition(view)) if xid.is_some() => {
                    outcome = outcome.or(view.outcome);
                    story(view, outcome)
                }
                (_, event) => text(event),
            };
            let mut out = io::stdout().lock();
            match writeln!(out, "{}", one_line(&line)).and_then(|()| out.flush()) {
                // The reader closed the pipe, as `head` does.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                written => written?,
            }
            if xid.is_some() && matches!(&event, EventView::Transition(view) if view.step == "ENDED") {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }
}

/// A line about one transaction: when, what happened, and where. `outcome` is the transaction's, if it is known.
fn story(view: &TransitionView, outcome: Option<&str>) -> String {
    let (what, details) = describe(view, outcome);
    format!("{}  {what:<11}  {details}", clock_time(view.at_ms)).trim_end().to_owned()
}

fn text(event: &EventView) -> String {
    let view = match event {
        EventView::Transition(view) => view,
        EventView::Gap { first, last } => {
            return format!("{last:>8}  changes from index {first} to {last} are no longer kept");
        }
        EventView::Mark { index } => return format!("{index:>8}"),
    };
    let mut line = format!("{:>8}  {}  {:<14}", view.index, view.xid, view.step);
    let details = [
        view.outcome.map(str::to_owned),
        view.reason.as_ref().map(reason_text),
        view.branch.map(|branch| format!("branch {branch}")),
        view.settlement.map(str::to_owned),
        Some(view.resources.join(", ")).filter(|names| !names.is_empty()),
    ];
    for detail in details.into_iter().flatten() {
        line.push_str("  ");
        line.push_str(&detail);
    }
    line.trim_end().to_owned()
}
