//! The parent module names the database.

use std::{
    env,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    task::Poll,
    time::{Duration, SystemTime},
};

use sqlx::{AssertSqlSafe, Connection as _, Executor, PgPool, Pool, Row as _, pool::PoolOptions};
use tokio::{
    sync::{Barrier, Mutex, MutexGuard, Notify},
    time::{sleep, timeout},
};
use verdict_client::{
    AtomicError, BranchId, LocalBranch, NotAnswered, Options, Outcome, Retries, Settled, Transaction, Verdict, Voted,
};
use verdict_outbox::{Applied, Event, Inbox, Message, NotApplied, Order, Uuid, Window};
use verdict_participant::driver::async_trait;
use verdict_sqlx::{
    Error, PgResource,
    outbox::{InboxConnection, handler},
};

use super::*;
use crate::postgres_dialect;

type Fallible<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone)]
struct App {
    verdict: Verdict,
    resource: Resource,
    pool: Pool<Db>,
    admin: Pool<Db>,
    _alone: Arc<MutexGuard<'static, ()>>,
}

fn variable(name: &str) -> String {
    env::var(name).expect("tests/test_sqlx.py runs these tests")
}

async fn number(executor: impl Executor<'_, Database = Db>, sql: &'static str) -> Fallible<i64> {
    Ok(executor.fetch_one(sql).await?.try_get_unchecked::<&str, _>(0)?.parse()?)
}

impl App {
    async fn start(connections: u32) -> Fallible<Self> {
        static DATABASE: Mutex<()> = Mutex::const_new(());
        let _alone = Arc::new(DATABASE.lock().await);
        let url = variable(&format!("{}_URL", NAME.to_uppercase()));
        let verdict = Verdict::new(Options::new([variable("VERDICT_NODES")]))?;
        let options = PoolOptions::<Db>::new().max_connections(connections);
        let options = options.after_connect(|it, _| Box::pin(async { it.execute(SET_UP).await.map(drop) }));
        let (pool, admin) = (options.connect(&url).await?, Pool::<Db>::connect(&url).await?);
        admin.execute("UPDATE account SET balance = 100").await?;
        let resource = Resource::open(&verdict, NAME.try_into()?, pool.clone()).await?;
        Ok(Self { verdict, resource, pool, admin, _alone })
    }

    async fn deposit(&self, tx: &mut Transaction) -> Fallible {
        Ok(add(&mut *self.resource.enlist(tx).await?.connection().await?, 1, 1).await?)
    }

    async fn balance(&self) -> Fallible<i64> {
        number(&self.admin, "SELECT balance FROM account WHERE id = 1").await
    }

    async fn wait_for_prepared(&self, count: usize) -> Fallible {
        let wait = async {
            while self.admin.fetch_all(PREPARED).await?.len() != count {
                sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        timeout(Duration::from_secs(60), wait).await?
    }

    async fn kill(&self, session: i64) -> Fallible {
        self.admin.execute(AssertSqlSafe(KILL.replace('?', &session.to_string()))).await?;
        Ok(())
    }

    /// The pool's next user has its settings, and both its statements and its transactions commit.
    async fn check_pool(&self) -> Fallible {
        let mut connection = self.pool.acquire().await?;
        assert!(!connection.is_in_transaction());
        connection.fetch_one(HAS_SET_UP).await?;
        let read = || number(&self.admin, "SELECT balance FROM account WHERE id = 2");
        add(&mut connection, 2, 1).await?;
        assert_eq!(read().await?, 101);
        let mut local = connection.begin().await?;
        add(&mut local, 2, -1).await?;
        local.commit().await?;
        assert_eq!(read().await?, 100);
        Ok(())
    }
}

/// A branch that holds back the decision until it is notified.
#[derive(Debug, Default)]
struct Gate(Notify);

impl Gate {
    fn enlist(tx: &mut Transaction) -> Fallible<Arc<Self>> {
        let (gate, branch) = (Arc::<Self>::default(), tx.add("gate".try_into()?, "".into())?);
        tx.drive_locally(branch.number, gate.clone())?;
        Ok(gate)
    }
}

#[async_trait]
impl LocalBranch for Gate {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        self.0.notified().await;
        Ok(Voted::READ_ONLY)
    }

    async fn settle(&self, _: BranchId, _: Outcome) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }
}

