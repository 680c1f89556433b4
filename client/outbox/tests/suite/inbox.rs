//! The inbox in each database.

use std::{
    future::{Ready, ready},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, SystemTime},
};

use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use verdict_outbox::{
    Applied, Effect, Event, Inbox, Message, NotApplied, Order, Uuid, Window,
    inbox::{
        Database,
        operator::{self, Skipped},
    },
};

const HOUR: Duration = Duration::from_secs(3600);
const WINDOW: Window = Window { retries: HOUR, outage: HOUR, redrive: HOUR, replay: HOUR };

/// A message that was written this long ago.
fn message(age: Duration) -> Message {
    let event = Event::new("wallet.credited", "wallet 7", "50");
    Message { event, written_at: SystemTime::now() - age, source: Uuid::nil(), position: 1 }
}

fn version(version: i64) -> Message {
    let message = message(HOUR);
    Message { event: message.event.version(version), ..message }
}

fn accept<D: Database>(_: &mut D, _: &Message) -> Ready<Result<(), NotApplied<D::Error>>> {
    ready(Ok(()))
}

fn refuse<D: Database>(_: &mut D, _: &Message) -> Ready<Result<(), NotApplied<D::Error>>> {
    ready(Err(NotApplied::refused("no such wallet")))
}

/// The effect of messages with versions. It can only happen in their order.
const LEDGER: &str = "CREATE TABLE ledger (last_version BIGINT NOT NULL); INSERT INTO ledger VALUES (0)";

async fn count<D: Database>(
    database: &mut D,
    message: &Message,
    refused: &AtomicBool,
) -> Result<(), NotApplied<D::Error>> {
    let version = message.event.version.unwrap_or_default();
    let count = "UPDATE ledger SET last_version = ? WHERE last_version = ?";
    let counted = database.execute(count, vec![version.into(), (version - 1).into()]).await?;
    assert_eq!(counted, 1, "version {version} is applied in the wrong order, or again");
    // After the change, which must be undone.
    if version == 13 && refused.load(Relaxed) {
        return Err(NotApplied::refused("version 13 brings bad luck"));
    }
    Ok(())
}

