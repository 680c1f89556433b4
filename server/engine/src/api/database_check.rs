//! The service that compares an application's database with that of a resource.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;
use tonic::{Request, Response, Status};
use verdict_client::with_causes;
use verdict_participant::{NotAnswered, xa::Location};
use verdict_proto::v1::{CheckDatabaseRequest, CheckDatabaseResponse, databases_server::Databases};
use verdict_protocol::{ResourceKind, ResourceName};

use super::{call::Call, context::ApiContext, error::ApiError, routing::LeaderCall};

/// The time for the database to answer the leader.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Bytes of a database's name, and of the description of its server. The reply quotes them.
const MAX_TEXT: usize = 512;

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Databases for Service {
    async fn check_database(
        &self,
        request: Request<CheckDatabaseRequest>,
    ) -> Result<Response<CheckDatabaseResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for CheckDatabaseRequest {
    const KIND: u32 = 22;
    const METHOD: &'static str = "Databases/CheckDatabase";
    type Reply = CheckDatabaseResponse;

    /// Changes nothing. A deposed leader answers by its own connection string, which names the same database.
    async fn serve(self, api: &Call<'_>) -> Result<CheckDatabaseResponse, ApiError> {
        let resource =
            ResourceName::try_from(self.resource).map_err(|error| ApiError::Invalid(format!("resource: {error}")))?;
        if [&self.database, &self.server, &self.login].iter().any(|text| text.len() > MAX_TEXT) {
            return Err(ApiError::Invalid(format!("database, server and login have at most {MAX_TEXT} bytes each")));
        }
        let given = Location { database: self.database, server: self.server, ignores_case: false, login: self.login };
        Ok(match ResourceKind::parse(&api.address_of(&resource)?) {
            ResourceKind::Database { .. } => match api.locate_afresh_unless(&resource, &given).await? {
                // The application may well be right.
                Ok(own) if own.location.server != given.server && api.former_server(&resource).is_some() => {
                    unchecked(format!("the leader reaches a former server of {resource}: see `verdict doctor`"))
                }
                Ok(own) => match own.find_mismatch(&resource, &given) {
                    Some(text) => mismatch(text),
                    None => {
                        // The application is new, or the server has restarted. Its first commit follows at once.
                        api.agents.read_durability(&resource).await;
                        CheckDatabaseResponse::default()
                    }
                },
                Err(why) => unchecked(why),
            },
            ResourceKind::Stream | ResourceKind::Endpoint if self.allow_participant => {
                unchecked(format!("{resource} has an agent of its own"))
            }
            kind @ (ResourceKind::Endpoint
            | ResourceKind::Stream
            | ResourceKind::Xa { .. }
            | ResourceKind::Web
            | ResourceKind::Signal
            | ResourceKind::Timer) => mismatch(format!(
                "the connection leads to {given}, but {resource} is not a database: it is of the kind {}",
                kind.name()
            )),
        })
    }
}

impl Call<'_> {
    /// Another tenant's resource looks as if it did not exist.
    fn address_of(&self, resource: &ResourceName) -> Result<String, ApiError> {
        self.check_resource(resource.as_str())?;
        let settings = self.settings();
        let is_allowed = !self.is_client() || settings.may_use(self.tenant.as_ref(), resource);
        settings.resources.get(resource).filter(|_| is_allowed).cloned().ok_or_else(|| {
            ApiError::NoSuchResource(format!(
                "there is no resource {resource}: `verdict resource list` shows them, `verdict resource add` adds one"
            ))
        })
    }

    /// The application's connection may be newer than the leader's, and the address may have moved in between.
    async fn locate_afresh_unless(
        &self,
        resource: &ResourceName,
        given: &Location,
    ) -> Result<Result<Reach, String>, ApiError> {
        let reach = self.locate(resource).await?;
        if !reach.as_ref().is_ok_and(|own| own.location.server != given.server) {
            return Ok(reach);
        }
        let permit = self.calls.try_acquire().map_err(|_| self.too_many_calls())?;
        // Without a new connection, the open ones answer.
        drop(timeout(LOCATE_TIMEOUT, self.agents.follow_address(resource)).await);
        drop(permit);
        self.locate(resource).await
    }

    /// Asks the database each time, because it may have restarted or failed over. The inner error is why that failed.
    async fn locate(&self, resource: &ResourceName) -> Result<Result<Reach, String>, ApiError> {
        let Some(agent) = self.agents.get(resource) else {
            return Ok(Err(format!("the leader has no connection string for {resource}")));
        };
        // Applications should not wait for a database that is known not to answer the leader.
        if let Some(error) = self.sweep_results.get(resource).and_then(|sweep| sweep.error) {
            return Ok(Err(error));
        }
        let _permit = self.calls.try_acquire().map_err(|_| self.too_many_calls())?;
        let read = async {
            let Some(location) = agent.database().locate().await? else { return Ok(None) };
            Ok::<_, NotAnswered>(Some(Reach { location, required_login: agent.database().required_login().await? }))
        };
        Ok(match timeout(LOCATE_TIMEOUT, read).await {
            Ok(Ok(reach)) => reach.ok_or_else(|| format!("the agent of {resource} cannot name its database")),
            Ok(Err(error)) => Err(with_causes(&error)),
            Err(_) => Err(format!("{resource} did not answer the leader within {LOCATE_TIMEOUT:?}")),
        })
    }
}

/// The branches that the leader can settle.
struct Reach {
    location: Location,
    required_login: Option<String>,
}

impl Reach {
    fn find_mismatch(&self, resource: &ResourceName, given: &Location) -> Option<String> {
        let own = &self.location;
        if !is_same(own, given) {
            return Some(format!(
                "the connection leads to another database than the resource: to {given}, and {resource} is {own}. \
                 Correct the resource's name or a connection string"
            ));
        }
        let required = self.required_login.as_ref()?;
        let login = &given.login;
        (!login.is_empty() && login != required).then(|| {
            format!(
                "the cluster could not end the branches of the role {login:?}, because it works in {resource} as \
                 {required:?}. Let the applications and the nodes log in as the same role"
            )
        })
    }
}

fn is_same(own: &Location, given: &Location) -> bool {
    let name = |of: &Location| if own.ignores_case { of.database.to_lowercase() } else { of.database.clone() };
    own.server == given.server && name(own) == name(given)
}

fn mismatch(mismatch: String) -> CheckDatabaseResponse {
    CheckDatabaseResponse { mismatch, ..Default::default() }
}

fn unchecked(unchecked: String) -> CheckDatabaseResponse {
    CheckDatabaseResponse { unchecked, ..Default::default() }
}
