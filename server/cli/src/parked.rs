//! `verdict parked`: lists, retries, cancels and resolves the steps that wait for an operator.

use std::{collections::BTreeSet, process::ExitCode};

use clap::Subcommand;
use serde::Serialize;
use verdict_admin::{
    choices::{EndedArg, OutcomeArg},
    connect::ClientError,
};
use verdict_client::{BranchId, CallError, RefusalCode, Resolution, Verdict, wire::FromWire as _};
use verdict_proto::v1::{ListParkedRequest, Outcome, ParkedStep};
use verdict_support::{
    escape::one_line,
    format::format_count,
    output::{new_table, print, wrap_columns_after},
};

use super::{client::ClientArgs, tx::OperatorArgs};

const UNDECIDED: &str = "the saga is undecided: `verdict parked cancel` aborts it, unless its pivot may have been sent. Then \
                         decide it with `verdict tx resolve --outcome`";

#[derive(Debug, Subcommand)]
pub(crate) enum Parked {
    /// List the parked steps, and why they are parked.
    ///
    /// JSON also has `action_key`, the idempotency key under which the service knows a step.
    List {
        /// Only those at this resource.
        resource: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Retry each saga that has a parked step at a resource, as `tx retry` does.
    Retry {
        /// The name of the resource.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        resource: String,
        /// Also steps whose idempotency keys have expired. They may take effect twice.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Cancel each undecided saga that has a parked step at a resource, as `tx cancel` does.
    Cancel {
        /// The name of the resource.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        resource: String,
        /// Reason, kept with the outcomes.
        #[arg(long, value_name = "TEXT", default_value = "cancelled from the command line")]
        reason: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Record that the parked steps of a resource were finished by hand, as `tx resolve` does.
    ///
    /// In aborted sagas, "done" means that the step is undone or never took effect. In committed ones it has taken effect.
    Resolve {
        /// The name of the resource.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        resource: String,
        /// The outcome of their sagas. Other steps stay parked.
        #[arg(long, value_enum, default_value = "aborted", value_name = "OUTCOME")]
        sagas: OutcomeArg,
        /// How the steps ended.
        #[arg(long, value_enum, value_name = "HOW")]
        ended: EndedArg,
        #[command(flatten)]
        operator: OperatorArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Serialize)]
struct StepView {
    #[serde(skip)]
    id: BranchId,
    xid: String,
    step: u32,
    resource: String,
    key: String,
    action_key: String,
    outcome: Option<&'static str>,
    key_expired: bool,
    reason: String,
    /// Why the command has left it as it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Parked {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        match self {
            Self::List { resource, client } => {
                let steps = list(&client.connect()?, resource.unwrap_or_default()).await?;
                print(client.output, &steps, |steps| table(steps))?;
                Ok(ExitCode::SUCCESS)
            }
            Self::Retry { resource, force, client } => {
                let mut retried = BTreeSet::new();
                let retry = async |cluster: &Verdict, step: &StepView| {
                    let xid = step.id.xid;
                    if !retried.contains(&xid) {
                        if force { cluster.force_retry(xid).await } else { cluster.retry(xid).await }?;
                        retried.insert(xid);
                    }
                    Ok(())
                };
                change_all(&client, resource, "retried", retry).await
            }
            Self::Cancel { resource, reason, client } => {
                let cancel = async |cluster: &Verdict, step: &StepView| match super::tx::cancel(
                    cluster,
                    step.id.xid,
                    reason.clone(),
                )
                .await
                {
                    Ok(verdict_client::Outcome::Aborted) => Ok(()),
                    Ok(verdict_client::Outcome::Committed) => Err(refused("the saga has committed")),
                    Err(ClientError::Call(error)) => Err(error),
                    Err(error) => Err(refused(&error.to_string())),
                };
                change_all(&client, resource, "cancelled the sagas of", cancel).await
            }
            Self::Resolve { resource, sagas, ended, operator, client } => {
                let resolve = async |cluster: &Verdict, step: &StepView| {
                    let outcome = step.outcome.ok_or_else(|| refused(UNDECIDED))?;
                    if outcome != verdict_client::Outcome::from(sagas).name() {
                        return Err(refused(&format!("the saga is {outcome}: add --sagas {}", outcome.to_lowercase())));
                    }
                    let BranchId { xid, number } = step.id;
                    let resolution = Resolution::Settle { number, settlement: ended.into() };
                    cluster.resolve(xid, resolution, operator.clone().into(), operator.force).await.map(drop)
                };
                change_all(&client, resource, "resolved", resolve).await
            }
        }
    }
}

fn refused(text: &str) -> CallError {
    CallError::Refused { code: RefusalCode::Invalid, text: text.to_owned() }
}

async fn list(cluster: &Verdict, resource: String) -> Result<Vec<StepView>, ClientError> {
    let mut request = ListParkedRequest { resource, after: None };
    let mut views = Vec::new();
    loop {
        let page = cluster.list_parked(request.clone()).await?.steps;
        let Some(last) = page.last() else { return Ok(views) };
        request.after.clone_from(&last.step);
        for step in page {
            let outcome = (step.outcome() != Outcome::Unspecified).then(|| step.outcome().as_str_name());
            let ParkedStep { step, resource, key, action_key, reason, key_expired, .. } = step;
            let id = BranchId::from_wire(step.unwrap_or_default())
                .map_err(|error| ClientError::Settings(error.to_string()))?;
            let (xid, step) = (id.xid.to_string(), id.number);
            views.push(StepView {
                id,
                xid,
                step,
                resource,
                key,
                action_key,
                outcome,
                key_expired,
                reason,
                error: None,
            });
        }
    }
}

/// Goes on after a refusal, and then exits with 1.
async fn change_all(
    client: &ClientArgs,
    resource: String,
    verb: &str,
    mut change: impl AsyncFnMut(&Verdict, &StepView) -> Result<(), CallError>,
) -> Result<ExitCode, ClientError> {
    let cluster = client.connect()?;
    let mut steps = list(&cluster, resource).await?;
    for step in &mut steps {
        match change(&cluster, step).await {
            Err(CallError::Refused { text, .. }) => step.error = Some(text),
            other => other?,
        }
    }
    let line = |it: &StepView| Some(format!("step {} of {}: {}\n", it.step, it.xid, one_line(it.error.as_ref()?)));
    let errors: Vec<_> = steps.iter().filter_map(line).collect();
    let all = format_count(steps.len() as u64, "parked step", "parked steps");
    print(client.output, &steps, |_| format!("{}{verb} {} of {all}", errors.concat(), steps.len() - errors.len()))?;
    Ok(ExitCode::from(u8::from(!errors.is_empty())))
}

fn table(steps: &[StepView]) -> String {
    if steps.is_empty() {
        return "no step is parked".to_owned();
    }
    let mut table = new_table(&["XID", "STEP", "RESOURCE", "OUTCOME", "SAGA'S KEY", "REASON"]);
    wrap_columns_after(&mut table, 4);
    for StepView { xid, step, resource, key, outcome, reason, .. } in steps {
        table.add_row([
            xid.as_str(),
            &step.to_string(),
            resource,
            outcome.unwrap_or("-"),
            &one_line(key),
            &one_line(reason),
        ]);
    }
    table.to_string()
}
