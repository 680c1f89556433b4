//! What clients do: they commit, repeat, race and abandon transactions at several participants, in every way that the
//! protocol allows.

mod calls;
mod databases;
mod intruder;
mod keys_and_sessions;
mod local_branches;
mod operations;
mod operator;
mod sagas;
pub(crate) mod tenants;
mod upgrade;

use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_client::{Branch, Transaction, Verdict, wire::millis};

pub use self::calls::look_up;
pub(crate) use self::{intruder::run_intruder, operator::run_operator, upgrade::run_upgrade};
use crate::{
    addresses::resource_name,
    history::{EventKind, History, now},
    plan::Host,
    shared::Shared,
    situations,
};

/// The process of a client. Its workers run transactions until no new ones may begin.
pub async fn run_client(shared: Arc<Shared>, client: usize) {
    let verdict = if shared.plan.has_tenant {
        let verdict = tenants::connect(&shared, Host::Client(client), tenants::SHOP).await;
        shared.history.record(Host::Client(client), EventKind::Reached(situations::TENANT_CLIENT));
        verdict
    } else {
        shared.verdict(Host::Client(client))
    };
    let workers: Vec<_> = (0..shared.plan.workers)
        .map(|number| {
            let worker = Worker {
                shared: Arc::clone(&shared),
                host: Host::Client(client),
                verdict: verdict.clone(),
                random: Arc::new(Mutex::new(StdRng::seed_from_u64(shared.draw()))),
            };
            tokio::spawn(async move {
                worker.wait_for_bad_sagas(client, number).await;
                worker.run(client).await
            })
        })
        .collect();
    for worker in workers {
        // A worker that panics ends the whole simulation.
        drop(worker.await);
    }
    // The process stays up without work.
    std::future::pending().await
}

/// Runs one transaction after another.
#[derive(Clone, Debug)]
struct Worker {
    shared: Arc<Shared>,
    host: Host,
    verdict: Verdict,
    random: Arc<Mutex<StdRng>>,
}

/// How a client runs a transaction.
#[derive(Clone, Copy, Debug)]
enum Pattern {
    /// Commits with a list of all branches.
    Plain,
    /// Registers the branches one by one, then commits.
    Enlist,
    /// Begins the transaction explicitly.
    Begin,
    /// Stops waiting for Commit. Later commits again, rolls back, or does nothing.
    Abandon,
    /// Repeats Commit again and again after a short timeout.
    Impatient,
    /// Commits and rolls back at the same time.
    Race,
    /// Registers branches and rolls back. Sometimes a late Commit follows.
    Rollback,
    /// Registers branches and does nothing more.
    Vanish,
    /// Reads the status after the decision, and commits again.
    Repeat,
    /// Resumes a transaction of any client.
    Resume,
    /// Commits, waits until the transaction has ended, and reads its data.
    ReadBack,
    /// Prepares the branches at the participants, and commits with their votes.
    PrepareFirst,
    /// Lets the client library prepare and settle the branches.
    DriveLocally,
    /// Begins with an idempotency key that other clients use too.
    UseKey,
    /// Opens a session that other clients use too.
    UseSession,
    /// Runs a saga.
    Saga,
}

const PATTERNS: [(Pattern, u32); 16] = [
    (Pattern::Plain, 30),
    (Pattern::Enlist, 12),
    (Pattern::Begin, 8),
    (Pattern::Abandon, 14),
    (Pattern::Impatient, 5),
    (Pattern::Race, 10),
    (Pattern::Rollback, 5),
    (Pattern::Vanish, 4),
    (Pattern::Repeat, 9),
    (Pattern::Resume, 8),
    (Pattern::ReadBack, 8),
    (Pattern::PrepareFirst, 9),
    (Pattern::DriveLocally, 9),
    (Pattern::UseKey, 7),
    (Pattern::UseSession, 6),
    (Pattern::Saga, 20),
];

