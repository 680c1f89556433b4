//! An operator who resolves transactions that stay open. Without force, nothing that the operator requests may break
//! an invariant.

use std::{sync::Arc, time::Duration};

use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::ListQuery;
use verdict_protocol::{OperatorNote, Outcome, Resolution};

use super::calls::status;
use crate::{
    history::{EventKind, Request},
    plan::Host,
    randomness::{pick, stream},
    shared::Shared,
};

const HOST: Host = Host::Admin;
/// Mostly aborts: the other requests are seldom granted.
const REQUESTS: [Request; 4] = [
    Request::Resolve(Outcome::Aborted),
    Request::Resolve(Outcome::Aborted),
    Request::Resolve(Outcome::Committed),
    Request::Forget,
];

/// Works until no new transactions may begin.
pub(crate) async fn run_operator(shared: Arc<Shared>) {
    let random = &mut stream(shared.plan.seed, "operator's words");
    while !shared.registry.is_closing() {
        sleep(Duration::from_millis(random.random_range(20..1_500))).await;
        resolve_one(&shared, random).await;
    }
}

async fn resolve_one(shared: &Shared, random: &mut StdRng) {
    let verdict = shared.verdict(HOST);
    let older_than = Duration::from_millis(*pick(random, &[0, 0, 0, 300]));
    let Ok(page) = verdict.list(ListQuery { limit: 50, older_than, ..ListQuery::default() }).await else { return };
    if page.transactions.is_empty() {
        return;
    }
    let (xid, request) = (pick(random, &page.transactions).xid, *pick(random, &REQUESTS));
    let call = shared.history.next_request();
    shared.history.record(HOST, EventKind::Requested { call, xid, request });
    let word = OperatorNote { who: "ada".to_owned(), why: "it stays open".to_owned() };
    let reply = match request {
        Request::Resolve(outcome) => verdict.resolve(xid, Resolution::Decide(outcome), word, false).await,
        _ => verdict.forget(xid, word, false).await,
    };
    shared.history.record(HOST, EventKind::Answered { call, xid, request, answer: status(reply) });
}
