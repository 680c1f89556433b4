//! The branch table in each database server: conformance at each isolation, races, errors.

#![cfg(any(feature = "mysql", feature = "postgres"))]

use std::time::Duration;

use verdict_client::{Conclusion, Settlement, StepContext, Vote};
use verdict_participant::{
    NotAnswered, OnePhase, Prepare, Settle, Settled, Stamp,
    conformance::{self, Effects},
};

use crate::common::{
    seats_service::{Isolation, OpenOptions, Server, Service},
    tables::{
        NOW, STAMP, UNBLOCK, assert_conflicting_calls_agree, assert_purge_behind_the_horizon, branch, hex, one_phase,
        prepare, prepare_concurrently, refused, settle, unanswered, vote,
    },
};

async fn servers() -> Vec<Box<dyn Server>> {
    fn boxed(server: impl Server + 'static) -> Box<dyn Server> {
        Box::new(server)
    }
    Vec::from([
        #[cfg(feature = "postgres")]
        boxed(crate::common::postgres_seats::start_server().await),
        #[cfg(feature = "mysql")]
        boxed(verdict_testkit::mariadb::MariaDb::start().await),
    ])
}

async fn in_each_database(test: impl AsyncFn(&Service<'_>)) {
    for server in servers().await {
        test(&Service::new(&*server, server.dialect().default_isolation).await).await;
    }
}

async fn at_each_isolation(test: impl AsyncFn(&Service<'_>)) {
    for server in servers().await {
        for isolation in Isolation::ALL {
            test(&Service::new(&*server, isolation).await).await;
        }
    }
}

async fn assert_conforms(server: &dyn Server, isolation: Isolation) {
    let conforms = conformance::run(async || Service::new(server, isolation).await).await;
    assert_eq!(conforms, Ok(()), "{} at {isolation:?}", server.dialect().name);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn branch_tables_conform() {
    for server in servers().await {
        assert_conforms(&*server, server.dialect().default_isolation).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn branch_tables_conform_at_each_isolation_full_tier() {
    for server in servers().await {
        for isolation in Isolation::ALL {
            assert_conforms(&*server, isolation).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn conflicting_calls_to_two_processes_agree_full_tier() {
    at_each_isolation(async |service| {
        let other = service.open_again(service.options).await;
        assert_conflicting_calls_agree([&*service.table, &*other], 90).await;
        assert_eq!(service.seats().await, Effects::default());
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_resource_ends_no_branch_of_another_one_in_its_table() {
    in_each_database(async |service| {
        crate::common::tables::assert_only_the_owner_ends_a_branch(&*service.table).await;
        assert_eq!(service.seats().await, Effects { reserved: 0, confirmed: 1 });
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn concurrent_branches_on_one_row_lose_nothing() {
    at_each_isolation(async |service| {
        let prepared = prepare_concurrently(&*service.table, 0..40).await;
        println!("{prepared} of 40 prepared");
        assert!(prepared >= 8, "{prepared}");
        assert_eq!(service.seats().await, Effects { reserved: prepared, confirmed: 0 });
        assert_eq!(service.table.recover(99).await.unwrap().len() as u64, prepared);
    })
    .await;
}

/// Checks that work is refused with the database's code. `refusals`: payload, code, whether the refusal is retryable.
/// `lock_timeout`: the statement that shortens it for new connections, and the code of a statement that exceeds it.
pub(crate) async fn assert_rejected_work_is_refused(
    service: &Service<'_>,
    refusals: &[(&'static str, &str, bool)],
    lock_timeout: (&str, &str),
) {
    let table = &service.table;
    for (n, &(payload, code, retryable)) in (1..).zip(refusals) {
        for _ in 0..2 {
            assert_eq!(refused(table.prepare(prepare(n, payload)).await), (code.to_owned(), retryable), "{payload}");
        }
        // The refusal is recorded.
        assert_eq!(refused(table.prepare(prepare(n, "one seat")).await).0, code);
        assert_eq!(table.commit(settle(n)).await.unwrap().settlement, Settlement::HeuristicRollback);
    }
    assert_eq!(service.seats().await, Effects::default());
    let (shorten, code) = lock_timeout;
    let mut holder = service.connect().await;
    holder.run(shorten).await;
    let table = service.open_again(service.options).await;
    holder.run("BEGIN; UPDATE seats SET reserved = 9").await;
    assert_eq!(refused(table.prepare(prepare(96, "one seat")).await), (code.to_owned(), true));
    holder.run("ROLLBACK").await;
    assert_eq!(vote(&*table, 96, "one seat").await, Vote::Refused);
    assert_eq!(vote(&*table, 97, "one seat").await, Vote::Prepared);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn errors_are_not_votes_and_leave_no_changes() {
    in_each_database(async |service| {
        for (n, payload, what) in
            [(1, "panic", "panicked"), (2, "run: UPDATE no_such_table SET x = 1", "no_such_table")]
        {
            assert_unanswered_without_changes(service, n, payload, what).await;
        }
        assert!(unanswered(service.table.prepare(prepare(3, "run: ROLLBACK")).await).contains("neither begin nor end"));
        assert_eq!(service.seats().await, Effects::default());
        for (n, payload) in [(5, "run: COMMIT"), (6, "run: COMMIT; START TRANSACTION")] {
            assert_ended_transaction_is_noticed(service, n, payload).await;
        }
    })
    .await;
}

pub(crate) async fn assert_unanswered_without_changes(
    service: &Service<'_>,
    n: u64,
    payload: &'static str,
    what: &str,
) {
    let error = unanswered(service.table.prepare(prepare(n, payload)).await);
    assert!(error.contains(what), "{error}");
    assert_eq!(service.seats().await, Effects::default(), "{payload}");
    assert_eq!(service.rows().await, 0, "{payload}");
    // The call can be repeated.
    assert_eq!(vote(&*service.table, n, "is there a seat?").await, Vote::ReadOnly);
    service.run("DELETE FROM verdict_branch").await;
}

pub(crate) async fn assert_ended_transaction_is_noticed(service: &Service<'_>, n: u64, payload: &'static str) {
    let table = &service.table;
    let error = unanswered(table.prepare(prepare(n, payload)).await);
    assert!(error.contains("neither begin nor end"), "{error}");
    let (once, other) = (service.seats().await, service.open_again(service.options).await);
    let repeated = unanswered(other.prepare(prepare(n, payload)).await);
    assert_eq!(service.seats().await, once, "the work was committed again");
    assert!(repeated.contains("is blocked"), "{repeated}");
    assert!(unanswered(other.rollback(settle(n)).await).contains("is blocked"));
    assert_eq!(table.recover(9).await.unwrap(), []);
    service.run(UNBLOCK).await;
    assert_eq!(table.rollback(settle(n)).await.unwrap().settlement, Settlement::Done);
    assert_eq!(vote(&**table, n, "one seat").await, Vote::Refused);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_handler_that_commits_blocks_its_branch_at_each_isolation() {
    for server in servers().await {
        for isolation in Isolation::ALL {
            let service = Service::new(&*server, isolation).await;
            let table = &*service.table;
            assert_ended_transaction_is_noticed(&service, 1, "run: COMMIT").await;
            // A refusal would claim that nothing has stayed.
            let rejected = table.prepare(prepare(2, "run: COMMIT; UPDATE seats SET confirmed = -1")).await;
            assert!(unanswered(rejected).contains("is blocked"));
            assert_eq!(vote(table, 3, "commit in cancel").await, Vote::Prepared);
            for what in ["neither begin nor end", "is blocked"] {
                assert!(unanswered(table.rollback(settle(3)).await).contains(what));
                assert_eq!(service.seats().await.reserved, 2);
            }
            assert_eq!(table.recover(9).await.unwrap(), [branch(3)]);
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn work_after_a_handlers_rollback_is_not_repeated() {
    for server in servers().await {
        for isolation in Isolation::ALL {
            for work in [
                "run: ROLLBACK; UPDATE seats SET reserved = reserved + 1",
                "run: ROLLBACK; UPDATE seats SET reserved = reserved + 1; SELECT * FROM no_such_table",
            ] {
                let service = Service::new(&*server, isolation).await;
                for _ in 0..3 {
                    unanswered(service.table.prepare(prepare(1, work)).await);
                }
                assert!(service.seats().await.reserved <= 1, "the work was committed again");
                service.run(UNBLOCK).await;
                assert_eq!(vote(&*service.table, 1, "one seat").await, Vote::Prepared);
                assert_eq!(
                    vote(&*service.table, 2, "run: ROLLBACK; UPDATE seats SET confirmed = -1").await,
                    Vote::Refused
                );
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_deadlock_is_retried() {
    for server in servers().await {
        let service = Service::new(&*server, Isolation::ReadCommitted).await;
        // Without this row, the two transactions conflict only on `lockable`.
        service.run("DELETE FROM seats").await;
        let table = &*service.table;
        // The first message saves the cluster under a lock, which would keep the two transactions apart.
        assert_eq!(vote(table, 3, "is there a seat?").await, Vote::ReadOnly);
        let votes = tokio::join!(vote(table, 1, "lock 2, then 1"), vote(table, 2, "lock 1, then 2"));
        assert_eq!(votes, (Vote::Prepared, Vote::Prepared));
        assert!(server.had_deadlock().await, "there was no deadlock");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn an_outcome_is_retried_after_conflicts() {
    in_each_database(async |service| {
        let table = &*service.table;
        assert_eq!(vote(table, 1, "one seat").await, Vote::Prepared);
        service.set_conflicts(5);
        assert_eq!(table.commit(settle(1)).await.unwrap().settlement, Settlement::Done);
        assert_eq!(vote(table, 2, "one seat").await, Vote::Prepared);
        service.set_conflicts(u32::MAX);
        let error = unanswered(table.commit(settle(2)).await);
        assert!(error.contains("conflict"), "{error}");
        assert_eq!(table.recover(9).await.unwrap(), [branch(2)]);
        service.set_conflicts(0);
        assert_eq!(table.commit(settle(2)).await.unwrap().settlement, Settlement::Done);
        assert_eq!(service.seats().await, Effects { reserved: 0, confirmed: 2 });
    })
    .await;
}

/// A prepare of the old incarnation is running when the first message of the new one arrives. The new one is answered
/// after it, and then shows its branch.
#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_new_incarnation_waits_for_calls_of_the_old_one() {
    at_each_isolation(async |service| {
        let (old, new) = (&*service.table, service.open_again(service.options).await);
        // The first message saves the cluster.
        assert_eq!(vote(old, 1, "is there a seat?").await, Vote::ReadOnly);
        let mut holder = service.connect().await;
        holder.run("BEGIN; UPDATE seats SET confirmed = confirmed + 1").await;
        let restored = Stamp { incarnation: 3, ..STAMP };
        let release = async {
            service.wait_for_lock_waiters(1).await;
            // This branch has no row lock in common with the other.
            let raise = new.rollback(Settle { stamp: restored, ..settle(3) });
            let release = async {
                service.wait_for_lock_waiters(2).await;
                holder.run("ROLLBACK").await;
            };
            let (raised, ()) = tokio::join!(raise, release);
            (raised.unwrap(), new.recover(9).await.unwrap())
        };
        let (promise, (raised, held)) = tokio::join!(vote(old, 2, "one seat"), release);
        assert_eq!((promise, raised), (Vote::Prepared, Settled::DONE));
        assert_eq!(held, [branch(2)]);
        let stale = old.prepare(prepare(4, "one seat")).await;
        assert!(matches!(stale, Err(NotAnswered::StaleIncarnation { message: 2, seen: 3 })), "{stale:?}");
        // A prepare arrives at a newly started process while another process raises the incarnation.
        let fresh = service.open_again(service.options).await;
        let mut raiser = service.connect().await;
        let lock = service.server.dialect().lock_stamp;
        raiser.run(&format!("BEGIN; {lock}; UPDATE verdict_stamp SET incarnation = 4")).await;
        let late = fresh.prepare(Prepare { stamp: restored, ..prepare(5, "one seat") });
        let commit = async {
            service.wait_for_lock_waiters(1).await;
            raiser.run("COMMIT").await;
        };
        let late = tokio::join!(late, commit).0;
        assert!(matches!(late, Err(NotAnswered::StaleIncarnation { message: 3, seen: 4 })), "{late:?}");
    })
    .await;
}

/// A late prepare waits for the transaction that deletes the branch's tombstone. That transaction may also insert it.
#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_prepare_that_waits_for_a_purge_sees_the_new_horizon() {
    for inserts_tombstone in [false, true] {
        at_each_isolation(async |service| {
            // The first message saves the cluster.
            assert_eq!(vote(&*service.table, 9, "is there a seat?").await, Vote::ReadOnly);
            let mut purge = "BEGIN; ".to_owned();
            if inserts_tombstone {
                purge += &format!(
                    "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) \
                     VALUES ({}{}', 1, 4, '', 0); ",
                    service.server.dialect().hex,
                    hex(1)
                );
            } else {
                assert_eq!(service.table.rollback(settle(1)).await.unwrap(), Settled::DONE);
            }
            purge += &format!("UPDATE verdict_horizon SET horizon_ms = {}; DELETE FROM verdict_branch", NOW + 1000);
            let mut purger = service.connect().await;
            purger.run(&purge).await;
            let commit = async {
                service.wait_for_lock_waiters(1).await;
                purger.run("COMMIT").await;
            };
            let late = tokio::join!(vote(&*service.table, 1, "one seat"), commit).0;
            assert_eq!(late, Vote::Refused, "inserts the tombstone: {inserts_tombstone}");
            assert_eq!(service.seats().await, Effects::default());
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn finished_branches_behind_the_horizon_are_purged_full_tier() {
    in_each_database(async |service| {
        assert_purge_behind_the_horizon(&*service.table, async || service.rows().await).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_call_that_times_out_is_not_answered_and_can_be_repeated() {
    in_each_database(async |service| {
        // With only one connection, the next call gets the same one if it returns to the pool.
        let options = OpenOptions { call_timeout: Duration::from_millis(300), connections: 1, ..service.options };
        let hasty = &*service.open_again(options).await;
        assert_eq!(vote(hasty, 1, "is there a seat?").await, Vote::ReadOnly);
        let mut holder = service.connect().await;
        holder.run("BEGIN; UPDATE seats SET reserved = 9").await;
        let error = unanswered(hasty.prepare(prepare(2, "one seat")).await);
        assert!(error.contains("took longer than 300ms"), "{error}");
        holder.run("ROLLBACK").await;
        assert_eq!(vote(&*service.table, 2, "one seat").await, Vote::Prepared);
        // The answer of the cancelled statement is not taken for that of another.
        for n in 3..12 {
            assert_eq!(vote(hasty, n, "one seat").await, Vote::Prepared);
        }
        assert_eq!(service.seats().await, Effects { reserved: 10, confirmed: 0 });
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn only_steps_and_their_undos_may_take_longer_than_a_call() {
    in_each_database(async |service| {
        let options = OpenOptions { call_timeout: Duration::from_secs(1), ..service.options };
        let table = &*service.open_again(options).await;
        let step = |n, payload| Prepare { step: Some(StepContext::default()), ..prepare(n, payload) };
        let last = |n, retriable| OnePhase {
            step: Some(StepContext { retriable, ..StepContext::default() }),
            ..one_phase(n, "one seat", false)
        };
        assert_eq!(vote(table, 1, "one seat").await, Vote::Prepared);
        service.set_pause_ms(1500);
        let (done, rejected, pivot, retriable, reserved) = tokio::join!(
            table.prepare(step(2, "one seat")),
            table.prepare(step(3, "run: UPDATE seats SET confirmed = -1")),
            table.commit_one_phase(last(4, false)),
            table.commit_one_phase(last(5, true)),
            table.prepare(prepare(6, "one seat")),
        );
        assert_eq!([done.unwrap().vote, rejected.unwrap().vote], [Vote::Prepared, Vote::Refused]);
        assert_eq!([pivot.unwrap(), retriable.unwrap()], [Conclusion::COMMITTED; 2]);
        assert!(unanswered(reserved).contains("took longer than 1s"));

        // Another process knows from the row which branch is a step.
        let table = &*service.open_again(options).await;
        let (cancelled, undone) = tokio::join!(table.rollback(settle(1)), table.rollback(settle(2)));
        assert!(unanswered(cancelled).contains("took longer than 1s"));
        assert_eq!(undone.unwrap(), Settled::DONE);
        assert_eq!(service.seats().await, Effects { reserved: 1, confirmed: 2 });
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn a_running_step_delays_only_its_undo_which_waits_without_a_connection() {
    in_each_database(async |service| {
        let table = &*service.open_again(OpenOptions { connections: 2, ..service.options }).await;
        assert_eq!(vote(table, 1, "is there a seat?").await, Vote::ReadOnly);
        let mut holder = service.connect().await;
        holder.run("BEGIN; UPDATE seats SET reserved = 9").await;
        let step = table.prepare(Prepare { step: Some(StepContext::default()), ..prepare(2, "one seat") });
        let (done, (undone, ())) = tokio::join!(step, async {
            service.wait_for_lock_waiters(1).await;
            tokio::join!(biased; table.rollback(settle(2)), async {
                // This needs the second connection.
                assert_eq!(table.rollback(settle(3)).await.unwrap(), Settled::DONE);
                let opened = tokio::time::timeout(Duration::from_secs(20), service.open_again(service.options)).await;
                assert!(opened.is_ok(), "another process starts meanwhile");
                holder.run("ROLLBACK").await;
            })
        });
        assert_eq!((done.unwrap().vote, undone.unwrap()), (Vote::Prepared, Settled::DONE));
        assert_eq!(service.seats().await, Effects::default());
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn records_are_listed_in_pages() {
    in_each_database(async |service| crate::common::tables::assert_records_are_listed(&*service.table).await).await;
}