impl Worker {
    fn random(&self) -> MutexGuard<'_, StdRng> {
        self.random.lock()
    }

    fn history(&self) -> &History {
        &self.shared.history
    }

    /// The first worker submits them at a quiet moment, when nothing else shows that their participant is alive.
    async fn wait_for_bad_sagas(&self, client: usize, worker: usize) {
        const SUBMIT_AT: Duration = Duration::from_secs(1);
        if self.shared.plan.bad_sagas == 0 || now() > SUBMIT_AT {
            return;
        }
        sleep(SUBMIT_AT - now()).await;
        if (client, worker) == (0, 0) && self.shared.registry.begin(client) {
            self.submit_bad_sagas().await;
            self.shared.registry.end(client);
        }
        sleep(SUBMIT_AT).await;
    }

    async fn run(&self, client: usize) {
        while self.shared.registry.begin(client) {
            self.run_transaction().await;
            self.shared.registry.end(client);
            let max_pause_ms = millis(self.shared.plan.max_pause);
            let pause_ms = self.random().random_range(0..=max_pause_ms.max(1));
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    async fn run_transaction(&self) {
        let total: u32 = PATTERNS.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.random().random_range(0..total);
        let pattern = PATTERNS.iter().find(|(_, weight)| {
            let is_drawn = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            is_drawn
        });
        match pattern.map_or(Pattern::Plain, |(pattern, _)| *pattern) {
            Pattern::Plain if self.shared.plan.databases > 0 && self.with_probability(0.4) => {
                self.use_databases().await
            }
            Pattern::Plain if self.shared.plan.forgets() && self.with_probability(0.3) => self.commit_late().await,
            Pattern::Plain => self.commit(&self.maybe_delegate(self.add_branches(self.verdict.transaction()))).await,
            Pattern::Enlist => {
                let mut transaction = self.add_branches(self.verdict.transaction());
                if self.with_probability(0.5) {
                    transaction = self.enlist_and_leave_out(&transaction).await;
                } else {
                    self.enlist(&transaction, true).await;
                }
                self.commit(&transaction).await;
            }
            Pattern::Begin => self.begin().await,
            Pattern::Abandon => self.abandon().await,
            Pattern::Impatient => self.retry_early().await,
            Pattern::Race => self.race().await,
            Pattern::Rollback => {
                let transaction = self.add_branches(self.verdict.transaction());
                self.enlist(&transaction, false).await;
                self.rollback(&transaction).await;
                if self.with_probability(0.3) {
                    self.commit(&transaction).await;
                }
            }
            Pattern::Vanish => self.enlist(&self.add_branches(self.verdict.transaction()), false).await,
            Pattern::Repeat => {
                let transaction = self.maybe_delegate(self.add_branches(self.verdict.transaction()));
                self.commit(&transaction).await;
                self.get(transaction.xid()).await;
                self.commit(&transaction).await;
            }
            Pattern::ReadBack => {
                let transaction = self.add_branches(self.verdict.transaction());
                self.commit(&transaction).await;
                self.read_lists(transaction.xid()).await;
            }
            Pattern::PrepareFirst => self.prepare_first().await,
            Pattern::DriveLocally => self.drive_locally().await,
            Pattern::UseKey => self.use_key().await,
            Pattern::UseSession => self.use_session().await,
            Pattern::Saga => self.run_saga().await,
            Pattern::Resume => {
                let found = self.shared.registry.draw_open(&mut self.random());
                let Some((xid, branches, delegate)) = found else { return };
                let mut transaction = self.verdict.resume(xid);
                if let Some(number) = delegate {
                    transaction.set_last_resource(number);
                }
                for branch in branches {
                    transaction.add_branch(branch).expect("the branches were right before");
                }
                self.commit(&transaction).await;
            }
        }
    }

    fn with_probability(&self, probability: f64) -> bool {
        self.random().random_bool(probability)
    }

    /// Adds branches with drawn operations, at any participant that is no database.
    fn add_branches(&self, transaction: Transaction) -> Transaction {
        self.add_branches_at(transaction, self.shared.plan.participants)
    }

    /// Adds branches with drawn operations, at the first `participants` participants.
    fn add_branches_at(&self, mut transaction: Transaction, participants: usize) -> Transaction {
        let (operations, filler) = {
            let random = &mut *self.random();
            let operations = operations::draw(random, participants);
            // Large payloads: only a write of more than a sector can be torn.
            (operations, if random.random_bool(0.5) { random.random_range(0..1_500) } else { 0 })
        };
        let (mut branches, mut described) = (Vec::new(), Vec::new());
        for (number, (participant, operation)) in (1..).zip(&operations) {
            let (resource, payload) = (resource_name(*participant), operation.payload(filler).into());
            let branch = Branch { number, resource, payload, vote: None };
            transaction.add_branch(branch.clone()).expect("the numbers differ");
            branches.push(branch);
            described.push((number, *participant, operation.to_string()));
        }
        let xid = transaction.xid();
        self.history().record(self.host, EventKind::Created { xid, branches: described });
        self.shared.registry.add(xid, branches);
        transaction
    }

    async fn begin(&self) {
        let Ok(transaction) = self.verdict.begin(Duration::from_millis(1_500)).await else { return };
        let transaction = self.add_branches(transaction);
        self.enlist(&transaction, false).await;
        self.commit(&transaction).await;
    }

    async fn abandon(&self) {
        let transaction = self.maybe_delegate(self.add_branches(self.verdict.transaction()));
        let limit = Duration::from_millis(self.random().random_range(1..400));
        if timeout(limit, self.commit(&transaction)).await.is_ok() {
            return;
        }
        let pause = Duration::from_millis(self.random().random_range(0..1_500));
        sleep(pause).await;
        if self.with_probability(0.4) {
            self.commit(&transaction).await;
        } else if self.with_probability(0.5) {
            self.rollback(&transaction).await;
        }
    }

    /// Sends many requests for one transaction, and cancels each before its reply: the server must not keep them.
    async fn retry_early(&self) {
        let transaction = self.maybe_delegate(self.add_branches(self.verdict.transaction()));
        for _ in 0..30 {
            let limit = Duration::from_millis(self.random().random_range(1..100));
            if timeout(limit, self.commit(&transaction)).await.is_ok() {
                return;
            }
        }
        self.commit(&transaction).await;
    }

    async fn race(&self) {
        let transaction = Arc::new(self.maybe_delegate(self.add_branches(self.verdict.transaction())));
        let (worker, other) = (self.clone(), Arc::clone(&transaction));
        let pause = Duration::from_millis(self.random().random_range(0..60));
        let rollback = tokio::spawn(async move {
            sleep(pause).await;
            worker.rollback(&other).await;
        });
        self.commit(&transaction).await;
        drop(rollback.await);
    }
}
