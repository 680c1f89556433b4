//! Hostile callers with valid tokens: a client of another tenant, and a participant that acts for others. Whatever they
//! try with the transactions of others is refused, and tells them nothing.
//!
//! Besides, two admins change the settings at the same time: only one of them may succeed.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use tonic::Code;
use verdict_client::{
    BranchId, ClusterSettings, ListQuery, RefusalCode, Signal, State, Verdict, Xid, wire::ToWire as _,
};
use verdict_proto::{
    peer::v1::{Message, peer_client::PeerClient},
    v1::{
        Hello, RunSagaRequest, SagaStep, Up, branches_client::BranchesClient, transactions_client::TransactionsClient,
    },
};
use verdict_protocol::{OperatorNote, Role, Token};

use crate::{
    addresses::resource_name,
    history::{EventKind, Intrusion},
    plan::Host,
    randomness::{pick, stream},
    shared::Shared,
};

const HOST: Host = Host::Admin;
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Works until no new transactions may begin.
pub(crate) async fn run_intruder(shared: Arc<Shared>) {
    let random = &mut stream(shared.plan.seed, "intruder");
    let admin = shared.verdict(HOST);
    let (client, client_token) = Token::issue(Role::Client, "mallory", [1; 32]);
    let (participant, participant_token) = Token::issue(Role::Participant, "spy", [2; 32]);
    let toml = format!(
        "[tenants.intruders]\nclients = [\"mallory\"]\nopen = 3\n[tokens.mallory]\nrole = \"client\"\nsha256 = \"{}\"\n\
         [tokens.spy]\nrole = \"participant\"\nsha256 = \"{}\"\n",
        hex::encode(client.sha256),
        hex::encode(participant.sha256)
    );
    if !super::tenants::change_settings(&shared, &toml).await {
        return;
    }
    let (mallory, spy) = (shared.verdict_with(HOST, client_token), shared.verdict_with(HOST, participant_token));
    while !shared.registry.is_closing() {
        sleep(Duration::from_millis(random.random_range(20..400))).await;
        if random.random_bool(0.2) {
            change_twice(&shared, &admin, random).await;
        }
        let Ok(page) = admin.list(ListQuery { limit: 50, ..ListQuery::default() }).await else { continue };
        let foreign: Vec<_> = page.transactions.iter().filter(|open| !open.branches.is_empty()).collect();
        if foreign.is_empty() {
            drop(mallory.begin(Duration::from_millis(500)).await);
            continue;
        }
        let open = *pick(random, &foreign);
        let xid = open.xid;
        let attempt = *pick(random, &Intrusion::ALL);
        let reply = match attempt {
            Intrusion::Rollback => mallory.resume(xid).rollback("a guess").await.map(|_| true),
            Intrusion::Commit => mallory.resume(xid).commit().await.map(|_| true),
            Intrusion::Enlist => mallory.resume(xid).enlist(resource_name(0), "".into()).await.map(|_| true),
            Intrusion::Get => {
                mallory.get(xid).await.map(|status| !matches!(status.state, State::Unknown | State::Expired))
            }
            Intrusion::List => {
                let page = mallory.list(ListQuery::default()).await;
                page.map(|page| page.transactions.iter().any(|listed| listed.xid == xid))
            }
            Intrusion::Attach => {
                let Some(succeeded) = attach_as(&spy, open.branches[0].resource.to_string()).await else { continue };
                Ok(succeeded)
            }
            Intrusion::RunSaga => {
                let Some(succeeded) = run_saga_as(&mallory, xid).await else { continue };
                Ok(succeeded)
            }
            Intrusion::FindSaga => mallory.saga_details(xid).await.map(|_| true),
            Intrusion::Signal => mallory.signal(xid, None, Signal::Reject("a guess".to_owned())).await.map(|_| true),
            Intrusion::NodeMessage => {
                let Some(succeeded) = send_node_message(&mallory).await else { continue };
                Ok(succeeded)
            }
            Intrusion::Inquire => {
                let branch = BranchId { xid, number: open.branches[0].number };
                let reply = spy.inquire(branch, Duration::ZERO).await;
                // After the end of a transaction only its outcome is kept, and not whose branches it had.
                let is_open = admin.get(xid).await.is_ok_and(|status| !status.branches.is_empty());
                reply.map(|_| is_open)
            }
        };
        let refusal =
            if attempt == Intrusion::Inquire { RefusalCode::Forbidden } else { RefusalCode::UnknownTransaction };
        let succeeded = match reply {
            Ok(succeeded) => succeeded,
            Err(error) if error.code() == Some(refusal) => false,
            // A lost request, or one that is refused for another reason, shows nothing about access control.
            Err(_) => continue,
        };
        shared.history.record(HOST, EventKind::Intruded { attempt, xid, succeeded });
    }
}

