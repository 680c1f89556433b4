//! The beginning of a long error, with the whole chain of causes one click away.

use maud::{Html, html};
use verdict_admin::views::transaction::TransactionView;
use verdict_client::ErrorKind;

/// The characters of an error that a page shows at first.
const SHOWN: usize = 160;

/// `id` names the place of the error, so that its details stay open when the page is refreshed.
pub(super) fn show(id: &str, error: &str) -> Html {
    let Some((end, _)) = error.char_indices().nth(SHOWN) else { return html! { span.error { (error) } } };
    html! {
        span.error { (error[..end]) "…" }
        " " details.chain data-keep=(id) { summary { "details" } p { (error) } }
    }
}

/// Whether the last call of a branch that it waits for has failed.
pub(super) fn is_failing(transaction: &TransactionView) -> bool {
    let unsettled = transaction.branches.iter().filter(|branch| branch.settlement.is_none());
    unsettled.filter_map(|branch| branch.blocker.as_ref()).any(|blocker| blocker.kind != ErrorKind::StillRunning)
}
