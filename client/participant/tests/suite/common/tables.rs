//! Messages and checks for the tests of all branch tables.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use verdict_client::{BranchId, ClusterId, Conclusion, LogTime, Settlement, Vote, Xid, with_causes};
use verdict_participant::{
    NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Stamp, Voted,
    records::{Page, Query, reserved_xid},
    rules::Record,
};

pub(crate) const NOW: u64 = 1_700_000_000_000;
pub(crate) const STAMP: Stamp =
    Stamp { cluster: ClusterId([7; 16]), incarnation: 2, term: 1, horizon: LogTime::from_millis(1) };

pub(crate) fn branch(n: u64) -> BranchId {
    BranchId { xid: Xid::new(LogTime::from_millis(NOW + n), 0, n), number: 1 }
}

pub(crate) fn number(branch: BranchId) -> u64 {
    u64::from_be_bytes(branch.xid.as_bytes()[8..].try_into().unwrap()) & u64::from(u32::MAX)
}

/// The transaction's id in SQL.
pub(crate) fn hex(n: u64) -> String {
    hex::encode(branch(n).xid.as_bytes())
}

pub(crate) fn prepare(n: u64, payload: &'static str) -> Prepare {
    Prepare {
        stamp: STAMP,
        branch: branch(n),
        resource: "seats".try_into().unwrap(),
        payload: Bytes::from_static(payload.as_bytes()),
        vote_timeout: Duration::from_secs(60),
        credential: None,
        step: None,
    }
}

pub(crate) fn settle(n: u64) -> Settle {
    Settle { stamp: STAMP, branch: branch(n), resource: "seats".try_into().unwrap(), payload: Bytes::new() }
}

pub(crate) fn one_phase(n: u64, payload: &'static str, fence: bool) -> OnePhase {
    let Prepare { stamp, branch, resource, payload, .. } = prepare(n, payload);
    OnePhase { stamp, branch, resource, payload, fence, step: None }
}

/// Sets the horizon to so many milliseconds after [`NOW`].
pub(crate) fn with_horizon(settle: Settle, horizon: u64) -> Settle {
    Settle { stamp: Stamp { horizon: LogTime::from_millis(NOW + horizon), ..STAMP }, ..settle }
}

pub(crate) fn unanswered<T: std::fmt::Debug>(answer: Result<T, NotAnswered>) -> String {
    with_causes(&answer.unwrap_err())
}

/// The code of a refusal, and whether it is retryable.
pub(crate) fn refused(answer: Result<Voted, NotAnswered>) -> (String, bool) {
    let voted = answer.unwrap();
    assert_eq!(voted.vote, Vote::Refused);
    let reason = voted.reason.unwrap();
    (reason.source_code, reason.retryable)
}

pub(crate) async fn vote(table: &dyn ResourceManager, n: u64, payload: &'static str) -> Vote {
    table.prepare(prepare(n, payload)).await.unwrap().vote
}

/// Sends prepare and an outcome or fence for the same branch to two processes concurrently. In any order, the branch
/// must end.
pub(crate) async fn assert_conflicting_calls_agree(tables: [&dyn ResourceManager; 2], branches: u64) {
    for n in 0..branches {
        let (first, second) = (tables[usize::try_from(n % 2).unwrap()], tables[usize::try_from((n + 1) % 2).unwrap()]);
        let rival = async {
            match n % 3 {
                0 => first.rollback(settle(n)).await.map(|settled| assert_eq!(settled.settlement, Settlement::Done)),
                1 => first.commit_one_phase(one_phase(n, "one seat", true)).await.map(|conclusion| {
                    assert!(matches!(conclusion, Conclusion::Fenced(_)), "{conclusion:?}");
                }),
                _ => first.rollback(with_horizon(settle(n), n)).await.map(drop),
            }
        };
        let late = async { second.prepare(prepare(n, "one seat")).await.map(|voted| voted.vote) };
        let (rival, late, twin) = tokio::join!(rival, late, second.prepare(prepare(n, "one seat")));
        rival.unwrap();
        drop((late, twin));
        // The branch has ended, whichever call came first.
        assert_eq!(first.prepare(prepare(n, "one seat")).await.unwrap().vote, Vote::Refused, "{n}");
    }
    assert_eq!(tables[0].recover(usize::MAX).await.unwrap(), []);
}

