//! Tests of the database, and an ended transaction for those of the queue.

#![allow(clippy::unwrap_used, reason = "a test")]

use verdict_client::{OperatorNote, Outcome};

use super::*;

const KEEP_ALL: HistoryLimits = HistoryLimits { keep: Duration::from_secs(3_600), rows: 1_000_000, bytes: u64::MAX };

fn at(millis: u64) -> LogTime {
    LogTime::from_millis(millis)
}

/// A transaction that ended at this time. Every third one is at the wallet, every fifth one was aborted.
pub(in super::super) fn ended(millis: u64) -> EndedTransaction {
    let resource = if millis.is_multiple_of(3) { "wallet" } else { "seats" };
    EndedTransaction {
        xid: Xid::new(at(millis), 0, millis),
        outcome: if millis.is_multiple_of(5) { Outcome::Aborted } else { Outcome::Committed },
        reason: None,
        began_at: Some(at(millis)),
        decided_at: at(millis),
        ended_at: at(millis),
        resources: [resource.try_into().unwrap()].into(),
        session: None,
        key: None,
        is_saga: false,
    }
}

fn batch(times: impl IntoIterator<Item = u64>) -> Batch {
    let ended: Vec<_> = times.into_iter().map(ended).collect();
    let at = ended.last().map(|last| last.ended_at).unwrap_or_default();
    Batch { ended, progress: Progress { index: at.as_millis(), at }, ..Batch::default() }
}

fn found(store: &Store, query: HistoryQuery) -> Vec<u64> {
    let page = store.rows().search(&HistoryQuery { limit: 1_000, ..query }).unwrap();
    page.transactions.iter().map(|one| one.ended_at.as_millis()).collect()
}

#[test]
fn filters_and_pages() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), KEEP_ALL).unwrap();
    store.write(batch(1..=20)).unwrap();
    let wallet = Some("wallet".try_into().unwrap());
    assert_eq!(found(&store, HistoryQuery { resource: wallet, ..HistoryQuery::default() }), [18, 15, 12, 9, 6, 3]);
    let aborted = HistoryQuery { outcome: Some(Outcome::Aborted), ..HistoryQuery::default() };
    assert_eq!(found(&store, aborted), [20, 15, 10, 5]);
    let span = HistoryQuery { since: Some(at(4)), until: Some(at(7)), ..HistoryQuery::default() };
    assert_eq!(found(&store, span), [6, 5, 4]);
    let nothing = HistoryQuery { since: Some(at(9)), until: Some(at(2)), ..HistoryQuery::default() };
    assert!(found(&store, nothing).is_empty());

    let (mut query, mut all) = (HistoryQuery { limit: 7, ..HistoryQuery::default() }, Vec::new());
    loop {
        let page = store.rows().search(&query).unwrap();
        assert!(page.transactions.len() <= 7);
        all.extend(page.transactions.iter().map(|one| one.ended_at.as_millis()));
        query.before = page.transactions.last().map(|last| (last.ended_at, last.xid));
        if !page.more {
            break;
        }
    }
    assert_eq!(all, (1..=20).rev().collect::<Vec<_>>());
}

#[test]
fn old_rows_are_removed_by_age_and_by_number_and_repeated_ones_count_once() {
    let folder = tempfile::tempdir().unwrap();
    let mut store =
        Store::open(folder.path(), HistoryLimits { keep: Duration::from_millis(10), rows: 5, ..KEEP_ALL }).unwrap();
    store.write(batch(1..=3)).unwrap();
    store.write(batch(1..=5)).unwrap();
    assert_eq!(found(&store, HistoryQuery::default()), [5, 4, 3, 2, 1]);
    store.write(batch([6])).unwrap();
    assert_eq!(found(&store, HistoryQuery::default()), [6, 5, 4, 3, 2]);
    store.write(batch([15])).unwrap();
    assert_eq!(found(&store, HistoryQuery::default()), [15, 6, 5]);
}

