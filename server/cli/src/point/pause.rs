//! Pauses the commits and lets each database capture the point, until one attempt is valid.

use std::{path::Path, time::Duration};

use futures_util::future::try_join_all;
use rand::{TryRng as _, rngs::SysRng};
use tokio::time::{sleep, timeout};
use verdict_admin::connect::ClientError;
use verdict_client::{
    AgentPlace, CallError, Clock as _, DatabaseCheck, SystemClock, Verdict, Xid, wire::millis, with_causes,
};
use verdict_participant::xa::Location;
use verdict_proto::v1::{PauseCommitsRequest, ResumeCommitsRequest, SagaAtPoint};
use verdict_support::format::format_time;

use super::{
    database::Database,
    error::{Context as _, PointError, Result, failed, invalid},
    manifest::{Entry, FORMAT, Manifest, Product, Saga},
    report,
};

/// The pause may be over by then. If nothing has committed, the point is still valid.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(30);
/// Applications catch up for at least this long after an attempt, and at least for the limit of the pause.
const BETWEEN_ATTEMPTS: Duration = Duration::from_secs(1);

/// What one database does for a point.
#[tonic::async_trait]
pub(super) trait Source: Send + Sync {
    /// Opens the session for an attempt, before the pause.
    async fn connect(&mut self) -> Result<()>;

    /// Takes the snapshot or marks the log, during the pause.
    async fn capture(&mut self, point: &str) -> Result<Product>;

    /// Gives up what an attempt has begun.
    fn discard(&mut self);

    /// Does the rest, once the point is valid. It may make the position more exact.
    async fn finish(&mut self, product: &mut Product) -> Result<()>;

    fn dump_file(&self) -> Option<&Path>;

    /// The name of the exported snapshot.
    fn snapshot(&self) -> Option<&str> {
        None
    }
}

pub(super) struct Member {
    pub(super) database: Database,
    pub(super) source: Box<dyn Source>,
}

#[derive(Debug)]
pub(super) struct Pauser {
    pub(super) cluster: Verdict,
    pub(super) resources: Vec<String>,
    pub(super) limit: Duration,
    pub(super) attempts: u32,
}

impl Pauser {
    fn request(&self, id: u64, dry_run: bool) -> PauseCommitsRequest {
        PauseCommitsRequest { id, resources: self.resources.clone(), limit_ms: millis(self.limit), dry_run }
    }

    /// Checks the resources, the limit and the caller's role.
    pub(super) async fn check(&self) -> Result<()> {
        self.cluster.pause_commits(self.request(0, true)).await?;
        Ok(())
    }

    /// The entries of the manifest have no dumps yet.
    pub(super) async fn take_point(&self, members: &mut [Member]) -> Result<Manifest> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let id = SysRng.try_next_u64().context("cannot draw a random number")?;
            let why = match self.attempt(id, members).await {
                Ok(manifest) => return Ok(Manifest { attempts, ..manifest }),
                Err(PointError::Failed(why)) => why,
                Err(PointError::Client(ClientError::Call(error @ CallError::Unknown { .. }))) => with_causes(&error),
                Err(error) => return Err(error),
            };
            members.iter_mut().for_each(|member| member.source.discard());
            if attempts == self.attempts {
                return Err(failed(format!("no point after attempt {attempts}: {why}")));
            }
            report(&format!("attempt {attempts} of {} has failed: {why}", self.attempts));
            // Commands that began together do not meet again.
            sleep(BETWEEN_ATTEMPTS.max(self.limit) + Duration::from_millis(id % 500)).await;
        }
    }

    async fn attempt(&self, id: u64, members: &mut [Member]) -> Result<Manifest> {
        let before = self.identify_all(members).await?;
        let connect = async |it: &mut Member| it.source.connect().await.map_err(|error| error.at(&it.database.name));
        try_join_all(members.iter_mut().map(connect)).await?;
        let name = name_point(id);

        let paused = self.cluster.pause_commits(self.request(id, false)).await?;
        refuse(&paused.obstacle)?;
        let capture = async |it: &mut Member| {
            let captured = timeout(CAPTURE_TIMEOUT, it.source.capture(&name)).await.context("no snapshot in time");
            captured.flatten().map_err(|error| error.at(&it.database.name))
        };
        let captured = try_join_all(members.iter_mut().map(capture)).await;
        let resumed = self.cluster.resume_commits(ResumeCommitsRequest { id, index: paused.index }).await?;
        let products = captured?;
        refuse(&resumed.obstacle)?;

        for (Member { database, .. }, (_, found)) in members.iter().zip(&before) {
            if let Some(recorded) = paused.identities.get(database.name.as_str()).filter(|it| *it != found) {
                let why =
                    format!("the connection leads to the server {found}, and the cluster has recorded {recorded}");
                return Err(failed(why).at(&database.name));
            }
        }
        if self.identify_all(members).await? != before {
            return Err(failed("a database has changed its server"));
        }
        let entries = before.into_iter().zip(products).map(|((location, identity), product)| Entry {
            database: location.database,
            identity,
            dump: None,
            product,
        });
        Ok(Manifest {
            format: FORMAT,
            name,
            time: format_time(paused.at_ms),
            time_ms: paused.at_ms,
            cluster: hex::encode(paused.cluster),
            paused_ms: resumed.paused_ms,
            attempts: 1,
            databases: members.iter().map(|member| member.database.name.clone()).zip(entries).collect(),
            open_sagas: resumed.sagas.into_iter().map(read_saga).collect::<Result<_>>()?,
            has_more_open_sagas: resumed.more_sagas,
        })
    }

    async fn identify_all(&self, members: &[Member]) -> Result<Vec<(Location, String)>> {
        let identify =
            async |it: &Member| self.identify(&it.database).await.map_err(|error| error.at(&it.database.name));
        try_join_all(members.iter().map(identify)).await
    }

    /// The leader's answers are about its own server. A standby may lag, so it would not do.
    async fn identify(&self, Database { name, agent, .. }: &Database) -> Result<(Location, String)> {
        let location = agent.locate().await.context("cannot connect")?.ok_or_else(|| failed("it has no name"))?;
        match self.cluster.check_database(name, &location.database, &location.server, "", AgentPlace::Nodes).await? {
            DatabaseCheck::Same => Ok((location, agent.probe().await.context("cannot read its identity")?.to_string())),
            DatabaseCheck::Mismatch(why) => Err(invalid(why)),
            DatabaseCheck::Unchecked(why) => Err(failed(why)),
        }
    }
}

fn refuse(obstacle: &str) -> Result<()> {
    if obstacle.is_empty() { Ok(()) } else { Err(failed(obstacle)) }
}

/// Each attempt has its own, because PostgreSQL recovers to the first restore point with a name.
fn name_point(id: u64) -> String {
    let time: String = format_time(SystemClock.now().as_millis()).chars().filter(char::is_ascii_digit).collect();
    format!("verdict-{}-{}-{:06x}", &time[..8], &time[8..14], id >> 40)
}

fn read_saga(SagaAtPoint { xid, key }: SagaAtPoint) -> Result<Saga> {
    let xid = Xid::from_slice(&xid).context("the leader has listed an invalid saga")?;
    Ok(Saga { xid: xid.to_string(), key: Some(key).filter(|key| !key.is_empty()) })
}
