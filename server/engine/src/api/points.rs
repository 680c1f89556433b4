//! The service that pauses commits, so that snapshots of several databases agree.
//!
//! ```text
//!   PauseCommits ─▶ no new commits ─▶ the earlier ones are complete ─▶ reply
//!                                      the caller takes its snapshots ◀──┘
//!   ResumeCommits ─▶ a majority confirms this leader ─▶ nothing has committed meanwhile ─▶ the snapshots agree
//! ```

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout},
};
use tonic::{Request, Response, Status};
use tracing::info;
use verdict_client::{wire::ToWire as _, with_causes};
use verdict_proto::v1::{
    OperatorNote, PauseCommitsRequest, PauseCommitsResponse, RecordPointRequest, RecordPointResponse,
    ResumeCommitsRequest, ResumeCommitsResponse, SagaAtPoint, points_server::Points, record_point_request::Kind,
};
use verdict_protocol::{
    self as protocol, ClusterId, Fact, Ledger, Outcome, PointKind, Refusal, ResourceKind, ResourceName, RestoreStage,
    Xid, known_identity, known_server, losses,
};

use super::{Services, call::Call, context::ApiContext, error::ApiError, routing::LeaderCall};
use crate::{
    group::pause::{MAX_SAGAS, Obstacle, Sagas},
    millis,
    panics::catch_in_driver,
    participants::MAX_BRANCHES,
};

/// Half of the time for which SDKs wait for a reply by default.
const MAX_LIMIT_MS: u64 = 5_000;
/// The pause between two looks at the databases doubles from the first to the second.
const LOOK_AGAIN: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(32)];
/// Open transactions that are read under one lock.
const PAGE: usize = 2_000;
/// As for a restore point of PostgreSQL.
const MAX_NAME: usize = 63;

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For `verdict point`.
    #[doc(hidden)]
    #[must_use]
    pub fn points(&self) -> impl Points + use<> {
        Service(Arc::clone(&self.0))
    }
}

#[tonic::async_trait]
impl Points for Service {
    async fn pause_commits(
        &self,
        request: Request<PauseCommitsRequest>,
    ) -> Result<Response<PauseCommitsResponse>, Status> {
        self.0.route(request).await
    }

    async fn resume_commits(
        &self,
        request: Request<ResumeCommitsRequest>,
    ) -> Result<Response<ResumeCommitsResponse>, Status> {
        self.0.route(request).await
    }

