//! `verdict resource repair`: hands each lost transaction to the operator's program, and records those that are done.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    process::{ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use clap::Args;
use serde::Serialize;
use tokio::{
    io::AsyncWriteExt as _,
    process::Command,
    time::{Instant, sleep},
};
use verdict_admin::{
    connect::ClientError,
    views::losses::{LossesView, StageView, TransactionView, find_loss, list_losses},
};
use verdict_client::{OperatorNote, Verdict, Xid, wire::ToWire as _};
use verdict_proto::v1::RecordRepairRequest;
use verdict_support::{escape::one_line, format::format_count, output::print, stderr};

use crate::{client::ClientArgs, settings::NoteArgs};

/// The leader looks at each database and service at least this often.
const STEADY_FOR: Duration = Duration::from_millis(2_500);
/// How long the command waits for the leader's reviews, and for its confirmation.
const PATIENCE: Duration = Duration::from_secs(15);
const KEY_PREFIX: &str = "repair-";
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A program that fails so often in a row is broken, rather than unable to repair one transaction.
const MAX_FAILURES_IN_A_ROW: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct Repair {
    /// Name of the database or service. Without it, all are repaired.
    name: Option<String>,
    /// The program and its arguments. It reads one transaction as JSON from its standard input, and exits with 0 once the
    /// data is right.
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    repaired: u64,
    /// The sagas that had waited, and now repeat their lost steps.
    resumed_sagas: u64,
    /// The xids for which the program has failed.
    failed: Vec<String>,
    /// What still needs an admin, for people.
    remaining: Vec<String>,
}

struct Repairer {
    cluster: Verdict,
    resource: String,
    program: Vec<OsString>,
    note: OperatorNote,
    report: Report,
    /// The transactions that this run has handled, each with its revision.
    handled: BTreeSet<(String, u64)>,
    failures_in_a_row: usize,
}

