//! The page of the audit: who did what, and why.

use maud::{Html, html};
use verdict_admin::views::audit::audit_view;
use verdict_client::Xid;

use super::{
    layout::{ago, link, show as show_page},
    page::{HtmlResult, Page, Query},
};
use crate::common::requests::Audit;

pub(super) async fn show(page: Page, Query(query): Query<Audit>) -> HtmlResult {
    let list = page.visitor.cluster.audit(100, query.before).await?;
    let records: Vec<_> = list.records.into_iter().map(audit_view).collect();
    let body = html! {
        h1 { "Audit" }
        @if records.is_empty() {
            p.notice { "No operator or admin has done anything yet." }
        } @else {
            div.scroll tabindex="0" {
                table.cards.audit {
                    thead { tr { th { "When" } th { "Who" } th { "What" } th { "Why" } } }
                    tbody {
                        @for record in &records {
                            tr {
                                td.tight { (ago(record.at_ms)) }
                                td { (record.who) }
                                td.values { (with_links(&record.action)) }
                                td data-label="Why" { (record.why) }
                            }
                        }
                    }
                }
            }
        }
        @if let Some(last) = records.last().filter(|_| list.more) {
            p { a href={ "/audit?before=" (last.index) } { "Next page" } }
        }
    };
    Ok(show_page("Audit", &page, &body))
}

/// The same text, in which each xid is a link. The wording around it does not matter, so records of any release have links.
fn with_links(text: &str) -> Html {
    let is_separator = |it: char| !it.is_alphanumeric() && it != '-';
    html! {
        @for piece in text.split_inclusive(is_separator) {
            @let word = piece.trim_end_matches(is_separator);
            @if Xid::parse(word).is_ok() { (link(word)) (piece[word.len()..]) } @else { (piece) }
        }
    }
}