    async fn record_point(
        &self,
        request: Request<RecordPointRequest>,
    ) -> Result<Response<RecordPointResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for PauseCommitsRequest {
    const KIND: u32 = 139;
    const METHOD: &'static str = "Points/PauseCommits";
    type Reply = PauseCommitsResponse;

    /// A deposed leader may reply too. ResumeCommits finds that out.
    async fn serve(self, api: &Call<'_>) -> Result<PauseCommitsResponse, ApiError> {
        let resources = api.databases_named(&self.resources)?;
        if !(1..=MAX_LIMIT_MS).contains(&self.limit_ms) {
            return Err(ApiError::Invalid(format!("the limit of a pause is from 1 to {MAX_LIMIT_MS} ms")));
        }
        // The ledger may lack the outcome of a transaction that one database has committed.
        if api.group.read(|ledger, _| ledger.awaits_stage(RestoreStage::Closed)) {
            return Err(ApiError::Invalid(
                "the cluster's restore is not closed: see `verdict restore status`".to_owned(),
            ));
        }
        // A backup would keep the half transactions, and the list of its own losses would not have them.
        if let Some(name) = api.group.read(|ledger, _| resources.iter().find(|it| has_open_losses(ledger, it))) {
            return Err(ApiError::Invalid(format!(
                "{name} has lost commits that are not repaired and confirmed: see `verdict resource losses {name}`"
            )));
        }
        let cluster = api.group.read(|ledger, _| ledger.cluster()).ok_or(Refusal::NotInitialized)?;
        let mut reply = PauseCommitsResponse { cluster: cluster.0.to_vec().into(), ..Default::default() };
        let unconfirmed = api.group.read(|ledger, _| {
            let identify = |name| Some((ResourceName::to_string(name), known_identity(ledger, name)?.found.clone()));
            reply.identities.extend(resources.iter().filter_map(identify));
            resources.iter().find(|name| is_unconfirmed(ledger, name)).cloned()
        });
        if let Some(name) = unconfirmed {
            reply.obstacle = Obstacle::Unconfirmed(name).to_string();
        } else if !self.dry_run {
            match api.pause(self.id, cluster, resources, Duration::from_millis(self.limit_ms)).await {
                Ok(index) => reply.index = index,
                Err(obstacle) => {
                    api.group.cancel_pause(self.id, &obstacle);
                    info!(%obstacle, "gave up a pause for a point");
                    reply.obstacle = obstacle.to_string();
                }
            }
        }
        Ok(PauseCommitsResponse { at_ms: api.group.now().as_millis(), ..reply })
    }
}

fn has_open_losses(ledger: &Ledger, resource: &ResourceName) -> bool {
    losses(ledger).get(resource).is_some_and(|losses| losses.await_confirmation())
}

/// Whether the database may have losses that are not listed yet.
fn is_unconfirmed(ledger: &Ledger, resource: &ResourceName) -> bool {
    let change = known_server(ledger, resource).and_then(|server| server.change.as_ref());
    let is_unreviewed = change.is_some_and(|change| change.reviewed_at.is_none());
    is_unreviewed || known_identity(ledger, resource).is_some_and(|known| known.is_doubted)
}

impl LeaderCall for ResumeCommitsRequest {
    const KIND: u32 = 140;
    const METHOD: &'static str = "Points/ResumeCommits";
    type Reply = ResumeCommitsResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ResumeCommitsResponse, ApiError> {
        api.read_barrier().await?;
        // Before the pause is closed, so that a saga which ends meanwhile is in one of the two lists.
        let mut sagas = api.open_sagas().await;
        let (lasted, ended) = match api.group.close_pause(self.id, self.index) {
            Ok(closed) => closed,
            Err(obstacle) => return Ok(ResumeCommitsResponse { obstacle: obstacle.to_string(), ..Default::default() }),
        };
        sagas.extend(ended);
        let more_sagas = sagas.len() > MAX_SAGAS;
        let sagas = sagas.into_iter().rev().take(MAX_SAGAS).map(|(xid, key)| SagaAtPoint {
            xid: xid.to_wire(),
            key: key.as_ref().map(ToString::to_string).unwrap_or_default(),
        });
        Ok(ResumeCommitsResponse {
            obstacle: String::new(),
            paused_ms: millis(lasted),
            sagas: sagas.collect(),
            more_sagas,
        })
    }
}

impl LeaderCall for RecordPointRequest {
    const KIND: u32 = 141;
    const METHOD: &'static str = "Points/RecordPoint";
    type Reply = RecordPointResponse;

