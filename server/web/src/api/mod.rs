//! The operations of the JSON API.

mod openapi;
mod route;
mod sagas;
mod watch;

use axum::{Router, routing::get};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;
use verdict_admin::{
    commit::commit_and_wait,
    preview::{BacklogView, PreviewView, SettledAllView},
    views::{
        audit::{AuditView, audit_view},
        cluster::{self, StatusView},
        event::{EventView, EventsView},
        history::{self, PageView},
        limits::{self, LimitsView},
        resource::{ResourceView, resource_view},
        transaction::{DecisionView, ListView, TransactionView, complete_view, view},
    },
};
use verdict_client::{
    BeginOnce, Branch, BranchId, CallError, Decision, Instruction, OperatorNote, RefusalCode, Settlement, Verdict,
    WatchQuery, wire::millis,
};
use verdict_protocol::{NewBranch, branches_digest};

use self::route::{Request, Route};
use super::common::{
    operations::{decide, past_events, preview},
    problem::Problem,
    requests::{self as input, parse_resource},
    visitor::Site,
};

/// What a prepared branch has to do.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Instruction")]
struct InstructionView {
    /// `WAIT`, `COMMIT` or `ROLLBACK`.
    instruction: &'static str,
    /// With `WAIT`: when to ask again.
    retry_after_ms: Option<u64>,
}

type Reply<T> = Result<T, Problem>;

pub(super) fn router() -> Router<Site> {
    let routes = routes();
    let document = openapi::document(&routes);
    route::router(routes, document)
}

fn routes() -> Vec<Route> {
    let mut routes = vec![
        Route::get("/v1/transactions", "List open transactions, oldest first.", list),
        Route::post("/v1/transactions", "Begin a transaction, and commit it if asked to.", begin).with_key(),
        Route::get("/v1/transactions/{xid}", "Show a transaction.", show),
        Route::post("/v1/transactions/{xid}/branches", "Add a branch.", add_branch),
        Route::post("/v1/transactions/{xid}/commit", "Commit a transaction.", commit),
        Route::post("/v1/transactions/{xid}/rollback", "Roll a transaction back.", roll_back),
        Route::get("/v1/transactions/{xid}/steps", "List what has happened to a transaction.", steps),
        Route::get("/v1/transactions/{xid}/preview", "Show what an operator's decision would do.", show_preview),
        Route::post("/v1/transactions/{xid}/resolve", "Decide a transaction, or how a branch ended, by hand.", resolve),
        Route::post("/v1/transactions/{xid}/forget", "Remove a settled transaction that was kept.", forget),
        Route::post("/v1/transactions/{xid}/retry", "Call the participants that it waits for now.", retry),
        Route::post("/v1/transactions/{xid}/inquire", "Ask what to do with a branch that is prepared.", inquire),
        Route::events::<input::Watch, EventView>(
            "/v1/watch",
            "Follow the transitions of transactions.",
            get(watch::watch),
        ),
        Route::get("/v1/history", "List ended transactions, latest first.", history),
        Route::get("/v1/cluster", "Show the nodes, the leader and the number of transactions.", cluster),
        Route::get("/v1/limits", "Show the limits of the cluster, and how much of each is in use.", limits),
        Route::get("/v1/resources", "List the participants.", resources),
        Route::get("/v1/backlog", "Count the transactions that wait for a participant.", backlog),
        Route::post("/v1/backlog", "Settle all branches that wait for a lost participant by hand.", settle_all),
        Route::get("/v1/audit", "List what operators and admins have done, latest first.", audit),
    ];
    routes.extend(sagas::routes());
    routes
}

async fn list(request: Request, query: input::List) -> Reply<ListView> {
    Ok(request.visitor.cluster.list(query.query()?).await?.into())
}

