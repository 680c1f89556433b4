//! Errors of participants in a few words, with the whole chain of causes one click away.
//!
//! Errors reach the console as text. One that has none of the known phrases is shown as it is.

use maud::{Markup, html};
use verdict_admin::views::transaction::TransactionView;
use verdict_engine::STILL_RUNNING;

const REPLIED: &str = " answered with status ";
/// What follows is the participant's own text, which may be about its own connections.
const QUOTES: &str = " with an error";
const UNREACHED: [&str; 5] =
    [" did not answer", " broke off its answer", "cannot connect", "can't connect", "no connection to "];
/// A phrase in lower case, and the words for it.
const CAUSES: [(&str, &str); 9] = [
    ("connection refused", "connection refused"),
    ("connection reset", "connection reset"),
    ("connection closed", "connection closed"),
    ("broken pipe", "connection closed"),
    ("failed to lookup address", "host name not resolved"),
    ("no route to host", "no route to host"),
    ("network is unreachable", "network unreachable"),
    ("invalid peer certificate", "invalid certificate"),
    ("timed out", "timed out"),
];
/// The characters of an error that a table shows at first.
const SHOWN: usize = 160;
/// A longer body of a reply is only in the details, in bytes.
const SHORT_BODY: usize = 60;

/// `id` names the place of the error, so that its details stay open when the page is refreshed.
pub(super) fn show(id: &str, error: &str) -> Markup {
    let mut short = summarize(error);
    if let Some((end, _)) = short.char_indices().nth(SHOWN) {
        short.replace_range(end.., "…");
    }
    html! { span.error { (short) } @if short != error { (details(id, error)) } }
}

pub(super) fn details(id: &str, error: &str) -> Markup {
    html! { " " details.chain data-keep=(id) { summary { "details" } p { (error) } } }
}

/// Replaces a failed call and its causes by a few words. The text before it stays, such as `parked: `.
pub(super) fn summarize(error: &str) -> String {
    let phrases = UNREACHED.into_iter().chain([REPLIED, QUOTES]);
    let Some((at, phrase)) = phrases.filter_map(|phrase| Some((error.find(phrase)?, phrase))).min() else {
        return error.to_owned();
    };
    let start = [": ", ", but "].into_iter().filter_map(|end| Some(error[..at].rfind(end)? + end.len())).max();
    let context = &error[..start.unwrap_or(0)];
    let rest = &error[at + phrase.len()..];
    match phrase {
        QUOTES => error.to_owned(),
        REPLIED if rest.len() <= SHORT_BODY => format!("{context}status {rest}"),
        REPLIED => format!("{context}status {}", rest.split_once(": ").map_or(rest, |(head, _)| head)),
        _ => {
            let rest = rest.to_lowercase();
            let cause = CAUSES.into_iter().find(|(phrase, _)| rest.contains(phrase));
            cause.map_or_else(|| error.to_owned(), |(_, words)| format!("{context}{words}"))
        }
    }
}

/// Whether the last call of a branch that it waits for has failed.
pub(super) fn is_failing(transaction: &TransactionView) -> bool {
    let unsettled = transaction.branches.iter().filter(|branch| branch.settlement.is_none());
    unsettled.filter_map(|branch| branch.blocker.as_ref()).any(|it| !it.last_error.starts_with(STILL_RUNNING))
}