/// Runs the same checks on a transaction of each database. `$transaction` is evaluated for each call.
macro_rules! check_inbox {
    ($transaction:expr) => {{
        let (inbox, message) = (Inbox::new("wallet", WINDOW), message(HOUR));
        assert!(inbox.once($transaction, &message).await.unwrap());
        assert!(!inbox.once($transaction, &message).await.unwrap());
        assert!(Inbox::new("mail", WINDOW).once($transaction, &message).await.unwrap(), "another consumer");

        let mut applied = Vec::new();
        for version in [2, 1, 2, 3] {
            applied.push(inbox.newer($transaction, "wallet 7", version).await.unwrap());
        }
        assert_eq!(applied, [true, false, false, true]);
        assert_eq!((inbox.counts().applied, inbox.counts().repeated), (3, 3));
        let rows = Vec::from_iter(operator::count_rows($transaction).await.unwrap());
        assert_eq!(rows, [("mail".to_owned(), 1), ("wallet".to_owned(), 1)]);

        // What is older than the window by the wall clock, but not by the messages, is kept.
        let inbox = Inbox::new("late", WINDOW);
        for age in [10 * HOUR, 7 * HOUR] {
            assert!(inbox.once($transaction, &self::message(age)).await.unwrap());
        }
        assert_eq!(inbox.clean($transaction).await.unwrap(), 0);
        assert!(inbox.once($transaction, &self::message(HOUR)).await.unwrap());
        assert_eq!(inbox.clean($transaction).await.unwrap(), 2);

        // An effect outside the database.
        let inbox = Inbox::new("sms", WINDOW);
        assert_eq!(inbox.begin_effect($transaction, &message).await.unwrap(), Effect::New);
        assert_eq!(inbox.begin_effect($transaction, &message).await.unwrap(), Effect::Interrupted);
        inbox.finish_effect($transaction, &message).await.unwrap();
        assert_eq!(inbox.begin_effect($transaction, &message).await.unwrap(), Effect::Finished);
        assert_eq!((inbox.counts().applied, inbox.counts().repeated), (1, 2));

        // A log that the consumer reads by itself.
        assert_eq!(inbox.position($transaction, "partition 3").await.unwrap(), 0);
        assert!(inbox.advance($transaction, "partition 3", 0, 7).await.unwrap());
        assert!(!inbox.advance($transaction, "partition 3", 0, 7).await.unwrap(), "another consumer was faster");
        assert!(inbox.advance($transaction, "partition 3", 7, 9).await.unwrap());
        assert_eq!(inbox.position($transaction, "partition 3").await.unwrap(), 9);

        // A refused message holds back the later ones of its key, until an operator skips it.
        let inbox = Inbox::new("in order", WINDOW);
        let (first, second) = (self::message(HOUR), self::message(HOUR));
        let refused = inbox.apply($transaction, &first, Order::Arrival, refuse).await.unwrap();
        let behind = inbox.apply($transaction, &second, Order::Arrival, accept).await.unwrap();
        assert_eq!([refused, behind], [Applied::Parked; 2]);
        assert_eq!(inbox.apply($transaction, &second, Order::Arrival, accept).await.unwrap(), Applied::Before);
        assert_eq!(inbox.apply_released($transaction, accept).await.unwrap(), 0);
        let skipped = operator::skip($transaction, "in order", "wallet 7").await.unwrap();
        assert_eq!(skipped, Some(Skipped::Refused(first.event.id.to_string())));
        let repeated = operator::skip($transaction, "in order", "wallet 7").await.unwrap();
        assert_eq!(repeated, Some(Skipped::Nothing), "the second one was not refused");
        assert_eq!(inbox.apply_released($transaction, accept).await.unwrap(), 1);
        assert_eq!(operator::parked($transaction, 10).await.unwrap(), []);
        assert_eq!((inbox.counts().applied, inbox.counts().repeated), (1, 1));

        // Without an order, it holds back nothing.
        let inbox = Inbox::new("any order", WINDOW);
        assert_eq!(inbox.apply($transaction, &first, Order::Any, refuse).await.unwrap(), Applied::Parked);
        assert_eq!(inbox.apply($transaction, &second, Order::Any, accept).await.unwrap(), Applied::Now);
        assert_eq!(operator::release($transaction, "any order", None).await.unwrap(), 1);
        assert_eq!(inbox.apply_released($transaction, refuse).await.unwrap(), 0);
        assert_eq!(operator::release($transaction, "any order", Some("wallet 7")).await.unwrap(), 1);
        assert_eq!(inbox.apply_released($transaction, accept).await.unwrap(), 1);

        // A version that never arrives is skipped.
        let inbox = Inbox::new("by version", WINDOW);
        let third = self::version(3);
        assert_eq!(inbox.apply($transaction, &third, Order::Version, accept).await.unwrap(), Applied::Parked);
        assert_eq!(operator::parked($transaction, 10).await.unwrap()[0].reason, "early");
        let skipped = operator::skip($transaction, "by version", "wallet 7").await.unwrap();
        assert_eq!(skipped, Some(Skipped::MissingUpTo(2)));
        assert_eq!(inbox.apply_released($transaction, accept).await.unwrap(), 1);
        let second = Message { written_at: third.written_at, ..self::version(2) };
        assert_eq!(inbox.apply($transaction, &second, Order::Version, accept).await.unwrap(), Applied::Before);
        let unnumbered = inbox.apply($transaction, &message, Order::Version, accept).await.unwrap();
        assert_eq!(unnumbered, Applied::Parked);

        // A producer that went back uses a version again.
        let inbox = Inbox::new("restored", WINDOW);
        let [lost, new, next] = [1, 1, 2].map(self::version);
        assert_eq!(inbox.apply($transaction, &lost, Order::Version, accept).await.unwrap(), Applied::Now);
        for message in [&new, &next] {
            assert_eq!(inbox.apply($transaction, message, Order::Version, accept).await.unwrap(), Applied::Parked);
        }
        assert_eq!(inbox.apply($transaction, &lost, Order::Version, accept).await.unwrap(), Applied::Before);
        assert_eq!(operator::release($transaction, "restored", None).await.unwrap(), 2);
        assert_eq!(inbox.apply_released($transaction, accept).await.unwrap(), 2);

        // Keys whose messages are refused again do not keep others from their turn.
        let inbox = Inbox::new("many keys", WINDOW);
        for number in 0..204 {
            let mut message = self::message(HOUR);
            message.event.key = format!("key {}", number / 2);
            assert_eq!(inbox.apply($transaction, &message, Order::Arrival, refuse).await.unwrap(), Applied::Parked);
        }
        assert_eq!(operator::release($transaction, "many keys", None).await.unwrap(), 204);
        for _ in 0..2 {
            assert_eq!(inbox.apply_released($transaction, refuse).await.unwrap(), 0);
        }
        let parked = operator::parked($transaction, 1_000).await.unwrap();
        assert!(parked.iter().all(|message| !message.released), "each key was tried");
    }};
}