async fn begin(request: Request, input: input::Begin) -> Reply<TransactionView> {
    let cluster = &request.visitor.cluster;
    let timeout = input.timeout.0;
    let branches = (1..).zip(input.branches).map(|(place, input)| branch(input, Some(place)));
    let branches = branches.collect::<Reply<Vec<_>>>()?;
    let has_key = request.key.is_some();
    let mut is_new = true;
    let mut transaction = match request.key {
        Some(key) => match cluster.begin_work_once(key, timeout, work_digest(&branches)).await? {
            BeginOnce::Started(transaction) => transaction,
            // An earlier request may have failed before all branches were there, or before the commit.
            BeginOnce::Existing(status) if status.decision.is_none() => {
                is_new = false;
                cluster.resume(status.xid)
            }
            BeginOnce::Existing(status) => return Ok(view(status)),
        },
        None if input.commit => return commit_new(cluster, &branches).await,
        None => cluster.begin(timeout).await?,
    };
    let xid = transaction.xid();
    let about = |error: CallError| Problem::from(error).about(xid);
    let done = async {
        branches.into_iter().try_for_each(|branch| transaction.add_branch(branch).map(drop))?;
        if input.commit {
            commit_and_wait(cluster, &transaction).await.map(drop)
        } else {
            transaction.enlist_added().await
        }
    };
    let done = done.await;
    // Without a key, the caller cannot find the transaction again. With one, its corrected request would be a mismatch.
    if let Err(refused @ CallError::Refused { code, .. }) = &done
        && (!has_key || is_new && *code == RefusalCode::Invalid)
    {
        drop(transaction.rollback(format!("its branches were refused: {refused}")).await);
    }
    done.map_err(about)?;
    Ok(view(cluster.get(xid).await.map_err(about)?))
}

fn work_digest(branches: &[Branch]) -> u64 {
    let branches = branches.iter().cloned();
    branches_digest(branches.map(|Branch { number, resource, payload, .. }| NewBranch { number, resource, payload }))
        .get()
}

async fn commit_new(cluster: &Verdict, branches: &[Branch]) -> Reply<TransactionView> {
    loop {
        let mut transaction = cluster.transaction();
        let xid = transaction.xid();
        let about = |error: CallError| Problem::from(error).about(xid);
        branches.iter().try_for_each(|branch| transaction.add_branch(branch.clone()).map(drop)).map_err(about)?;
        match commit_and_wait(cluster, &transaction).await {
            Err(error) if error.is_misdated() => {}
            Err(error) => return Err(about(error)),
            Ok(_) => return Ok(view(cluster.get(xid).await.map_err(about)?)),
        }
    }
}

/// `default` is the number of a branch that has none.
fn branch(input: input::NewBranch, default: Option<u32>) -> Reply<Branch> {
    let text = "number is missing: choose one that no other branch of the transaction has, so that the request can be repeated";
    let number = input.number.or(default).ok_or_else(|| Problem::invalid(text))?;
    Ok(Branch { number, resource: parse_resource(input.resource)?, payload: Bytes::from(input.payload), vote: None })
}

async fn show(request: Request, _: input::Nothing) -> Reply<TransactionView> {
    let cluster = &request.visitor.cluster;
    Ok(complete_view(cluster, cluster.get(request.xid()?).await?).await?)
}

async fn add_branch(request: Request, input: input::NewBranch) -> Reply<TransactionView> {
    let cluster = &request.visitor.cluster;
    let xid = request.xid()?;
    let Branch { number, resource, payload, .. } = branch(input, None)?;
    cluster.resume(xid).enlist_as(number, resource, payload).await?;
    Ok(view(cluster.get(xid).await?))
}

async fn commit(request: Request, input: input::Commit) -> Reply<DecisionView> {
    let mut transaction = request.visitor.cluster.resume(request.xid()?);
    transaction.set_vote_timeout(input.vote_timeout.0);
    for input in input.branches {
        transaction.add_branch(branch(input, None)?)?;
    }
    decision(&request, commit_and_wait(&request.visitor.cluster, &transaction).await).await
}

async fn roll_back(request: Request, input: input::Rollback) -> Reply<DecisionView> {
    decision(&request, request.visitor.cluster.resume(request.xid()?).rollback(input.reason).await).await
}

