//! `verdict tx list`: open transactions, in the words of the console.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use serde::Serialize;
use verdict_admin::{
    connect::ClientError,
    views::{
        states::{FAILING, stage_name, state_words},
        transaction::{TransactionView, view, waiting_for},
    },
};
use verdict_client::{ListQuery, TransactionStatus, Verdict, Xid};
use verdict_proto::v1::{ListSagasRequest, ListedSaga};
use verdict_support::{
    format::format_duration,
    output::{Format, new_table, print, wrap_columns_after},
};

#[derive(Debug, Serialize)]
struct PageView {
    transactions: Vec<RowView>,
    more: bool,
}

#[derive(Debug, Serialize)]
struct RowView {
    #[serde(flatten)]
    transaction: TransactionView,
    /// Only of a saga.
    key: Option<String>,
    #[serde(skip)]
    listed: Option<ListedSaga>,
}

pub(super) async fn print_page(cluster: &Verdict, query: ListQuery, output: Format) -> Result<ExitCode, ClientError> {
    let none = match (query.in_doubt, query.stuck, query.sagas) {
        (true, ..) => "no transactions in doubt",
        (false, true, _) => "no transaction is stuck",
        (false, false, true) => "no open sagas",
        (false, false, false) => "no open transactions",
    };
    let page = cluster.list(query).await?;
    let mut sagas = read_sagas(cluster, &page.transactions).await;
    let row = |status: TransactionStatus| {
        let listed = sagas.remove(&status.xid);
        let key = listed.as_ref().map(|saga| saga.key.clone()).filter(|key| !key.is_empty());
        RowView { transaction: view(status), key, listed }
    };
    let page = PageView { transactions: page.transactions.into_iter().map(row).collect(), more: page.more };
    print(output, &page, |page| text(page, none))?;
    Ok(ExitCode::SUCCESS)
}

/// The keys and stages of the sagas on a page. The list does without them if the caller may not read them.
async fn read_sagas(cluster: &Verdict, page: &[TransactionStatus]) -> BTreeMap<Xid, ListedSaga> {
    let mut sagas = BTreeMap::new();
    for xid in page.iter().filter(|it| it.is_saga).map(|it| it.xid) {
        if sagas.last_key_value().is_some_and(|(last, _)| *last >= xid) {
            continue;
        }
        // Begins right before this saga, because a filter may have passed over thousands of others.
        let before = (u128::from_be_bytes(*xid.as_bytes()) - 1).to_be_bytes();
        let after_xid = if Xid::from_slice(&before).is_ok() { before.to_vec() } else { Vec::new() };
        let request = ListSagasRequest { after_xid: after_xid.into(), ..Default::default() };
        let Ok(listed) = cluster.list_sagas(request).await else { break };
        sagas.extend(listed.sagas.into_iter().filter_map(|saga| Some((Xid::from_slice(&saga.xid).ok()?, saga))));
        if !listed.more {
            break;
        }
    }
    sagas
}

fn text(page: &PageView, none: &str) -> String {
    let Some(last) = page.transactions.last() else {
        return format!(
            "{none}\n`verdict tx history` lists ended ones, `verdict resource list` branches that databases still hold \
             prepared"
        );
    };
    let has_keys = page.transactions.iter().any(|row| row.key.is_some());
    let mut header = vec!["XID", "STATE", "AGE", "BRANCHES", "WAITING FOR"];
    if has_keys {
        header.insert(1, "KEY");
    }
    let mut table = new_table(&header);
    wrap_columns_after(&mut table, 1);
    for row in &page.transactions {
        let TransactionView { xid, age_ms, branches, .. } = &row.transaction;
        let resources: Vec<&str> = branches.iter().map(|branch| branch.resource.as_str()).collect();
        let age = format_duration(Duration::from_millis(*age_ms));
        let mut cells = vec![xid.clone(), row.state(), age, resources.join(", "), row.waits_for()];
        if has_keys {
            cells.insert(1, row.key.clone().unwrap_or_default());
        }
        table.add_row(cells);
    }
    if page.more { format!("{table}\nnext page: --after {}", last.transaction.xid) } else { table.to_string() }
}

impl RowView {
    fn state(&self) -> String {
        let words =
            self.listed.as_ref().map_or_else(|| state_words(&self.transaction), |saga| stage_name(saga.stage()));
        let failing = self.listed.as_ref().filter(|saga| !saga.error.is_empty()).map(|_| FAILING);
        self.transaction.outcome.into_iter().chain([words]).chain(failing).collect::<Vec<_>>().join(", ")
    }

    fn waits_for(&self) -> String {
        if self.transaction.is_frozen {
            return "an admin: it is FROZEN, see `verdict restore finish`".to_owned();
        }
        let mut causes: Vec<_> = self.transaction.branches.iter().filter_map(waiting_for).collect();
        if let Some(saga) = self.listed.as_ref().filter(|_| causes.is_empty()) {
            causes.extend(saga.current.iter().map(|step| format!("step {} ({})", step.number, step.resource)));
        }
        causes.join("; ")
    }
}
