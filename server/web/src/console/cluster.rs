//! Pages about the cluster: its nodes and limits, resources and settings.

use maud::html;
use verdict_client::ErrorKind;

use super::{
    errors,
    layout::{badge, link, nothing, number, show as show_page, span},
    overview::nodes,
    page::{HtmlResult, Page},
};

pub(super) async fn show(page: Page) -> HtmlResult {
    let status = &page.summary.status;
    let body = html! {
        div data-refresh="2" {
            h1 { "Cluster" }
            @if let Some(problem) = &status.problem { p.notice.bad { (problem) } }
            (nodes(status))
            p { "Term " (status.term) ", last log index " (number(status.last_index)) ", answered by node " (status.answered_by) }
            h2 { "Versions" }
            p { "Cluster version " (status.describe_version().replace('`', "")) }
            ul { @for node in &status.nodes { li { "Node " (node.node) ": " (node.describe_program()) } } }
            @if let Some(limits) = &page.summary.limits {
                h2 { "Limits" }
                div.scroll tabindex="0" {
                    table {
                        thead { tr { th { "Limit" } th.right { "In use" } th.right { "Value" } } }
                        tbody {
                            @for limit in &limits.limits {
                                tr {
                                    th scope="row" { (limit.name) }
                                    td.right { (limit.used.map_or_else(|| "–".to_owned(), number)) }
                                    td.right { (number(limit.value)) }
                                }
                            }
                        }
                    }
                }
            }
        }
    };
    Ok(show_page("Cluster", &page, &body))
}

pub(super) async fn resources(page: Page) -> HtmlResult {
    let body = html! {
        div data-refresh="2" {
            h1 { "Resources" }
            @if page.summary.resources.is_empty() {
                (nothing(&page, &html! { "There are none yet. " code { "verdict resource add NAME ADDRESS" } " adds one." }))
            } @else {
                div.scroll tabindex="0" {
                    table {
                        thead {
                            tr { th { "Resource" } th { "State" } th.right { "Waiting" } th.right { "Prepared" } th { "Error" } }
                        }
                        tbody {
                            @for resource in &page.summary.resources {
                                tr {
                                    th scope="row" { a href={ "/in-doubt/" (resource.resource) } { (resource.resource) } }
                                    td {
                                        @match (resource.reached, &resource.error) {
                                            (true, None) => { (badge("up")) }
                                            (true, Some(error)) if resource.error_kind == ErrorKind::UnconfirmedIdentity => {
                                                a href="/losses" { (badge("unconfirmed")) }
                                            }
                                            // It replies, but not with what is needed.
                                            (true, Some(_)) => { (badge("failing")) }
                                            (false, Some(_)) => { (badge("down")) }
                                            (false, None) => { "not called yet" }
                                        }
                                    }
                                    td.right { (number(resource.unsettled)) }
                                    td.right { @if resource.prepared_count > 0 { (number(resource.prepared_count)) } }
                                    td { @if let Some(error) = &resource.error { (errors::show(&resource.resource, error)) } }
                                }
                            }
                        }
                    }
                }
            }
            @for resource in page.summary.resources.iter().filter(|resource| !resource.prepared.is_empty()) {
                h2 { "Prepared in " (resource.resource) }
                ul {
                    @for branch in &resource.prepared {
                        li { (link(&branch.xid)) " branch " (branch.branch) ", for " (span(branch.held_ms)) ", waits for " (branch.waits_for) }
                    }
                }
            }
        }
    };
    Ok(show_page("Resources", &page, &body))
}

pub(super) async fn settings(page: Page) -> HtmlResult {
    let settings = page.visitor.cluster.settings().await?;
    let body = html! {
        h1 { "Settings" }
        p { "Version " (settings.version) ". To change them: " code { "verdict apply --file cluster.toml" } }
        pre { (settings.toml) }
    };
    Ok(show_page("Settings", &page, &body))
}