/// Two consumers get the changes of one key, each of them twice and in any order, and refuse one.
macro_rules! check_shuffled {
    ($connections:expr, $begin:expr, $transaction:ident, $reference:expr) => {{
        let inbox = Inbox::new("ledger", WINDOW);
        let refused = AtomicBool::new(true);
        let messages: Vec<_> = (1..=40).map(version).collect();
        let seed = rand::random();
        println!("seed {seed}");
        let consume = async |mut connection, seed: u64| {
            let mut messages = messages.clone();
            messages.shuffle(&mut StdRng::seed_from_u64(seed));
            for message in &messages {
                #[allow(unused_mut, reason = "one of the drivers needs it")]
                let mut $transaction = $begin(&mut connection).await;
                let applied = inbox.apply($reference, message, Order::Version, async |database, message| {
                    count(database, message, &refused).await
                });
                applied.await.unwrap();
                $transaction.commit().await.unwrap();
            }
            connection
        };
        let [one, other] = $connections;
        let (mut connection, _) = tokio::join!(consume(one, seed), consume(other, seed.wrapping_add(1)));

        #[allow(unused_mut, reason = "one of the drivers needs it")]
        let mut $transaction = $begin(&mut connection).await;
        let parked = operator::parked($reference, 100).await.unwrap();
        assert_eq!(parked.len(), 28, "13 is refused, and those behind it wait");
        assert_eq!(parked[0].reason, "version 13 brings bad luck");
        refused.store(false, Relaxed);
        assert_eq!(operator::release($reference, "ledger", Some("wallet 7")).await.unwrap(), 28);
        let applied =
            inbox.apply_released($reference, async |database, message| count(database, message, &refused).await);
        assert_eq!(applied.await.unwrap(), 28);
        $transaction.commit().await.unwrap();
    }};
}

/// As in docs/outbox.md.
const UNBLOCK: [&str; 3] = [
    "DELETE FROM verdict_inbox WHERE finished = 2",
    "UPDATE verdict_inbox_key SET version = version + 9000000000000000000 WHERE version < -4000000000000000000",
    "UPDATE verdict_inbox_parked SET reason = 'unblocked', released = 1 WHERE reason LIKE 'blocked: its handler%'",
];
const DEBIT: &str = "INSERT INTO debit VALUES (1)";

async fn run<D: Database>(database: &mut D, statements: &[&str]) -> Result<(), D::Error> {
    for statement in statements {
        database.execute(statement, Vec::new()).await?;
    }
    Ok(())
}

