//! `verdict tx`: commits, lists, shows and resolves transactions.

mod commit;
mod history;
mod list;
pub(crate) mod lookup;
mod saga;
mod signal;
mod text;
mod thaw;
mod waits;
mod watch;

use std::{process::ExitCode, time::Duration};

use clap::{Args, Subcommand};
use verdict_admin::{
    choices::{EndedArg, OutcomeArg},
    connect::ClientError,
    preview::{decide, preview},
    views::{
        losses::describe_loss,
        transaction::{complete_view, view},
    },
};
use verdict_client::{
    CallError, HistoryQuery, ListQuery, OperatorNote, Outcome, RefusalCode, Resolution, ResourceName, State,
    TransactionStatus, Verdict, Xid,
};
use verdict_engine::settings::parse_duration;
use verdict_support::output::{Format, print};

use self::{
    commit::Commit,
    history::History,
    lookup::{find_optional_xid, find_xid},
    saga::RunSaga,
    text::{preview_text, show_text},
    watch::Watch,
};
use super::client::ClientArgs;

/// Exit code if the cluster does not know the transaction.
const UNKNOWN_TRANSACTION: u8 = 4;

#[derive(Debug, Subcommand)]
pub(crate) enum Tx {
    Commit(Commit),
    Saga(RunSaga),
    Find(signal::Find),
    Signal(signal::Signal),
    /// List open transactions, oldest first.
    List {
        /// List recently ended transactions instead, like `tx history`.
        #[arg(long, conflicts_with_all = ["in_doubt", "waits_for", "heuristic", "older_than", "after", "sagas", "stuck"])]
        recent: bool,
        /// Only sagas.
        #[arg(long)]
        sagas: bool,
        /// Only transactions that wait for a participant more than a minute after the decision.
        #[arg(long)]
        stuck: bool,
        /// Only transactions with a branch in doubt.
        #[arg(long)]
        in_doubt: bool,
        /// Only transactions with a branch at this resource that has not voted, or not acknowledged the outcome.
        #[arg(long, value_name = "RESOURCE")]
        waits_for: Option<String>,
        /// Only settled transactions that are kept for an operator because a branch ended against the decision.
        #[arg(long)]
        heuristic: bool,
        /// Only transactions that are at least this old, such as 30s.
        #[arg(long, value_parser = parse_duration, value_name = "AGE")]
        older_than: Option<Duration>,
        /// Maximum number of transactions to list, up to 1000.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
        /// Continue after this transaction, the last one of the previous page.
        #[arg(long, value_name = "XID")]
        after: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a transaction and its branches.
    Show {
        /// The id or the idempotency key of the transaction.
        xid: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show who waits for whose locks in the databases, and for how long.
    Waits {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Cancel a transaction that is not decided yet.
    ///
    /// Prints the outcome, which is COMMITTED if the transaction was decided before. A saga undoes the steps that are done.
    /// Once its pivot is sent, the pivot decides: the command waits for that, and exits with 3 after --timeout.
    ///
    /// It also rolls back the branches that `resource list`
    /// shows of an application that died before its Commit, and the open branches that `tx waits` shows.
    Cancel {
        /// The id or the idempotency key of the transaction.
        xid: String,
        /// Reason, kept with the outcome.
        #[arg(long, value_name = "TEXT", default_value = "cancelled from the command line")]
        reason: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Call the participants that a transaction waits for now.
    ///
    /// Without this, they are called at their next scheduled attempt, which `tx show` prints, and parked steps never.
    Retry {
        /// The id or the idempotency key of the transaction.
        xid: String,
        /// Also a parked step whose idempotency key has expired. It may take effect twice.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List ended transactions, latest first, from the history of the node that answers.
    History(History),
    Watch(Watch),
    Thaw(thaw::Thaw),
    /// Resolve a transaction or a branch by hand when its participant cannot.
    ///
    /// An undecided transaction can be aborted. If the decision was delegated to a branch whose database is lost, this
    /// command decides instead. In a decided transaction, a branch that will never answer can be marked as settled.
    /// Whatever can break atomicity needs --force. Name and reason are kept with the transaction and in the log.
    Resolve {
        /// The id or the idempotency key of the transaction.
        xid: String,
        /// Decide the transaction with this outcome.
        #[arg(long, value_enum, required_unless_present = "branch", conflicts_with = "branch")]
        outcome: Option<OutcomeArg>,
        /// Number of the branch to settle.
        #[arg(long, requires = "ended", value_name = "NUMBER")]
        branch: Option<u32>,
        /// How the branch ended.
        #[arg(long, value_enum, requires = "branch", value_name = "HOW")]
        ended: Option<EndedArg>,
        /// Show what the decision would do to each branch, and change nothing.
        #[arg(long, conflicts_with = "state")]
        dry_run: bool,
        /// The state that --dry-run has printed. If the transaction has changed since, nothing happens.
        #[arg(long)]
        state: Option<String>,
        #[command(flatten)]
        operator: OperatorArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a settled transaction that is kept because a branch ended against the decision.
    Forget {
        /// The id or the idempotency key of the transaction.
        xid: String,
        #[command(flatten)]
        operator: OperatorArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct OperatorArgs {
    /// Reason for this command, kept with the transaction.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Your name, kept with the transaction.
    #[arg(long, env = "USER", value_name = "NAME", default_value = "unknown")]
    by: String,
    /// Proceed even if this can break atomicity.
    #[arg(long)]
    pub(super) force: bool,
}

impl Tx {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        match self {
            Self::List { recent: true, limit, client, .. } => {
                history::list(&client, HistoryQuery { limit, ..HistoryQuery::default() }).await
            }
            Self::List {
                recent: false,
                sagas,
                stuck,
                in_doubt,
                waits_for,
                heuristic,
                older_than,
                limit,
                after,
                client,
            } => {
                let older_than = older_than.unwrap_or_default();
                let waits_for = waits_for.map(ResourceName::try_from).transpose()?;
                let cluster = client.connect()?;
                let after = find_optional_xid(&cluster, after.as_deref()).await?;
                let query = ListQuery { limit, in_doubt, older_than, after, sagas, stuck, waits_for, heuristic };
                list::print_page(&cluster, query, client.output).await
            }
            Self::Show { xid: name, client } => {
                let (cluster, xid) = connect_and_find(&client, &name).await?;
                let status = cluster.get(xid).await?;
                // Keys and the history are kept longer than outcomes.
                if status.state == State::Expired && Xid::parse(&name).ok() != Some(xid) {
                    let saga = cluster.find_saga(name).await?;
                    print(client.output, &view(saga.transaction), show_text)?;
                    return Ok(ExitCode::SUCCESS);
                }
                show(&client, status).await
            }
            Self::Cancel { xid, reason, client } => {
                let (verdict, xid) = connect_and_find(&client, &xid).await?;
                // Aborting it would prevent a transaction that has not begun yet. Here it is more likely a mistyped id.
                let status = verdict.get(xid).await?;
                let is_unknown = status.state == State::Unknown
                    && !holds_locks(&verdict, xid).await
                    && !waits::is_open(&verdict, xid).await;
                if is_unknown || status.state == State::Expired {
                    return show(&client, status).await;
                }
                let outcome = cancel(&verdict, xid, reason).await?;
                print(client.output, &view(verdict.get(xid).await?), show_text)?;
                Ok(if outcome == Outcome::Aborted { ExitCode::SUCCESS } else { ExitCode::FAILURE })
            }
            Self::Retry { xid, force, client } => {
                let (cluster, xid) = connect_and_find(&client, &xid).await?;
                show(&client, if force { cluster.force_retry(xid).await } else { cluster.retry(xid).await }?).await
            }
            Self::Waits { client } => waits::list(&client).await,
            Self::Commit(commit) => commit.run().await,
            Self::Saga(saga) => saga.run().await,
            Self::Find(find) => find.run().await,
            Self::Signal(signal) => signal.run().await,
            Self::History(history) => history.run().await,
            Self::Thaw(thaw) => thaw.run().await,
            Self::Watch(watch) => watch.run().await,
            Self::Resolve { xid, outcome, branch, ended, dry_run, state, operator, client } => {
                let resolution = match (outcome, branch, ended) {
                    (_, Some(number), Some(ended)) => Resolution::Settle { number, settlement: ended.into() },
                    (outcome, ..) => Resolution::Decide(outcome.map_or(Outcome::Aborted, Outcome::from)),
                };
                let force = operator.force;
                let note = operator.into();
                let (cluster, xid) = connect_and_find(&client, &xid).await?;
                if dry_run {
                    let view = preview(&cluster.get(xid).await?, resolution);
                    print(client.output, &view, preview_text)?;
                    return Ok(if view.refused.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
                }
                if matches!(resolution, Resolution::Settle { .. }) && cluster.get(xid).await?.state == State::Ended {
                    let text = "the transaction has ended, with all its branches: nothing was changed".to_owned();
                    return Err(CallError::Refused { code: RefusalCode::Closed, text }.into());
                }
                let resolved = decide(&cluster, xid, resolution, note, force, state).await;
                let status = resolved.map_err(|error| explain_closed(error, resolution))?;
                print(client.output, &view(status), show_text)?;
                Ok(ExitCode::SUCCESS)
            }
            Self::Forget { xid, operator, client } => {
                let force = operator.force;
                let note = operator.into();
                let (cluster, xid) = connect_and_find(&client, &xid).await?;
                let status = cluster.forget(xid, note, force).await?;
                print(client.output, &view(status), show_text)?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

async fn connect_and_find(client: &ClientArgs, name: &str) -> Result<(Verdict, Xid), ClientError> {
    let cluster = client.connect()?;
    let xid = find_xid(&cluster, name).await?;
    Ok((cluster, xid))
}

/// A cancel also gets no reply while the cluster waits for a pivot. The status tells that from a cluster that is down.
pub(super) async fn cancel(cluster: &Verdict, xid: Xid, reason: String) -> Result<Outcome, ClientError> {
    let error = match cluster.cancel_by_hand(xid, reason).await {
        Err(error @ CallError::Unknown { .. }) => error,
        decided => return Ok(decided?.outcome),
    };
    match cluster.get(xid).await {
        Ok(TransactionStatus { decision: Some(decision), .. }) => Ok(decision.outcome),
        Ok(status) if status.is_saga && status.state == State::Delegated && !view(status.clone()).is_frozen => {
            Err(ClientError::PivotIsDeciding(xid))
        }
        _ => Err(error.into()),
    }
}

/// Whether `verdict resource list` shows a prepared branch of it. If that list may lack one, it says so.
async fn holds_locks(verdict: &Verdict, xid: Xid) -> bool {
    let resources = verdict.list_resources().await.unwrap_or_else(|error| {
        eprintln!("verdict: could not look for its prepared branches: {error}");
        Vec::new()
    });
    if resources.iter().flat_map(|resource| &resource.prepared).any(|prepared| prepared.branch.xid == xid) {
        return true;
    }
    for resource in resources.iter().filter(|it| it.prepared_count > it.prepared.len() as u64) {
        eprintln!("verdict: {} lists only its oldest prepared branches: cancel those first", resource.resource);
    }
    false
}

/// Prints a transaction, or that it is unknown.
async fn show(client: &ClientArgs, status: TransactionStatus) -> Result<ExitCode, ClientError> {
    let xid = status.xid;
    let state = status.state;
    match state {
        State::Unknown if client.output != Format::Json => eprintln!(
            "verdict: {xid}: the cluster does not know this transaction; its first call may not have arrived yet, \
             and is usually its commit"
        ),
        State::Expired if client.output != Format::Json => eprintln!(
            "verdict: {xid}: the transaction has expired: it cannot commit any more, and its outcome is no longer kept"
        ),
        _ => print(client.output, &complete_view(&client.connect()?, status).await?, show_text)?,
    }
    if state != State::Unknown
        && let Some(loss) = describe_loss(&client.connect()?, xid).await?
    {
        eprintln!("verdict: {xid}: {loss}");
    }
    let found = !matches!(state, State::Unknown | State::Expired);
    Ok(if found { ExitCode::SUCCESS } else { ExitCode::from(UNKNOWN_TRANSACTION) })
}

impl From<OperatorArgs> for OperatorNote {
    fn from(operator: OperatorArgs) -> Self {
        Self { who: operator.by, why: operator.reason }
    }
}

/// The cluster's text for `CLOSED` is about adding branches.
fn explain_closed(error: CallError, resolution: Resolution) -> CallError {
    let CallError::Refused { code: RefusalCode::Closed, .. } = error else { return error };
    let text = match resolution {
        Resolution::Decide(Outcome::Aborted) => "the transaction has already committed, and an outcome never changes",
        Resolution::Decide(Outcome::Committed) => "the transaction has already aborted, and an outcome never changes",
        Resolution::Settle { .. } => "the branch has already ended in another way, see `verdict tx show`",
    };
    CallError::Refused { code: RefusalCode::Closed, text: text.to_owned() }
}