/// Prepares branches and commits every other one while `kill` runs. Returns the branches that were answered as prepared
/// and as committed.
pub(crate) async fn work_until_killed(
    table: &dyn ResourceManager,
    branches: std::ops::Range<u64>,
    kill: impl AsyncFnOnce(),
    after: u64,
) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let (mut prepared, mut committed) = (BTreeSet::new(), BTreeSet::new());
    let work = stream::iter(branches).map(async |n| {
        let voted = table.prepare(prepare(n, "one seat")).await;
        let was_prepared = voted.is_ok_and(|voted| voted.vote == Vote::Prepared);
        let settled = was_prepared && n % 2 == 0 && table.commit(settle(n)).await.is_ok();
        (n, was_prepared, settled)
    });
    let mut work = std::pin::pin!(work.buffer_unordered(8));
    let mut kill = Some(kill);
    let mut failed = 0;
    while let Some((n, was_prepared, was_committed)) = work.next().await {
        prepared.extend(was_prepared.then_some(n));
        committed.extend(was_committed.then_some(n));
        failed += usize::from(!was_prepared);
        if prepared.len() as u64 == after
            && let Some(kill) = kill.take()
        {
            kill().await;
        }
        if failed >= 8 {
            break;
        }
    }
    assert!(kill.is_none() && failed > 0, "it was not killed in the middle of its work");
    (prepared, committed)
}

/// Checks that a reopened table still has the answers that it gave. Returns how many branches were in doubt. `state` is
/// the service's own row: 1 reserved, 2 confirmed.
pub(crate) async fn assert_answers_survived(
    table: &dyn ResourceManager,
    (prepared, committed): (BTreeSet<u64>, BTreeSet<u64>),
    state: impl AsyncFn(u64) -> Option<i32>,
) -> usize {
    let held: BTreeSet<u64> = table.recover(usize::MAX).await.unwrap().into_iter().map(number).collect();
    for n in &committed {
        assert_eq!(state(*n).await, Some(2), "{n} was committed");
        assert!(!held.contains(n), "{n} was committed");
        // The answer may have been lost, so the coordinator repeats the commit. It must have no second effect.
        assert_eq!(table.commit(settle(*n)).await.unwrap().settlement, Settlement::Done);
        assert_eq!(state(*n).await, Some(2));
    }
    for n in prepared.difference(&committed) {
        // An even branch may have been committed without an answer.
        assert!(held.contains(n) || (n % 2 == 0 && state(*n).await == Some(2)), "{n} was prepared");
    }
    for n in &held {
        assert_eq!(state(*n).await, Some(1), "{n} is held, so it is reserved");
        assert_eq!(vote(table, *n, "one seat").await, Vote::Prepared);
        assert_eq!(table.commit(settle(*n)).await.unwrap().settlement, Settlement::Done);
        assert_eq!(state(*n).await, Some(2));
    }
    assert_eq!(table.recover(1).await.unwrap(), []);
    held.len()
}