    async fn serve(self, api: &Call<'_>) -> Result<RecordPointResponse, ApiError> {
        let resources = api.databases_named(&self.resources)?;
        let is_plain = self.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_plain || !(1..=MAX_NAME).contains(&self.name.len()) {
            return Err(ApiError::Invalid(format!("a point's name has 1 to {MAX_NAME} letters, digits, - and _")));
        }
        let names: Vec<&str> = resources.iter().map(ResourceName::as_str).collect();
        let (kind, did) = match self.kind() {
            Kind::Logs => (PointKind::Logs, "recorded the log positions of"),
            Kind::Dumps => (PointKind::Dumps, "dumped"),
            Kind::Snapshots => (PointKind::Snapshots, "ran a program on"),
        };
        let action = format!("{did} {} at the point {}", names.join(", "), self.name);
        let fact = Some(Fact::Point { kind, databases: resources });
        let note = api.note(Some(OperatorNote { who: self.who, why: self.why, ..Default::default() }))?;
        api.request(protocol::Request::Audit { note, action, fact }).await?;
        Ok(RecordPointResponse {})
    }
}

impl Call<'_> {
    fn databases_named(&self, names: &[String]) -> Result<BTreeSet<ResourceName>, ApiError> {
        if names.is_empty() {
            return Err(ApiError::Invalid("a point needs at least one database".to_owned()));
        }
        let settings = self.settings();
        let is_database =
            |name: &ResourceName| ResourceKind::of(name, &settings).is_some_and(ResourceKind::is_database);
        let find = |name: &String| match ResourceName::try_from(name.as_str()).ok().filter(is_database) {
            Some(resource) if self.agents.get(&resource).is_some() => Ok(resource),
            Some(resource) => Err(ApiError::Invalid(format!("the leader has no connection string for {resource}"))),
            None => {
                Err(ApiError::NoSuchResource(format!("there is no database {name:?}: see `verdict resource list`")))
            }
        };
        names.iter().map(find).collect()
    }

    /// Returns the index up to which the databases have all commits. It leaves a quarter of the time to the caller.
    async fn pause(
        &self,
        id: u64,
        cluster: ClusterId,
        resources: BTreeSet<ResourceName>,
        limit: Duration,
    ) -> Result<u64, Obstacle> {
        let began = Instant::now();
        let [mut interval, longest_interval] = LOOK_AGAIN;
        self.group.begin_pause(id, resources.clone(), limit)?;
        info!(?resources, ?limit, "paused the commits for a point");
        loop {
            let look = async {
                let index = self.group.decided_index(id)?;
                let left = limit.saturating_sub(began.elapsed());
                let checks: Vec<_> = resources.iter().map(|it| self.check_settled(cluster, it, left)).collect();
                try_join_all(checks).await?;
                self.group.check_pause(id, index).map(|()| index)
            };
            match look.await {
                Err(Obstacle::Recording | Obstacle::Delegated(_) | Obstacle::Unsettled(..))
                    if began.elapsed() + interval < limit * 3 / 4 => {}
                result => return result,
            }
            sleep(interval).await;
            interval = (interval * 2).min(longest_interval);
        }
    }

    /// Asks the database, because applications report their settlements late.
    async fn check_settled(
        &self,
        cluster: ClusterId,
        resource: &ResourceName,
        limit: Duration,
    ) -> Result<(), Obstacle> {
        let unreadable = |why: &str| Obstacle::Unreadable(resource.clone(), why.to_owned());
        let agent = self.agents.get(resource).ok_or_else(|| unreadable("it has no connection string"))?;
        let listed = timeout(limit, catch_in_driver(agent.database().list_prepared(cluster, MAX_BRANCHES))).await;
        let prepared =
            listed.map_err(|_| unreadable("no answer in time"))?.map_err(|it| unreadable(&with_causes(&it)))?;
        if prepared.len() >= MAX_BRANCHES {
            return Err(unreadable("there are too many"));
        }
        let committed = self.group.read(|ledger, _| {
            let is_committed = |xid: &Xid| ledger.outcome(*xid).is_some_and(|it| it.value() == Outcome::Committed);
            prepared.iter().map(|it| it.branch.xid).find(is_committed)
        });
        committed.map_or(Ok(()), |xid| Err(Obstacle::Unsettled(xid, resource.clone())))
    }

    async fn open_sagas(&self) -> Sagas {
        let (mut sagas, mut after) = (Sagas::new(), None);
        loop {
            after = self.group.read(|ledger, _| {
                let page: Vec<_> = ledger.open_after(after).take(PAGE).collect();
                sagas.extend(page.iter().filter(|(_, it)| it.saga.is_some()).map(|(xid, it)| (*xid, it.key.clone())));
                page.get(PAGE - 1).map(|(xid, _)| *xid)
            });
            if after.is_none() {
                return sagas;
            }
            yield_now().await;
        }
    }
}