/// Whether a stream for the resource passes access control. None if the reply does not tell.
async fn attach_as(spy: &Verdict, resource: String) -> Option<bool> {
    // The reply directs the client to the leader.
    spy.cluster_status().await.ok()?;
    let router = spy.stream_router();
    let hello = Up { hello: Some(Hello { resources: vec![resource] }), credit: 1, ..Up::default() };
    let attach = async {
        let request = router.request(futures_util::stream::iter([hello]));
        let mut down = BranchesClient::new(router.next_node().1).attach(request).await?.into_inner();
        down.message().await
    };
    match timeout(REPLY_TIMEOUT, attach).await.ok()?.map_err(|status| status.code()) {
        // Whether the resource uses a stream is checked after the caller's rights.
        Ok(Some(_)) | Err(Code::NotFound) => Some(true),
        Err(Code::PermissionDenied) => Some(false),
        Ok(None) | Err(_) => None,
    }
}

/// Whether the cluster answers with the foreign transaction. None if the reply does not tell.
async fn run_saga_as(mallory: &Verdict, xid: Xid) -> Option<bool> {
    // Often it is aborted by then, and no list of steps can contradict it.
    sleep(Duration::from_millis(50)).await;
    let router = mallory.stream_router();
    let steps = vec![SagaStep { number: 1, resource: resource_name(0).into(), ..SagaStep::default() }];
    let request = router.request(RunSagaRequest { xid: xid.to_wire(), steps, ..RunSagaRequest::default() });
    match timeout(REPLY_TIMEOUT, TransactionsClient::new(router.next_node().1).run_saga(request)).await.ok()? {
        Ok(_) => Some(true),
        Err(status) => (status.code() == Code::NotFound).then_some(false),
    }
}

/// Whether a message between nodes passes access control. None if the reply does not tell.
async fn send_node_message(mallory: &Verdict) -> Option<bool> {
    let router = mallory.stream_router();
    let request = router.request(Message { cluster: "simulated".into(), from: 2, to: 1, ..Message::default() });
    let mut peer = PeerClient::new(router.next_node().1);
    match timeout(REPLY_TIMEOUT, peer.call(request)).await.ok()?.map_err(|status| status.code()) {
        // The content is checked after the caller's rights.
        Ok(_) | Err(Code::FailedPrecondition) => Some(true),
        Err(Code::Unauthenticated) => Some(false),
        Err(_) => None,
    }
}

/// Sends two different changes that are based on the same version.
async fn change_twice(shared: &Shared, admin: &Verdict, random: &mut StdRng) {
    let Ok(ClusterSettings { version, .. }) = admin.settings().await else { return };
    let number: u32 = random.random();
    let send = async |who: &str| {
        let toml = format!("blocked = [\"client/{who}-{number}\"]");
        let note = OperatorNote { who: who.to_owned(), why: "a test".to_owned() };
        admin.change_settings(ClusterSettings { version, toml }, note, false).await.is_ok()
    };
    let (one, other) = join(send("ada"), send("bob")).await;
    shared.history.record(HOST, EventKind::SettingsChangedTwice { version, merged: one && other });
}