#[test]
fn a_review_gets_the_details_and_learns_of_removed_rows() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), HistoryLimits { rows: 3, ..KEEP_ALL }).unwrap();
    let read = |store: &Store| {
        let query = HistoryQuery { limit: 10, ..HistoryQuery::default() };
        store.rows().search_with_details(&query).map(|(page, details)| (page.gaps, details)).unwrap()
    };
    store.write(Batch { details: [(ended(2).xid, vec![7])].into(), ..batch(1..=2) }).unwrap();
    assert_eq!(read(&store), (vec![], vec![vec![7], vec![]]));
    store.write(batch(3..=5)).unwrap();
    assert_eq!(read(&store).0, [(at(0), at(3))]);
}

/// Sagas with two payloads of 1 KB, and two replies of 3 KB.
fn large_sagas(times: impl IntoIterator<Item = u64>) -> Batch {
    let batch = batch(times);
    Batch { details: batch.ended.iter().map(|it| (it.xid, vec![7; 8_300])).collect(), ..batch }
}

#[test]
fn a_history_above_its_bytes_opens_whole_and_shrinks_to_them() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), KEEP_ALL).unwrap();
    store.write(large_sagas(1..=40)).unwrap();
    store.flush().unwrap();
    drop(store);
    let mut store = Store::open_or_recreate(folder.path(), HistoryLimits { bytes: 90_000, ..KEEP_ALL }).unwrap();
    // After a restart the log delivers them again.
    store.write(large_sagas(31..=40)).unwrap();
    assert_eq!(found(&store, HistoryQuery::default()).len(), 40);
    (41..=100).for_each(|time| store.write(large_sagas([time])).unwrap());
    assert_eq!(found(&store, HistoryQuery::default()), Vec::from_iter((91..=100).rev()));
    assert_eq!(store.size, store.rows.ended.measure().unwrap());
}

#[test]
fn a_snapshot_that_the_history_had_not_reached_is_a_gap() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), KEEP_ALL).unwrap();
    store.write(batch(1..=10)).unwrap();
    let gaps = |store: &Store| store.rows().search(&HistoryQuery::default()).unwrap().gaps;
    let began = |index| Batch { began: Some(Progress { index, at: at(index) }), ..batch([index + 1]) };
    store.write(began(10)).unwrap();
    assert_eq!(gaps(&store), []);
    drop(store);
    let mut store = Store::open_or_recreate(folder.path(), KEEP_ALL).unwrap();
    store.write(began(30)).unwrap();
    assert_eq!(gaps(&store), [(at(11), at(30))]);
}

#[test]
fn a_search_finds_a_gap_while_later_ones_are_merged_into_it() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path(), KEEP_ALL).unwrap();
    store.add_gap(at(1), at(2)).unwrap();
    let gaps = || store.rows().search(&HistoryQuery::default()).unwrap().gaps;
    thread::scope(|scope| {
        let merging = scope.spawn(|| (2..2_000).for_each(|millis| store.add_gap(at(millis), at(millis + 1)).unwrap()));
        while !merging.is_finished() {
            assert_eq!(gaps().first().map(|(first, _)| *first), Some(at(1)));
        }
    });
    store.add_gap(at(5), at(6)).unwrap();
    assert_eq!(gaps(), [(at(1), at(2_000))]);
}

#[test]
fn a_page_of_the_audit_ends_with_an_entry_of_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), KEEP_ALL).unwrap();
    let note = OperatorNote { who: "ada".to_owned(), why: "a test".to_owned() };
    let record =
        |index, action: &str| AuditRecord { index, at: at(index), note: note.clone(), action: action.to_owned() };
    let actions = vec![record(3, "a"), record(3, "b"), record(3, "c"), record(7, "d")];
    // After a restart the log delivers them again.
    for _ in 0..2 {
        store.write(Batch { actions: actions.clone(), ..batch([7]) }).unwrap();
    }
    let found = |before, limit| {
        let page = store.rows().audit(before, limit).unwrap();
        (page.records.into_iter().map(|record| record.action).collect::<String>(), page.more)
    };
    assert_eq!(found(u64::MAX, 1), ("d".to_owned(), true));
    assert_eq!(found(7, 1), ("cba".to_owned(), false));
    assert_eq!(found(3, 1), (String::new(), false));
}

