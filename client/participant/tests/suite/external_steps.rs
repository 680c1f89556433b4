//! Steps at a provider with idempotency keys, over the branch tables of all databases.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use verdict_client::{Conclusion, StepContext, StepOutput, StepResult, Vote};
use verdict_participant::{
    Done, ExternalHandler, ExternalStep, Journal, OnePhase, Prepare, ProviderError, ResourceManager, Settle, StepCall,
    StepError, rules::Record,
};

use crate::common::tables::{STAMP, branch, list_records, one_phase, prepare, refused, settle, unanswered};

#[derive(Debug, Default)]
struct Book {
    /// The amount of each key: a charge, or a negative one for a refund.
    lines: BTreeMap<String, i64>,
    calls: usize,
    loses_requests: bool,
    loses_replies: bool,
}

#[derive(Clone, Debug, Default)]
struct Provider(Arc<Mutex<Book>>);

impl Provider {
    fn with<T>(&self, look: impl FnOnce(&mut Book) -> T) -> T {
        look(&mut self.0.lock().unwrap())
    }

    /// The sum and the number of lines, and the number of calls. It starts a new book.
    fn close(&self) -> (i64, usize, usize) {
        let book = self.with(std::mem::take);
        (book.lines.values().sum(), book.lines.len(), book.calls)
    }
}

#[tonic::async_trait]
impl ExternalHandler for Provider {
    type Input = i64;

    async fn call(&self, step: &StepCall<i64>) -> Result<Done, StepError<ProviderError>> {
        self.with(|book| {
            book.calls += 1;
            if book.loses_requests {
                return Err(StepError::Unavailable("timed out".to_owned()));
            }
            if step.input > 100 {
                return Err(StepError::refused("the card is declined", "DECLINED"));
            }
            let amount = *book.lines.entry(step.key()).or_insert(step.input + step.result::<i64>(9).unwrap_or(0));
            match (book.loses_replies, step.input) {
                (true, _) => Err(ProviderError::from("connection reset").into()),
                (false, 0) => Ok(Done::with(&"x".repeat(StepOutput::MAX_RESULT - 2))),
                (false, 1) => Ok(Done::with(&"x".repeat(StepOutput::MAX_RESULT))),
                (false, _) => Ok(Done::with(&amount)),
            }
        })
    }

    async fn undo(&self, step: &StepCall<i64>) -> Result<(), ProviderError> {
        self.with(|book| book.lines.insert(step.undo_key(), -step.own_result().unwrap_or(step.input)));
        Ok(())
    }
}

/// An earlier step has returned a fee of 2.
fn step(n: u64, amount: &'static str) -> Prepare {
    let plain = prepare(n, amount);
    let results = vec![StepResult { number: 9, resource: plain.resource.clone(), value: b"2".to_vec() }];
    Prepare { step: Some(StepContext { results, ..StepContext::default() }), ..plain }
}

fn undo(n: u64, amount: &'static str) -> Settle {
    Settle { payload: amount.into(), ..settle(n) }
}

fn last(n: u64, amount: &'static str, fence: bool, retriable: bool, by_hand: bool) -> OnePhase {
    OnePhase { step: Some(StepContext { results: Vec::new(), retriable, by_hand }), ..one_phase(n, amount, fence) }
}

