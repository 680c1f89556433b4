//! `verdict tx commit`: commits a transaction whose branches are given as arguments.

use std::{process::ExitCode, time::Duration};

use bytes::Bytes;
use clap::Args;
use verdict_admin::{
    commit::commit_and_wait,
    connect::ClientError,
    views::transaction::{DecisionView, reason_text},
};
use verdict_client::{CallError, Outcome, ResourceName};
use verdict_engine::settings::parse_duration;
use verdict_support::{
    output::print,
    shutdown::{INTERRUPTED, StopSignals},
};

use crate::client::ClientArgs;

/// Commit a transaction with a branch for each argument.
///
/// Prints the outcome, and the reason if the transaction was aborted. Example:
///
///   verdict tx commit seats="bus 42, seat 7" wallet="alice, 30.00"
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Commit {
    /// A resource, and the payload that tells its participant what to do.
    #[arg(required = true, value_name = "RESOURCE=PAYLOAD", value_parser = parse_branch)]
    branches: Vec<(ResourceName, String)>,
    /// How long the participants may take to vote, such as 500ms, 5s or 1m. Default: timeouts.vote of the cluster.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    vote_timeout: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

impl Commit {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let cluster = self.client.connect()?;
        match self.attempt(&cluster).await {
            Err(ClientError::Call(error)) if error.is_misdated() => self.attempt(&cluster).await,
            result => result,
        }
    }

    async fn attempt(&self, cluster: &verdict_client::Verdict) -> Result<ExitCode, ClientError> {
        let mut transaction = cluster.transaction();
        transaction.set_vote_timeout(self.vote_timeout.unwrap_or_default());
        for (resource, payload) in self.branches.clone() {
            transaction.add(resource, Bytes::from(payload))?;
        }
        let xid = transaction.xid();
        let hint = format!("the transaction may still commit: `verdict tx show {xid}` shows its outcome");
        let Some(decision) = unless_interrupted(commit_and_wait(cluster, &transaction), &hint).await? else {
            return Ok(ExitCode::from(INTERRUPTED));
        };
        let is_committed = decision.outcome == Outcome::Committed;
        print(self.client.output, &DecisionView::from(decision), text)?;
        Ok(if is_committed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Waits for the outcome of a call. Prints the hint if the outcome is unknown, or if a signal ends the command: then it returns
/// `None`.
pub(crate) async fn unless_interrupted<T>(
    call: impl Future<Output = Result<T, CallError>>,
    hint: &str,
) -> Result<Option<T>, ClientError> {
    let mut stop = StopSignals::listen()?;
    let outcome = tokio::select! {
        outcome = call => Some(outcome),
        _ = stop.received() => None,
    };
    if outcome.as_ref().is_none_or(|result| result.as_ref().is_err_and(CallError::may_have_committed)) {
        eprintln!("verdict: {hint}");
    }
    Ok(outcome.transpose()?)
}

fn text(view: &DecisionView) -> String {
    let reason = view.reason.as_ref().map_or(String::new(), |reason| format!("\n{}", reason_text(reason)));
    format!("{}  transaction {}{reason}", view.outcome, view.xid)
}

pub(crate) fn parse_branch(text: &str) -> Result<(ResourceName, String), String> {
    let (resource, payload) = text.split_once('=').ok_or("write the resource, = and the payload")?;
    let resource = ResourceName::try_from(resource).map_err(|error| error.to_string())?;
    Ok((resource, payload.to_owned()))
}
