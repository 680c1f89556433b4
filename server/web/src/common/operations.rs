//! Operations that both the JSON API and the console offer.

use verdict_admin::{
    preview::{self, PreviewView},
    views::{
        event::{EventsView, event_view},
        transaction::{TransactionView, view},
    },
};
use verdict_client::{Verdict, WatchQuery, Xid};

use super::{problem::Problem, requests as input, visitor::Visitor};

/// The transitions that a node still has.
pub(crate) async fn past_events(visitor: &Visitor, query: WatchQuery) -> Result<EventsView, Problem> {
    let (events, index) = visitor.cluster.past_events(query).await?;
    Ok(EventsView { events: events.into_iter().map(event_view).collect(), index })
}

pub(crate) async fn preview(visitor: &Visitor, xid: Xid, input: input::Preview) -> Result<PreviewView, Problem> {
    let resolution = input.resolution()?;
    Ok(preview::preview(&visitor.cluster.get(xid).await?, resolution))
}

/// Carries out an operator's decision, unless the transaction has changed since the preview.
pub(crate) async fn decide(visitor: &Visitor, xid: Xid, input: input::Resolve) -> Result<TransactionView, Problem> {
    let resolution = input.what.resolution()?;
    Ok(view(preview::decide(&visitor.cluster, xid, resolution, input.note.into(), input.force, input.state).await?))
}

/// `name` is an xid, or else the key of a saga.
pub(crate) async fn find_xid(cluster: &Verdict, name: &str) -> Result<Xid, Problem> {
    match Xid::parse(name) {
        Ok(xid) => Ok(xid),
        Err(_) => Ok(cluster.find_saga(name).await?.transaction.xid),
    }
}