#[test]
fn a_damaged_database_is_moved_aside() {
    let data = tempfile::tempdir().unwrap();
    let folder = data.path().join("history");
    for damaged in ["db", "conf"] {
        let mut store = Store::open_or_recreate(&folder, KEEP_ALL).unwrap();
        store.write(batch(1..=20)).unwrap();
        store.flush().unwrap();
        drop(store);
        let store = Store::open_or_recreate(&folder, KEEP_ALL).unwrap();
        assert_eq!(found(&store, HistoryQuery::default()).len(), 20);
        drop(store);
        let length = fs::metadata(folder.join(damaged)).unwrap().len();
        fs::write(folder.join(damaged), vec![0xa5; usize::try_from(length).unwrap()]).unwrap();
        let store = Store::open_or_recreate(&folder, KEEP_ALL).unwrap();
        assert!(found(&store, HistoryQuery::default()).is_empty() && store.progress == Progress::default());
        assert!(folder.with_extension("damaged").join("db").exists());
    }
}

#[test]
fn a_database_that_is_still_locked_is_not_taken_for_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open_or_recreate(folder.path(), KEEP_ALL).unwrap();
    store.write(batch(1..=20)).unwrap();
    let closing = thread::spawn(move || {
        thread::sleep(Duration::from_millis(200));
        drop(store);
    });
    let store = Store::open_or_recreate(folder.path(), KEEP_ALL).unwrap();
    assert_eq!(found(&store, HistoryQuery::default()).len(), 20);
    closing.join().unwrap();
}

/// There is no index, so a search may read every row.
#[test]
#[ignore = "measures time, so it needs an idle machine"]
fn a_search_through_all_rows_is_quick() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), KEEP_ALL).unwrap();
    let begin = Instant::now();
    (0..20).for_each(|part| store.write(batch(part * 1_000 + 1..=(part + 1) * 1_000)).unwrap());
    let written = begin.elapsed();
    let query = HistoryQuery { session: Some("none".to_owned().try_into().unwrap()), ..HistoryQuery::default() };
    let begin = Instant::now();
    assert!(found(&store, query).is_empty());
    let searched = begin.elapsed();
    println!("wrote 20,000 rows in {written:?}, searched them in {searched:?}");
    assert!(searched < Duration::from_secs(5), "{searched:?}");
}

/// The test runs itself under strace, which kills it before the first, second, ... use of a system call.
#[test]
#[ignore = "needs strace"]
fn a_kill_by_strace_at_any_call_keeps_the_flushed_rows() {
    const FOLDER: &str = "VERDICT_TEST_HISTORY";
    let append = |folder: &Path| {
        let mut store = Store::open_or_recreate(folder, KEEP_ALL).unwrap();
        let last = store.progress.index + 3;
        store.write(batch(last - 2..=last)).unwrap();
        store.flush().unwrap();
        found(&store, HistoryQuery::default())
    };
    if let Some(folder) = std::env::var_os(FOLDER) {
        append(Path::new(&folder));
        return;
    }
    for call in ["write", "pwrite64", "fsync", "/^rename", "/^unlink"] {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path().join("history");
        // The second opening writes the first snapshot.
        append(&folder);
        let mut flushed = append(&folder);
        let kills = (1..).take_while(|nth| {
            let mut strace = std::process::Command::new("strace");
            strace.args(["-f", "-e", &format!("inject={call}:signal=KILL:when={nth}")]).env(FOLDER, &folder);
            strace.arg(std::env::current_exe().unwrap()).args([
                "--quiet",
                "--ignored",
                "--test-threads=2",
                "a_kill_by_strace",
            ]);
            let output = strace.output().unwrap();
            let is_killed = output.status.code().is_none();
            assert!(is_killed || output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            let rows = append(&folder);
            assert!(rows.len() > flushed.len() && rows.ends_with(&flushed), "killed at {call} {nth}: {rows:?}");
            flushed = rows;
            is_killed
        });
        assert!(kills.count() > 0, "{call}");
    }
}
