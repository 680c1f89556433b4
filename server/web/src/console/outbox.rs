//! The outboxes that `verdict console` was started with.

use axum::response::Redirect;
use maud::{Html, html};
use serde::Deserialize;
use verdict_admin::outbox::OutboxView;

use super::{
    layout::{badge, number, show as show_page},
    page::{Failure, Form, HtmlResult, Page},
    resolve::check_role,
};
use crate::common::problem::Problem;

pub(super) async fn show(page: Page) -> HtmlResult {
    let mut outboxes = Vec::new();
    for outbox in page.outboxes.iter() {
        outboxes.push((outbox.to_string(), outbox.read().await));
    }
    let body = html! {
        div data-refresh="2" {
            h1 { "Outbox" }
            @if outboxes.is_empty() {
                p.notice {
                    "The cluster does not know the outboxes of your services. To see them here, start the console where their "
                    "databases can be reached: " code { "verdict console --outbox relay.toml" }
                }
            }
            @for (place, (name, outbox)) in outboxes.iter().enumerate() {
                h2 { (name) }
                @match outbox {
                    Ok(outbox) => { (lanes(outbox)) (parked(&page, outbox, place)) }
                    Err(error) => { p.notice.bad { (error) } }
                }
            }
        }
    };
    Ok(show_page("Outbox", &page, &body))
}

fn lanes(outbox: &OutboxView) -> Html {
    let is_waiting = outbox.lanes.iter().any(|lane| lane.relay.is_none() && lane.events > 0);
    html! {
        @if is_waiting { p.notice.warn { "Events wait, and no relay publishes them: start " code { "verdict relay" } } }
        div.scroll tabindex="0" {
            table {
                thead { tr { th { "Lane" } th { "Relay" } th.right { "Events" } th.right { "Oldest" } th.right { "Parked" } } }
                tbody {
                    @for lane in &outbox.lanes {
                        tr {
                            th scope="row" { (lane.lane) }
                            td { @if let Some(relay) = &lane.relay { (relay) } @else { (badge("no relay")) } }
                            td.right { (number(lane.events.into())) }
                            td.right { (lane.oldest) }
                            td.right { (number(lane.parked.into())) }
                        }
                    }
                }
            }
        }
    }
}

/// The events that were set aside. `place` is that of the outbox.
fn parked(page: &Page, outbox: &OutboxView, place: usize) -> Html {
    html! {
        @if !outbox.parked.is_empty() {
            h2 { "Parked events" }
            div.scroll tabindex="0" {
                table {
                    thead { tr { th { "Key" } th { "Topic" } th { "Parked for" } th { "Reason" } th { "" } } }
                    tbody {
                        @for event in &outbox.parked {
                            tr {
                                th scope="row" { (event.key) }
                                td { (event.topic) }
                                td.tight { (event.parked_for) }
                                td { (event.reason) }
                                td {
                                    @if !page.summary.may_operate() {
                                    } @else if event.redrive {
                                        "about to be published"
                                    } @else {
                                        form method="post" {
                                            input type="hidden" name="outbox" value=(place);
                                            input type="hidden" name="event" value=(event.id);
                                            button.quiet aria-label={ "Publish the events of " (event.key) " again" } { "Publish again" }
                                        }
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Redrive {
    /// Its place on the page.
    outbox: usize,
    /// The id of one of its events. A browser may change the key itself, which can contain any character.
    event: String,
}

/// Publishes the parked events of a key again.
pub(super) async fn redrive(page: Page, Form(Redrive { outbox, event }): Form<Redrive>) -> Result<Redirect, Failure> {
    check_role(&page)?;
    let outbox = page.outboxes.get(outbox).ok_or_else(|| Problem::invalid("there is no such outbox"))?;
    outbox.redrive(&event).await.map_err(Problem::invalid)?;
    Ok(Redirect::to("/outbox"))
}
