//! An application that transfers between `bank` and `shop`, and keeps its connection as long as that works.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::sleep;
use verdict_client::{BranchId, Decision, LocalBranch, NotAnswered, Outcome, Settled, Verdict, Voted};

use super::{
    driver::{Address, send},
    name,
    server::Server,
};

#[derive(Debug)]
pub(super) struct Application {
    verdict: Verdict,
    /// Whether its SDK is of a release that sends no positions.
    is_released: bool,
    bank: Address,
    shop: Server,
    connection: Arc<Mutex<Option<Server>>>,
}

impl Application {
    pub(super) fn new(verdict: &Verdict, is_released: bool, bank: &Address, shop: &Server) -> Self {
        let (verdict, bank, shop) = (verdict.clone(), Arc::clone(bank), Arc::clone(shop));
        Self { verdict, is_released, bank, shop, connection: Arc::default() }
    }

    /// Returns the server of `bank` that it has used.
    pub(super) async fn transfer(&self) -> (Server, Option<Decision>) {
        self.connection.lock().take_if(|server| server.lock().is_down);
        let bank = self.connection.lock().get_or_insert_with(|| self.bank.lock().clone()).clone();
        let mut transaction = self.verdict.transaction();
        for (resource, server) in [("bank", &bank), ("shop", &self.shop)] {
            let branch = Branch {
                server: Arc::clone(server),
                connection: Arc::clone(&self.connection),
                with_position: !self.is_released,
                evidence: OnceLock::new(),
            };
            let added = transaction.add(name(resource), Bytes::new()).expect("the branch is valid");
            transaction.drive_locally(added.number, Arc::new(branch)).expect("it was added");
        }
        let decision = transaction.commit().await.ok();
        sleep(Duration::from_millis(40)).await;
        (bank, decision)
    }
}

#[derive(Debug)]
struct Branch {
    server: Server,
    connection: Arc<Mutex<Option<Server>>>,
    with_position: bool,
    evidence: OnceLock<Bytes>,
}

#[tonic::async_trait]
impl LocalBranch for Branch {
    async fn prepare(&self, branch: BranchId) -> Result<Voted, NotAnswered> {
        let evidence = send(&self.server, |state| state.prepare(branch, self.with_position)).await?;
        self.evidence.get_or_init(|| evidence);
        Ok(Voted::PREPARED)
    }

    fn payload(&self) -> Option<Bytes> {
        self.evidence.get().cloned()
    }

    async fn discard_connection(&self) {
        *self.connection.lock() = None;
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        let was_prepared = send(&self.server, |state| state.finish(branch, outcome)).await?;
        if was_prepared { Ok(Settled::DONE) } else { Err(NotAnswered::unavailable("its agent settles it")) }
    }
}
