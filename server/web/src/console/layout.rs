//! The frame of all pages, and pieces that several pages use.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use maud::{DOCTYPE, Html, html};
pub(super) use verdict_support::format::format_time as timestamp;
use verdict_support::format::{format_duration, format_number};

use super::page::Page;

pub(super) const TRANSACTIONS: &str = "Transactions";
const PAGES: [(&str, &str); 7] = [
    ("/", "Overview"),
    ("/transactions", TRANSACTIONS),
    ("/outbox", "Outbox"),
    ("/resources", "Resources"),
    ("/cluster", "Cluster"),
    ("/settings", "Settings"),
    ("/audit", "Audit"),
];

/// A page with this menu, which may be empty.
pub(super) fn layout(title: &str, menu: &Html, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Verdict" }
                link rel="stylesheet" href="/style.css";
                link rel="icon" href="data:,";
                script src="/script.js" defer {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                header {
                    a.brand href="/" { "Verdict" }
                    (menu)
                }
                // The script fills it.
                div.freshness role="status" {}
                main id="main" { (body) }
            }
        }
    }
}

/// The menu. `page` is missing if the state of the cluster is not known.
pub(super) fn menu(title: &str, page: Option<&Page>) -> Html {
    let needs_attention = page.is_some_and(|page| page.summary.blocked().next().is_some());
    let caller = page.and_then(|page| page.summary.status.caller.as_ref());
    html! {
        nav aria-label="Pages" {
            @for (path, name) in PAGES {
                a href=(path) aria-current=[(name == title).then_some("page")] {
                    (name)
                    @if path == "/" && needs_attention { span.count title="Transactions wait for a resource" { "!" } }
                }
            }
        }
        @if let Some(caller) = caller {
            form.who method="post" action="/logout" {
                span { (caller) }
                @if page.is_some_and(|page| page.has_login) { button.quiet { "Log out" } }
            }
        }
    }
}

/// A page with a menu.
pub(super) fn show(title: &str, page: &Page, body: &Html) -> Html {
    show_within(title, title, page, body)
}

/// A page with a title of its own, which belongs to this entry of the menu.
pub(super) fn show_within(entry: &str, title: &str, page: &Page, body: &Html) -> Html {
    let body = html! {
        @if let Some(warning) = page.summary.status.describe_insecure() { p.notice.bad { (warning) } }
        (body)
    };
    layout(title, &menu(entry, Some(page)), &body)
}

/// For a list that is empty, or unknown because the cluster does not serve.
pub(super) fn nothing(page: &Page, text: &Html) -> Html {
    match &page.summary.status.problem {
        Some(problem) => html! { p.notice.bad { "Not known now: " (problem) } },
        None => html! { p.notice { (text) } },
    }
}

/// Why a request has failed. The script looks for it in the reply to a refresh.
pub(super) fn alert(text: &str) -> Html {
    html! { p.notice.bad role="alert" { (text) } }
}

/// Such as `4.2 s`.
pub(super) fn span(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

pub(super) fn number(number: u64) -> String {
    format_number(number)
}

pub(super) fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// How long it is until a deadline, with the time itself as a hint.
pub(super) fn deadline(left_ms: u64) -> Html {
    let at = timestamp(now_ms().saturating_add(left_ms));
    html! { @if left_ms == 0 { "passed" } @else { time datetime=(at) title=(at) { "in " (span(left_ms)) } } }
}

/// How long ago something happened, with the time itself as a hint.
pub(super) fn ago(at_ms: u64) -> Html {
    let passed = now_ms().saturating_sub(at_ms);
    html! { time datetime=(timestamp(at_ms)) title=(timestamp(at_ms)) { (span(passed)) " ago" } }
}

/// A state or an outcome, in its color.
pub(super) fn badge(text: &str) -> Html {
    let kind = match text {
        "COMMITTED" | "up" | "leader" | "done" | "DONE" => "good",
        "ABORTED" | "down" | "cut off" | "not serving" | "refused" | "given up" | "parked" | "unknown"
        | "needs an operator" => "bad",
        text if text.starts_with("HEURISTIC") || text.starts_with("may ") => "bad",
        "behind" | "failing" | "no relay" | "undoing" | "to undo" | "unconfirmed" | "DELEGATED" => "warn",
        _ => "plain",
    };
    html! { span class={ "badge " (kind) } { (text) } }
}

/// A link to a transaction.
pub(super) fn link(xid: &str) -> Html {
    html! { a.xid href={ "/transactions/" (xid) } { (xid) } }
}