async fn assert_no_money_is_lost(table: impl ResourceManager) {
    let provider = Provider::default();
    let charges = ExternalStep::new(table, provider.clone());
    let is_committed =
        async |request| matches!(charges.commit_one_phase(request).await.unwrap(), Conclusion::Committed(_));

    for _ in 0..2 {
        assert_eq!(charges.prepare(step(1, "50")).await.unwrap().output.result, b"52");
    }
    for _ in 0..2 {
        assert_eq!(charges.rollback(undo(1, "50")).await.unwrap().reason, None);
    }
    assert_eq!(charges.prepare(step(1, "50")).await.unwrap().vote, Vote::Refused);
    assert_eq!(provider.close(), (0, 2, 1), "a recorded answer needs no further call");

    // The charge has no reply, and arrives after its undo. The undo has used its key by then.
    for (n, loses_requests) in [(2, true), (3, false)] {
        provider.with(|book| (book.loses_requests, book.loses_replies) = (loses_requests, true));
        unanswered(charges.prepare(step(n, "50")).await);
        unanswered(charges.rollback(undo(n, "50")).await);
        let undone = (1..n).map(|n| (branch(n), Some(Record::Undone)));
        assert_eq!(list_records(&charges, STAMP).await, undone.chain([(branch(n), None)]).collect::<Vec<_>>());
        provider.with(|book| (book.loses_requests, book.loses_replies) = (false, false));
        charges.rollback(undo(n, "50")).await.unwrap();
        assert!(provider.with(|book| book.lines.values().any(|amount| *amount == 52)), "with the earlier result");
        assert_eq!(provider.close(), (0, 2, 3));
    }

    for _ in 0..2 {
        assert_eq!(charges.rollback(undo(4, "50")).await.unwrap().reason.unwrap().text, "VERDICT_NO_RECORD");
    }
    assert_eq!(charges.prepare(step(4, "50")).await.unwrap().vote, Vote::Refused);
    assert!(
        !is_committed(last(5, "50", true, false, false)).await
            && !is_committed(last(5, "50", false, false, false)).await
    );
    assert!(
        !is_committed(last(6, "50", true, false, true)).await && !is_committed(last(6, "50", false, true, false)).await
    );
    assert_eq!(refused(charges.prepare(step(7, "\"text\"")).await).0, "UNKNOWN_INPUT");
    assert_eq!(provider.close(), (0, 0, 0), "a step that has not begun is never called");

    assert_eq!(refused(charges.prepare(step(8, "500")).await).0, "DECLINED");
    charges.rollback(undo(8, "500")).await.unwrap();
    for _ in 0..2 {
        unanswered(charges.commit_one_phase(last(9, "500", false, true, false)).await);
    }
    assert_eq!(provider.close(), (0, 0, 3), "the refusal of a retriable step is not final");

    provider.with(|book| book.loses_requests = true);
    unanswered(charges.commit_one_phase(last(10, "50", false, false, false)).await);
    provider.with(|book| book.loses_requests = false);
    assert!(is_committed(last(10, "50", true, false, false)).await, "the pivot may have been sent");
    assert!(is_committed(last(10, "50", true, false, true)).await, "people and the service both did it");
    assert_eq!(provider.close(), (50, 1, 2));

    assert_eq!(charges.prepare(step(11, "0")).await.unwrap().output.result.len(), StepOutput::MAX_RESULT);
    assert_eq!(charges.prepare(step(11, "0")).await.unwrap().output.result.len(), StepOutput::MAX_RESULT);
    provider.close();
    let too_long = Prepare { step: Some(StepContext::default()), ..step(12, "1") };
    unanswered(charges.prepare(too_long).await);
    charges.rollback(undo(12, "1")).await.unwrap();
    assert_eq!(provider.close(), (0, 2, 2), "a charge whose result is too long is undone");
    assert_eq!(charges.recover(10).await.unwrap(), []);
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn external_steps_in_sqlite() {
    use verdict_participant::sqlite::{BranchTable, TableOptions};
    let folder = tempfile::tempdir().unwrap();
    assert_no_money_is_lost(BranchTable::open(folder.path().join("a.db"), Journal, TableOptions::default()).unwrap())
        .await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn external_steps_in_postgres() {
    use verdict_participant::postgres::{
        pool,
        table::{BranchTable, TableOptions},
    };

    use crate::common::{
        postgres_seats::{dsn, start_server},
        seats_service::Server as _,
    };
    let server = start_server().await;
    server.create_schema("external").await;
    let pool = pool(&dsn(&server, "external"), 4).unwrap();
    assert_no_money_is_lost(BranchTable::open(pool, Journal, TableOptions::default()).await.unwrap()).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn external_steps_in_mariadb() {
    use verdict_participant::mysql::{
        pool,
        table::{BranchTable, TableOptions},
    };

    use crate::common::seats_service::Server as _;
    let server = verdict_testkit::mariadb::MariaDb::start().await;
    server.create_schema("external").await;
    let pool = pool(&server.url("root", "external"), 4).unwrap();
    assert_no_money_is_lost(BranchTable::open(pool, Journal, TableOptions::default()).await.unwrap()).await;
}
