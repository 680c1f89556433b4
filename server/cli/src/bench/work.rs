//! The transactions of a benchmark, and the participants that answer them at once.

use std::{
    fmt,
    io::{Write as _, stderr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use clap::ValueEnum;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use toml::Table;
use verdict_admin::{
    connect::ClientError,
    settings::{change_table, command_note, read_table, set_resources},
};
use verdict_client::{
    BeginOnce, BranchId, CallError, Conclusion, LocalBranch, Outcome, Reason, RefusalCode, ResourceName, Saga,
    SagaOutcome, SagaStep, Verdict, Xid,
};
use verdict_participant::{
    NotAnswered, OnePhase, ParticipantOptions, Participants, Prepare, ResourceManager, Settle, Settled, StepOutput,
    StreamStatus, Voted,
};
use verdict_proto::v1::participant_server::ParticipantServer;
use verdict_protocol::ResourceKind;
use verdict_support::listener;

use super::keys::UsedKey;

const COMMAND: &str = "verdict bench";
/// How long the participants may take to connect, and the last branches to be settled.
const MAX_WAIT: Duration = Duration::from_secs(30);
const ASK_EVERY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Work {
    /// The client prepares the branches itself and brings their votes along, as with databases.
    Votes,
    /// The leader asks participants that have opened a stream to it.
    Streams,
    /// The leader calls participants at a gRPC endpoint.
    Endpoints,
    /// Sagas whose steps run one after the other, at participants on streams.
    Sagas,
}

/// What each transaction looks like.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Shape {
    pub(super) work: Work,
    pub(super) branches: u32,
    /// In bytes.
    pub(super) payload: usize,
    pub(super) keys: bool,
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = format!("{:?}", self.work);
        let parts = if self.work == Work::Sagas { "steps" } else { "branches" };
        let keys = if self.keys { " with keys" } else { "" };
        write!(f, "{work}{keys}; {parts}: {}; payload: {} bytes", self.branches, self.payload)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Workload {
    verdict: Verdict,
    work: Work,
    resources: Arc<[ResourceName]>,
    payload: Bytes,
}

/// Why a transaction did not commit.
#[derive(Debug)]
pub(super) struct Failure {
    /// Such as `OVERLOADED`.
    pub(super) cause: String,
    pub(super) text: String,
}

impl Failure {
    fn aborted(reason: Option<Reason>) -> Self {
        let text = reason.map_or_else(|| "the reason is not kept".to_owned(), |reason| reason.text);
        Self { cause: "ABORTED".to_owned(), text }
    }

    fn wrong_key(text: String) -> Self {
        Self { cause: "WRONG_KEY".to_owned(), text }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let cause = error.code().map_or_else(|| "UNKNOWN".to_owned(), |code| code.to_string());
        Self { cause, text: error.to_string() }
    }
}

/// The participants of a workload, and their entries in the cluster's settings.
pub(super) struct Services {
    participants: Participants,
    resources: Arc<[ResourceName]>,
    _server: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Workload {
    pub(super) async fn start(verdict: &Verdict, shape: Shape, listen: &str) -> Result<(Self, Services), ClientError> {
        let Shape { work, branches, payload, .. } = shape;
        // Several benchmarks may run at once.
        let run = hex::encode(&verdict.new_xid().as_bytes()[12..]);
        let resources: Arc<[ResourceName]> =
            (1..=branches).map(|number| format!("bench-{run}-{number}").try_into()).collect::<Result<_, _>>()?;
        let listen = (work == Work::Endpoints).then_some(listen);
        let services = Services::start(verdict, Arc::clone(&resources), listen).await?;
        Ok((Self { verdict: verdict.clone(), work, resources, payload: vec![b'.'; payload].into() }, services))
    }

    /// Runs one transaction until it has an outcome.
    pub(super) async fn run_one(&self, key: Option<&str>) -> Result<Xid, Failure> {
        if self.work != Work::Sagas {
            return self.commit(key).await;
        }
        let saga = self.saga(key.unwrap_or_default())?;
        match saga.run().await? {
            SagaOutcome::Committed(_) => Ok(saga.xid()),
            SagaOutcome::Aborted(reason) => Err(Failure::aborted(Some(reason))),
        }
    }

    /// Fails unless the key gets its first outcome.
    pub(super) async fn repeat(&self, UsedKey { key, xid, .. }: &UsedKey) -> Result<(), Failure> {
        let wrong = |got: String| Failure::wrong_key(format!("{key} committed as {xid}, but its repeat got {got}"));
        let status = if self.work == Work::Sagas {
            self.saga(key)?.submit().await?
        } else {
            match self.verdict.begin_once(key, Duration::ZERO).await? {
                BeginOnce::Existing(status) => status,
                BeginOnce::Started(_) => return Err(wrong("a new transaction".to_owned())),
            }
        };
        match status.decision.map(|decision| decision.outcome) {
            Some(Outcome::Committed) if status.xid == *xid => Ok(()),
            outcome => Err(wrong(format!("{}, {}", status.xid, outcome.map_or("undecided", Outcome::name)))),
        }
    }

    async fn commit(&self, key: Option<&str>) -> Result<Xid, Failure> {
        let mut transaction = match key {
            None => self.verdict.transaction(),
            Some(key) => match self.verdict.begin_once(key, Duration::ZERO).await? {
                BeginOnce::Started(transaction) => transaction,
                BeginOnce::Existing(other) => return Err(Failure::wrong_key(format!("{} has {key}", other.xid))),
            },
        };
        for resource in self.resources.iter() {
            let branch = transaction.add(resource.clone(), self.payload.clone())?;
            if self.work == Work::Votes {
                transaction.drive_locally(branch.number, Arc::new(NoWork))?;
            }
        }
        let xid = transaction.xid();
        let decision = transaction.commit().await?;
        if decision.outcome == Outcome::Committed { Ok(xid) } else { Err(Failure::aborted(decision.reason)) }
    }

    fn saga(&self, key: &str) -> Result<Saga, CallError> {
        let mut saga = self.verdict.saga(key);
        for resource in self.resources.iter() {
            saga.step(SagaStep::raw(resource.as_str(), self.payload.clone()))?;
        }
        Ok(saga)
    }
}

/// Whether a name is that of a benchmark's resource, such as `bench-0a1b2c3d-1`.
fn is_of_benchmark(name: &str) -> bool {
    let parts = name.strip_prefix("bench-").and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(run, number)| run.len() == 8 && hex::decode(run).is_ok() && number.parse::<u8>().is_ok())
}

/// Stands in for the participants of all earlier benchmarks until their transactions have ended, and removes their
/// resources. Returns how many there were.
pub(super) async fn clean(verdict: &Verdict) -> Result<usize, ClientError> {
    let names = read_table(&verdict.settings().await?.toml, "resources")?.into_iter().map(|(name, _)| name);
    let left: Vec<ResourceName> =
        names.filter(|name| is_of_benchmark(name)).map(TryInto::try_into).collect::<Result<_, _>>()?;
    // A stream serves at most 64 resources.
    for resources in left.chunks(64) {
        Services::start(verdict, resources.into(), None).await?.stop(verdict).await?;
    }
    Ok(left.len())
}

impl Services {
    /// Without an address to listen at, the participants open a stream.
    async fn start(
        verdict: &Verdict,
        resources: Arc<[ResourceName]>,
        listen: Option<&str>,
    ) -> Result<Self, ClientError> {
        let managers = resources.iter().map(|name| (name.clone(), Arc::new(NoWork) as Arc<dyn ResourceManager>));
        let mut participants = Participants::start(managers, verdict.clone(), ParticipantOptions::default());
        let mut server = JoinSet::new();
        let mut address = ResourceKind::Stream.name().to_owned();
        if let Some(listen) = listen {
            let listening = listener::listen(listen, None).await;
            let (incoming, local) = listening.map_err(|error| ClientError::Settings(format!("--listen: {error}")))?;
            let router = listener::server().add_service(ParticipantServer::new(participants.handlers()));
            server.spawn(router.serve_with_incoming(incoming));
            address = format!("http://{local}");
        }
        let entries = resources.iter().map(|name| (name.to_string(), address.clone())).collect();
        set_resources(verdict, COMMAND, entries).await.map_err(|error| match error {
            ClientError::Call(CallError::Refused { code: code @ RefusalCode::Forbidden, text }) => {
                CallError::Refused { code, text: format!("{text}: a benchmark needs an admin") }.into()
            }
            error => error,
        })?;
        if listen.is_none() {
            participants.attach();
        }
        Ok(Self { participants, resources, _server: server })
    }

    /// Fails unless a first transaction commits.
    pub(super) async fn wait_until_reached(&self, workload: &Workload) -> Result<(), ClientError> {
        let by = Instant::now() + MAX_WAIT;
        while let Some(status) = self.participants.stream_status() {
            match status {
                StreamStatus::Attached { .. } => break,
                _ if Instant::now() < by => sleep(ASK_EVERY).await,
                _ => return Err(ClientError::Settings(format!("the participants cannot connect: {status:?}"))),
            }
        }
        let failed = |Failure { text, .. }| ClientError::Settings(format!("the first transaction failed: {text}"));
        workload.run_one(None).await.map(drop).map_err(failed)
    }

    /// Removes the resources, which the cluster allows once their branches are settled.
    pub(super) async fn stop(self, verdict: &Verdict) -> Result<(), ClientError> {
        let remove = |table: &mut Table| {
            table.retain(|name, _| self.resources.iter().all(|own| own.as_str() != name));
            Ok(())
        };
        let by = Instant::now() + MAX_WAIT;
        while let Err(error) = change_table(verdict, "resources", command_note(COMMAND), remove).await {
            let is_unreachable = matches!(error, ClientError::Call(CallError::Unknown { .. }));
            if is_unreachable || Instant::now() >= by {
                // Nobody may be reading any more.
                drop(writeln!(stderr(), "verdict: the benchmark's resources are left: run `verdict bench --clean`"));
                return Err(error);
            }
            sleep(ASK_EVERY).await;
        }
        Ok(())
    }
}

/// A participant without data. It has nothing to lock, and nothing to recover.
#[derive(Debug)]
struct NoWork;

#[tonic::async_trait]
impl ResourceManager for NoWork {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        Ok(Voted { output: StepOutput { no_confirm: request.step.is_some(), ..StepOutput::NONE }, ..Voted::PREPARED })
    }

    async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }

    async fn rollback(&self, _: Settle) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }

    async fn commit_one_phase(&self, _: OnePhase) -> Result<Conclusion, NotAnswered> {
        Ok(Conclusion::Fenced(None))
    }

    async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
        Ok(Vec::new())
    }
}

#[tonic::async_trait]
impl LocalBranch for NoWork {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        Ok(Voted::PREPARED)
    }

    async fn settle(&self, _: BranchId, _: Outcome) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }
}
