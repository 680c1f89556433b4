//! The transactions of which a database or a service has lost a part in a failover or restore.

use maud::html;
use serde::Deserialize;
use verdict_admin::views::losses::{resources, view};
use verdict_client::{Xid, wire::ToWire as _};
use verdict_proto::v1::ListLossesRequest;

use super::{
    layout::{link, show as show_page, timestamp},
    page::{HtmlResult, Page, Query},
};
use crate::common::problem::Problem;

#[derive(Debug, Deserialize)]
pub(super) struct Cursor {
    /// The last transaction of the previous page.
    after: Option<String>,
}

pub(super) async fn show(page: Page, Query(Cursor { after }): Query<Cursor>) -> HtmlResult {
    let after = after.map(|xid| Xid::parse(&xid)).transpose().map_err(|error| Problem::invalid(error.to_string()))?;
    let after_xid = after.map(|xid| xid.to_wire()).unwrap_or_default();
    let found =
        page.visitor.cluster.list_losses(ListLossesRequest { after_xid, limit: 100, ..Default::default() }).await?;
    let (has_more, losses) = (found.more, view(found));
    let body = html! {
        h1 { "Lost commits" }
        @if losses.databases.is_empty() { p.notice { "No lost commits wait for an admin." } }
        @for resource in &losses.unchecked {
            p.notice { (resource) " does not reply or is being reviewed, so it may have lost more." }
        }
        @for database in &losses.databases {
            p.notice.bad { (database) "." }
            @if !database.unclear_periods.is_empty() {
                ul { @for period in &database.unclear_periods { li { (database.resource) ": " (period) } } }
            }
        }
        @if !losses.transactions.is_empty() {
            div.scroll tabindex="0" {
                table.cards {
                    thead {
                        tr { th { "Transaction" } th { "Key" } th { "Stage" } th { "Time" } th { "Lost in" } th { "Unclear in" } th { "Kept in" } }
                    }
                    tbody {
                        @for transaction in &losses.transactions {
                            tr {
                                th scope="row" { (link(&transaction.xid)) }
                                td data-label="Key" { (transaction.key.as_deref().unwrap_or_default()) }
                                td data-label="Stage" { (transaction.stage.name()) }
                                td.tight data-label="Time" { (timestamp(transaction.decided_ms)) }
                                td data-label="Lost in" { (resources(&transaction.lost)) }
                                td data-label="Unclear in" { (resources(&transaction.unclear)) }
                                td data-label="Kept in" { (resources(&transaction.kept)) }
                            }
                        }
                    }
                }
            }
        }
        @if let Some(last) = losses.transactions.last().filter(|_| has_more) {
            p { a href={ "/losses?after=" (last.xid) } { "Next page" } }
        }
        p {
            code { "verdict resource repair -- PROGRAM" } " hands each transaction to your program. After a repair by hand, run the "
            code { "verdict resource confirm" } " that the overview shows."
        }
    };
    Ok(show_page("Lost commits", &page, &body))
}