/// `$connection` has no open transaction, and the statement `$commit` commits one.
macro_rules! check_blocked {
    ($connection:expr, $commit:expr) => {{
        run(&mut $connection, &["CREATE TABLE debit (n BIGINT)"]).await.unwrap();
        for order in [Order::Any, Order::Arrival, Order::Version] {
            let (inbox, message) = (Inbox::new(format!("caught {order:?}"), WINDOW), version(1));
            run(&mut $connection, &["BEGIN"]).await.unwrap();
            let fail = inbox
                .apply($connection, &message, order, async |database, _| Ok(run(database, &[DEBIT, "FAIL"]).await?));
            fail.await.unwrap_err();
            run(&mut $connection, &["COMMIT", "BEGIN"]).await.unwrap();
            let debits = Database::query(&mut $connection, "SELECT n FROM debit WHERE n = ?", vec![1.into()]).await;
            assert!(debits.unwrap().is_empty(), "a program that goes on keeps nothing of a failed handler");
            assert_eq!(inbox.apply($connection, &message, order, accept).await.unwrap(), Applied::Now);
            assert_eq!(inbox.apply($connection, &version(0), Order::Version, accept).await.unwrap(), Applied::Parked);
            run(&mut $connection, &["COMMIT"]).await.unwrap();
        }
        for work in [&[DEBIT, $commit][..], &[DEBIT, $commit, "FAIL"], &["ROLLBACK", DEBIT]] {
            let orders = [Order::Any, Order::Arrival, Order::Version];
            for (order, is_parked) in orders.into_iter().flat_map(|order| [(order, false), (order, true)]) {
                let case = format!("{work:?} {order:?} {is_parked}");
                let (inbox, message) = (Inbox::new(&case, WINDOW), version(1));
                run(&mut $connection, &["DELETE FROM debit", "BEGIN"]).await.unwrap();
                if is_parked {
                    inbox.apply($connection, &message, order, refuse).await.unwrap();
                }
                run(&mut $connection, &["COMMIT"]).await.unwrap();
                for delivery in 0..3 {
                    operator::release($connection, &case, None).await.unwrap();
                    run(&mut $connection, &["BEGIN"]).await.unwrap();
                    let result = async {
                        inbox.apply_released($connection, async |database, _| Ok(run(database, work).await?)).await?;
                        inbox
                            .apply($connection, &message, order, async |database, _| Ok(run(database, work).await?))
                            .await
                    };
                    let error = format!("{:?}", result.await.expect_err(&case));
                    assert!(delivery == 0 || error.contains("is_blocked"), "{case}: {error}");
                    drop(run(&mut $connection, &["ROLLBACK"]).await);
                }
                let debits = Database::query(&mut $connection, "SELECT n FROM debit WHERE n = ?", vec![1.into()]).await;
                assert_eq!(debits.unwrap().len(), 1, "{case}");
                run(&mut $connection, &["BEGIN"]).await.unwrap();
                run(&mut $connection, &UNBLOCK).await.unwrap();
                inbox.apply_released($connection, accept).await.unwrap();
                inbox.apply($connection, &message, order, accept).await.unwrap();
                assert_eq!(inbox.counts().applied, 1, "{case}");
                run(&mut $connection, &["COMMIT"]).await.unwrap();
            }
        }
    }};
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgresql_blocks_a_message_whose_handler_ends_the_transaction() {
    let shop = crate::common::postgres::PostgresEntities::start(1).await;
    let client = shop.client().await;
    check_blocked!(&client, "COMMIT");
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn mariadb_blocks_a_message_whose_handler_ends_the_transaction() {
    let shop = crate::common::mariadb::MariadbEntities::start(1).await;
    let mut connection = shop.server.root("bank").await;
    check_blocked!(&mut connection, "DROP TABLE IF EXISTS scratch");
}

/// `$connection` has no open transaction.
macro_rules! check_refusal {
    ($connection:expr) => {{
        let (inbox, message) = (Inbox::new("wallet", WINDOW), version(1));
        run(&mut $connection, &["BEGIN"]).await.unwrap();
        let error = format!("{:?}", inbox.apply($connection, &message, Order::Any, accept).await.unwrap_err());
        assert!(error.contains("denied") && error.contains("verdict_inbox"), "{error}");
    }};
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgresql_refuses_a_role_that_may_only_insert() {
    let shop = crate::common::postgres::PostgresEntities::start(1).await;
    let client = shop.server.superuser(crate::common::postgres::DATABASE).await;
    client.batch_execute("CREATE ROLE narrow; GRANT INSERT ON verdict_inbox TO narrow; SET ROLE narrow").await.unwrap();
    check_refusal!(&client);
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn mariadb_refuses_a_user_that_may_only_insert() {
    let shop = crate::common::mariadb::MariadbEntities::start(1).await;
    let grant = ["CREATE USER narrow@'127.0.0.1'", "GRANT INSERT ON verdict_inbox TO narrow@'127.0.0.1'"];
    run(&mut &mut shop.server.root("bank").await, &grant).await.unwrap();
    let mut connection = mysql_async::Conn::from_url(shop.server.url("narrow", "bank")).await.unwrap();
    check_refusal!(&mut connection);
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn sqlite_blocks_a_message_whose_handler_ends_the_transaction() {
    use verdict_outbox::sqlite::{Blocking, SCHEMA, rusqlite::Connection};

    let database = Connection::open_in_memory().unwrap();
    database.execute_batch(SCHEMA).unwrap();
    check_blocked!(Blocking(&database), "COMMIT");
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgresql_applies_a_message_once() {
    use verdict_outbox::postgres::tokio_postgres::{Client, Transaction};

    async fn begin(client: &mut Client) -> Transaction<'_> {
        client.transaction().await.unwrap()
    }

    let shop = crate::common::postgres::PostgresEntities::start(1).await;
    let (mut client, mut other) = (shop.client().await, shop.client().await);
    let transaction = client.transaction().await.unwrap();
    check_inbox!(&transaction);
    // The consumer dies before its commit.
    transaction.rollback().await.unwrap();

    // A second consumer waits for the first one, whose commit makes its message a repeated one.
    let (inbox, message) = (Inbox::new("wallet", WINDOW), message(HOUR));
    let transaction = client.transaction().await.unwrap();
    assert!(inbox.once(&transaction, &message).await.unwrap());
    let second = other.transaction().await.unwrap();
    let (repeated, ()) = tokio::join!(inbox.once(&second, &message), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        transaction.commit().await.unwrap();
    });
    assert!(!repeated.unwrap());
    second.commit().await.unwrap();

    client.batch_execute(LEDGER).await.unwrap();
    check_shuffled!([client, other], begin, transaction, &transaction);
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn mariadb_applies_a_message_once() {
    use verdict_outbox::mysql::mysql_async::{Conn, Transaction, TxOpts, prelude::Queryable as _};

    async fn begin(connection: &mut Conn) -> Transaction<'_> {
        connection.start_transaction(TxOpts::default()).await.unwrap()
    }

    let shop = crate::common::mariadb::MariadbEntities::start(1).await;
    let mut connection = shop.server.root("bank").await;
    let mut transaction = connection.start_transaction(TxOpts::default()).await.unwrap();
    check_inbox!(&mut transaction);
    transaction.rollback().await.unwrap();

    connection.query_drop(LEDGER).await.unwrap();
    let other = shop.server.root("bank").await;
    check_shuffled!([connection, other], begin, transaction, &mut transaction);
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn sqlite_applies_a_message_once() {
    use verdict_outbox::sqlite::{Blocking, Inbox as SqliteInbox, SCHEMA, rusqlite::Connection};

    let database = Connection::open_in_memory().unwrap();
    database.execute_batch(SCHEMA).unwrap();
    database.execute_batch("BEGIN").unwrap();
    check_inbox!(Blocking(&database));

    // The same without futures.
    let (inbox, message) = (SqliteInbox::new("blocking", WINDOW), message(HOUR));
    let mut handled = 0;
    let applied = [(); 2].map(|()| {
        let handler = |_: &Connection, _: &Message| {
            handled += 1;
            Ok(())
        };
        inbox.apply(&database, &message, Order::Any, handler).unwrap()
    });
    assert_eq!((applied, handled), ([Applied::Now, Applied::Before], 1));

    let odd = [(); 2].map(|()| SqliteInbox::new("a\"\\\n", WINDOW));
    assert!(odd[0].once(&database, &message).unwrap() && !odd[1].once(&database, &message).unwrap());
    let expected = r#"# TYPE verdict_inbox_applied_total counter
verdict_inbox_applied_total{consumer="a\"\\\n"} 1
verdict_inbox_applied_total{consumer="blocking"} 1
# TYPE verdict_inbox_repeated_total counter
verdict_inbox_repeated_total{consumer="a\"\\\n"} 1
verdict_inbox_repeated_total{consumer="blocking"} 1
"#;
    assert_eq!(SqliteInbox::metrics(&[&inbox, &odd[0], &odd[1]]), expected);
}

/// `$connection` has no open transaction. `$add` is the result of writing an event on it.
macro_rules! check_autocommit {
    ($connection:expr, $add:expr) => {{
        let (inbox, message) = (Inbox::new("wallet", WINDOW), version(1));
        let results = [
            $add,
            inbox.once($connection, &message).await.map(drop),
            inbox.newer($connection, "trip 7", 1).await.map(drop),
            inbox.advance($connection, "log", 0, 1).await.map(drop),
            inbox.apply($connection, &message, Order::Any, accept).await.map(drop),
            inbox.apply_released($connection, accept).await.map(drop),
        ];
        for result in results {
            assert!(format!("{result:?}").contains("needs an open transaction"), "{result:?}");
        }
        for table in ["verdict_outbox", "verdict_inbox", "verdict_inbox_key", "verdict_inbox_log"] {
            let select = format!("SELECT 1 FROM {table}");
            assert_eq!(Database::query(&mut $connection, &select, Vec::new()).await.unwrap().len(), 0, "{table}");
        }
        for expected in [Applied::Now, Applied::Before] {
            run(&mut $connection, &["BEGIN"]).await.unwrap();
            assert_eq!(inbox.apply($connection, &message, Order::Any, accept).await.unwrap(), expected);
            run(&mut $connection, &["COMMIT"]).await.unwrap();
        }
    }};
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgresql_refuses_work_outside_of_a_transaction() {
    let shop = crate::common::postgres::PostgresEntities::start(1).await;
    let client = shop.client().await;
    check_autocommit!(&client, shop.outbox.add(&client, &version(1).event).await);
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn mariadb_refuses_work_outside_of_a_transaction() {
    let shop = crate::common::mariadb::MariadbEntities::start(1).await;
    let mut connection = shop.server.root("bank").await;
    check_autocommit!(&mut connection, shop.outbox.add(&mut connection, &version(1).event).await);
    // Such a session is always in a transaction.
    run(&mut &mut connection, &["SET autocommit = 0"]).await.unwrap();
    shop.outbox.add(&mut connection, &version(1).event).await.unwrap();
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn sqlite_refuses_work_outside_of_a_transaction() {
    use verdict_outbox::sqlite::Blocking;

    let shop = crate::common::sqlite::SqliteEntities::create(1);
    let database = shop.connect();
    check_autocommit!(Blocking(&database), shop.outbox.add(&database, &version(1).event));
}
