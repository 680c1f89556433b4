//! The transactions of a benchmark, and the participants that answer them at once.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use clap::ValueEnum;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use toml::Table;
use verdict_client::{
    BranchId, CallError, Conclusion, LocalBranch, Outcome, Reason, ResourceName, SagaOutcome, SagaStep, Verdict,
};
use verdict_participant::{
    NotAnswered, OnePhase, ParticipantOptions, Participants, Prepare, ResourceManager, Settle, Settled, StepOutput,
    StreamStatus, Voted,
};
use verdict_proto::v1::participant_server::ParticipantServer;

use crate::{
    admin::{
        connect::ClientError,
        settings::{change_table, command_note, set_resources},
    },
    support::listener,
};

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

/// The participants of a workload, and their entries in the cluster's settings.
pub(super) struct Services {
    participants: Participants,
    resources: Arc<[ResourceName]>,
    _server: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Workload {
    pub(super) async fn start(
        verdict: &Verdict,
        work: Work,
        branches: u32,
        payload: usize,
        listen: &str,
    ) -> Result<(Self, Services), ClientError> {
        // Several benchmarks may run at once.
        let run = hex::encode(&verdict.new_xid().as_bytes()[12..]);
        let resources: Arc<[ResourceName]> =
            (1..=branches).map(|number| format!("bench-{run}-{number}").try_into()).collect::<Result<_, _>>()?;
        let managers = resources.iter().map(|name| (name.clone(), Arc::new(NoWork) as Arc<dyn ResourceManager>));
        let mut participants = Participants::start(managers, verdict.clone(), ParticipantOptions::default());
        let (mut server, mut address) = (JoinSet::new(), "stream".to_owned());
        if work == Work::Endpoints {
            let listening = listener::listen(listen, None).await;
            let (incoming, local) = listening.map_err(|error| ClientError::Settings(format!("--listen: {error}")))?;
            let router = listener::server().add_service(ParticipantServer::new(participants.handlers()));
            server.spawn(router.serve_with_incoming(incoming));
            address = format!("http://{local}");
        }
        let entries = resources.iter().map(|name| (name.to_string(), address.clone())).collect();
        set_resources(verdict, COMMAND, entries).await?;
        if work != Work::Endpoints {
            participants.attach();
        }
        let workload = Self { verdict: verdict.clone(), work, resources, payload: vec![b'.'; payload].into() };
        let services = Services { participants, resources: Arc::clone(&workload.resources), _server: server };
        Ok((workload, services))
    }

    /// Runs one transaction until it has an outcome.
    pub(super) async fn run_one(&self) -> Result<(), Failure> {
        let aborted = if self.work == Work::Sagas { self.run_saga().await } else { self.commit().await };
        match aborted {
            Ok(None) => Ok(()),
            Ok(Some(reason)) => Err(Failure { cause: "ABORTED".to_owned(), text: reason.text }),
            Err(error) => {
                let cause = error.code().map_or_else(|| "UNKNOWN".to_owned(), |code| code.to_string());
                Err(Failure { cause, text: error.to_string() })
            }
        }
    }

    /// Returns the reason of an abort.
    async fn commit(&self) -> Result<Option<Reason>, CallError> {
        let mut transaction = self.verdict.transaction();
        for resource in self.resources.iter() {
            let branch = transaction.add(resource.clone(), self.payload.clone())?;
            if self.work == Work::Votes {
                transaction.drive_locally(branch.number, Arc::new(NoWork))?;
            }
        }
        let decision = transaction.commit().await?;
        let unknown = || Reason::refused("the reason is not kept", "", false);
        Ok((decision.outcome == Outcome::Aborted).then(|| decision.reason.unwrap_or_else(unknown)))
    }

    async fn run_saga(&self) -> Result<Option<Reason>, CallError> {
        let mut saga = self.verdict.saga("");
        for resource in self.resources.iter() {
            saga.step(SagaStep::raw(resource.as_str(), self.payload.clone()))?;
        }
        Ok(match saga.run().await? {
            SagaOutcome::Committed(_) => None,
            SagaOutcome::Aborted(reason) => Some(reason),
        })
    }
}

impl Services {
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
        workload.run_one().await.map_err(failed)
    }

    /// Removes the resources, which the cluster allows once their branches are settled.
    pub(super) async fn stop(self, verdict: &Verdict) -> Result<(), ClientError> {
        let remove = |table: &mut Table| {
            table.retain(|name, _| self.resources.iter().all(|own| own.as_str() != name));
            Ok(())
        };
        let by = Instant::now() + MAX_WAIT;
        while let Err(error) = change_table(verdict, "resources", command_note(COMMAND), remove).await {
            if Instant::now() >= by {
                let names = self.resources.iter().map(ResourceName::as_str).collect::<Vec<_>>().join(", ");
                let advice = "`verdict resource remove` removes them";
                return Err(ClientError::Settings(format!("the resources {names} are left, {advice}: {error}")));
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
