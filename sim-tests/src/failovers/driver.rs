//! How a node reaches a database. The product's own [`Fork`] judges what a server has kept.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;
use verdict_participant::{
    NotAnswered,
    xa::{
        BranchName, CheckResult, Finished, Identity, PreparedBranch, XaDatabase, XaOutcome,
        failovers::{
            CommittedBranch, Continuity, Failovers, ServerMark, Succession, Survival, Timing, another_server,
            fork::{Fork, Position},
        },
    },
};
use verdict_protocol::{ClusterId, LogTime, Outcome};

use super::server::{Server, State, read_evidence};

/// A name that leads to one server after the other.
pub(crate) type Address = Arc<Mutex<Server>>;

#[derive(Debug)]
pub(crate) struct Driver {
    address: Address,
    last_mark: Mutex<Option<ServerMark>>,
}

impl Driver {
    pub(crate) fn new(address: &Address) -> Self {
        Self { address: Arc::clone(address), last_mark: Mutex::default() }
    }

    async fn ask<T>(&self, ask: impl FnOnce(&mut State) -> T) -> Result<T, NotAnswered> {
        let server = self.address.lock().clone();
        send(&server, ask).await
    }
}

pub(crate) async fn send<T>(server: &Server, request: impl FnOnce(&mut State) -> T) -> Result<T, NotAnswered> {
    sleep(Duration::from_millis(2)).await;
    let reply = Some(&mut *server.lock()).filter(|state| !state.is_down).map(request);
    sleep(Duration::from_millis(2)).await;
    // The reply is lost if the server has stopped meanwhile.
    reply.filter(|_| !server.lock().is_down).ok_or_else(|| NotAnswered::unavailable("the server is down"))
}

fn identity(Position { system, timeline, .. }: Position) -> Identity {
    Identity { system: system.to_string(), timeline: timeline.to_string() }
}

#[tonic::async_trait]
impl XaDatabase for Driver {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        self.ask(|state| identity(state.position())).await
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        self.ask(|_| Vec::new()).await
    }

    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        Ok(self.scan(cluster, limit).await?.0)
    }

    async fn scan(&self, _: ClusterId, limit: usize) -> Result<(Vec<PreparedBranch>, Identity), NotAnswered> {
        let scan = |state: &mut State| {
            let evidence = |number| format!("{} {number}", state.timeline).into();
            let listed =
                state.prepared.iter().map(|(&branch, number)| PreparedBranch { branch, evidence: evidence(number) });
            (listed.take(limit).collect(), state.position())
        };
        let (listed, position) = self.ask(scan).await?;
        *self.last_mark.lock() = Some(position.to_mark());
        Ok((listed, identity(position)))
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        self.ask(|state| state.prepared.contains_key(&name.branch)).await
    }

    async fn finish(&self, name: BranchName, outcome: Outcome, _: &[u8]) -> Result<Finished, NotAnswered> {
        let was_prepared = self.ask(|state| state.finish(name.branch, outcome)).await?;
        Ok(if was_prepared { Finished::Done } else { Finished::NotPrepared })
    }

    async fn xa_outcome(&self, name: BranchName, evidence: &[u8]) -> Result<XaOutcome, NotAnswered> {
        let Some(origin) = read_evidence(evidence) else { return Ok(XaOutcome::Unknown) };
        let (present, trace) = self.ask(|state| (state.position(), state.trace(name.branch, origin.number))).await?;
        let is_own = origin.timeline == present.timeline
            || Fork::after(origin, present).judge(origin, Timing::Before, trace) == Some(Survival::Kept);
        Ok(if is_own { trace.status } else { XaOutcome::Unknown })
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        Some(self)
    }
}

#[tonic::async_trait]
impl Failovers for Driver {
    fn last_mark(&self) -> Option<ServerMark> {
        self.last_mark.lock().clone()
    }

    fn server_of(&self, evidence: &[u8]) -> Option<String> {
        read_evidence(evidence).map(|origin| format!("{}/{}", origin.system, origin.timeline))
    }

    fn records_names(&self) -> bool {
        false
    }

    fn has_gone_back(&self, last: &ServerMark, found: &ServerMark, written_since: LogTime) -> bool {
        Position::has_gone_back(last, found, written_since)
    }

    async fn continuity(&self, succession: &Succession) -> Result<Continuity, NotAnswered> {
        Ok(Fork::new(succession).expect("they are its marks").continuity())
    }

    async fn examine(
        &self,
        succession: &Succession,
        branches: &[CommittedBranch],
    ) -> Result<Vec<Option<Survival>>, NotAnswered> {
        let fork = Fork::new(succession).expect("they are its marks");
        let examine = |state: &mut State| {
            let judge = |branch: &CommittedBranch| {
                let origin = read_evidence(&branch.evidence).expect("each vote has evidence");
                fork.examine(branch, Some(origin), state.trace(branch.name.branch, origin.number))
            };
            state.position().to_mark().is_same_server(&succession.present).then(|| branches.iter().map(judge).collect())
        };
        self.ask(examine).await?.ok_or_else(another_server)
    }
}