impl Repair {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let Self { name, program, note, client } = self;
        let cluster = client.connect()?;
        // The cluster must be able to record a repair before the program changes any data.
        let note: OperatorNote = note.into();
        record(&cluster, cluster.new_xid(), 0, &note).await?;
        let (report, handled) = Default::default();
        let resource = name.unwrap_or_default();
        let mut repairer = Repairer { cluster, resource, program, note, report, handled, failures_in_a_row: 0 };
        repairer.repair_all().await?;
        repairer.await_confirmation().await?;
        let report = repairer.report;
        print(client.output, &report, text)?;
        Ok(if report.remaining.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl Repairer {
    async fn list(&self) -> Result<LossesView, ClientError> {
        Ok(list_losses(&self.cluster, &self.resource, false).await?)
    }

    /// After a restore of several resources, the leader finds their losses one after the other. A branch that is lost would
    /// be handed over as kept in between.
    async fn steady_list(&self) -> Result<LossesView, ClientError> {
        let began = Instant::now();
        let mut earlier = self.list().await?;
        loop {
            sleep(STEADY_FOR).await;
            let losses = self.list().await?;
            let is_involved = |name: &&String| **name == self.resource || losses.involves(name);
            let problem = match losses.unchecked.iter().find(is_involved) {
                Some(name) => format!("{name} does not reply or is being reviewed, so its losses are not known"),
                None if losses.transactions != earlier.transactions => "the list of losses still changes".to_owned(),
                None => return Ok(losses),
            };
            if began.elapsed() >= PATIENCE {
                return Err(ClientError::Settings(format!("{problem}: see `verdict doctor`, and run this again")));
            }
            earlier = losses;
        }
    }

    fn is_handled(&self, transaction: &TransactionView) -> bool {
        self.handled.contains(&(transaction.xid.clone(), transaction.revision))
    }

    /// Commits of a former server can be listed late, so it lists again after each pass.
    async fn repair_all(&mut self) -> Result<(), ClientError> {
        loop {
            for transaction in self.steady_list().await?.transactions {
                if self.failures_in_a_row >= MAX_FAILURES_IN_A_ROW {
                    return Ok(());
                }
                self.repair(Xid::parse(&transaction.xid)?).await?;
            }
            if self.list().await?.transactions.iter().all(|transaction| self.is_handled(transaction)) {
                return Ok(());
            }
        }
    }

    async fn repair(&mut self, xid: Xid) -> Result<(), ClientError> {
        // A long repair outlasts its list.
        let losses = find_loss(&self.cluster, xid).await?;
        let Some(transaction) = losses.transactions.first() else { return Ok(()) };
        if transaction.confirmed || self.is_handled(transaction) {
            return Ok(());
        }
        if losses.unchecked.iter().any(|name| losses.involves(name)) {
            return Ok(());
        }
        self.handled.insert((transaction.xid.clone(), transaction.revision));
        match transaction.stage {
            StageView::AtPivot => {}
            StageView::Waiting => {
                record(&self.cluster, xid, transaction.revision, &self.note).await?;
                self.report.resumed_sagas += 1;
            }
            StageView::Committed if self.is_superseded(transaction).await? => {
                record(&self.cluster, xid, transaction.revision, &self.note).await?;
            }
            StageView::Committed | StageView::Aborted => {
                let status = self.run_program(transaction).await?;
                if status.success() {
                    record(&self.cluster, xid, transaction.revision, &self.note).await?;
                    self.report.repaired += 1;
                    self.failures_in_a_row = 0;
                } else {
                    stderr::write(format!("the program has failed for {xid} ({status})\n"));
                    self.report.failed.push(transaction.xid.clone());
                    self.failures_in_a_row += 1;
                }
            }
        }
        Ok(())
    }

    /// Whether it is an earlier repair, whose transaction this run has repaired again. The program does not know its key.
    async fn is_superseded(&self, transaction: &TransactionView) -> Result<bool, ClientError> {
        let Some(original) = transaction.key.as_deref().and_then(repaired_xid) else { return Ok(false) };
        let name = original.to_string();
        if self.handled.range((name.clone(), 0)..=(name, u64::MAX)).next().is_none() {
            return Ok(false);
        }
        Ok(find_loss(&self.cluster, original).await?.transactions.iter().all(|it| it.confirmed))
    }

    /// The program prints to the standard error, so that the output stays one JSON document.
    async fn run_program(&self, transaction: &TransactionView) -> Result<ExitStatus, ClientError> {
        let name = &self.program[0];
        let cannot_run = |error| ClientError::Settings(format!("cannot run {}: {error}", name.display()));
        let mut command = Command::new(name);
        command.args(&self.program[1..]).stdin(Stdio::piped()).stdout(std::io::stderr());
        command.env("VERDICT_XID", &transaction.xid);
        command.env("VERDICT_TRANSACTION_KEY", transaction.key.as_deref().unwrap_or_default());
        command.env("VERDICT_REPAIR_KEY", repair_key(transaction));
        let mut child = command.spawn().map_err(cannot_run)?;
        let json = serde_json::to_string(transaction).map_err(std::io::Error::other)? + "\n";
        if let Some(mut input) = child.stdin.take() {
            // A program that needs only the variables may have ended already.
            drop(input.write_all(json.as_bytes()).await);
        }
        child.wait().await.map_err(cannot_run)
    }

    /// The leader confirms a server as soon as nothing of it waits for an admin.
    async fn await_confirmation(&mut self) -> Result<(), ClientError> {
        let began = Instant::now();
        loop {
            let losses = self.list().await?;
            let is_meant = |name: &&String| self.resource.is_empty() || **name == self.resource;
            let unconfirmed: Vec<&String> = losses.unconfirmed.iter().filter(is_meant).collect();
            let is_awaited = |name: &&String| losses.databases.iter().all(|it| it.resource != **name);
            if !unconfirmed.iter().any(is_awaited) || began.elapsed() >= PATIENCE {
                self.report.remaining = describe_remaining(&losses);
                self.report.remaining.extend(unconfirmed.into_iter().filter(is_awaited).map(|name| {
                    format!("{name} is not confirmed, as when branches there have no outcome: see `verdict doctor`")
                }));
                self.report.remaining.extend(losses.unchecked.iter().filter(is_meant).map(|name| {
                    format!("{name} does not reply or is being reviewed, so its losses are not known: run this again")
                }));
                return Ok(());
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

/// It differs each time that the transaction is listed anew.
fn repair_key(transaction: &TransactionView) -> String {
    format!("{KEY_PREFIX}{}-{:016x}", transaction.xid, transaction.revision)
}

/// The xid in a [`repair_key`]. The name of a tenant may stand before that key.
fn repaired_xid(key: &str) -> Option<Xid> {
    let (xid, _revision) = key.rsplit_once(KEY_PREFIX)?.1.rsplit_once('-')?;
    Xid::parse(xid).ok()
}

/// For a transaction that is not listed, it changes nothing.
async fn record(cluster: &Verdict, xid: Xid, revision: u64, note: &OperatorNote) -> Result<(), ClientError> {
    let request = RecordRepairRequest {
        xid: xid.to_wire(),
        revision,
        service: String::new(),
        note: Some(note.clone().to_wire()),
    };
    Ok(cluster.record_repair(request).await?)
}

fn describe_remaining(losses: &LossesView) -> Vec<String> {
    let (at_pivot, others): (Vec<_>, Vec<_>) =
        losses.transactions.iter().partition(|it| it.stage == StageView::AtPivot);
    let mut lines = Vec::new();
    if !others.is_empty() {
        let count = format_count(others.len() as u64, "transaction is", "transactions are");
        lines.push(format!("{count} not repaired: run this command again"));
    }
    for TransactionView { xid, .. } in at_pivot {
        lines.push(format!(
            "saga {xid} has reached its pivot: run `verdict tx cancel {xid}`, and then this command again"
        ));
    }
    for database in &losses.databases {
        let advice = "check the data of that time, and run the `verdict resource confirm` that `verdict doctor` prints";
        lines
            .extend(database.unclear_periods.iter().map(|period| format!("{}: {period}; {advice}", database.resource)));
    }
    lines
}

fn text(Report { repaired, resumed_sagas, remaining, .. }: &Report) -> String {
    let mut lines = vec![format!("repaired {}", format_count(*repaired, "transaction", "transactions"))];
    if *resumed_sagas > 0 {
        lines.push(format!("resumed {} with the lost steps", format_count(*resumed_sagas, "saga", "sagas")));
    }
    if remaining.is_empty() {
        lines.push("nothing waits for a repair or a confirmation".to_owned());
    }
    lines.extend(remaining.iter().map(|line| one_line(line)));
    lines.join("\n")
}
