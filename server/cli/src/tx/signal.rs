//! `verdict tx signal` and `verdict tx find`: a saga that was started elsewhere.

use std::{fmt::Write as _, process::ExitCode};

use clap::{ArgGroup, Args};
use verdict_admin::{
    connect::ClientError,
    interventions::{Obstacle, has_other_result},
    views::{
        event::clock_time,
        saga::SagaView,
        saga_calls::{CallView, calls},
        transaction::{TransactionView, view},
    },
};
use verdict_client::SagaStatus;
use verdict_support::{
    escape::one_line,
    output::{Table, new_table, print, wrap_columns_after},
};

use super::text::{brief, show_text};
use crate::client::ClientArgs;

/// Approve or reject a step of a saga that is a signal.
///
/// Exits with 1 if it came too late: an approval for an aborted saga or after one with another result, or a rejection
/// that has not aborted it.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("answer").args(["approve", "reject"]).required(true)))]
pub(crate) struct Signal {
    /// The id or the idempotency key of the saga.
    xid: String,
    /// Let the saga go on.
    #[arg(long)]
    approve: bool,
    /// Abort the saga, also after an approval.
    #[arg(long)]
    reject: bool,
    /// Needed if the saga has several signals.
    #[arg(long, value_name = "NUMBER")]
    step: Option<u32>,
    /// The result of an approved step, for the steps behind it.
    #[arg(long, value_name = "TEXT", conflicts_with = "reject")]
    result: Option<String>,
    /// Why. It is kept in the audit, and with the outcome of a rejection.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Show the latest saga with an idempotency key, open or ended, with each call of its steps.
#[derive(Debug, Args)]
pub(crate) struct Find {
    /// The idempotency key of the saga.
    #[arg(value_name = "KEY")]
    idempotency_key: String,
    #[command(flatten)]
    client: ClientArgs,
}

impl Signal {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let result = self.result.unwrap_or_default();
        let reason = self.reason.unwrap_or_default();
        let signal = if self.approve {
            verdict_client::Signal::Approve(result.clone().into())
        } else {
            verdict_client::Signal::Reject(reason.clone())
        };
        let (cluster, xid) = super::connect_and_find(&self.client, &self.xid).await?;
        let status = cluster.signal_by_hand(xid, self.step, signal, reason).await?;
        show(&self.client, &status)?;
        if !status.agrees_with(self.approve) {
            eprintln!("verdict: the signal came too late, and has changed nothing");
        } else if has_other_result(&status, self.step, result.as_bytes()) {
            eprintln!("verdict: {}", Obstacle::OtherResult);
        } else {
            return Ok(ExitCode::SUCCESS);
        }
        Ok(ExitCode::FAILURE)
    }
}

impl Find {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        show(&self.client, &self.client.connect()?.find_saga_details(self.idempotency_key).await?)?;
        Ok(ExitCode::SUCCESS)
    }
}

fn show(client: &ClientArgs, status: &SagaStatus) -> Result<(), ClientError> {
    let text = |_: &SagaView| {
        let mut text = status.key.as_ref().map(|key| format!("key          {}\n", one_line(key))).unwrap_or_default();
        let transaction =
            TransactionView { results_dropped: status.results_dropped, ..view(status.transaction.clone()) };
        text.push_str(&show_text(&transaction));
        let calls = calls(status);
        if !calls.is_empty() {
            // Writing to a string does not fail.
            let _ = write!(text, "\n\n{}\n", calls_table(&calls));
        }
        for (step, input) in calls.iter().filter_map(|call| Some((call.step, call.input.as_ref()?))) {
            let _ = write!(text, "\ninput of step {step}: {}", one_line(&brief(input)));
        }
        text
    };
    Ok(print(client.output, &SagaView::from(status.clone()), text)?)
}

fn calls_table(calls: &[CallView]) -> Table {
    let mut table = new_table(&["STARTED", "ENDED", "CALL", "STATE", "ATTEMPTS", "RESULT", "ERROR"]);
    wrap_columns_after(&mut table, 5);
    for CallView { step, resource, action, state, started_ms, ended_ms, attempts, result, error, .. } in calls {
        let [started, ended] = [started_ms, ended_ms].map(|at| at.map(clock_time).unwrap_or_default());
        let [result, error] = [result, error].map(|text| text.as_deref().map(brief).unwrap_or_default());
        let call = format!("{action} {step} ({resource})");
        table.add_row([started, ended, call, (*state).to_owned(), attempts.to_string(), result, error]);
    }
    table
}
