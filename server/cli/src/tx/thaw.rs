//! `verdict tx thaw`: lists what a restore has frozen, and decides it.

use std::{collections::BTreeMap, process::ExitCode};

use clap::Args;
use serde::Serialize;
use verdict_admin::{
    choices::OutcomeArg,
    connect::ClientError,
    restore::{RestoreView, describe_unread},
};
use verdict_client::{OperatorNote, Outcome, Verdict, Xid, wire::ToWire as _};
use verdict_proto::v1::{FrozenBranch, FrozenTransaction, ListFrozenRequest, ThawRequest};
use verdict_support::output::{new_table, print};

use crate::{client::ClientArgs, settings::NoteArgs};

const SERVICES: &str =
    "`verdict restore finish` settles what is proven, and also finds sagas that began after the backup.";

/// List the transactions that a restore has frozen, or decide one.
///
/// An outcome against the evidence is refused. One without proof needs --force. See docs/backup.md.
#[derive(Debug, Args)]
pub(crate) struct Thaw {
    /// Only the transaction with this id or idempotency key.
    xid: Option<String>,
    /// Decide the transaction with this outcome.
    #[arg(long, value_enum, requires = "xid")]
    outcome: Option<OutcomeArg>,
    /// Send the outcome to this branch too, such as a completed step of a saga that the backup lacks.
    #[arg(long, value_name = "NUMBER=RESOURCE", value_parser = parse_branch, requires = "outcome")]
    branch: Vec<FrozenBranch>,
    /// Do not call this step, because it was done or undone already.
    #[arg(long, value_name = "NUMBER", value_delimiter = ',', requires = "outcome")]
    finished: Vec<u32>,
    /// Idempotency key of the transaction, if the backup lacks it.
    #[arg(long, value_name = "KEY", requires = "outcome")]
    idempotency_key: Option<String>,
    /// Tenant of the transaction, if the backup lacks it.
    #[arg(long, value_name = "NAME", requires = "outcome")]
    tenant: Option<String>,
    /// Decide without proof although this resource does not reply.
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',', requires = "force")]
    write_off: Vec<String>,
    /// Proceed even if this can break atomicity.
    #[arg(long, requires = "outcome")]
    force: bool,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Default, Serialize)]
struct FrozenList {
    transactions: Vec<FrozenView>,
    unread: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
struct FrozenView {
    xid: String,
    saga: bool,
    has_list: bool,
    proven: Vec<&'static str>,
    branches: Vec<BranchView>,
}

#[derive(Debug, Serialize)]
struct BranchView {
    number: u32,
    resource: String,
    evidence: &'static str,
}

impl Thaw {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let cluster = self.client.target()?.connect_patiently()?;
        let xid = super::find_optional_xid(&cluster, self.xid.as_deref()).await?;
        let Some((xid, outcome)) = xid.zip(self.outcome.map(Outcome::from)) else {
            let list = list(&cluster, xid).await?;
            let status = RestoreView::from(cluster.restore_status().await?);
            print(self.client.output, &list, |list| text(list, &status))?;
            return Ok(if list.unread.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        };
        let request = ThawRequest {
            xid: xid.to_wire(),
            outcome: outcome.to_wire().into(),
            branches: self.branch,
            finished: self.finished,
            key: self.idempotency_key.unwrap_or_default(),
            tenant: self.tenant.unwrap_or_default(),
            force: self.force,
            write_off: self.write_off,
            note: Some(OperatorNote::from(self.note).to_wire()),
        };
        let status = RestoreView::from(cluster.thaw(request).await?);
        print(self.client.output, &status, |status| format!("{xid} is {outcome}\n{}", status.text()))?;
        Ok(ExitCode::SUCCESS)
    }
}

async fn list(cluster: &Verdict, only: Option<Xid>) -> Result<FrozenList, ClientError> {
    let mut request =
        ListFrozenRequest { xid: only.map(|xid| xid.to_wire()).unwrap_or_default(), ..Default::default() };
    let mut list = FrozenList::default();
    loop {
        let page = cluster.list_frozen(request.clone()).await?;
        list.unread.extend(page.unread.into_iter().map(|it| (it.resource, it.error)));
        for frozen in page.transactions {
            list.transactions.push(view(&frozen)?);
            request.after_xid = frozen.xid;
        }
        if !page.more {
            return Ok(list);
        }
    }
}

fn view(frozen: &FrozenTransaction) -> Result<FrozenView, ClientError> {
    let branch = |it: &FrozenBranch| BranchView {
        number: it.number,
        resource: it.resource.clone(),
        evidence: it.evidence().as_str_name(),
    };
    Ok(FrozenView {
        xid: Xid::from_slice(&frozen.xid)?.to_string(),
        saga: frozen.saga,
        has_list: frozen.has_list,
        proven: frozen.proven().map(|outcome| outcome.as_str_name()).collect(),
        branches: frozen.branches.iter().map(branch).collect(),
    })
}

fn text(list: &FrozenList, status: &RestoreView) -> String {
    let unread = describe_unread(&list.unread);
    if list.transactions.is_empty() {
        return format!("no frozen transaction was found\n{unread}\n{SERVICES}\n\n{}", status.text());
    }
    let mut table = new_table(&["XID", "IN THE BACKUP", "PROOF", "BRANCHES"]);
    for frozen in &list.transactions {
        let known = match (frozen.saga, frozen.has_list) {
            (true, _) => "saga",
            (false, true) => "all branches",
            (false, false) => "no list",
        };
        let proof = if frozen.proven.is_empty() { "none".to_owned() } else { frozen.proven.join(" and ") };
        let branches: Vec<_> =
            frozen.branches.iter().map(|it| format!("{}={} {}", it.number, it.resource, it.evidence)).collect();
        table.add_row([frozen.xid.as_str(), known, &proof, &branches.join(", ")]);
    }
    format!(
        "{table}\n{unread}\n{SERVICES}\n\nWithout proof, look at the data first: PostgreSQL shows no trace of a branch that has committed.\n\
         Next: run `verdict tx thaw XID --outcome committed|aborted --reason TEXT` for each"
    )
}

fn parse_branch(text: &str) -> Result<FrozenBranch, &'static str> {
    let parts = text.split_once('=').and_then(|(number, resource)| Some((number.parse().ok()?, resource.to_owned())));
    let (number, resource) = parts.ok_or("write the branch's number and its resource, such as 2=wallet")?;
    Ok(FrozenBranch { number, resource, ..FrozenBranch::default() })
}
