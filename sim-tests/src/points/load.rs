//! Applications that commit in each of the ways that a pause has to hold back.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{Instant, sleep};
use verdict_client::{BranchId, CallError, LocalBranch, NotAnswered, Outcome, Settled, Verdict, Voted};

use super::World;
use crate::{
    failovers::{driver::send, name, server::Server},
    script_nodes::connect,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// All votes come with the commit.
    Transfer,
    /// A participant's vote decides.
    WithParticipant,
    WithLastResource,
    /// Its timeout is shorter than a pause.
    Hurried,
    /// The application dies after the decision, and has settled only one branch.
    HalfSettled,
    /// It uses only `stock`.
    Elsewhere,
}

/// What one application has seen.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub(super) commits: usize,
    pub(super) failures: Vec<String>,
    pub(super) longest: Duration,
}

impl World {
    /// It runs until the script ends.
    pub(super) fn start_application(self: &Arc<Self>, work: Work, random: &mut StdRng) -> Arc<Mutex<Seen>> {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let (world, own, mut random) = (Arc::clone(self), Arc::clone(&seen), StdRng::from_rng(random));
        drop(tokio::spawn(async move {
            let verdict = connect(1..=3, random.random(), 0);
            loop {
                sleep(Duration::from_millis(random.random_range(0..150))).await;
                let began = Instant::now();
                let result = world.commit(&verdict, work, &mut random).await;
                let mut seen = own.lock();
                seen.longest = seen.longest.max(began.elapsed());
                match result {
                    Ok(Outcome::Committed) => seen.commits += 1,
                    failure => seen.failures.push(format!("{failure:?}")),
                }
            }
        }));
        seen
    }

    pub(super) async fn commit(
        &self,
        verdict: &Verdict,
        work: Work,
        random: &mut StdRng,
    ) -> Result<Outcome, CallError> {
        let mut transaction = match work {
            Work::Hurried => verdict.begin(Duration::from_millis(600)).await?,
            _ => verdict.transaction(),
        };
        let databases = [("bank", &self.bank), ("shop", &self.shop), ("stock", &self.stock)];
        for (resource, server) in if work == Work::Elsewhere { &databases[2..] } else { &databases[..2] } {
            let settles = work != Work::HalfSettled || *resource == "bank";
            let delay = settles.then(|| Duration::from_millis(random.random_range(0..60)));
            let added = transaction.add(name(resource), Bytes::new())?;
            transaction.drive_locally(added.number, Arc::new(Branch { server: Arc::clone(server), delay }))?;
        }
        if work == Work::WithParticipant {
            transaction.add(name("seats"), "work".into())?;
        }
        if work == Work::WithLastResource {
            self.delegating.lock().insert(transaction.xid());
            let last = transaction.add(name("mainframe"), transaction.xid().to_string().into())?;
            transaction.set_last_resource(last.number);
        }
        Ok(transaction.commit().await?.outcome)
    }
}

#[derive(Debug)]
struct Branch {
    server: Server,
    /// After how long the application settles it, if at all.
    delay: Option<Duration>,
}

#[tonic::async_trait]
impl LocalBranch for Branch {
    async fn prepare(&self, branch: BranchId) -> Result<Voted, NotAnswered> {
        send(&self.server, |state| state.prepare(branch, true)).await.map(|_| Voted::PREPARED)
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        sleep(self.delay.ok_or_else(|| NotAnswered::unavailable("the application has died"))?).await;
        send(&self.server, |state| state.finish(branch, outcome)).await.map(|_| Settled::DONE)
    }
}