/// Checks that finished branches are deleted in bounded batches once the horizon has passed them, and prepared ones are
/// not.
pub(crate) async fn assert_purge_behind_the_horizon(table: &dyn ResourceManager, rows: impl AsyncFn() -> u64) {
    let count = 600;
    let calls = |calls: std::ops::Range<u64>| stream::iter(calls);
    calls(0..count)
        .for_each_concurrent(16, async |n| assert_eq!(vote(table, n, "one seat").await, Vote::Prepared))
        .await;
    calls(1..count).for_each_concurrent(16, async |n| drop(table.commit(settle(n)).await.unwrap())).await;
    assert_eq!(rows().await, count);
    let mut left = count;
    for _ in 0..3 {
        table.rollback(with_horizon(settle(count + 1), 10_000)).await.unwrap();
        let now = rows().await;
        assert!(now < left && left - now <= 256, "{left} rows became {now}");
        left = now;
    }
    assert_eq!(left, 1, "only the promise is left");
    assert_eq!(table.recover(9).await.unwrap(), [branch(0)]);
    // A branch that finishes behind the horizon is kept for another hour, for repeated messages.
    for _ in 0..2 {
        assert_eq!(table.commit(with_horizon(settle(0), 10_000)).await.unwrap().settlement, Settlement::Done);
    }
    assert_eq!(table.commit(with_horizon(settle(0), 3_710_000)).await.unwrap().settlement, Settlement::Done);
    assert_eq!(rows().await, 0);
}

/// Prepares many branches that change the same row, and returns how many succeeded. The others must be refused as
/// retryable.
pub(crate) async fn prepare_concurrently(table: &dyn ResourceManager, branches: std::ops::Range<u64>) -> u64 {
    let votes = join_all(branches.map(|n| table.prepare(prepare(n, "one seat")))).await;
    let mut prepared = 0;
    for voted in votes {
        let voted = voted.unwrap();
        match voted.vote {
            Vote::Prepared => prepared += 1,
            Vote::Refused => assert!(voted.reason.unwrap().retryable),
            Vote::ReadOnly => panic!("nobody only reads"),
        }
    }
    prepared
}

/// Reads all records, two at a time.
pub(crate) async fn list_records(table: &dyn ResourceManager, stamp: Stamp) -> Vec<(BranchId, Option<Record>)> {
    let branch = BranchId { xid: reserved_xid(), number: 1 };
    let (mut all, mut next) = (Vec::new(), Some(Query { after: branch, limit: 2 }));
    while let Some(query) = next {
        let reply =
            table.commit_one_phase(OnePhase { stamp, branch, payload: query.encode(), ..one_phase(0, "", true) });
        let page = Page::decode(&reply.await.unwrap(), query).unwrap();
        next = page.next(query);
        all.extend(page.records);
    }
    all
}

pub(crate) async fn assert_records_are_listed(table: &dyn ResourceManager) {
    let second = BranchId { number: 300, ..branch(2) };
    table.rollback(Settle { branch: second, ..settle(2) }).await.unwrap();
    assert_eq!([vote(table, 2, "one seat").await, vote(table, 1, "one seat").await], [Vote::Prepared; 2]);
    table.commit(settle(1)).await.unwrap();
    let expected = [(branch(1), Record::Committed), (branch(2), Record::Prepared), (second, Record::RolledBack)];
    let listed = list_records(table, Stamp { incarnation: 3, ..STAMP }).await;
    assert_eq!(listed, expected.map(|(branch, record)| (branch, Some(record))));
    assert!(table.commit(settle(2)).await.is_err(), "the listing has fenced the table");
}

/// As in docs/branch-tables.md.
pub(crate) const UNBLOCK: &str = "UPDATE verdict_branch SET keep_until_ms = 0 WHERE keep_until_ms = 9000000000000000";

/// `table` has no branches yet. A resource that shares it finds a prepared branch of another one.
pub(crate) async fn assert_only_the_owner_ends_a_branch(table: &dyn ResourceManager) {
    assert_eq!(vote(table, 1, "one seat").await, Vote::Prepared);
    let wallet = Settle { resource: "wallet".try_into().unwrap(), ..settle(1) };
    for answer in [table.commit(wallet.clone()).await, table.rollback(wallet).await] {
        assert!(unanswered(answer).contains("belongs to seats"));
    }
    assert_eq!(table.recover(9).await.unwrap(), [branch(1)]);
    table.commit(settle(1)).await.unwrap();
    assert_eq!(table.recover(9).await.unwrap(), []);
}
