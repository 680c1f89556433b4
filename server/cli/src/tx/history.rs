//! `verdict tx history`: lists ended transactions, latest first.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use verdict_admin::{
    choices::OutcomeArg,
    connect::ClientError,
    views::{
        history::{PageView, parse_cursor, view},
        transaction::reason_text,
    },
};
use verdict_client::{Clock as _, HistoryQuery, LogTime, ResourceName, SessionName, SystemClock, Xid, wire::millis};
use verdict_engine::settings::parse_duration;
use verdict_support::{
    format::format_duration,
    output::{new_table, print, wrap_columns_after},
};

use crate::client::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct History {
    /// Only transactions with a branch at this resource.
    #[arg(long, value_name = "NAME")]
    resource: Option<String>,
    /// Only transactions of this session.
    #[arg(long, value_name = "NAME")]
    session: Option<String>,
    /// Only transactions with this outcome.
    #[arg(long, value_enum)]
    outcome: Option<OutcomeArg>,
    /// Only transactions whose id, idempotency key or reason contains this text, in any case.
    #[arg(long, value_name = "TEXT")]
    text: Option<String>,
    /// Only sagas.
    #[arg(long)]
    sagas: bool,
    /// Only transactions that ended within the last AGE, such as 1h.
    #[arg(long, value_parser = parse_duration, value_name = "AGE")]
    since: Option<Duration>,
    /// Only transactions that ended more than AGE ago, such as 10m.
    #[arg(long, value_parser = parse_duration, value_name = "AGE")]
    until: Option<Duration>,
    /// Maximum number of transactions to list, up to 1000.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Continue after the previous page, which ends with this value.
    #[arg(long, value_parser = parse_cursor, value_name = "ENDED_MS/XID")]
    before: Option<(LogTime, Xid)>,
    #[command(flatten)]
    client: ClientArgs,
}

impl History {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let now = SystemClock.now();
        let ago = |age: Duration| now.minus(millis(age));
        let query = HistoryQuery {
            limit: self.limit,
            before: self.before,
            resource: self.resource.map(ResourceName::try_from).transpose()?,
            session: self.session.map(SessionName::try_from).transpose()?,
            outcome: self.outcome.map(Into::into),
            since: self.since.map(ago),
            until: self.until.map(ago),
            text: self.text,
            sagas: self.sagas,
            skips_reason_texts: false,
        };
        list(&self.client, query).await
    }
}

/// Prints a page of the history.
pub(crate) async fn list(client: &ClientArgs, query: HistoryQuery) -> Result<ExitCode, ClientError> {
    let page = view(client.connect()?.history(query).await?);
    print(client.output, &page, |page| text(page, SystemClock.now()))?;
    Ok(ExitCode::SUCCESS)
}

fn text(page: &PageView, now: LogTime) -> String {
    let ago = |ms: u64| format_duration(Duration::from_millis(now.since(LogTime::from_millis(ms))));
    let mut lines = Vec::new();
    if page.transactions.is_empty() {
        lines.push("no ended transactions".to_owned());
    } else {
        let mut list = new_table(&["XID", "OUTCOME", "ENDED AGO", "KEY", "RESOURCES", "REASON"]);
        wrap_columns_after(&mut list, 3);
        for transaction in &page.transactions {
            list.add_row([
                transaction.xid.clone(),
                transaction.outcome.to_owned(),
                ago(transaction.ended_ms),
                transaction.key.clone().unwrap_or_default(),
                transaction.resources.join(", "),
                transaction.reason.as_ref().map(reason_text).unwrap_or_default(),
            ]);
        }
        lines.push(list.to_string());
    }
    if let Some(last) = page.transactions.last().filter(|_| page.more) {
        lines.push(format!("next page: --before {}/{}", last.ended_ms, last.xid));
    }
    for gap in &page.gaps {
        let from = if gap.first_ms == 0 { String::new() } else { format!("between {} and ", ago(gap.first_ms)) };
        let node = page.node;
        let to = ago(gap.last_ms);
        let or_earlier = if gap.first_ms == 0 { " or earlier" } else { "" };
        lines
            .push(format!("node {node} may lack transactions that ended {from}{to} ago{or_earlier}: ask another node"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use verdict_client::Reason;

    use super::*;
    use verdict_admin::views::{
        history::{EndedView, GapView},
        transaction::reason_view,
    };

    #[test]
    fn a_page_names_the_next_one_and_its_gaps() {
        let xid = "018bcfe5-687b-7000-8000-000000000001";
        let reason = Reason::refused("there are no seats left in bus 42, and none in the one after that", "E42", false);
        let ended = EndedView {
            xid: xid.to_owned(),
            outcome: "COMMITTED",
            reason: Some(reason_view(reason)),
            began_ms: None,
            decided_ms: 1,
            ended_ms: 5,
            resources: ["seats", "wallet", "tickets", "a-resource-with-a-long-name"].map(str::to_owned).into(),
            session: None,
            key: None,
            saga: false,
        };
        let gaps = vec![GapView { first_ms: 0, last_ms: 1_005 }];
        let page = PageView { transactions: vec![ended], more: true, gaps, node: 2 };
        let text = text(&page, LogTime::from_millis(3_599_005));
        assert!(text.contains(xid) && text.contains("59 min 59 s"), "{text}");
        assert!(text.contains("node 2 may lack transactions that ended 59 min 58 s ago or earlier"), "{text}");
        let next = text.lines().find_map(|line| line.strip_prefix("next page: --before ")).unwrap();
        assert_eq!(parse_cursor(next), Ok((LogTime::from_millis(5), Xid::parse(xid).unwrap())));
        assert!(parse_cursor("5").is_err() && parse_cursor("5/6").is_err());
    }
}