#[tokio::test]
async fn begin_makes_a_savepoint_and_the_connection_returns_with_its_settings() -> Fallible {
    let app = App::start(1).await?;
    let connection = number(&app.pool, SESSION).await?;
    for (commits, balance) in [(false, 100), (true, 101), (true, 102)] {
        let result = app.verdict.atomic(async |tx| {
            let session = app.resource.enlist(tx).await?;
            let mut connection = session.connection().await?;
            connection.fetch_one(HAS_SET_UP).await?;
            let mut kept = connection.begin().await?;
            add(&mut kept, 1, 1).await?;
            kept.commit().await?;
            add(&mut *connection.begin().await?, 1, 10).await?;
            if commits { Ok(()) } else { Err("not wanted".into()) }
        });
        assert_eq!(result.await.err().map(|error| error.to_string()), (!commits).then(|| "not wanted".to_owned()));
        assert_eq!(app.balance().await?, balance);
        app.check_pool().await?;
        assert_eq!(number(&app.pool, SESSION).await?, connection);
    }
    Ok(())
}

#[tokio::test]
async fn a_refused_begin_ends_the_session_and_commits_nothing() -> Fallible {
    let app = App::start(1).await?;
    let result = app.verdict.atomic(async |tx| {
        let session = app.resource.enlist(tx).await?;
        add(&mut *session.connection().await?, 1, 1).await?;
        assert!(session.connection().await?.begin_with("BEGIN").await.is_err());
        assert!(matches!(session.connection().await, Err(Error::SessionEnded { .. })));
        Ok(())
    });
    assert!(matches!(result.await, Err(AtomicError::Aborted { .. })));
    assert_eq!(app.balance().await?, 100);
    app.check_pool().await
}

#[tokio::test]
async fn a_future_that_is_dropped_at_any_await_leaves_no_branch_in_the_pool() -> Fallible {
    let app = App::start(1).await?;
    let mut balance = 100;
    for commits in [false, true] {
        for polls in 1.. {
            let tx = app.verdict.transaction();
            let xid = tx.xid();
            let mut work = Box::pin(tx.run(async |tx| {
                let session = app.resource.enlist(tx).await?;
                let mut connection = session.connection().await?;
                let mut nested = connection.begin().await?;
                add(&mut nested, 1, 1).await?;
                nested.execute(SLEEP).await?;
                nested.commit().await?;
                if commits { Ok(()) } else { Err("not wanted".into()) }
            }));
            let mut left = 1..polls;
            let has_ended = poll_fn(|context| match work.as_mut().poll(context) {
                Poll::Pending if left.next().is_some() => Poll::Pending,
                poll => Poll::Ready(poll.is_ready()),
            })
            .await;
            drop(work);
            app.check_pool().await?;
            balance += i64::from(app.verdict.resume(xid).rollback("dropped").await?.outcome == Outcome::Committed);
            app.wait_for_prepared(0).await?;
            assert_eq!(
                number(&app.admin, "SELECT balance FROM account WHERE id = 1 FOR UPDATE").await?,
                balance,
                "poll {polls}"
            );
            if has_ended {
                break;
            }
        }
    }
    assert!(balance > 100);
    Ok(())
}

#[tokio::test]
async fn a_deadlock_across_databases_has_one_victim_which_is_retried() -> Fallible {
    let app = App::start(2).await?;
    let pool = PgPool::connect(&variable("SECOND_URL")).await?;
    let second = PgResource::open(&app.verdict, "second".try_into()?, pool).await?;
    let (barrier, xids) = (Arc::new(Barrier::new(2)), Arc::new(Mutex::new(Vec::new())));
    let transfers = [true, false].map(|is_forward| {
        let (app, second, barrier, xids) = (app.clone(), second.clone(), barrier.clone(), xids.clone());
        tokio::spawn(async move {
            let steps = AtomicU32::new(0);
            app.verdict
                .retrying(async |tx| {
                    xids.lock().await.push(tx.xid());
                    for is_own in [is_forward, !is_forward] {
                        if is_own {
                            add(&mut *app.resource.enlist(tx).await?.connection().await?, 1, 1).await?;
                        } else {
                            postgres_dialect::add(&mut *second.enlist(tx).await?.connection().await?, ACCOUNT, -1)
                                .await?;
                        }
                        if steps.fetch_add(1, Relaxed) == 0 {
                            barrier.wait().await;
                        }
                    }
                    Ok(())
                })
                .await
        })
    });
    for transfer in transfers {
        transfer.await??;
    }
    let mut codes = Vec::new();
    for xid in &xids.lock().await[..2] {
        codes.extend(app.verdict.resume(*xid).rollback("ended").await?.reason.map(|reason| reason.source_code));
    }
    assert_eq!(codes, ["DEADLOCK"]);
    assert_eq!(app.balance().await?, 102);
    app.check_pool().await
}