async fn decision(request: &Request, result: Result<Decision, CallError>) -> Reply<DecisionView> {
    let xid = request.xid()?;
    let decision = result.map_err(|error| Problem::from(error).about(xid))?;
    let heuristic = request.visitor.cluster.get(xid).await.ok().map(|status| {
        status.branches.iter().filter_map(|branch| branch.settlement).any(|ended| ended != Settlement::Done)
    });
    Ok(DecisionView { heuristic, ..decision.into() })
}

async fn steps(request: Request, _: input::Nothing) -> Reply<EventsView> {
    past_events(&request.visitor, WatchQuery { after: Some(0), xid: Some(request.xid()?), ..WatchQuery::default() })
        .await
}

async fn show_preview(request: Request, input: input::Preview) -> Reply<PreviewView> {
    preview(&request.visitor, request.xid()?, input).await
}

async fn resolve(request: Request, input: input::Resolve) -> Reply<TransactionView> {
    decide(&request.visitor, request.xid()?, input).await
}

async fn forget(request: Request, input: input::Forget) -> Reply<TransactionView> {
    let note = OperatorNote::from(input.note);
    Ok(view(request.visitor.cluster.forget(request.xid()?, note, input.force).await?))
}

async fn retry(request: Request, input: input::Retry) -> Reply<TransactionView> {
    let cluster = &request.visitor.cluster;
    let xid = request.xid()?;
    Ok(view(if input.force { cluster.force_retry(xid).await } else { cluster.retry(xid).await }?))
}

/// For participants without gRPC.
async fn inquire(request: Request, input: input::Inquire) -> Reply<InstructionView> {
    let branch = BranchId { xid: request.xid()?, number: input.branch };
    let instruction = request.visitor.cluster.inquire(branch, input.held.0).await?;
    Ok(match instruction {
        Instruction::Wait { retry_after } => {
            InstructionView { instruction: "WAIT", retry_after_ms: Some(millis(retry_after)) }
        }
        Instruction::Commit(_) => InstructionView { instruction: "COMMIT", retry_after_ms: None },
        Instruction::Rollback(_) => InstructionView { instruction: "ROLLBACK", retry_after_ms: None },
    })
}

async fn history(request: Request, query: input::History) -> Reply<PageView> {
    Ok(history::view(request.visitor.cluster.history(query.query()?).await?))
}

async fn cluster(request: Request, _: input::Nothing) -> Reply<StatusView> {
    Ok(cluster::status(&request.visitor.target).await?)
}

async fn limits(request: Request, _: input::Nothing) -> Reply<LimitsView> {
    Ok(limits::view(request.visitor.cluster.limits().await?))
}

async fn resources(request: Request, _: input::Nothing) -> Reply<Vec<ResourceView>> {
    Ok(request.visitor.cluster.list_resources().await?.into_iter().map(resource_view).collect())
}

async fn backlog(request: Request, input: input::Backlog) -> Reply<BacklogView> {
    Ok(verdict_admin::preview::backlog(&request.visitor.cluster, &parse_resource(input.resource)?).await?)
}

async fn settle_all(request: Request, input: input::SettleAll) -> Reply<SettledAllView> {
    let resource = parse_resource(input.resource)?;
    let settlement = input.ended.into();
    let note = input.note.into();
    Ok(verdict_admin::preview::settle_all(
        &request.visitor.cluster,
        &resource,
        settlement,
        input.last,
        &note,
        input.force,
    )
    .await?)
}

async fn audit(request: Request, input: input::Audit) -> Reply<Vec<AuditView>> {
    let limit = if input.limit == 0 { 100 } else { input.limit };
    let page = request.visitor.cluster.audit(limit, input.before).await?;
    Ok(page.records.into_iter().map(audit_view).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::{fs, path::Path};

    use super::*;

    /// No client breaks by accident.
    #[test]
    fn the_api_is_as_documented() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/openapi.json");
        let documented: serde_json::Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        let advice = "put the reply of /openapi.json into docs/openapi.json, and what it changes into CHANGELOG.md";
        assert!(documented == openapi::document(&routes()), "{advice}");
    }
}