async fn pay(verdict: &Verdict, key: &str, bank: &PgResource, shop: &Resource) -> Fallible {
    let payment = verdict.retrying_once(key, Retries::default(), async |tx| {
        let in_bank = bank.enlist_with(tx, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").await?;
        let in_shop = shop.enlist(tx).await?;
        let mut db = in_bank.connection().await?;
        db.execute("UPDATE account SET balance = balance - 30 WHERE id = 1").await?;
        in_shop.connection().await?.execute("UPDATE account SET balance = balance + 30 WHERE id = 1").await?;
        Ok(())
    });
    match payment.await {
        Ok(()) => println!("paid"),
        Err(AtomicError::Existing(status)) => println!("an earlier request has this key, and is {:?}", status.state),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

#[tokio::test]
async fn the_payment_of_the_readme_happens_once() -> Fallible {
    let words = |text: &str| text.split_whitespace().collect::<String>();
    let (_, section) = include_str!("../../README.md").split_once("## A payment").unwrap();
    let printed = section.split("```").nth(1).unwrap().strip_prefix("rust").unwrap();
    assert!(words(include_str!("cases.rs")).contains(&words(printed)));

    let app = App::start(2).await?;
    let pool = PgPool::connect(&variable("SECOND_URL")).await?;
    pool.execute("UPDATE account SET balance = balance + 30 WHERE id = 1").await?;
    let bank = PgResource::open(&app.verdict, "second".try_into()?, pool).await?;
    let request = || pay(&app.verdict, module_path!(), &bank, &app.resource);
    tokio::try_join!(request(), request())?;
    request().await?;
    assert_eq!(app.balance().await?, 130);
    Ok(())
}

#[tokio::test]
async fn only_a_conflict_is_retryable_and_has_its_code() -> Fallible {
    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Wrapped(sqlx::Error);

    let app = App::start(1).await?;
    let mut holder = app.admin.begin().await?;
    add(&mut holder, 1, 1).await?;
    let fail = async |sql: &'static str| {
        let work = async |tx: &mut Transaction| {
            Ok(app.resource.enlist(tx).await?.connection().await?.execute(sql).await.map_err(Wrapped)?)
        };
        app.verdict.atomic(work).await.unwrap_err()
    };
    let error = fail("SELECT 1 FROM account WHERE id = 1 FOR UPDATE NOWAIT").await;
    let AtomicError::Aborted { reason, .. } = error else { return Err(error.into()) };
    assert!(
        reason.retryable && ["55P03", "1205 (HY000)", "3572 (HY000)"].contains(&&*reason.source_code),
        "{reason:?}"
    );
    assert!(matches!(fail("UPDATE account SET balance = -1 WHERE id = 2").await, AtomicError::Work(_)));
    Ok(holder.rollback().await?)
}

#[tokio::test]
async fn a_lost_session_aborts_before_its_vote_and_commits_after_it() -> Fallible {
    let app = App::start(1).await?;
    let session = number(&app.pool, SESSION).await?;
    let error = app.verdict.atomic(async |tx| app.deposit(tx).await.and(app.kill(session).await)).await.unwrap_err();
    assert!(matches!(&error, AtomicError::Aborted { reason, .. } if reason.retryable), "{error}");

    let session = number(&app.pool, SESSION).await?;
    let work = async |tx: &mut Transaction| {
        let branch = app.resource.enlist(tx).await?;
        app.kill(session).await?;
        Ok(branch.connection().await?.execute("SELECT 1").await?)
    };
    let error = app.verdict.atomic(work).await.unwrap_err();
    assert!(matches!(&error, AtomicError::Aborted { reason, .. } if reason.retryable), "{error}");

    let (session, mut tx) = (number(&app.pool, SESSION).await?, app.verdict.transaction());
    app.deposit(&mut tx).await?;
    let gate = Gate::enlist(&mut tx)?;
    let commit = tokio::spawn(async move { tx.commit().await });
    app.wait_for_prepared(1).await?;
    // The server lists the branch before it replies to PREPARE.
    sleep(Duration::from_millis(500)).await;
    app.kill(session).await?;
    gate.0.notify_one();
    assert_eq!(commit.await??.outcome, Outcome::Committed);
    assert_eq!(app.balance().await?, 101);
    app.check_pool().await
}

/// The differential check kills whole processes, before and after the decision.
#[tokio::test]
async fn the_cluster_rolls_back_the_prepared_branch_of_an_application_that_is_gone() -> Fallible {
    let app = App::start(1).await?;
    let mut tx = app.verdict.transaction();
    app.deposit(&mut tx).await?;
    Gate::enlist(&mut tx)?;
    let commit = tokio::spawn(async move { tx.commit().await });
    app.wait_for_prepared(1).await?;
    commit.abort();
    app.pool.close().await;
    app.wait_for_prepared(0).await?;
    assert_eq!(app.balance().await?, 100);
    Ok(())
}

/// Passes the message on as an event.
async fn forward(connection: &mut DbConnection, outbox: Outbox, message: &Message) -> sqlx::Result<Applied> {
    let hour = Duration::from_secs(3600);
    let inbox = Inbox::new("forwarder", Window { retries: hour, outage: hour, redrive: hour, replay: hour });
    assert_eq!(inbox.clean(InboxConnection(&mut *connection)).await?, 0);
    let order = if message.event.version.is_some() { Order::Version } else { Order::Any };
    let add_event = handler(move |connection, message| {
        let (outbox, message) = (outbox.clone(), message.clone());
        Box::pin(async move {
            outbox.add(connection.0, &message.event).await?;
            if message.event.version.is_some() { Ok(()) } else { Err(NotApplied::refused("no version")) }
        })
    });
    inbox.apply(InboxConnection(connection), message, order, add_event).await
}

#[tokio::test]
async fn the_outbox_and_the_inbox_work_in_transactions_and_branches() -> Fallible {
    let app = App::start(1).await?;
    let outbox = Outbox::open(&app.pool).await?;
    for in_branch in [false, true] {
        app.admin.execute("DELETE FROM verdict_outbox").await?;
        let [first, second, refused] = [Some(1), Some(2), None].map(|version| Message {
            event: Event { version, ..Event::new("trips", format!("é {in_branch}"), vec![0, 255]).header("a", "b") },
            written_at: SystemTime::now(),
            source: Uuid::new_v4(),
            position: 1,
        });
        for (message, commits, expected) in [
            (&second, true, Applied::Parked),
            (&first, false, Applied::Now),
            (&first, true, Applied::Now),
            (&first, true, Applied::Before),
            (&refused, true, Applied::Parked),
            (&refused, true, Applied::Before),
        ] {
            let (app, outbox, message) = (app.clone(), outbox.clone(), message.clone());
            let consumer = tokio::spawn(async move {
                if in_branch {
                    let mut tx = app.verdict.transaction();
                    let session = app.resource.enlist(&mut tx).await?;
                    assert_eq!(forward(&mut *session.connection().await?, outbox, &message).await?, expected);
                    _ = if commits { tx.commit().await } else { tx.rollback("not wanted").await }?;
                } else {
                    let mut tx = app.pool.begin().await?;
                    assert_eq!(forward(&mut tx, outbox, &message).await?, expected);
                    if commits { tx.commit().await } else { tx.rollback().await }?;
                }
                Fallible::Ok(())
            });
            consumer.await??;
        }
        let rows = app.admin.fetch_all("SELECT * FROM verdict_outbox ORDER BY seq").await?;
        assert_eq!(rows.len(), 2);
        for (row, Message { event, .. }) in rows.iter().zip([first, second]) {
            let texts = ["id", "lane", "topic", "key", "headers"].map(|column| row.get_unchecked::<String, _>(column));
            assert_eq!(
                texts,
                [event.id.to_string(), event.lane(4).to_string(), event.topic, event.key, r#"{"a":"b"}"#.to_owned()]
            );
            assert_eq!((row.get::<Vec<u8>, _>("payload"), row.get("version")), (vec![0, 255], event.version));
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_called_service_frees_its_connection_and_ends_with_its_caller() -> Fallible {
    let app = App::start(1).await?;
    for (commits, balance) in [(false, 100), (true, 101)] {
        let result = app.verdict.atomic(async |tx| {
            let call = tx.call("bank").await?;
            let request = app.verdict.join(&call.headers()).await?.ok_or("no context")?;
            request.run(app.verdict.atomic(async |tx| app.deposit(tx).await)).await.ok_or("too late")??;
            call.end(request.prepare().await.ok().as_ref()).await?;
            app.check_pool().await?;
            if commits { Ok(()) } else { Err("not wanted".into()) }
        });
        assert_eq!(result.await.err().map(|error| error.to_string()), (!commits).then(|| "not wanted".to_owned()));
        assert_eq!(app.balance().await?, balance);
        app.wait_for_prepared(0).await?;
    }
    Ok(())
}
